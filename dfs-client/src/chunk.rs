//! The `chunk` folder.

mod failover;
mod locate;
mod read;
mod sync;
mod write;

pub(crate) use self::locate::MapView;
pub(crate) use self::read::Source;
pub(crate) use self::write::{Put, Taken, written_at};
