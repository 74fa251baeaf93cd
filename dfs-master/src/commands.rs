//! TODO

pub(crate) mod backup;
pub(crate) mod restore;
pub(crate) mod fsck;
pub(crate) mod rebuild;
pub(crate) mod header_dump;
pub(crate) mod policy_replay;
pub(crate) mod output;
