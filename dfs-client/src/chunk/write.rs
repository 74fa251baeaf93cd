//! Writes to one chunk, and retries under the same operation id until the outcome is definite (I23).
//!
//! Servers keep operation ids in memory. After a restart of all members, a retry is therefore sent only if no other client can have
//! seen the first attempt.

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::checksum::part_crcs;
use dfs_proto::chunk::{Member, Range, WriteMeta, cut_of, durable_write, is_durable, version_word};
use dfs_proto::frame::{Outgoing, Payload};
use dfs_proto::header::Words;
use dfs_proto::ids::{ChunkId, ChunkVersion, OpId, ServerNum, SizeEpoch};
use dfs_proto::meta::{ChunkPlace, FailedPlace, Grant, GrantKind, Suspicion};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::chunk::ChunkOps;
use crate::chunk::sync::SYNC_TIMEOUT_FACTOR;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::Inode;
use crate::net::{Net, NetError};
use crate::rpc::{Backoff, ChunkNext, Refused, after_chunk};

/// Attempts in which the primary may report an unrecoverable block before the write fails.
const CORRUPT_TRIES: u32 = 8;

/// How often a write requests other members because the primary's disk is full. Each request excludes one member, and a
/// chunk usually has three.
const FULL_TRIES: u32 = 4;

/// How often a write returns to the same full primary. The master sends it back while deletions free space there.
const RECLAIM_TRIES: u32 = 40;

/// A write of data or zeros to one chunk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Put {
    pub(crate) index: ChunkIndex,
    pub(crate) ranges: Vec<Range>,
    pub(crate) crcs: Vec<u32>,
    pub(crate) parts: Vec<Bytes>,
    /// Set for a write of zeros, which has no checksums or parts and applies only to this chunk. A new chunk in its
    /// slot already reads as zeros, apart from later writes.
    pub(crate) zeros_in: Option<ChunkId>,
    /// The only size epoch in which the offset is valid. Set for appends, which fail with `OldEpoch` after a truncation.
    pub(crate) epoch: Option<SizeEpoch>,
    /// The data is from the write buffer. A recall waits for it, so no other client uses the file meanwhile.
    pub(crate) is_buffered: bool,
}

impl Put {
    /// Creates a write of several ranges, which are in order.
    pub(crate) fn of_ranges(index: ChunkIndex, all: impl IntoIterator<Item = (Range, Bytes)>) -> Put {
        let ((ranges, parts), mut crcs): ((Vec<Range>, Vec<Bytes>), _) =
            (all.into_iter().unzip(), Vec::new());
        for (range, part) in ranges.iter().zip(parts.chunks(1)) {
            part_crcs(range.offset, part, &mut crcs);
        }
        Put { index, ranges, crcs, parts, ..Put::default() }
    }
}

/// The acknowledgement of a write by all members.
pub(crate) struct Written {
    /// The location that acknowledged it, with the size epoch of the attempt that was applied.
    pub(crate) place: Arc<ChunkPlace>,
    /// All members have synced the chunk too.
    pub(crate) is_synced: bool,
}

/// The last full primary that was reported to the master, and the remaining attempts.
pub(super) struct Full {
    reported: Option<FailedPlace>,
    tries: u32,
    reclaim_tries: u32,
}

impl Default for Full {
    fn default() -> Full {
        Full { reported: None, tries: FULL_TRIES, reclaim_tries: RECLAIM_TRIES }
    }
}

impl Full {
    /// Allows no retries for zeros, which need no space.
    fn of(put: &Put) -> Full {
        Full { tries: if put.zeros_in.is_some() { 0 } else { FULL_TRIES }, ..Full::default() }
    }

    /// Refers a refusal for lack of space to the master, which can expedite deletions or choose other servers.
    pub(super) fn after_refusal(
        &mut self,
        next: ChunkNext,
        place: &ChunkPlace,
        server: ServerNum,
    ) -> (ChunkNext, FailedPlace) {
        let (chunk, version) = (place.chunk(), place.capability.version);
        let this = FailedPlace { chunk, version, server, full: false };
        let tries = if self.reported == Some(this) { &mut self.reclaim_tries } else { &mut self.tries };
        if next != ChunkNext::Fail(Error::NoSpace) || *tries == 0 {
            return (next, this);
        }
        *tries -= 1;
        self.reported = Some(this);
        (ChunkNext::NewPlace, FailedPlace { full: true, ..this })
    }
}

/// A reserved operation id. Once this is dropped, the id is never sent again. The client's next write then makes the
/// members discard any attempt that is still in flight.
pub(crate) struct Taken<'a> {
    inode: &'a Arc<Inode>,
    index: ChunkIndex,
    /// The chunk of the latest attempt.
    chunk: ChunkId,
    pub(crate) op: OpId,
    /// The operation was sent and is not acknowledged.
    pub(crate) sent: bool,
    /// The location of the first attempt that may have been applied, and the grant that was held then.
    first_in_doubt: Option<(Arc<ChunkPlace>, Grant)>,
}

/// Returns whether the primary of `now` may have lost the record of an operation that was sent to `then`.
fn may_have_forgotten(then: &ChunkPlace, now: &ChunkPlace) -> bool {
    let has_restarted = |new: &Member| then.members.iter().any(|old| old.server == new.server && old != new);
    now.members.first().is_some_and(|primary| !then.members.contains(primary))
        && now.members.iter().any(has_restarted)
}

/// Returns whether the primary may have applied an attempt that has failed. It reports that as `Disconnected`.
fn may_be_applied(error: &NetError) -> bool {
    match error {
        NetError::Status(status, _) => matches!(status, Status::Disconnected | Status::Deadline),
        NetError::Unreachable { .. } => false,
        NetError::Closed | NetError::Deadline | NetError::Malformed => true,
    }
}

impl Taken<'_> {
    /// See [`WriteMeta::done`].
    pub(crate) fn done(&self) -> OpId {
        self.inode.lock().ops.done(self.index).unwrap_or(self.op)
    }

    /// Returns the location of an attempt that may have been applied, if the servers at `place` may have lost their record of it, and
    /// other clients may have used the file since.
    fn unrecorded_attempt(&self, place: &ChunkPlace, grant: Grant) -> Option<&ChunkPlace> {
        let (first, held) = self.first_in_doubt.as_ref()?;
        let was_alone = grant.kind == GrantKind::Write && *held == grant;
        (!was_alone && may_have_forgotten(first, place)).then_some(first)
    }

    /// Records the error of an attempt at `place`. `was_in_doubt` says that an earlier one has an unknown outcome.
    fn note_failure(
        &mut self,
        error: &NetError,
        was_in_doubt: bool,
        (place, grant): (&Arc<ChunkPlace>, Grant),
    ) {
        if may_be_applied(error) {
            self.first_in_doubt.get_or_insert_with(|| (Arc::clone(place), grant));
        }
        // A server that refuses the capability, as for a finalized chunk, has not applied this attempt.
        self.sent = was_in_doubt
            || !matches!(error, NetError::Status(Status::BadCapability, _) | NetError::Unreachable { .. });
    }

    /// Records an attempt on `chunk`. Returns whether an earlier attempt on it has an unknown outcome.
    ///
    /// The id stays when the slot gets another chunk, because a copy-on-write clone knows its source's operations.
    fn begin_attempt(&mut self, chunk: ChunkId) -> bool {
        let is_same = std::mem::replace(&mut self.chunk, chunk) == chunk;
        let was_sent = std::mem::replace(&mut self.sent, true);
        if was_sent && !is_same {
            self.inode.lock().ops.note_abandoned();
        }
        was_sent && is_same
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        self.inode.op_is_over(self.index, self.op, !self.sent);
    }
}

impl<N: Net> ChunkOps<N> {
    /// Takes an id for the next operation on the slot of `place`.
    pub(crate) async fn take_op<'a>(
        &self,
        inode: &'a Arc<Inode>,
        place: &ChunkPlace,
        until: Until,
    ) -> Result<Taken<'a>, Refused> {
        let (index, chunk) = (place.index, place.chunk());
        let op = until.bound(inode.take_op(index, self.session.op_floor())).await?;
        let op = op.ok_or(Refused::SessionLost)?;
        Ok(Taken { inode, index, chunk, op, sent: false, first_in_doubt: None })
    }

    /// Writes to all members, under the id in `taken` if the operation was tried before. Returns the location that acknowledged the
    /// write, with the size epoch of the attempt that was applied. A write of zeros fails with `Stale` if its chunk has left the file.
    pub(crate) async fn put_as<'a>(
        &self,
        inode: &'a Arc<Inode>,
        put: &Put,
        taken: &mut Option<Taken<'a>>,
        until: Until,
    ) -> Result<Arc<ChunkPlace>, Refused> {
        Ok(self.write(inode, put, None, taken, until).await?.place)
    }

    /// Writes like [`ChunkOps::put_as`]. With `since`, also requests a sync of the writes that were acknowledged from that
    /// version on. The servers may decline the sync.
    pub(crate) async fn write<'a>(
        &self,
        inode: &'a Arc<Inode>,
        put: &Put,
        since: Option<ChunkVersion>,
        taken: &mut Option<Taken<'a>>,
        until: Until,
    ) -> Result<Written, Refused> {
        let limit = self.env.config.chunk_deadline * if since.is_some() { SYNC_TIMEOUT_FACTOR } else { 1 };
        let (mut failed, mut backoff) = (None, Backoff::default());
        let (mut tries, mut corrupt) = (0u32, 0u32);
        let mut full = Full::of(put);
        loop {
            let place = self.write_place(inode, put.index, failed.take(), put.zeros_in, until).await?;
            if put.epoch.is_some_and(|epoch| epoch != place.capability.size_epoch) {
                return Err(Refused::OldEpoch);
            }
            let (chunk, grant) = (place.chunk(), inode.lock().grant());
            let op = match taken.take() {
                Some(op) => op,
                None => self.take_op(inode, &place, until).await?,
            };
            let op = taken.insert(op);
            let Some(primary) = place.members.first().copied() else { return Err(Error::Io.into()) };
            if let Some(first) = op.unrecorded_attempt(&place, grant).filter(|_| !put.is_buffered) {
                Box::pin(self.check_unseen(inode, put, first, until)).await?;
            }
            let in_doubt = op.begin_attempt(chunk);
            let request = message(&place, primary.server, put, op, since);
            let call = self.rpc.call_server(primary.server, request, until.transfer(limit));
            let error = match self.unless_moved(inode, std::slice::from_ref(&place), call, until).await {
                Some(Ok(_)) if !inode.acknowledged(&place) => {
                    inode.invalidate_place(&place);
                    continue;
                }
                Some(Ok(reply)) => {
                    op.sent = false;
                    let place = written_at(place, cut_of(&reply.header.words));
                    return Ok(Written { place, is_synced: is_durable(&reply.header) });
                }
                Some(Err(error)) => error,
                // The new members recognise the operation if one of the old ones applied it.
                None => {
                    op.first_in_doubt.get_or_insert((place, grant));
                    continue;
                }
            };
            op.note_failure(&error, in_doubt, (&place, grant));
            log::debug!("cannot write chunk {chunk} on server {}: {error}", primary.server);
            let (next, this) =
                full.after_refusal(self.after_write(inode, &place, &error), &place, primary.server);
            match next {
                ChunkNext::Again => {}
                // The chunk was truncated after the location was issued.
                ChunkNext::OldEpoch => inode.invalidate_place(&place),
                ChunkNext::Fail(error) => return Err(error.into()),
                // The write must be merged with a block that no member has intact. Otherwise the primary would have
                // waited for the repair.
                ChunkNext::Corrupt => {
                    corrupt += 1;
                    if corrupt >= CORRUPT_TRIES {
                        log::error!(chunk:%; "write failed: it overlaps an unrecoverable block; see `dfs damaged`");
                        return Err(Error::Io.into());
                    }
                    inode.invalidate_place(&place);
                }
                ChunkNext::Elsewhere
                | ChunkNext::Primary
                | ChunkNext::Suspect { .. }
                | ChunkNext::NewPlace => {
                    inode.invalidate_place(&place);
                    failed = Some(this);
                }
            }
            until.check()?;
            tries += 1;
            // The first retry has no backoff: after a reconfiguration, a new location is all that it needs.
            if tries > 1 {
                self.rpc.pause(&mut backoff, until).await?;
            }
        }
    }

    /// Checks that a write lies beyond the end of its file, where no reader can have seen its attempt at `first`.
    async fn check_unseen(
        &self,
        inode: &Arc<Inode>,
        put: &Put,
        first: &ChunkPlace,
        until: Until,
    ) -> Result<(), Refused> {
        let map = self.fetch_map(inode, put.index, 1, until).await?;
        let offset = put.ranges.first().map_or(0, |range| range.offset);
        let start = self.session.facts().chunk_size.start_of(put.index) + u64::from(offset);
        if map.size <= start && map.size_epoch == first.capability.size_epoch {
            return Ok(());
        }
        log::error!(
            ino:% = inode.ino;
            "write failed: its chunk servers restarted before they replied, and repeating it could undo another client's write"
        );
        Err(Error::Io.into())
    }

    fn after_write(&self, inode: &Inode, place: &ChunkPlace, error: &NetError) -> ChunkNext {
        let next = after_chunk(error);
        if inode.lock().is_dead() {
            return ChunkNext::Fail(Error::Io);
        }
        if let ChunkNext::Suspect { dead } = next
            && let Some(primary) = place.members.first()
        {
            self.rpc.report(*primary, place.chunk(), suspicion(dead));
        }
        next
    }
}

/// Returns what to report about a primary that has not replied. `dead` says that its process is known to have exited.
pub(super) fn suspicion(dead: bool) -> Suspicion {
    if dead { Suspicion::RefusedUnix } else { Suspicion::Silent }
}

/// Returns the location with the size epoch in which the write took effect. If an earlier attempt was applied and then
/// truncated, the write is ordered before that truncation.
pub(crate) fn written_at(place: Arc<ChunkPlace>, truncated_in: Option<SizeEpoch>) -> Arc<ChunkPlace> {
    let Some(size_epoch) = truncated_in else { return place };
    let mut place = ChunkPlace::clone(&place);
    place.capability.size_epoch = size_epoch;
    Arc::new(place)
}

fn message(
    place: &ChunkPlace,
    primary: ServerNum,
    put: &Put,
    taken: &Taken<'_>,
    since: Option<ChunkVersion>,
) -> Outgoing {
    let cap = place.capability_for(primary);
    let meta = WriteMeta {
        capability: cap,
        op: taken.op,
        done: taken.done(),
        ranges: put.ranges.clone(),
        crcs: put.crcs.clone(),
        zeros: put.zeros_in.is_some(),
        create: if place.new { place.members.clone() } else { Vec::new() },
        note: if place.new { place.note.clone() } else { None },
    };
    let words = Words {
        word0: cap.chunk.0,
        word1: version_word(cap.version, cap.config),
        word2: put.ranges.first().map_or(0, |range| range.offset),
        word3: 0,
    };
    let mut out = Outgoing::new(Op::Write).with_words(words).with_meta(Bytes::from(meta.to_bytes()));
    out.payload = Payload::Many(put.parts.clone());
    match since {
        Some(since) => durable_write(out, since),
        None => out,
    }
}
