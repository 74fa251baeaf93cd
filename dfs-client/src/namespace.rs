//! The `namespace` folder.

mod attrs;
mod namei;
mod readdir;
mod unsynced_dirs;

pub(crate) use self::attrs::{AttrCache, Cut};
pub use self::attrs::{CAPABILITY, SetAttrs};
pub(crate) use self::readdir::Page;
pub use self::readdir::{DirHandle, DirPage, FRESH};
pub(crate) use self::unsynced_dirs::DirChanges;
