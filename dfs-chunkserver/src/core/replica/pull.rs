//! A learner's state: pulls in progress, the windows of their sources, and held writes and syncs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use dfs_proto::checksum::{HOLE, LOST};
use dfs_proto::chunk::{CompareReply, ForwardMeta, ForwardSyncChunk, Member, Range, bits_of};
use dfs_proto::contents::BlockHash;
use dfs_proto::ids::{ChunkVersion, OpenNum, Seq};
use dfs_proto::planted;
use dfs_proto::units::BLOCK_SIZE;

use crate::core::io::{CallToken, PeerReply};
use crate::core::replica::blocks::Blocks;
use crate::core::work::{Forwarded, Pulled};

/// Pieces per chunk. By default, a piece has 512 KiB.
const FETCHES_OF_CHUNK: u32 = 128;
/// Fetches in flight per source: enough for a link of 1 Gbit/s and 16 ms.
const FETCHES: usize = 4;

/// A learner's work in progress.
#[derive(Debug, Default)]
pub(crate) struct LearnerState {
    /// The blocks that it may serve. `None` unless the chunk has been finalized since the backfill began.
    pub(crate) copied: Option<Copied>,
    /// Blocks that writes have touched since they were compared.
    written: BTreeSet<u32>,
    /// The primary's last write when the backfill began, and the last write to each block since then.
    began_at: Seq,
    last_writes: BTreeMap<u32, Seq>,
    /// The primary's unanswered pull requests.
    pulls: BTreeMap<u64, Pull>,
    /// Pieces that still need a fetch.
    todo: VecDeque<Pulled>,
    sources: Vec<Source>,
    /// Pieces that the disk is writing.
    writing: Vec<(Pulled, Blocks)>,
    /// Writes that wait for them.
    held: Vec<Forwarded>,
    /// Syncs queued behind the one in flight, and whether each wants a digest. `None` if no sync is in flight.
    syncs: Option<Vec<(CallToken, ForwardSyncChunk, bool)>>,
}

/// The blocks of a learner that equal those with which a write epoch was finalized.
#[derive(Debug)]
pub(crate) struct Copied {
    pub(crate) epoch: (ChunkVersion, OpenNum),
    blocks: Vec<bool>,
}

impl Copied {
    pub(crate) fn new(epoch: (ChunkVersion, OpenNum), chunk_size: u32) -> Copied {
        Copied { epoch, blocks: vec![false; (chunk_size / BLOCK_SIZE) as usize] }
    }

    pub(crate) fn contains(&self, blocks: &Blocks) -> bool {
        blocks.each().all(|block| self.has(block))
    }

    fn has(&self, block: u32) -> bool {
        self.blocks.get(block as usize) == Some(&true)
    }
}

/// One pull request.
#[derive(Debug)]
struct Pull {
    call: CallToken,
    /// The requested blocks, with the primary's checksums.
    entries: BTreeMap<u32, u32>,
    got: BTreeSet<u32>,
    /// Unfinished pieces.
    left: usize,
}

#[derive(Debug)]
struct Source {
    member: Member,
    in_flight: usize,
    /// Most fetches in flight: [`FETCHES`], or one after a timeout.
    window: usize,
    /// Timeouts since its last reply.
    timeouts: usize,
    /// The source has refused a fetch, or a whole window of fetches has timed out.
    failed: bool,
}

/// The result of [`LearnerState::next_fetch`].
pub(crate) enum NextFetch {
    From(Member, Pulled),
    /// No source is left for the piece, so the primary must send it.
    Abandon(Pulled),
}

/// The result of [`LearnerState::record_fetch`].
pub(crate) enum Fetched {
    /// The pull has ended.
    Stale,
    /// The reply had no usable blocks, and the piece is queued again.
    Requeued,
    /// The caller must write these blocks and then call [`LearnerState::finish_write`].
    Write { ranges: Vec<Range>, crcs: Vec<u32>, payload: Bytes },
}

impl LearnerState {
    pub(crate) fn new(began_at: Seq) -> LearnerState {
        LearnerState { began_at, ..LearnerState::default() }
    }

    /// Returns whether data that the primary read after write `seq` may be outdated. A delayed piece of an abandoned backfill
    /// could otherwise undo a write, and leave the digest unchanged.
    pub(crate) fn is_outdated(&self, blocks: &Blocks, seq: Seq) -> bool {
        blocks.each().any(|block| *self.last_writes.get(&block).unwrap_or(&self.began_at) > seq)
    }

    /// Returns the reply to a comparison, given the hashes of the blocks from `first` on that have the primary's checksums.
    /// Only holes, and blocks that were copied from this finalized write epoch, are known to be equal.
    pub(crate) fn compare(&mut self, first: u32, hashes: &[BlockHash]) -> CompareReply {
        let is_copied = |block: u32| self.copied.as_ref().is_some_and(|copied| copied.has(block));
        let is_equal = |block, hash: BlockHash| {
            hash == BlockHash::HOLE || (hash.is_data() && (is_copied(block) || planted!(BackfillTrustsCrc)))
        };
        let missing: Vec<bool> = (first..).zip(hashes).map(|(block, hash)| !is_equal(block, *hash)).collect();
        self.mark_copied((first..).zip(&missing).filter(|(_, missing)| !**missing).map(|(block, _)| block));
        let may_be_equal = hashes.iter().zip(&missing).any(|(hash, missing)| *missing && hash.is_data());
        CompareReply { missing, hashes: if may_be_equal { hashes.to_vec() } else { Vec::new() } }
    }

    /// Records that these blocks equal the primary's.
    pub(crate) fn mark_copied(&mut self, blocks: impl Iterator<Item = u32>) {
        let Some(copied) = &mut self.copied else { return };
        for block in blocks {
            if let Some(slot) = copied.blocks.get_mut(block as usize) {
                *slot = true;
            }
        }
    }

    /// Returns whether the disk is writing pulled data to any of these blocks.
    pub(crate) fn is_writing(&self, blocks: &Blocks) -> bool {
        self.writing.iter().any(|(_, writing)| writing.overlaps(blocks))
    }

    /// Holds a write until that disk write has finished.
    pub(crate) fn hold(&mut self, write: Forwarded) {
        self.held.push(write);
    }

    /// Records that a write has touched these blocks.
    pub(crate) fn written(&mut self, blocks: &Blocks, seq: Seq) {
        self.last_writes.extend(blocks.each().map(|block| (block, seq)));
        self.written.extend(blocks.each());
        self.copied = None;
    }

    /// Clears that record for a range that is being compared again under the primary's lock.
    pub(crate) fn compared(&mut self, range: Range) {
        let blocks = range.offset / BLOCK_SIZE..range.end() / BLOCK_SIZE;
        self.written.retain(|block| !blocks.contains(block));
    }

    /// Returns the held writes, in arrival order.
    pub(crate) fn take_held(&mut self) -> Vec<Forwarded> {
        std::mem::take(&mut self.held)
    }

    pub(crate) fn sync_started(&mut self) {
        self.syncs.get_or_insert_default();
    }

    /// Queues a sync behind the one in flight. Returns false if none is in flight.
    pub(crate) fn hold_sync(&mut self, call: CallToken, request: ForwardSyncChunk, digest: bool) -> bool {
        let Some(syncs) = &mut self.syncs else { return false };
        syncs.push((call, request, digest));
        true
    }

    /// Returns the syncs that were queued behind the finished one.
    pub(crate) fn sync_finished(&mut self) -> Vec<(CallToken, ForwardSyncChunk, bool)> {
        self.syncs.take().unwrap_or_default()
    }

    /// Returns all unanswered calls.
    pub(super) fn into_calls(self) -> impl Iterator<Item = CallToken> {
        let pulls = self.pulls.into_values().map(|pull| pull.call);
        let syncs = self.syncs.into_iter().flatten().map(|(call, _, _)| call);
        pulls.chain(self.held.into_iter().map(|write| write.call)).chain(syncs)
    }

    /// Queues the pieces of a pull. Its sources are the members in `meta.create`, except `me`.
    pub(crate) fn add_pull(
        &mut self,
        id: u64,
        call: CallToken,
        meta: &ForwardMeta,
        me: Option<Member>,
        chunk_size: u32,
    ) {
        for &member in meta.create.iter().filter(|member| Some(**member) != me) {
            if !self.sources.iter().any(|source| source.member == member) {
                let source = Source { member, in_flight: 0, window: FETCHES, timeouts: 0, failed: false };
                self.sources.push(source);
            }
        }
        let blocks = meta.ranges.iter().flat_map(|r| r.offset / BLOCK_SIZE..r.end() / BLOCK_SIZE);
        let entries: BTreeMap<u32, u32> = blocks.zip(meta.crcs.iter().copied()).collect();
        // The sources of other parts count as tried, because a learner may have stale blocks in this one.
        let named =
            self.sources.iter().enumerate().filter(|(_, source)| meta.create.contains(&source.member));
        let tried =
            !named.take_while(|(at, _)| *at < u32::BITS as usize).fold(0, |named, (at, _)| named | bit(at));
        let piece = (chunk_size / FETCHES_OF_CHUNK).max(BLOCK_SIZE);
        let mut left = 0;
        for range in &meta.ranges {
            for offset in (range.offset..range.end()).step_by(piece as usize) {
                let range = Range { offset, len: piece.min(range.end() - offset) };
                self.todo.push_back(Pulled { chunk: meta.chunk, pull: id, range, from: 0, tried });
                left += 1;
            }
        }
        self.pulls.insert(id, Pull { call, entries, got: BTreeSet::new(), left });
    }

    /// Dequeues the next piece. Returns `None` if there is none, or if the windows of its sources are full.
    pub(crate) fn next_fetch(&mut self) -> Option<NextFetch> {
        let piece = *self.todo.front()?;
        let next = match self.next_source(piece.tried) {
            Some(from) => {
                let from = from?;
                let source = &mut self.sources[from];
                source.in_flight += 1;
                NextFetch::From(source.member, Pulled { from, tried: piece.tried | bit(from), ..piece })
            }
            None => NextFetch::Abandon(piece),
        };
        self.todo.pop_front();
        Some(next)
    }

    /// Records a source's reply or timeout.
    pub(crate) fn record_fetch(&mut self, mut pulled: Pulled, reply: PeerReply) -> Fetched {
        if !self.pulls.contains_key(&pulled.pull) {
            return Fetched::Stale;
        }
        let Some(source) = self.sources.get_mut(pulled.from) else { return Fetched::Stale };
        source.in_flight = source.in_flight.saturating_sub(1);
        let usable = match reply {
            PeerReply::RepairData { entries, data }
                if entries.len() == (pulled.range.len / BLOCK_SIZE) as usize =>
            {
                source.timeouts = 0;
                self.wanted(pulled, &entries, &data).filter(|(ranges, ..)| !ranges.is_empty())
            }
            // A saturated source delivers only the head of a window in time. It stays in use while it makes progress.
            PeerReply::Unresponsive if source.timeouts + 1 < FETCHES => {
                source.timeouts += 1;
                source.window = 1;
                pulled.tried &= !bit(pulled.from);
                None
            }
            _ => {
                source.failed = true;
                None
            }
        };
        let Some((ranges, crcs, payload)) = usable else {
            self.todo.push_front(pulled);
            return Fetched::Requeued;
        };
        self.writing.push((pulled, Blocks::of(&ranges)));
        Fetched::Write { ranges, crcs, payload }
    }

    /// Ends the disk write of a piece. Returns false if the piece is unknown.
    pub(crate) fn finish_write(&mut self, pulled: Pulled, succeeded: bool) -> bool {
        let Some(at) = self.writing.iter().position(|(writing, _)| *writing == pulled) else { return false };
        let (_, blocks) = self.writing.swap_remove(at);
        if succeeded && let Some(pull) = self.pulls.get_mut(&pulled.pull) {
            pull.got.extend(blocks.each());
            self.mark_copied(blocks.each());
        }
        true
    }

    /// Queues a piece again if it still lacks blocks. Returns whether it did.
    pub(crate) fn requeue_if_incomplete(&mut self, pulled: Pulled) -> bool {
        let lacks = self.lacks(pulled);
        if lacks {
            self.todo.push_front(pulled);
        }
        lacks
    }

    /// Chooses the least busy untried source. Returns `None` if no source is left, and `Some(None)` if all their
    /// windows are full.
    fn next_source(&self, tried: u32) -> Option<Option<usize>> {
        let left = || {
            let open = |(at, source): &(usize, &Source)| !source.failed && tried & bit(*at) == 0;
            self.sources.iter().enumerate().filter(open)
        };
        left().next()?;
        let free = left().filter(|(_, source)| source.in_flight < source.window);
        Some(free.min_by_key(|(_, source)| source.in_flight).map(|(at, _)| at))
    }

    /// Returns whether a piece has a block that is neither stored nor left to the primary.
    fn lacks(&self, pulled: Pulled) -> bool {
        let blocks = pulled.range.offset / BLOCK_SIZE..pulled.range.end() / BLOCK_SIZE;
        self.pulls.get(&pulled.pull).is_some_and(|pull| {
            blocks.into_iter().any(|block| !pull.got.contains(&block) && !self.written.contains(&block))
        })
    }

    /// Returns the ranges, checksums and bytes of the usable blocks in a source's reply.
    fn wanted(&self, pulled: Pulled, entries: &[u32], data: &Bytes) -> Option<(Vec<Range>, Vec<u32>, Bytes)> {
        let pull = self.pulls.get(&pulled.pull)?;
        let block_size = BLOCK_SIZE as usize;
        let (mut ranges, mut crcs, mut parts): (Vec<Range>, Vec<u32>, Vec<Bytes>) = Default::default();
        let mut at = 0;
        for (offset, entry) in (pulled.range.offset..).step_by(block_size).zip(entries) {
            if matches!(*entry, HOLE | LOST) {
                continue;
            }
            let bytes = at..at + block_size;
            at = bytes.end;
            let block = offset / BLOCK_SIZE;
            if pull.entries.get(&block) != Some(entry) || self.written.contains(&block) {
                continue;
            }
            crcs.push(*entry);
            parts.push(data.get(bytes.clone()).map(|_| data.slice(bytes))?);
            match ranges.last_mut() {
                Some(last) if last.end() == offset => last.len += BLOCK_SIZE,
                _ => ranges.push(Range { offset, len: BLOCK_SIZE }),
            }
        }
        let bytes = if crcs.len() * block_size == data.len() { data.clone() } else { parts.concat().into() };
        Some((ranges, crcs, bytes))
    }

    /// Finishes a piece. Returns the reply to the primary if it was the last of its pull.
    pub(crate) fn finish_piece(&mut self, id: u64) -> Option<(CallToken, Bytes)> {
        let pull = self.pulls.get_mut(&id)?;
        pull.left = pull.left.saturating_sub(1);
        if pull.left > 0 {
            return None;
        }
        let pull = self.pulls.remove(&id)?;
        let lacks = |block: &u32| !pull.got.contains(block) || self.written.contains(block);
        let missing: Vec<bool> = pull.entries.keys().map(lacks).collect();
        Some((pull.call, bits_of(&missing)))
    }
}

/// Returns a source's bit in `Pulled::tried`. A source beyond its width gets all bits.
fn bit(source: usize) -> u32 {
    u32::try_from(source).ok().and_then(|source| 1u32.checked_shl(source)).unwrap_or(u32::MAX)
}
