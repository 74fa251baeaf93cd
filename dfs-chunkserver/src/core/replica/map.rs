//! The map from chunks to replicas, which keeps a replica unpacked only while it is in use.
//!
//! A mutable access unpacks the replica and queues it. [`ReplicaMap::pack_queued`] packs it again if it is idle; if not,
//! the access that ends its work queues it again. An immutable access, such as a read, unpacks only a temporary copy.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Deref;

use dfs_proto::ids::{ChunkId, SessionId};

use crate::core::io::DiskIx;
use crate::core::replica::packed::{Packed, can_pack};
use crate::core::replica::{MemberState, Replica};

#[derive(Debug, Default)]
pub(super) struct ReplicaMap {
    /// These override their outdated entries in `packed`, which stay so that the pages keep their layout.
    unpacked: BTreeMap<ChunkId, Box<Unpacked>>,
    packed: Packed,
    /// Replicas with a file on each disk, not counting those in `unpacked`.
    packed_on: BTreeMap<DiskIx, usize>,
    /// Replicas that were accessed since the last attempt to pack them, oldest first.
    queue: VecDeque<ChunkId>,
    /// The unpacked replicas whose op tables name a session.
    session_chunks: BTreeMap<SessionId, BTreeSet<ChunkId>>,
    /// How often a replica was unpacked for a change.
    unpackings: u64,
}

#[derive(Debug)]
struct Unpacked {
    replica: Replica,
    is_queued: bool,
}

/// A replica for reading.
#[derive(Debug)]
pub(crate) enum ReplicaRef<'a> {
    Unpacked(&'a Replica),
    Copy(Box<Replica>),
}

impl Deref for ReplicaRef<'_> {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        match self {
            ReplicaRef::Unpacked(replica) => replica,
            ReplicaRef::Copy(replica) => replica,
        }
    }
}

impl ReplicaMap {
    pub(super) fn get(&self, chunk: ChunkId) -> Option<ReplicaRef<'_>> {
        match self.unpacked.get(&chunk) {
            Some(entry) => Some(ReplicaRef::Unpacked(&entry.replica)),
            None => self.packed.get(chunk).map(|replica| ReplicaRef::Copy(Box::new(replica))),
        }
    }

    pub(super) fn get_mut(&mut self, chunk: ChunkId) -> Option<&mut Replica> {
        let entry = match self.unpacked.entry(chunk) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let replica = self.packed.get(chunk)?;
                *self.packed_on.entry(replica.disk).or_default() -= usize::from(replica.has_file);
                self.unpackings += 1;
                for session in replica.ops.sessions() {
                    self.session_chunks.entry(session).or_default().insert(chunk);
                }
                entry.insert(Box::new(Unpacked { replica, is_queued: false }))
            }
        };
        if !std::mem::replace(&mut entry.is_queued, true) {
            self.queue.push_back(chunk);
        }
        Some(&mut entry.replica)
    }

    /// Adds a replica, and returns the one that it replaces.
    pub(super) fn insert(&mut self, replica: Replica) -> Option<Replica> {
        let chunk = replica.chunk;
        if let Some(old) = self.get_mut(chunk) {
            assert_eq!(old.disk_ops, 0, "the replica of {chunk} is replaced during a disk operation");
            self.unindex_sessions(chunk);
            return self.get_mut(chunk).map(|old| std::mem::replace(old, replica));
        }
        self.unpacked.insert(chunk, Box::new(Unpacked { replica, is_queued: true }));
        self.queue.push_back(chunk);
        None
    }

    /// Adds an idle replica of a chunk that is not counted in `packed_on`.
    pub(super) fn insert_packed(&mut self, replica: &Replica) {
        self.packed.insert(replica);
        *self.packed_on.entry(replica.disk).or_default() += usize::from(replica.has_file);
    }

    pub(super) fn remove(&mut self, chunk: ChunkId) -> Option<Replica> {
        let old = self.get_mut(chunk)?;
        assert_eq!(old.disk_ops, 0, "the replica of {chunk} is removed during a disk operation");
        assert!(old.primary.is_none(), "the replica of {chunk} is removed with unanswered writes");
        self.unindex_sessions(chunk);
        self.packed.remove(chunk);
        self.unpacked.remove(&chunk).map(|entry| entry.replica)
    }

    /// Packs the idle ones among the queued replicas, except for the `keep` newest.
    pub(super) fn pack_queued(&mut self, keep: usize) {
        while self.queue.len() > keep
            && let Some(chunk) = self.queue.pop_front()
        {
            let Some(entry) = self.unpacked.get_mut(&chunk) else { continue };
            entry.is_queued = false;
            if can_pack(&entry.replica) {
                self.unindex_sessions(chunk);
                if let Some(entry) = self.unpacked.remove(&chunk) {
                    self.insert_packed(&entry.replica);
                }
            }
        }
    }

    /// Returns the replicas from `first` on, by ascending id.
    pub(super) fn ascending(&self, first: ChunkId) -> impl Iterator<Item = ReplicaRef<'_>> {
        let unpacked = self.unpacked.range(first..).map(|(_, entry)| &entry.replica);
        merge(unpacked, self.packed.ascending(first), |left, right| left < right)
    }

    /// Returns the replicas up to `last`, by descending id.
    pub(super) fn descending(&self, last: ChunkId) -> impl Iterator<Item = ReplicaRef<'_>> {
        let unpacked = self.unpacked.range(..=last).rev().map(|(_, entry)| &entry.replica);
        merge(unpacked, self.packed.descending(last), |left, right| left > right)
    }

    /// Returns the unpacked replicas, which include all that have work in progress.
    pub(super) fn unpacked(&self) -> impl Iterator<Item = &Replica> {
        self.unpacked.values().map(|entry| &entry.replica)
    }

    pub(super) fn unpackings(&self) -> u64 {
        self.unpackings
    }

    /// Counts the replicas that have a file on the disk.
    pub(super) fn count_on(&self, disk: DiskIx) -> usize {
        let unpacked = self.unpacked().filter(|replica| replica.has_file && replica.disk == disk).count();
        unpacked + self.packed_on.get(&disk).copied().unwrap_or(0)
    }

    pub(super) fn require_confirmation(&mut self) {
        self.packed.require_confirmation();
        for entry in self.unpacked.values_mut().filter(|entry| entry.replica.state == MemberState::Active) {
            entry.replica.state = MemberState::Reconfirming;
        }
    }

    /// Adds an unpacked replica's op table to the session index.
    pub(super) fn index_sessions(&mut self, chunk: ChunkId) {
        for session in self.unpacked.get(&chunk).into_iter().flat_map(|entry| entry.replica.ops.sessions()) {
            self.session_chunks.entry(session).or_default().insert(chunk);
        }
    }

    /// Removes an unpacked replica's op table from the session index.
    pub(super) fn unindex_sessions(&mut self, chunk: ChunkId) {
        for session in self.unpacked.get(&chunk).into_iter().flat_map(|entry| entry.replica.ops.sessions()) {
            if let Entry::Occupied(mut chunks) = self.session_chunks.entry(session) {
                chunks.get_mut().remove(&chunk);
                if chunks.get().is_empty() {
                    chunks.remove();
                }
            }
        }
    }

    /// Removes a session from all op tables.
    pub(super) fn end_session(&mut self, session: SessionId) {
        self.packed.end_session(session);
        for chunk in self.session_chunks.remove(&session).unwrap_or_default() {
            if let Some(entry) = self.unpacked.get_mut(&chunk) {
                entry.replica.ops.remove(session);
            }
        }
    }

    #[cfg(test)]
    pub(super) fn session_chunks(&self) -> &BTreeMap<SessionId, BTreeSet<ChunkId>> {
        &self.session_chunks
    }

    #[cfg(test)]
    pub(super) fn packed_bytes(&self) -> usize {
        self.packed.bytes()
    }
}

/// Merges two sequences that are ordered by `precedes`. An unpacked replica overrides the packed one of its chunk.
fn merge<'a>(
    unpacked: impl Iterator<Item = &'a Replica>,
    packed: impl Iterator<Item = Replica>,
    precedes: fn(ChunkId, ChunkId) -> bool,
) -> impl Iterator<Item = ReplicaRef<'a>> {
    let (mut unpacked, mut packed) = (unpacked.peekable(), packed.peekable());
    std::iter::from_fn(move || {
        let next = unpacked.peek().map(|replica| replica.chunk);
        if let Some(replica) = packed.next_if(|replica| next.is_none_or(|next| precedes(replica.chunk, next)))
        {
            return Some(ReplicaRef::Copy(Box::new(replica)));
        }
        packed.next_if(|replica| Some(replica.chunk) == next);
        unpacked.next().map(ReplicaRef::Unpacked)
    })
}
