//! The `cache` folder.

mod attrs;
mod invalidate;
mod listings;
mod negative;
mod page;

pub(crate) use self::attrs::{AttrCache, has_nothing_to_lose};
pub(crate) use self::invalidate::CallbackAcks;
pub use self::listings::LISTING_LEFT;
pub(crate) use self::listings::Listings;
pub(crate) use self::negative::Absent;
pub use self::page::FRESH;
pub(crate) use self::page::Page;
