//! The `file` folder.

mod deferred_close;
mod grant_returns;
mod open;
mod recall;
mod reopen;

pub(crate) use self::deferred_close::Kept;
pub(crate) use self::grant_returns::Returns;
pub(crate) use self::open::{Installed, OpenMode, OpenTurn, Opening, Releases};
pub(crate) use self::reopen::Suspended;
