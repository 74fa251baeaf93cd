//! The one-shot subcommands: all but `run`. They may use the library and `driver`'s startup code.

pub(crate) mod init;
pub(crate) mod join;
pub(crate) mod secure;
pub(crate) mod backup;
pub(crate) mod restore;
pub(crate) mod force_new;
pub(crate) mod fsck;
pub(crate) mod rebuild;
pub(crate) mod header_dump;
pub(crate) mod policy_replay;
pub(crate) mod output;
mod owner;
