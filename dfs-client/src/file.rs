//! The `file` folder.

mod deferred_close;
mod grant_returns;
mod idle;
mod open;
mod recall;
mod release;
mod reopen;
mod resume;
mod setattr;

pub(crate) use self::deferred_close::Kept;
pub(crate) use self::grant_returns::Returns;
pub(crate) use self::open::{Installed, OpenMode, OpenTurn, Opening, Truncate};
pub(crate) use self::release::Releases;
pub(crate) use self::reopen::Suspended;
