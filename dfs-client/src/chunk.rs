//! The `chunk` folder.

mod locate;
mod read;
mod write;

pub(crate) use self::locate::MapView;
pub(crate) use self::read::Source;
pub(crate) use self::write::{Put, Taken, written_at};
