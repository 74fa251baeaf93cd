//! Reads one range from any replica whose reply is intact and provably current (R1 to R5).

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::chunk::{self, FreshLease, HashUnit, Member, Range, ReadRequest, bytes_read, zeros};
use dfs_proto::coding::StripePlace;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::{ChunkId, GrantId, ServerNum, SizeEpoch};
use dfs_proto::meta::{ChunkPlace, LostKind, LostRange, Suspicion};
use dfs_proto::planted;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use super::lanes::LaneRead;
use super::lost;
use crate::chunk::ChunkOps;
use crate::chunk::coded::{Attempt, Miss};
use crate::chunk::locate::MapView;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{Inode, Mapped};
use crate::net::{Net, NetError};
use crate::rpc::{Admission, Assignment, Backoff, ChunkNext, Refused, after_chunk};
use crate::session::Stamp;
use crate::split::Piece;

/// Rounds in which every member may report corruption before the read fails. Their backoff totals about five seconds,
/// and members repair each other's blocks in less than one.
const CORRUPT_ROUNDS: u32 = 12;

/// A query to a chunk's members.
#[derive(Clone, Copy, Debug)]
struct Wanted {
    /// `Read`, `ReadHashes` or `DataMap`.
    op: Op,
    piece: Piece,
    /// For `ReadHashes`.
    unit: HashUnit,
}

impl Wanted {
    fn new(op: Op, piece: Piece) -> Wanted {
        Wanted { op, piece, unit: HashUnit::Block }
    }

    /// Returns the result for a slot without a chunk.
    fn nothing(self) -> Bytes {
        if self.op == Op::Read { zeros(self.piece.range.len) } else { Bytes::new() }
    }
}

/// The source of a read's chunk locations.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    /// The location cache, under a grant. The read took the file's size in this epoch.
    Grant(SizeEpoch),
    /// A map that was fetched from the master for this read.
    Map(MapView),
}

impl<N: Net> ChunkOps<N> {
    /// Returns the location of a piece, or `None` for a hole. The read took the file's size in `size_epoch`.
    pub(crate) async fn place_of(
        &self,
        inode: &Arc<Inode>,
        (piece, size_epoch): (Piece, SizeEpoch),
        source: &Source,
        until: Until,
    ) -> Result<Option<Arc<ChunkPlace>>, Refused> {
        let (mapped, mapped_in) = match source {
            Source::Grant(_) => self.read_place(inode, piece.index, until).await?,
            Source::Map(view) => (view.at(piece.index), view.size_epoch),
        };
        match mapped {
            // This includes holes: the truncation may have removed a chunk whose location an earlier reply is about to
            // deliver.
            _ if mapped_in > size_epoch => Err(Refused::OldEpoch),
            Mapped::Hole => Ok(None),
            Mapped::Place(place) if place.capability.size_epoch > size_epoch => Err(Refused::OldEpoch),
            Mapped::Place(place) => Ok(Some(place)),
        }
    }

    /// Reads a whole piece. Ranges that no chunk holds read as zeros.
    ///
    /// # Errors
    /// `OldEpoch` if the file was truncated since the read took its size, and the read must restart. Newer data there
    /// may lie beyond the committed size. Also, once one reader has seen the truncation, all later readers must see it.
    pub(crate) async fn get(
        &self,
        inode: &Arc<Inode>,
        piece: Piece,
        source: Source,
        until: Until,
    ) -> Result<Bytes, Refused> {
        let mut lost = None;
        let bytes =
            self.query_members(inode, Wanted::new(Op::Read, piece), (source, &mut lost), until).await?;
        if let Some(place) = lost {
            Box::pin(self.check_not_lost(inode, &place, (piece, &bytes), until)).await?;
        }
        Ok(bytes)
    }

    /// Fails if `bytes` may be zeros or older data where a crash has lost writes.
    async fn check_not_lost(
        &self,
        inode: &Arc<Inode>,
        place: &ChunkPlace,
        (piece, bytes): (Piece, &[u8]),
        until: Until,
    ) -> Result<(), Refused> {
        let Some(range) = place.lost else { return Ok(()) };
        let suspects = lost::suspects(range, piece.range.offset, bytes);
        if suspects.is_empty() {
            return Ok(());
        }
        // The loss may have been acknowledged since the location was issued.
        let source = Source::Map(MapView::new(&self.fetch_map(inode, piece.index, 1, until).await?));
        let (wanted, mut current) = (Wanted::new(Op::DataMap, piece), None);
        let map = self.query_members(inode, wanted, (source, &mut current), until).await?;
        if current.is_none() {
            inode.invalidate_place(place);
        } else if suspects.into_iter().any(|block| lost::may_be_lost(range, &map, block)) {
            log::error!(ino:% = inode.ino; "read failed: data that was written there may be lost; see `dfs damaged`");
            return Err(Error::Io.into());
        }
        Ok(())
    }

    /// Returns a bitmap of the allocated blocks in the piece's chunk, lowest block first. Trailing holes may be
    /// omitted.
    ///
    /// # Errors
    /// As for [`ChunkOps::get`].
    pub(crate) async fn data_map(
        &self,
        inode: &Arc<Inode>,
        piece: Piece,
        source: Source,
        until: Until,
    ) -> Result<Bytes, Refused> {
        let mut lost = None;
        let map =
            self.query_members(inode, Wanted::new(Op::DataMap, piece), (source, &mut lost), until).await?;
        let lost = lost.and_then(|place| place.lost);
        Ok(lost.map_or_else(|| map.clone(), |lost| lost::as_data(lost, &map).into()))
    }

    /// Returns the hashes of a piece.
    ///
    /// # Errors
    /// As for [`ChunkOps::get`], and `NotSupported` if the piece must be read instead.
    pub(crate) async fn hashes(
        &self,
        inode: &Arc<Inode>,
        (piece, unit): (Piece, HashUnit),
        source: Source,
        until: Until,
    ) -> Result<Vec<u8>, Refused> {
        let (wanted, mut lost) = (Wanted { op: Op::ReadHashes, piece, unit }, None);
        let hashes = self.query_members(inode, wanted, (source, &mut lost), until).await?;
        // The chunk has a lost range. Only its data, not its hashes, shows whether this piece is affected.
        if lost.is_some() {
            return Err(Error::NotSupported.into());
        }
        Ok(unit.padded(&hashes, piece.range.len))
    }

    /// Sets `lost` to the location that has answered, if it has a lost range. A crash's loss does not count in a file that is
    /// open for writing: a database must read past it to recover.
    #[expect(clippy::too_many_lines, reason = "one retry loop, whose state all its branches share")]
    async fn query_members(
        &self,
        inode: &Arc<Inode>,
        wanted: Wanted,
        (mut source, lost): (Source, &mut Option<Arc<ChunkPlace>>),
        until: Until,
    ) -> Result<Bytes, Refused> {
        let piece = wanted.piece;
        let mut tried: Vec<ServerNum> = Vec::new();
        let (mut primary, mut was_unreadable) = (false, false);
        // The member that redirected the read to a primary which failed it, or which the location does not name.
        let mut pending: Option<Member> = None;
        let (Source::Grant(size_epoch) | Source::Map(MapView { size_epoch, .. })) = source;
        let mut backoff = Backoff::default();
        let (mut corrupt, mut corrupt_rounds) = (0, 0);
        let (mut uses_lanes, mut lane_refused) = (wanted.op == Op::Read, None);
        let mut admission =
            Admission::new(&self.rpc, if wanted.op == Op::DataMap { 0 } else { piece.range.len });
        loop {
            let Some(place) = self.place_of(inode, (piece, size_epoch), &source, until).await? else {
                return Ok(wanted.nothing());
            };
            if wanted.op != Op::DataMap && !place.capability.rights.read {
                // A cached location may be that of a write-only handle.
                if std::mem::replace(&mut was_unreadable, true) {
                    return Err(Error::Access.into());
                }
                self.relocate(inode, &place, &mut source, &mut backoff, until).await?;
                continue;
            }
            let counts =
                |lost: &LostRange| lost.kind == LostKind::Older || !inode.lock().handles.has_writer();
            *lost = place.lost.filter(counts).map(|_| Arc::clone(&place));
            if let Some(stripe) = &place.stripe {
                match Box::pin(self.query_stripe(&place, stripe, wanted, until)).await? {
                    Ok(bytes) => return Ok(bytes),
                    Err(miss) => corrupt_rounds += u32::from(miss == Miss::Corrupt),
                }
                check_recoverable(corrupt_rounds, &place, piece)?;
                self.relocate(inode, &place, &mut source, &mut backoff, until).await?;
                continue;
            }
            admission.note_position(place.chunk(), piece.range.offset);
            admission.note_crowd(|| !place.lanes.is_empty() || inode.lock().crowd.is_large());
            let lane = uses_lanes.then(|| self.lane_of(inode, &place, piece.range)).flatten();
            let first = if std::mem::take(&mut primary) {
                place.members.first().copied()
            } else {
                match admission.assign(lane.map(|lane| lane.learner), &place.members, &tried).await {
                    Assignment::Member(member) => Some(member),
                    Assignment::Exhausted => None,
                    Assignment::Retry => {
                        until.check()?;
                        continue;
                    }
                }
            };
            if let Some(lane) = lane.filter(|lane| first == Some(lane.learner)) {
                let state = (&mut admission, &mut lane_refused);
                let read = self.read_lane(inode, (&place, lane, piece.range), state, until);
                match Box::pin(read).await? {
                    LaneRead::Data(bytes) => return Ok(bytes),
                    LaneRead::Retry => until.check()?,
                    LaneRead::UseMembers => uses_lanes = false,
                }
                continue;
            }
            let (member, next) = if let Some(first) = first {
                match self.query_member(inode, &place, (first, &tried, &mut admission), wanted, until).await?
                {
                    Ok(bytes) => return Ok(bytes),
                    Err((member, next)) => (Some(member), next),
                }
            } else {
                (None, ChunkNext::NewPlace)
            };
            match next {
                ChunkNext::Fail(error) => return Err(error.into()),
                ChunkNext::Primary if is_left(place.members.first(), member, &tried) => primary = true,
                ChunkNext::Primary
                | ChunkNext::Elsewhere
                | ChunkNext::Suspect { .. }
                | ChunkNext::Corrupt => {
                    pending = member.filter(|_| next == ChunkNext::Primary).or(pending);
                    corrupt += usize::from(next == ChunkNext::Corrupt);
                    tried.extend(member.map(|member| member.server));
                }
                ChunkNext::Again => self.rpc.pause(&mut backoff, until).await?,
                ChunkNext::NewPlace | ChunkNext::OldEpoch => {
                    corrupt_rounds += u32::from(corrupt >= place.members.len());
                    check_recoverable(corrupt_rounds, &place, piece)?;
                    if let Some(member) = pending.take() {
                        self.rpc.send_report(member, place.chunk(), Suspicion::Pending);
                    }
                    corrupt = 0;
                    tried.clear();
                    self.relocate(inode, &place, &mut source, &mut backoff, until).await?;
                }
            }
            if inode.lock().is_dead() {
                return Err(Error::Stale.into());
            }
            until.check()?;
        }
    }

    /// Drops a location that has failed, and waits before the next attempt.
    async fn relocate(
        &self,
        inode: &Arc<Inode>,
        place: &ChunkPlace,
        source: &mut Source,
        backoff: &mut Backoff,
        until: Until,
    ) -> Result<(), Refused> {
        inode.invalidate_place(place);
        self.rpc.pause(backoff, until).await?;
        if let Source::Map(view) = source {
            *view = MapView::new(&self.fetch_map(inode, place.index, 1, until).await?);
        }
        if inode.lock().is_dead() { Err(Error::Stale.into()) } else { Ok(()) }
    }

    async fn query_stripe(
        &self,
        place: &ChunkPlace,
        stripe: &StripePlace,
        wanted: Wanted,
        until: Until,
    ) -> Attempt {
        if !stripe.is_sound() {
            return Err(Error::Io.into());
        }
        let read = match wanted.op {
            Op::DataMap => return self.coded_data_map(stripe, until).await,
            Op::ReadHashes => {
                return self.coded_hashes(stripe, (wanted.piece.range, wanted.unit), until).await;
            }
            _ => self.read_coded(place, stripe, wanted.piece.range, until).await?,
        };
        if read.is_err() && stripe.is_lost {
            log::error!(chunk:% = place.chunk(); "read failed: too many fragments are lost; see `dfs damaged`");
            return Err(Error::Io.into());
        }
        Ok(read)
    }

    /// Reads from `first`, and hedges to a member outside `tried`. Returns the data, or the member that failed and the
    /// next step.
    async fn query_member(
        &self,
        inode: &Arc<Inode>,
        place: &ChunkPlace,
        (first, tried, admission): (Member, &[ServerNum], &mut Admission<'_, N>),
        wanted: Wanted,
        until: Until,
    ) -> Result<Result<Bytes, (Member, ChunkNext)>, Refused> {
        let (range, grant) = (wanted.piece.range, self.at_rest(inode, place.index));
        let message = |server| {
            let (capability, at_rest) = (place.capability_for(server), grant.is_some());
            let message = ReadRequest { capability, range, at_rest, is_of_lane: false }.to_message(wanted.op);
            Outgoing { flags: wanted.unit.to_flags(), ..message }
        };
        let (timeouts, fresh) = (until.transfer(admission.deadline()), self.fresh_lease());
        let either = (place.chunk(), &place.members[..], tried);
        let (from, reply) = self.rpc.call_either(either, first, range.len, message, timeouts).await;
        admission.release(reply.is_ok().then_some(from.server));
        if let Ok(frame) = &reply
            && usize::from(frame.header.load.queue) > place.members.len()
        {
            let now = self.env.now();
            inode.lock().crowd.note_readers(frame.header.load.queue, now);
        }
        let on_our_word = |frame: &Frame| chunk::Stamp::from_words(&frame.header.words).pending;
        Ok(match reply {
            Ok(frame) if on_our_word(&frame) && self.at_rest(inode, place.index) != grant => {
                Err((from, ChunkNext::Again))
            }
            Ok(frame) => self
                .accept(&frame, (wanted.op, range), fresh, until)
                .await?
                .ok_or((from, ChunkNext::Elsewhere)),
            // Both the master and this member consider the chunk unwritten.
            Err(NetError::Status(Status::NoChunk, _)) if place.new => Ok(wanted.nothing()),
            // Release 0.5.0 has no `ReadHashes`.
            Err(NetError::Status(Status::UnknownOp, _)) => Err((from, ChunkNext::Fail(Error::NotSupported))),
            Err(NetError::Status(Status::Overloaded, _)) if tried.len() + 1 < place.members.len() => {
                Err((from, ChunkNext::Elsewhere))
            }
            Err(error) => Err((from, self.after_read(place.chunk(), from, &error))),
        })
    }

    /// Returns the grant under which every write to the chunk so far is known to be acknowledged, if there is one.
    /// Other clients' writes were acknowledged before the grant was issued, or the master would have finalized the
    /// chunk first.
    ///
    /// A secondary's pending writes are then on all members, and may be read even if the primary died before it
    /// confirmed them. A read may rely on this only if the grant is the same before and after it.
    pub(super) fn at_rest(&self, inode: &Inode, index: ChunkIndex) -> Option<GrantId> {
        let lease_is_valid = self.session.lease_is_valid(self.env.now());
        let state = inode.lock();
        let all_acked = !state.ops.has_abandoned() && state.ops.is_idle(index);
        (lease_is_valid && state.may_cache() && all_acked).then_some(state.grant().id)
    }

    pub(super) fn after_read(&self, chunk: ChunkId, member: Member, error: &NetError) -> ChunkNext {
        log::debug!("cannot read chunk {chunk} from server {}: {error}", member.server);
        if matches!(error, NetError::Status(Status::NoChunk, _)) {
            self.rpc.report(member, chunk, Suspicion::Missing);
        }
        let next = after_chunk(error);
        match next {
            ChunkNext::Suspect { dead: true } => self.rpc.report(member, chunk, Suspicion::RefusedUnix),
            // Not reported: excluding an unresponsive member fences all members until its lease expires, and a read can
            // use the others.
            ChunkNext::Suspect { dead: false } => {}
            // The server reports the block to the master. The client only logs it.
            ChunkNext::Corrupt => {
                log::warn!(chunk:%, server:% = member.server; "corrupt block; reading another replica")
            }
            _ => {}
        }
        next
    }

    /// Describes the server leases that are certain to be valid now.
    pub(super) fn fresh_lease(&self) -> Option<FreshLease> {
        self.session.fresh_lease(self.env.now())
    }

    /// Validates a reply. Returns its data if it is intact and the server's lease had not expired.
    ///
    /// `fresh` is from before the request was sent. A lease that was valid then proves that the server has every write that
    /// preceded the read, however long the reply has taken.
    pub(super) async fn accept(
        &self,
        frame: &Frame,
        (op, range): (Op, Range),
        fresh: Option<FreshLease>,
        until: Until,
    ) -> Result<Option<Bytes>, Refused> {
        let chunk::Stamp { term, granted, .. } = chunk::Stamp::from_words(&frame.header.words);
        let stamp = || self.session.stamp(term, granted, self.env.now());
        let was_live = fresh.is_some_and(|fresh| fresh.term == term && granted >= fresh.granted);
        let mut verdict = if was_live { Stamp::Live } else { stamp() };
        if verdict == Stamp::OtherTerm {
            self.rpc.renew(until).await?;
            verdict = stamp();
        }
        if verdict != Stamp::Live && !planted!(SkipReadBound) {
            log::info!("discarding a read reply: the server's lease may have expired");
            return Ok(None);
        }
        if op != Op::Read {
            return Ok(Some(frame.meta.clone()));
        }
        let bytes = bytes_read(frame, range);
        if bytes.is_none() {
            log::warn!("discarding a read reply: checksum mismatch");
        }
        Ok(bytes)
    }
}

/// Fails a read once every replica has reported corruption in too many rounds.
fn check_recoverable(corrupt_rounds: u32, place: &ChunkPlace, piece: Piece) -> Result<(), Error> {
    if corrupt_rounds < CORRUPT_ROUNDS {
        return Ok(());
    }
    log::error!(chunk:% = place.chunk(), offset = piece.range.offset, len = piece.range.len; "read failed: no replica has an intact block; see `dfs damaged`");
    Err(Error::Io)
}

/// Returns whether the primary is still untried after the reply from `replied`.
fn is_left(primary: Option<&Member>, replied: Option<Member>, tried: &[ServerNum]) -> bool {
    primary.is_some_and(|primary| Some(*primary) != replied && !tried.contains(&primary.server))
}
