//! The interface to a store of clean file data, such as a local disk. See [`Client::cache_data_in`](crate::Client::cache_data_in).
//!
//! The store needs no invalidation, because the bytes of a [`ContentId`] never change. The client decides which ID is current.

use std::pin::Pin;

use bytes::Bytes;
use dfs_proto::chunk::Range;
use dfs_proto::ids::ContentId;

/// The result of a [`DataCache`] call that waits for the store.
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Stores ranges of chunks. It may lose any of them at any time, and must complete every call in bounded time.
pub trait DataCache: Send + Sync + 'static {
    /// Returns exactly the bytes that were stored for the whole range, or `None`.
    fn read(&self, content: ContentId, range: Range) -> Pending<'_, Option<Bytes>>;

    /// Offers the bytes at `offset` of a chunk, which a read has missed. It must not block.
    fn offer(&self, content: ContentId, offset: u32, data: Bytes);

    /// Stores the bytes even if that evicts others. Returns whether it did.
    fn insert(&self, content: ContentId, offset: u32, data: Bytes) -> Pending<'_, bool>;

    /// Returns whether the whole range is stored, without reading it. That counts as a use.
    fn contains(&self, content: ContentId, range: Range) -> Pending<'_, bool>;

    /// Drops what is stored of the range. Returns whether it could.
    fn evict(&self, content: ContentId, range: Range) -> Pending<'_, bool>;
}

/// What [`Client::warm`](crate::Client::warm) does with a range of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WarmAction {
    /// Fetch what is not cached.
    Fetch,
    /// Only count. What is cached becomes the last to be evicted.
    Check,
    Evict,
}

/// The bytes of a range, by their state. Holes do not count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Warmed {
    /// Bytes that were cached before the call.
    pub cached: u64,
    /// Bytes that the call has cached.
    pub fetched: u64,
    /// Bytes that could be cached, but are not.
    pub missing: u64,
    /// Bytes whose chunk is not finalized, or whose file is shared with a writer.
    pub uncacheable: u64,
}

impl std::ops::AddAssign for Warmed {
    fn add_assign(&mut self, other: Warmed) {
        self.cached += other.cached;
        self.fetched += other.fetched;
        self.missing += other.missing;
        self.uncacheable += other.uncacheable;
    }
}
