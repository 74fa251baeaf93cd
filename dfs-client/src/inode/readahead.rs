//! The file's read-ahead windows.
//!
//! Invariant: each window is charged to the memory budget once. The methods that remove windows return the bytes to free.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use dfs_proto::ids::Handle;
use dfs_proto::units::ChunkSize;
use tokio::sync::Notify;

use crate::deadline::wait_until;
use crate::memory::FarBytes;
use crate::split::window;

/// One read-ahead window.
#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) start: u64,
    /// The window counts this much against the memory budget.
    pub(crate) len: u64,
    /// The handle whose stream requested it. Other streams use it but do not evict it.
    pub(crate) owner: Handle,
    /// Set if it was prefetched from a later chunk.
    far: Option<FarBytes>,
    /// Unset during the fetch, and `None` if that has failed.
    fetched: OnceLock<Option<Bytes>>,
    done: Notify,
}

impl Slot {
    pub(crate) fn new(start: u64, len: u64, owner: Handle, far: Option<FarBytes>) -> Slot {
        Slot { start, len, owner, far, fetched: OnceLock::new(), done: Notify::new() }
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.fetched.get().is_none()
    }

    /// Returns at most `len` bytes from `offset`, if the window has arrived.
    pub(crate) fn ready(&self, offset: u64, len: u64) -> Option<Bytes> {
        let bytes = self.fetched.get()?.as_ref()?;
        let from = usize::try_from(offset - self.start).unwrap_or(usize::MAX).min(bytes.len());
        let to = usize::try_from(len).unwrap_or(usize::MAX).saturating_add(from).min(bytes.len());
        Some(bytes.slice(from..to))
    }

    /// Waits for the window and returns at most `len` bytes from `offset`, or `None` if the fetch failed.
    pub(crate) async fn wait(&self, offset: u64, len: u64) -> Option<Bytes> {
        wait_until(&self.done, || self.fetched.get()).await;
        self.ready(offset, len)
    }

    /// Returns whether the window was prefetched from a later chunk.
    pub(crate) fn is_far(&self) -> bool {
        self.far.is_some()
    }

    /// Ends the fetch and wakes its readers, unless it has ended before. `None` means that it failed.
    pub(crate) fn complete(&self, bytes: Option<Bytes>) {
        if self.fetched.set(bytes).is_ok() {
            self.done.notify_waiters();
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The windows by number.
    slots: BTreeMap<u64, Arc<Slot>>,
}

impl ReadAhead {
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(crate) fn contains(&self, at: u64) -> bool {
        self.slots.contains_key(&at)
    }

    pub(crate) fn is_pending(&self, at: u64) -> bool {
        self.slots.get(&at).is_some_and(|slot| slot.is_pending())
    }

    /// Returns about how many streams besides that of `owner` are waiting for windows.
    pub(crate) fn other_streams(&self, owner: Handle) -> usize {
        let mut previous = owner;
        let others = self.slots.values().filter(|slot| slot.owner != owner && slot.is_pending());
        others.filter(|slot| std::mem::replace(&mut previous, slot.owner) != slot.owner).count()
    }

    /// Returns the window that contains the whole range, even if it is still being fetched.
    pub(crate) fn covering(&self, chunk: ChunkSize, offset: u64, len: u64) -> Option<&Arc<Slot>> {
        let slot = self.slots.get(&(offset / window(chunk)))?;
        (offset >= slot.start && offset + len <= slot.start + slot.len).then_some(slot)
    }

    /// Adds window number `at`, which must be absent.
    pub(crate) fn insert(&mut self, at: u64, slot: Arc<Slot>) {
        assert!(self.slots.insert(at, slot).is_none(), "read-ahead window {at} was added twice");
    }

    /// Evicts the windows that `is_unwanted` selects. Returns the bytes freed.
    #[must_use]
    pub(super) fn evict(&mut self, is_unwanted: impl Fn(u64, &Slot) -> bool) -> u64 {
        self.slots.extract_if(.., |at, slot| is_unwanted(*at, slot)).map(|(_, slot)| slot.len).sum()
    }
}
