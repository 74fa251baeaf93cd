//! The inodes that are open or keep a grant, their state, and their file handles.
//!
//! An [`Inode`] belongs to one incarnation of the session. It dies when that ends or when it is evicted, and the next
//! open creates a new one.
//!
//! Invariant: cached locations, sizes and read-ahead are used only while the inode is alive, holds a grant, and the
//! session's lease is valid.
//!
//! Owns the inode table and each inode's [`State`]. Sends no requests. May use the types of `rpc` and `lease`.

mod acked;
mod attrs;
mod budget;
mod crowd;
mod errseq;
mod follower;
mod gate;
mod grant;
mod handle;
mod locations;
mod lock_quota;
mod locks;
mod op_ids;
mod opens;
mod pipeline;
mod pool;
mod read_pattern;
mod readahead;
mod size;
mod state;
mod sync;
mod table;
mod write_buffer;
mod write_ops;
mod writeback;

use std::sync::Arc;

use dfs_proto::ids::{Ino, OpId, SizeEpoch};
use dfs_proto::meta::ChunkPlace;
use dfs_proto::units::{ChunkIndex, ChunkSize};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

pub(crate) use self::budget::Span;
pub(crate) use self::errseq::ErrSeq;
pub(crate) use self::gate::Gate;
pub use self::handle::FileHandle;
pub(crate) use self::handle::{Descriptor, Leased, OpenFile, Pages, Phase};
pub(crate) use self::locations::Mapped;
pub(crate) use self::lock_quota::LockQuotas;
pub(crate) use self::pipeline::{IN_FLIGHT_MIN, Pipeline, Started};
pub(crate) use self::pool::Pool;
pub(crate) use self::read_pattern::Plan;
pub(crate) use self::readahead::Slot;
pub(crate) use self::state::State;
pub(crate) use self::sync::{SyncedChunk, Unsynced};
pub(crate) use self::table::InodeTable;
pub(crate) use self::write_buffer::{Batch, BatchId, Held};

use self::write_buffer::WriteBuffer;
use crate::deadline::wait_until;
use crate::error::Error;
use crate::rpc::Scope;

/// An inode that is open or keeps a grant.
#[derive(Debug)]
pub(crate) struct Inode {
    pub(crate) ino: Ino,
    pub(crate) incarnation: u64,
    state: Mutex<State>,
    /// Signals a change that tasks may wait for: a write completed, the gate opened, or the inode died.
    pub(crate) changed: Notify,
    /// One commit or truncation at a time, so that sizes reach the master in order.
    pub(crate) turn: tokio::sync::Mutex<()>,
    /// Serializes location requests per slot, so that later callers find the cached reply. Slots share these locks
    /// round-robin.
    map_turns: [tokio::sync::Mutex<()>; 8],
    /// One append without a grant at a time.
    pub(crate) append_turn: Arc<tokio::sync::Mutex<()>>,
    /// One lock request at a time, so that the master applies them in order.
    pub(crate) lock_turn: tokio::sync::Mutex<()>,
}

impl Inode {
    pub(crate) fn new(ino: Ino, incarnation: u64, chunk: ChunkSize) -> Inode {
        Inode {
            ino,
            incarnation,
            state: Mutex::new(State { buffer: WriteBuffer::new(chunk), ..State::default() }),
            changed: Notify::new(),
            turn: tokio::sync::Mutex::new(()),
            map_turns: Default::default(),
            append_turn: Arc::default(),
            lock_turn: tokio::sync::Mutex::new(()),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the scope of the requests that end with this inode's session.
    pub(crate) fn scope(&self) -> Scope {
        Scope::Session(self.incarnation)
    }

    /// Returns a step that applies a reply to this inode's state.
    pub(crate) fn step<R, T, F>(self: &Arc<Self>, apply: F) -> impl FnOnce(R) -> T + use<R, T, F>
    where
        F: FnOnce(&mut State, R) -> T,
    {
        let inode = Arc::clone(self);
        move |reply| apply(&mut inode.lock(), reply)
    }

    /// Waits for the turn to request a slot's location.
    pub(crate) async fn map_turn(&self, index: ChunkIndex) -> tokio::sync::MutexGuard<'_, ()> {
        let turns = u64::try_from(self.map_turns.len()).unwrap_or(1);
        let nth = usize::try_from(index.0 % turns).unwrap_or(0);
        self.map_turns[nth].lock().await
    }

    /// Waits until `test` returns a value. Runs it again after every change.
    pub(crate) async fn until<T>(&self, mut test: impl FnMut(&mut State) -> Option<T>) -> T {
        wait_until(&self.changed, || test(&mut self.lock())).await
    }

    /// Waits until no batch of buffered data is in flight, or the inode has died.
    pub(crate) async fn until_batches_end(&self) {
        self.until(|state| (state.is_dead() || state.buffer.batches_in_flight() == 0).then_some(())).await;
    }

    /// Returns the id for one write to a chunk slot, once the window allows it. Returns `None` if the inode died.
    pub(crate) async fn take_op(&self, index: ChunkIndex, floor: u64) -> Option<OpId> {
        self.until(|state| if state.is_dead() { Some(None) } else { state.ops.take(index, floor).map(Some) })
            .await
    }

    /// Retires an operation that will not be sent again. `known` says whether its outcome is definite.
    pub(crate) fn op_is_over(&self, index: ChunkIndex, op: OpId, known: bool) {
        self.lock().ops.finish(index, op, known);
        self.changed.notify_waiters();
    }

    /// Drops an outdated location, so that the next use of its slot asks the master.
    pub(crate) fn invalidate_place(&self, place: &ChunkPlace) {
        self.lock().locations_mut().invalidate(place);
    }

    /// Records that a write at `place` was acknowledged. Returns false if the write must be repeated.
    pub(crate) fn acknowledged(&self, place: &ChunkPlace) -> bool {
        let mut state = self.lock();
        let counts = state.acked.acknowledged(place.index, place.chunk());
        if counts {
            state.locations_mut().note_written(place);
        }
        counts
    }

    /// Returns the epoch in which sizes are committed.
    pub(crate) fn size_epoch(&self) -> SizeEpoch {
        self.lock().size.epoch()
    }

    /// Returns whether the end of this inode's session explains `error`.
    pub(crate) fn ended_with(&self, error: Error) -> bool {
        matches!(error, Error::Io | Error::Stale) && self.lock().is_dead()
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::LogIndex;
    use dfs_proto::meta::{Attr, FileKind};

    use super::*;

    use crate::lease::{CachedAttr, LeaseStamp};

    #[tokio::test]
    async fn repeated_truncation_keeps_op_counters_bounded_and_ids_unique() {
        let inode = Inode::new(Ino(7), 1, ChunkSize::DEFAULT);
        let (in_flight, mut last) = (ChunkIndex(1), inode.take_op(ChunkIndex(1), 10).await.unwrap());
        assert_eq!(last, OpId(OpId::PER_SLOT.0 + 1));
        for n in 2..100u32 {
            let (epoch, n) = (SizeEpoch(n), u64::from(n));
            let op = inode.take_op(ChunkIndex(n), 10).await.unwrap();
            inode.op_is_over(ChunkIndex(n), op, true);
            let attr = Attr { size_epoch: epoch, ..Attr::new(Ino(7), FileKind::File) };
            inode.lock().take_attr(&CachedAttr { attr, told: LeaseStamp::default() }, LogIndex(n));
            assert_eq!(inode.lock().ops.slots(), [&in_flight]);
            // Ids also grow for a chunk that survived the truncation.
            let again = inode.take_op(ChunkIndex(n), 10).await.unwrap();
            assert!(again > op && again > last);
            inode.op_is_over(ChunkIndex(n), again, true);
            last = again;
        }
        assert!(inode.lock().ops.clear() >= last.0);
    }
}
