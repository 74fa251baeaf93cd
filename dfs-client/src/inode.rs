//! What is known of an inode that is open or whose grant is kept.
//!
//! An [`Inode`] belongs to one incarnation of the session; when that ends it is dead for good, and an
//! open of the same number makes a new one. Invariant: `places`, `size` and `ahead` are used without
//! asking the master only while `grant` is held, `dead` is false and the session's lease stands.

mod acked;
mod errseq;
mod handle;
mod op_ids;
mod read_pattern;
mod write_buffer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use dfs_proto::ids::{ChunkId, ChunkVersion, GrantId, Handle, Ino, LogIndex, OpId, SizeEpoch};
use dfs_proto::locks::RecordLocks;
use dfs_proto::meta::{Access, Attr, ChunkPlace, Grant, GrantKind};
use dfs_proto::units::{ChunkIndex, ChunkSize, Micros};
use tokio::sync::Notify;

pub use self::handle::FileHandle;
pub(crate) use self::handle::{OpenFile, Pages, Phase};
pub(crate) use self::op_ids::OpIds;
pub(crate) use self::read_pattern::{FARTHEST, Plan};
pub(crate) use self::write_buffer::{Batch, Held};

use self::acked::Acked;
use self::errseq::Latch;
use self::handle::Descriptor;
use self::write_buffer::Dirty;
use crate::error::Error;
use crate::io::{Crowd, Debt, Pending, Slot};
use crate::lease::ToldAttr;
use crate::lock::Closing;
use crate::rpc::Answer;
use crate::shared::lock;

/// See the module.
#[derive(Debug)]
pub(crate) struct Inode {
    pub(crate) ino: Ino,
    pub(crate) incarnation: u64,
    state: Mutex<State>,
    /// Something that others wait for has changed: a flight landed, a gate opened, the inode died.
    pub(crate) changed: Notify,
    /// One commit or truncation at a time, so that sizes reach the master in order.
    pub(crate) turn: tokio::sync::Mutex<()>,
    /// One question about an index at a time: the others find its answer. Indices share them in turn.
    map_turns: [tokio::sync::Mutex<()>; 8],
    /// One append without a grant at a time.
    pub(crate) append_turn: Arc<tokio::sync::Mutex<()>>,
    /// One request about locks at a time, so that the master takes them in order.
    pub(crate) lock_turn: tokio::sync::Mutex<()>,
}

/// Whether writes may enter the buffer and leave it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Gate {
    Open,
    /// The grant is going back: what is dirty leaves, nothing enters.
    Draining,
    /// The file is being cut: what is dirty stays, new writes wait.
    Cutting,
}

/// What a chunk index stands for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Mapped {
    Place(Arc<ChunkPlace>),
    Hole,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) dead: bool,
    /// Set when the session ends: the time by which all its capabilities have expired.
    pub(crate) capabilities_expire: Micros,
    pub(crate) grant: Grant,
    /// The last grant that was held and has not been given back. An answer that none stands comes also while that is being
    /// recalled: the master has it still.
    pub(crate) last_grant: GrantId,
    /// The grant that is being handed back.
    pub(crate) returning: Option<GrantId>,
    pub(crate) gate: Gate,
    /// Grants that are being given up: the gate opens with the end of the last.
    pub(crate) drains: usize,
    /// Open handles, and what each is for.
    pub(crate) handles: BTreeMap<Handle, Access>,
    /// The one of them that no program has: see [`crate::kept`].
    pub(crate) kept: Option<Handle>,
    /// The handles that an application holds. Empty once the session has ended.
    pub(crate) descriptors: BTreeMap<Handle, Weak<Descriptor>>,
    /// The place among the idle, if no handle is open.
    pub(crate) idle: Option<u64>,
    pub(crate) attr: Option<ToldAttr>,
    /// The record that the attributes taken last were as of: answers are taken in by tasks, in any order.
    pub(crate) attr_as_of: LogIndex,
    /// Raised by every local change of attributes: an answer asked for before it is old.
    pub(crate) attr_changes: u64,
    pub(crate) size: u64,
    pub(crate) size_epoch: SizeEpoch,
    /// The master lost records: its next size epoch may be lower.
    pub(crate) rewound: bool,
    /// How often it did: places of before are none any more.
    pub(crate) tails_lost: u64,
    pub(crate) places: BTreeMap<ChunkIndex, Mapped>,
    /// Raised by every place that the master gives: a map that was asked for before may say that there is a hole.
    pub(crate) placed: u64,
    pub(crate) ops: BTreeMap<ChunkId, OpIds>,
    /// Operation ids of chunks whose counters were forgotten since lie at or below this.
    op_floor: u64,
    pub(crate) acked: Acked,
    /// Counts writes that were given up, and may still take effect.
    pub(crate) given_up: u64,
    /// Of how many of them the master knows.
    pub(crate) given_up_told: u64,
    pub(crate) dirty: Dirty,
    pub(crate) dirty_since: Option<Micros>,
    /// Flushes under way: everything dirty is to leave at once.
    pub(crate) flushing: usize,
    /// Bytes buffered since a flush began.
    pub(crate) since_flush: u64,
    /// Bytes that were held when it began, less those that have landed since.
    pub(crate) flush_owes: u64,
    /// How far acknowledged writes reach.
    pub(crate) acked_end: u64,
    /// The size that the master knows.
    pub(crate) committed: u64,
    /// Written since the last mtime that the master gave.
    pub(crate) touched: bool,
    /// A program made the file here and has not closed it since.
    pub(crate) making: bool,
    /// Attributes that wait for that close.
    pub(crate) pending: Option<Pending>,
    /// Raised by every write: what was fetched or asked for before is old.
    pub(crate) writes: u64,
    /// Writes up to this value of `writes` are on the replicas and committed.
    pub(crate) flushed_writes: u64,
    /// The kernel has had an open since this exists, and with it dropped what it had read under a grant of before.
    pub(crate) in_kernel: bool,
    /// Raised by every truncation by this mount.
    pub(crate) cuts: u64,
    /// Written since the last sync.
    pub(crate) unsynced: BTreeMap<ChunkId, Unsynced>,
    /// Counts acknowledged writes, so that a sync knows of those that came after it began.
    pub(crate) acks: u64,
    /// The master knows that these were synced.
    pub(crate) synced: BTreeMap<ChunkIndex, (ChunkId, ChunkVersion)>,
    /// The Write grant under which the others' writes were synced: there can't be more of them.
    pub(crate) alone: Option<GrantId>,
    /// The log index of the last change to this inode that was answered.
    pub(crate) last_change: LogIndex,
    pub(crate) latch: Latch,
    /// What is fetched ahead, by window.
    pub(crate) ahead: BTreeMap<u64, Arc<Slot>>,
    pub(crate) crowd: Crowd,
    /// What this mount's programs have locked: never more than the master gave.
    pub(crate) locks: RecordLocks<u64>,
    /// Through which handles which owners locked.
    pub(crate) lock_handles: BTreeSet<(Handle, u64)>,
    /// The numbers of requests that wait for others' locks.
    pub(crate) lock_line: BTreeSet<u64>,
    /// Of those, the ones that the master called.
    pub(crate) locks_given: BTreeSet<u64>,
    pub(crate) closing: Closing,
    /// Counts the opens of this inode.
    pub(crate) opens: u64,
}

/// A chunk with writes that are acknowledged and may not be on the disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Unsynced {
    pub(crate) chunk: ChunkId,
    pub(crate) index: ChunkIndex,
    /// The lowest version under which one of them was acknowledged.
    pub(crate) since: ChunkVersion,
    /// [`State::acks`] at the last of them.
    pub(crate) last: u64,
}

impl Inode {
    pub(crate) fn new(ino: Ino, incarnation: u64, chunk: ChunkSize) -> Inode {
        let state = State {
            dead: false,
            capabilities_expire: Micros(0),
            grant: Grant { id: GrantId(0), kind: GrantKind::None },
            last_grant: GrantId(0),
            returning: None,
            gate: Gate::Open,
            drains: 0,
            handles: BTreeMap::new(),
            kept: None,
            descriptors: BTreeMap::new(),
            idle: None,
            attr: None,
            attr_as_of: LogIndex(0),
            attr_changes: 0,
            size: 0,
            size_epoch: SizeEpoch(0),
            rewound: false,
            tails_lost: 0,
            places: BTreeMap::new(),
            placed: 0,
            ops: BTreeMap::new(),
            op_floor: 0,
            acked: Acked::default(),
            given_up: 0,
            given_up_told: 0,
            dirty: Dirty::new(chunk),
            dirty_since: None,
            flushing: 0,
            since_flush: 0,
            flush_owes: 0,
            acked_end: 0,
            committed: 0,
            touched: false,
            making: false,
            pending: None,
            writes: 0,
            flushed_writes: 0,
            in_kernel: false,
            cuts: 0,
            unsynced: BTreeMap::new(),
            acks: 0,
            synced: BTreeMap::new(),
            alone: None,
            last_change: LogIndex(0),
            latch: Latch::default(),
            ahead: BTreeMap::new(),
            crowd: Crowd::default(),
            locks: RecordLocks::default(),
            lock_handles: BTreeSet::new(),
            lock_line: BTreeSet::new(),
            locks_given: BTreeSet::new(),
            closing: Closing::default(),
            opens: 0,
        };
        Inode {
            ino,
            incarnation,
            state: Mutex::new(state),
            changed: Notify::new(),
            turn: tokio::sync::Mutex::new(()),
            map_turns: Default::default(),
            append_turn: Arc::default(),
            lock_turn: tokio::sync::Mutex::new(()),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The right to ask the master about an index.
    pub(crate) async fn map_turn(&self, index: ChunkIndex) -> tokio::sync::MutexGuard<'_, ()> {
        let turns = u64::try_from(self.map_turns.len()).unwrap_or(1);
        let nth = usize::try_from(index.0 % turns).unwrap_or(0);
        self.map_turns[nth].lock().await
    }

    /// Waits until `test` gives something. It is asked again after every change.
    pub(crate) async fn until<T>(&self, mut test: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if let Some(found) = test(&mut self.lock()) {
                return found;
            }
            changed.await;
        }
    }

    /// The number for one write to `chunk`, as soon as the window allows it; none when the inode died.
    pub(crate) async fn take_op(&self, chunk: ChunkId, floor: u64) -> Option<OpId> {
        self.until(|state| {
            if state.dead {
                return Some(None);
            }
            // The session's floor was asked for a while ago.
            let floor = floor.max(state.op_floor);
            state.ops.entry(chunk).or_insert_with(|| OpIds::above(floor)).take().map(Some)
        })
        .await
    }

    /// The operation will not be sent again. `known`: what became of it.
    pub(crate) fn op_is_over(&self, chunk: ChunkId, op: OpId, known: bool) {
        let mut state = self.lock();
        if let Some(ops) = state.ops.get_mut(&chunk) {
            ops.answered(op);
        }
        state.given_up += u64::from(!known);
        drop(state);
        self.changed.notify_waiters();
    }
}

impl State {
    /// Whether a read may be answered from what is known here.
    pub(crate) fn may_cache(&self) -> bool {
        !self.dead && self.grant.kind >= GrantKind::Read
    }

    /// Whether writes are buffered.
    pub(crate) fn may_buffer(&self) -> bool {
        !self.dead && self.grant.kind == GrantKind::Write
    }

    /// Whether others may have written what is not synced.
    pub(crate) fn is_shared(&self) -> bool {
        !self.may_buffer() || self.alone != Some(self.grant.id)
    }

    /// Nothing to write, nothing to commit.
    pub(crate) fn is_settled(&self) -> bool {
        self.dirty.is_clean() && !self.must_commit()
    }

    /// Whether its attributes may change by this mount's writes.
    pub(crate) fn is_written(&self) -> bool {
        self.handles.values().any(|access| access.write) || !self.is_settled()
    }

    pub(crate) fn must_commit(&self) -> bool {
        self.attrs_wait() || self.acked_end > self.committed
    }

    /// The count of writes given up, if the master does not know of all of them.
    pub(crate) fn left_writes(&self) -> Option<u64> {
        (self.given_up > self.given_up_told).then_some(self.given_up)
    }

    /// [`State::take_attr`] of an answer.
    pub(crate) fn take_answer(&mut self, answer: &Answer<Attr>) {
        self.take_attr(&ToldAttr { attr: answer.body, told: answer.told }, answer.index);
    }

    /// Takes the master's word for attributes and, where no bytes of ours are ahead of it, for the size.
    pub(crate) fn take_attr(&mut self, attr: &ToldAttr, as_of: LogIndex) {
        // A truncation can show first in a map, which has no attributes.
        let overtaken = as_of < self.attr_as_of || attr.size_epoch < self.size_epoch;
        if overtaken && !self.rewound {
            return;
        }
        self.rewound = false;
        self.attr_as_of = as_of;
        self.attr = Some(*attr);
        if attr.size_epoch > self.size_epoch {
            // The file was cut since: a size from before would make it grow again, with nothing in it, and a place from
            // before may be of a chunk that only those read who have not heard of the cut.
            self.acked_end = 0;
            self.places.retain(|_, mapped| match mapped {
                Mapped::Place(place) => place.capability.size_epoch >= attr.size_epoch,
                Mapped::Hole => false,
            });
            self.forget_idle_ops();
        }
        self.size_epoch = attr.size_epoch;
        self.committed = attr.size;
        let ours = if self.may_buffer() { self.acked_end.max(self.dirty.end().unwrap_or(0)) } else { 0 };
        self.size = attr.size.max(ours);
    }

    /// The attributes as this mount's programs have to see them.
    pub(crate) fn show(&self, mut attr: Attr) -> Attr {
        self.show_pending(&mut attr);
        if self.may_buffer() {
            attr.size = self.size;
            // Programs take a file with fewer blocks than bytes for sparse.
            attr.blocks = attr.blocks.saturating_add(self.dirty.bytes().div_ceil(512));
        }
        attr
    }

    /// A write to the chunk was acknowledged.
    pub(crate) fn owe_sync(&mut self, chunk: ChunkId, index: ChunkIndex, version: ChunkVersion) {
        self.acks += 1;
        let new = Unsynced { chunk, index, since: version, last: self.acks };
        let owed = self.unsynced.entry(chunk).or_insert(new);
        (owed.since, owed.last) = (owed.since.min(version), self.acks);
    }

    /// What was owed for this inode when it was forgotten.
    pub(crate) fn take_owed(&mut self, debt: Debt) {
        if debt.lost {
            self.latch.set(Error::Io);
        }
        for old in debt.chunks {
            self.acks = self.acks.max(old.last);
            let owed = self.unsynced.entry(old.chunk).or_insert(old);
            owed.since = owed.since.min(old.since);
        }
    }

    /// A sync under `version` that began when `asked` was owed has ended: all of that is on the disks, or is
    /// known to be lost. What was acknowledged meanwhile is still owed.
    pub(crate) fn sync_ended(&mut self, asked: &Unsynced, version: ChunkVersion) {
        let Some(owed) = self.unsynced.get_mut(&asked.chunk) else { return };
        if owed.last == asked.last {
            self.unsynced.remove(&asked.chunk);
        } else if asked.since <= owed.since {
            owed.since = owed.since.max(version);
        }
        // Else it was asked for another mount's sake, and did not say whether something of ours was lost before.
    }

    /// Drops what was fetched ahead. Returns how many bytes that frees.
    pub(crate) fn drop_ahead(&mut self) -> u64 {
        self.crowd.stop();
        std::mem::take(&mut self.ahead).values().map(|slot| slot.charged()).sum()
    }

    /// Forgets the counters of operation ids; what they used is at or below the answer.
    pub(crate) fn forget_ops(&mut self) -> u64 {
        std::mem::take(&mut self.ops).values().map(OpIds::used).fold(self.op_floor, u64::max)
    }

    /// The same of chunks that nothing is under way to, after some of the file's have gone: a file that is cut and written
    /// again for months has had very many.
    pub(crate) fn forget_idle_ops(&mut self) {
        let idle = self.ops.extract_if(.., |_, ops| ops.are_answered());
        self.op_floor = idle.map(|(_, ops)| ops.used()).fold(self.op_floor, u64::max);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::meta::FileKind;

    use super::*;
    use crate::lease::Told;

    #[tokio::test]
    async fn a_file_that_is_cut_and_written_for_months_stays_small_and_gives_no_id_twice() {
        let inode = Inode::new(Ino(7), 1, ChunkSize::DEFAULT);
        let (under_way, mut last) = (ChunkId(1), inode.take_op(ChunkId(1), 10).await.unwrap());
        assert_eq!(last, OpId(11));
        for n in 2..100u32 {
            let (epoch, n) = (SizeEpoch(n), u64::from(n));
            let op = inode.take_op(ChunkId(n), 10).await.unwrap();
            inode.op_is_over(ChunkId(n), op, true);
            let attr = Attr { size_epoch: epoch, ..Attr::new(Ino(7), FileKind::File) };
            inode.lock().take_attr(&ToldAttr { attr, told: Told::default() }, LogIndex(n));
            assert_eq!(inode.lock().ops.keys().collect::<Vec<_>>(), [&under_way]);
            // Of a chunk that the cut has left, too.
            let again = inode.take_op(ChunkId(n), 10).await.unwrap();
            assert!(again > op && again > last);
            inode.op_is_over(ChunkId(n), again, true);
            last = again;
        }
        assert!(inode.lock().forget_ops() >= last.0);
    }

    #[test]
    fn a_sync_for_another_mounts_sake_leaves_what_is_owed_as_it_was() {
        let inode = Inode::new(Ino(7), 1, ChunkSize::DEFAULT);
        let (chunk, index) = (ChunkId(1), ChunkIndex(0));
        let mut state = inode.lock();
        let of_others = Unsynced { chunk, index, since: ChunkVersion(u32::MAX), last: 0 };
        // Our write is acknowledged while that sync is under way, and lost before the chunk's second version.
        state.owe_sync(chunk, index, ChunkVersion(1));
        state.sync_ended(&of_others, ChunkVersion(2));
        let owed = state.unsynced[&chunk];
        assert_eq!(owed.since, ChunkVersion(1));
        // One of our own says what it found, and the next begins there.
        state.owe_sync(chunk, index, ChunkVersion(2));
        state.sync_ended(&owed, ChunkVersion(2));
        assert_eq!(state.unsynced[&chunk].since, ChunkVersion(2));
        let owed = state.unsynced[&chunk];
        state.sync_ended(&owed, ChunkVersion(2));
        assert!(state.unsynced.is_empty());
    }
}
