//! The `io` folder.

mod barrier;
mod crowd;
mod deferred_setattr;
mod fallocate;
mod read;
mod readahead;
mod reflink;
mod seek;
mod server_copy;
mod sync;
mod unsynced_closed;
mod write;
mod writeback;

pub(crate) use self::barrier::Cut;
pub(crate) use self::reflink::OpenPlace;
pub use self::seek::Seek;
pub(crate) use self::server_copy::Prepared;
pub(crate) use self::unsynced_closed::Owed;
pub(crate) use self::write::Placed;
