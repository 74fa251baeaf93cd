//! The `io` folder.

mod crowd;
mod deferred_setattr;
mod fallocate;
mod read;
mod readahead;
mod seek;
mod server_copy;
mod sync;
mod unsynced_closed;
mod write;

pub use self::seek::Seek;
pub(crate) use self::server_copy::Prepared;
pub(crate) use self::sync::Extra;
pub(crate) use self::unsynced_closed::Owed;
