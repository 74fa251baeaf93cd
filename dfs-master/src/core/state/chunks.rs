//! The logged chunk map: each chunk's version, configuration and members. Only `apply` changes it. It does not track
//! liveness or confirmations.
//!
//! Enforces these invariants by rejecting changes that would violate them, in release builds too:
//! - I2: `v` and `c` never decrease.
//! - I3: a configuration's members are fixed; every membership change increments `c`.
//! - The floor of I15 and I16.

mod layout;
mod packed;
mod stripe;

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, OpenNum, ServerNum};
use dfs_proto::units::ChunkIndex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub use self::layout::{Layout, Members};
use self::packed::{Packed, Rest};
pub use self::stripe::{Fragment, Stripe};
use super::table::CowTable;

pub use crate::core::placement::MEMBERS_MAX;

/// A chunk slot: a file and a chunk index in it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ChunkSlot {
    pub ino: Ino,
    pub index: ChunkIndex,
}

/// The maximum number of slots that share a chunk, in addition to the first.
pub const OTHERS_MAX: usize = 254;

/// Whether the chunk may be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ChunkState {
    /// The chunk is usable under its version and configuration.
    Active,
    /// Members are fenced up to this version; the configuration is still the last active one.
    Recovering(ChunkVersion),
}

/// A chunk's logged metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkMeta {
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    /// The number of the last write epochs that membership changes have begun, and in which nothing was written. See
    /// [`ChunkMeta::content_epoch`].
    pub unwritten_epochs: u16,
    pub state: ChunkState,
    pub layout: Layout,
    pub learners: Vec<ServerNum>,
    /// A member that has been chosen for removal. It may have stopped serving already.
    pub leaving: Option<ServerNum>,
    /// The chunk is not finalized, so its replicas may be unsynced or differ.
    pub open: bool,
    /// An fsync of the chunk was acknowledged.
    pub synced: bool,
    /// A commit covered bytes in the chunk, so a replica file exists.
    pub written: bool,
    /// The digest of every replica. It is meaningless while `open` is set.
    pub digest: u128,
    /// The last version that was recovered from a base that may lack unsynced writes, or 0 if there is none.
    pub lossy: ChunkVersion,
    /// A chunk slot that references it, in the live file or in a version that a snapshot keeps.
    pub ino: Ino,
    pub index: ChunkIndex,
    /// The other slots that reference it because it was cloned.
    pub others: Vec<ChunkSlot>,
    /// The slot that it was allocated for, if that is no longer its first slot. The replicas' headers still name it.
    pub made_for: Option<ChunkSlot>,
}

impl ChunkMeta {
    /// Returns the metadata of a newly allocated chunk.
    #[must_use]
    pub fn new(ino: Ino, index: ChunkIndex, members: Members) -> ChunkMeta {
        ChunkMeta {
            version: ChunkVersion(1),
            config: ConfigNum(1),
            open_num: OpenNum(1),
            unwritten_epochs: 0,
            state: ChunkState::Active,
            layout: Layout::replicated(members),
            learners: Vec::new(),
            leaving: None,
            open: true,
            synced: false,
            written: false,
            digest: 0,
            lossy: ChunkVersion(0),
            ino,
            index,
            others: Vec::new(),
            made_for: None,
        }
    }

    /// Returns the slots that reference the chunk.
    pub fn slots(&self) -> impl Iterator<Item = ChunkSlot> + '_ {
        [ChunkSlot { ino: self.ino, index: self.index }].into_iter().chain(self.others.iter().copied())
    }

    /// Returns the chunk's reference count.
    #[must_use]
    pub fn refs(&self) -> usize {
        1 + self.others.len()
    }

    /// Returns the slot that the replicas' headers name.
    #[must_use]
    pub fn header_slot(&self) -> ChunkSlot {
        self.made_for.unwrap_or(ChunkSlot { ino: self.ino, index: self.index })
    }

    /// Returns whether the chunk must not be written in place (I19), because other slots reference it or its replicas
    /// carry another file's size epochs. See `core/fs/unshare.rs`.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        !self.others.is_empty() || self.made_for.is_some()
    }

    /// Returns whether the chunk is erasure-coded. It is then finalized and immutable, and is never recovered or backfilled.
    #[must_use]
    pub fn is_coded(&self) -> bool {
        self.layout.stripe().is_some()
    }

    /// Returns whether another slot may reference the chunk. It must be finalized, so its data is durable and has no
    /// writer.
    #[must_use]
    pub fn can_be_shared(&self) -> bool {
        !self.open && self.is_active() && self.written && self.others.len() < OTHERS_MAX
    }

    /// Returns the highest version at which any member may be fenced.
    #[must_use]
    pub fn fence(&self) -> ChunkVersion {
        match self.state {
            ChunkState::Active => self.version,
            ChunkState::Recovering(version) => version,
        }
    }

    /// Begins the next write epoch of a finalized chunk, whose members are about to change. Without `keeps_contents`, the chunk
    /// loses its content epoch.
    pub fn reopen(&mut self, keeps_contents: bool) {
        if !self.open {
            (self.open, self.digest) = (true, 0);
            self.open_num = OpenNum(self.open_num.0 + 1);
            // An overflow only ends the content epoch early.
            self.unwritten_epochs = self.unwritten_epochs.wrapping_add(1);
        }
        if !keeps_contents {
            self.unwritten_epochs = 0;
        }
    }

    /// Returns the write epoch in which the chunk's bytes were finalized, unless they may have changed since (C1).
    #[must_use]
    pub fn content_epoch(&self) -> Option<OpenNum> {
        let is_unchanged = !self.open || self.unwritten_epochs > 0;
        is_unchanged.then(|| OpenNum(self.open_num.0.saturating_sub(self.unwritten_epochs.into())))
    }

    /// Returns whether a finalization under this version and write epoch still applies to the chunk.
    #[must_use]
    pub fn can_finalize_at(&self, version: ChunkVersion, open_num: OpenNum) -> bool {
        let current = self.is_active() && self.version == version && self.open_num == open_num;
        current && self.open && self.learners.is_empty()
    }

    #[must_use]
    pub fn is_active(&self) -> bool {
        self.state == ChunkState::Active
    }

    fn hash(&self, id: ChunkId) -> u64 {
        let flags = u64::from(self.open)
            | u64::from(self.synced) << 1
            | u64::from(self.written) << 2
            | u64::from(self.unwritten_epochs) << 16;
        let words = [
            id.0,
            u64::from(self.version.0) << 32 | u64::from(self.fence().0),
            u64::from(self.config.0) << 32 | u64::from(self.open_num.0),
            // The constant 1 stands for the unused reference count. Removing it would change logged state hashes.
            u64::from(self.lossy.0) << 32 | 1 << 8 | flags,
            self.ino.0,
            self.index.0,
        ];
        let mut bytes = [0; 64];
        for (to, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words) {
            to.copy_from_slice(&word.to_le_bytes());
        }
        bytes[48..].copy_from_slice(&self.digest.to_le_bytes());
        let others = self.learners.iter().copied().chain(self.leaving.map(|server| ServerNum(!server.0)));
        let servers = self.layout.replicas().iter().chain([ServerNum(0)]).chain(others);
        let slots = self.others.iter().chain(&self.made_for).flat_map(|slot| [slot.ino.0, slot.index.0]);
        let words = servers.map(|server| u64::from(server.0)).chain(slots);
        let words = words.chain(self.layout.fragments().flat_map(|it| [it.id.0, it.server.0.into()]));
        words.fold(xxh3_64(&bytes), |hash, word| {
            (hash.rotate_left(23) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        })
    }
}

/// The chunk map.
#[derive(Clone, Debug, Default)]
pub struct Chunks {
    table: CowTable<Packed>,
    /// Overflow entries for rare fields: learners, a fence, extra members, an index beyond 32 bits, other slots, a stripe.
    rest: CowTable<Rest>,
    /// The chunk of each fragment.
    fragments: CowTable<ChunkId>,
    /// The number of replicas and fragments that the map assigns to each server.
    replicas: Arc<BTreeMap<ServerNum, u64>>,
    /// The chunks that are not finalized.
    open: CowTable<()>,
    /// The wrapping sum of the entries' hashes.
    sum: u64,
}

impl Chunks {
    #[must_use]
    pub fn len(&self) -> u64 {
        self.table.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    #[must_use]
    pub fn contains(&self, id: ChunkId) -> bool {
        self.table.contains(id.0)
    }

    #[must_use]
    pub fn get(&self, id: ChunkId) -> Option<ChunkMeta> {
        self.table.get(id.0).map(|packed| packed.unpack(self.rest.get(id.0)))
    }

    /// Returns a fragment and its chunk.
    #[must_use]
    pub fn fragment(&self, id: ChunkId) -> Option<(ChunkId, ChunkMeta, Fragment)> {
        let chunk = *self.fragments.get(id.0)?;
        let meta = self.get(chunk)?;
        let fragment = meta.layout.fragments().find(|fragment| fragment.id == id)?;
        Some((chunk, meta, fragment))
    }

    /// Returns the chunk of a fragment, and any other ID unchanged.
    #[must_use]
    pub fn chunk_of(&self, id: ChunkId) -> ChunkId {
        self.fragments.get(id.0).copied().unwrap_or(id)
    }

    /// Returns the fragments from `from` on, in id order, each with its chunk.
    pub fn fragments_from(&self, from: ChunkId) -> impl Iterator<Item = (ChunkId, ChunkId)> + '_ {
        self.fragments.iter_from(from.0).map(|(id, chunk)| (ChunkId(id), *chunk))
    }

    #[must_use]
    pub fn has_stripes(&self) -> bool {
        !self.fragments.is_empty()
    }

    /// Returns the stripes in id order. Visits only chunks that have an overflow entry.
    pub fn stripes(&self) -> impl Iterator<Item = (ChunkId, Arc<Stripe>)> + '_ {
        let ids = self.rest.iter_from(0).map(|(id, _)| ChunkId(id));
        ids.filter_map(|id| Some((id, self.get(id)?.layout.stripe().cloned()?)))
    }

    /// Returns a hash of the map, which is maintained incrementally.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.sum
    }

    /// Returns the number of replicas that the map assigns to `server`.
    #[must_use]
    pub fn replicas_on(&self, server: ServerNum) -> u64 {
        self.replicas.get(&server).copied().unwrap_or(0)
    }

    /// Returns the replica count of every server that has ever had a replica.
    pub fn replica_counts(&self) -> impl Iterator<Item = (ServerNum, u64)> + '_ {
        self.replicas.iter().map(|(server, count)| (*server, *count))
    }

    /// Returns the chunks from `from` on, in id order.
    pub fn iter_from(&self, from: ChunkId) -> impl Iterator<Item = (ChunkId, ChunkMeta)> + '_ {
        self.table.iter_from(from.0).map(|(id, packed)| (ChunkId(id), packed.unpack(self.rest.get(id))))
    }

    /// Returns the lowest ID that is above those of all chunks.
    #[must_use]
    pub fn end(&self) -> ChunkId {
        // The table iterates only upwards, so the highest ID is found bit by bit.
        let with_bit =
            |id: u64, bit: u32| self.table.iter_from(id | 1 << bit).next().map_or(id, |_| id | 1 << bit);
        ChunkId((0..u64::BITS).rev().fold(0, with_bit).saturating_add(u64::from(!self.is_empty())))
    }

    /// Returns the chunks that are not finalized, without visiting the others.
    pub fn open(&self) -> impl Iterator<Item = (ChunkId, ChunkMeta)> + '_ {
        self.open_from(ChunkId(0))
    }

    /// Returns the chunks that are not finalized from `from` on, in id order.
    pub fn open_from(&self, from: ChunkId) -> impl Iterator<Item = (ChunkId, ChunkMeta)> + '_ {
        self.open.iter_from(from.0).filter_map(|(id, ())| Some((ChunkId(id), self.get(ChunkId(id))?)))
    }

    /// Finds up to `most` chunks with a piece on a sought server, among the `compared` chunks from `from` on. Also returns
    /// the chunk at which to continue.
    #[must_use]
    pub fn find_member(
        &self,
        is_sought: impl Fn(ServerNum) -> bool,
        from: ChunkId,
        compared: usize,
        most: usize,
    ) -> (Vec<ChunkId>, Option<ChunkId>) {
        let mut found = Vec::new();
        for (count, (id, packed)) in self.table.iter_from(from.0).enumerate() {
            if count == compared || found.len() == most {
                return (found, Some(ChunkId(id)));
            }
            if packed.has_member(&is_sought, || self.rest.get(id)) {
                found.push(ChunkId(id));
            }
        }
        (found, None)
    }

    /// Returns the shared chunks in id order. Visits only chunks that have an overflow entry.
    pub fn shared(&self) -> impl Iterator<Item = (ChunkId, ChunkMeta)> + '_ {
        let ids = self.rest.iter_from(0).map(|(id, _)| ChunkId(id));
        ids.filter_map(|id| Some((id, self.get(id)?))).filter(|(_, meta)| meta.is_shared())
    }

    /// Adds a chunk.
    ///
    /// # Panics
    /// When the id is taken (I1).
    pub fn insert(&mut self, id: ChunkId, meta: &ChunkMeta) {
        assert!(!self.contains(id), "I1: chunk {id} allocated twice");
        self.count(id, &meta.layout, 1);
        self.sum = self.sum.wrapping_add(meta.hash(id));
        self.put(id, meta);
    }

    /// Changes a chunk.
    ///
    /// # Panics
    /// When there is no such chunk, or the change breaks an invariant.
    pub fn update(&mut self, id: ChunkId, change: impl FnOnce(&mut ChunkMeta)) {
        let old = self.get(id).expect("the chunk to update exists");
        let mut new = old.clone();
        change(&mut new);
        assert!(
            new.version >= old.version && new.config >= old.config,
            "I2: {id} goes back: {old:?} to {new:?}"
        );
        assert!(new.fence() >= old.fence(), "I2: the fence of {id} goes back: {old:?} to {new:?}");
        assert!(new.open_num >= old.open_num, "I2: the write epoch of {id} goes back: {old:?} to {new:?}");
        assert!(
            old.open || !new.open || new.open_num > old.open_num,
            "I10: {id} is written again under a finalized write epoch"
        );
        assert!(
            new.content_epoch()
                .is_none_or(|epoch| epoch == new.open_num || Some(epoch) == old.content_epoch()),
            "C1: {id} returns to an earlier content epoch: {old:?} to {new:?}"
        );
        let same = new.layout.replicas() == old.layout.replicas();
        assert!(same || new.config > old.config, "I3: {id} has other members under the same config");
        assert!(!(new.is_coded() && new.open), "I19: {id} is coded and open");
        let is_planned =
            |meta: &ChunkMeta| meta.is_active() && !meta.is_coded() && meta.version == old.version;
        if is_planned(&old) && is_planned(&new) {
            let (before, after) = (old.layout.replicas(), new.layout.replicas());
            assert_eq!(after.primary(), before.primary(), "I15: {id} changes its primary without a recovery");
            assert!(
                after.len() >= before.len() || old.leaving.is_some(),
                "I15: {id} loses a member without a removal"
            );
            assert!(
                after.len() <= before.len() || !old.learners.is_empty(),
                "I16: {id} gains a member without a backfill"
            );
            assert!(
                new.learners.len() <= old.learners.len() || new.leaving.is_none(),
                "I16: {id} is backfilled during a removal"
            );
            assert!(
                new.leaving.is_none() || old.leaving.is_some() || new.learners.is_empty(),
                "I16: a removal interrupts a backfill of {id}"
            );
        }
        if new.layout != old.layout {
            self.count(id, &old.layout, -1);
            self.count(id, &new.layout, 1);
        }
        self.sum = self.sum.wrapping_sub(old.hash(id)).wrapping_add(new.hash(id));
        self.put(id, &new);
    }

    /// Restores [`ChunkMeta::unwritten_epochs`] from a checkpoint.
    pub(super) fn restore_unwritten_epochs(&mut self, id: ChunkId, unwritten_epochs: u16) {
        if let Some(meta) = self.remove(id) {
            self.insert(id, &ChunkMeta { unwritten_epochs, ..meta });
        }
    }

    /// Removes a chunk.
    pub fn remove(&mut self, id: ChunkId) -> Option<ChunkMeta> {
        let meta = self.get(id)?;
        self.table.remove(id.0);
        self.rest.remove(id.0);
        self.open.remove(id.0);
        self.count(id, &meta.layout, -1);
        self.sum = self.sum.wrapping_sub(meta.hash(id));
        Some(meta)
    }

    /// Stores a chunk without checking invariants, to inject an inconsistency.
    #[cfg(test)]
    pub(crate) fn inject(&mut self, id: ChunkId, meta: &ChunkMeta) {
        self.put(id, meta);
    }

    /// Overwrites a replica counter, to inject an inconsistency.
    #[cfg(test)]
    pub(crate) fn inject_count(&mut self, server: ServerNum, count: u64) {
        Arc::make_mut(&mut self.replicas).insert(server, count);
    }

    fn put(&mut self, id: ChunkId, meta: &ChunkMeta) {
        let (packed, rest) = Packed::pack(meta);
        self.table.insert(id.0, packed);
        if meta.open != self.open.contains(id.0) {
            self.open.set(id.0, meta.open.then_some(()));
        }
        self.rest.set(id.0, rest);
    }

    fn count(&mut self, id: ChunkId, layout: &Layout, by: i64) {
        for fragment in layout.fragments() {
            self.fragments.set(fragment.id.0, (by > 0).then_some(id));
        }
        let replicas = Arc::make_mut(&mut self.replicas);
        for server in layout.holders() {
            let count = replicas.entry(server).or_default();
            *count = count.saturating_add_signed(by);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(nums: &[u16]) -> Members {
        Members::of(&nums.iter().map(|n| ServerNum(*n)).collect::<Vec<_>>())
    }

    #[test]
    fn chunk_metadata_round_trips() {
        let mut chunks = Chunks::default();
        let mut meta = ChunkMeta::new(Ino(1 << 40), ChunkIndex(7), servers(&[1, 2, 3]));
        chunks.insert(ChunkId(9), &meta);
        assert_eq!(chunks.get(ChunkId(9)), Some(meta.clone()));
        meta.layout = Layout::replicated(servers(&[9, 8, 7, 6, 5, 4]));
        meta.config = ConfigNum(2);
        meta.learners = vec![ServerNum(3)];
        meta.leaving = Some(ServerNum(8));
        meta.state = ChunkState::Recovering(ChunkVersion(4));
        meta.synced = true;
        meta.others = vec![ChunkSlot { ino: Ino(3), index: ChunkIndex(1) }];
        meta.made_for = Some(ChunkSlot { ino: Ino(2), index: ChunkIndex(0) });
        let wide = meta.clone();
        chunks.update(ChunkId(9), |m| *m = wide);
        assert_eq!(chunks.get(ChunkId(9)), Some(meta));
        assert_eq!(chunks.replicas_on(ServerNum(1)), 0);
        assert_eq!(chunks.replicas_on(ServerNum(9)), 1);
        let far =
            ChunkMeta { unwritten_epochs: 300, ..ChunkMeta::new(Ino(5), ChunkIndex(1 << 35), servers(&[1])) };
        chunks.insert(ChunkId(10), &far);
        assert_eq!(chunks.get(ChunkId(10)), Some(far));
        assert!(chunks.remove(ChunkId(9)).is_some());
        assert!(chunks.remove(ChunkId(9)).is_none());
        assert_eq!(chunks.len(), 1);
    }

    #[test]
    fn member_search_stops_at_either_bound() {
        let mut chunks = Chunks::default();
        for (id, members) in (1..).zip([&[1, 2][..], &[2], &[2, 3, 4, 5, 1], &[2, 3, 4, 5], &[1]]) {
            chunks.insert(ChunkId(id), &ChunkMeta::new(Ino(2), ChunkIndex(id), servers(members)));
        }
        let find = |compared, most| {
            let (found, next) = chunks.find_member(|it| it == ServerNum(1), ChunkId(0), compared, most);
            (found.iter().map(|chunk| chunk.0).collect::<Vec<_>>(), next.map(|chunk| chunk.0))
        };
        assert_eq!([find(5, 3), find(6, 4)], [(vec![1, 3, 5], None), (vec![1, 3, 5], None)]);
        assert_eq!([find(4, 3), find(5, 2)], [(vec![1, 3], Some(5)), (vec![1, 3], Some(4))]);
        assert_eq!(find(5, 0), (vec![], Some(1)));
    }

    #[test]
    #[should_panic(expected = "I1")]
    fn duplicate_id_panics() {
        let mut chunks = Chunks::default();
        let meta = ChunkMeta::new(Ino(2), ChunkIndex(0), servers(&[1]));
        chunks.insert(ChunkId(1), &meta);
        chunks.insert(ChunkId(1), &meta);
    }

    #[test]
    #[should_panic(expected = "I2")]
    fn decreasing_version_panics() {
        let mut chunks = Chunks::default();
        let mut meta = ChunkMeta::new(Ino(2), ChunkIndex(0), servers(&[1]));
        meta.version = ChunkVersion(3);
        chunks.insert(ChunkId(1), &meta);
        chunks.update(ChunkId(1), |m| m.version = ChunkVersion(2));
    }

    #[test]
    #[should_panic(expected = "I3")]
    fn member_change_without_new_config_panics() {
        let mut chunks = Chunks::default();
        chunks.insert(ChunkId(1), &ChunkMeta::new(Ino(2), ChunkIndex(0), servers(&[1, 2])));
        chunks.update(ChunkId(1), |m| m.layout = Layout::replicated(servers(&[1])));
    }
}
