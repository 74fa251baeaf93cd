//! The `namespace` folder.

mod attrs;
mod namei;
mod readdir;
mod unsynced_dirs;

pub use self::attrs::CAPABILITY;
pub(crate) use self::attrs::{AttrCache, Cut};
pub(crate) use self::readdir::Page;
pub use self::readdir::{DirHandle, DirPage, FRESH};
pub(crate) use self::unsynced_dirs::DirChanges;
