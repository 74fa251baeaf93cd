//! The metadata caches, and the invalidation of these and of the kernel's caches.
//!
//! Owns cached attributes, negative entries, listings and the queue of callback acknowledgements. May use `inode` and
//! the folders below it.

mod attrs;
mod invalidate;
mod listings;
mod negative;
mod page;

use std::sync::Mutex;

pub(crate) use self::attrs::has_nothing_to_lose;
pub use self::listings::LISTING_LEFT;
pub use self::page::FRESH;
pub(crate) use self::page::Page;

use self::attrs::AttrCache;
use self::invalidate::CallbackAcks;
use self::listings::Listings;
use self::negative::Absent;

/// The state of this folder.
#[derive(Debug, Default)]
pub(crate) struct Caches {
    attrs: Mutex<AttrCache>,
    /// May be held while the link state or the leases are read.
    absent: Mutex<Absent>,
    listings: Mutex<Listings>,
    acks: Mutex<CallbackAcks>,
}
