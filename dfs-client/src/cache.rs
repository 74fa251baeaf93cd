//! The `cache` folder.

mod listings;
mod negative;

pub use self::listings::LISTING_LEFT;
pub(crate) use self::listings::Listings;
pub(crate) use self::negative::Absent;
