//! Reads at any member, or at the learner of a lane: the checks before and after the disk read (R2, R3, R6, I6).
//!
//! The read takes effect at the disk read, between the two checks.

use dfs_proto::chunk::{Capability, Range, ReadRequest, Stamp};
use dfs_proto::control::{ChunkHeat, HeatDetail};
use dfs_proto::ids::{ChunkId, ChunkVersion, OpenNum};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::{IO_MAX, Micros};

use crate::core::Core;
use crate::core::heat::Access;
use crate::core::io::{CallToken, DiskFault, DiskIx, Effect};
use crate::core::replica::blocks::Blocks;
use crate::core::replica::map::ReplicaRef;
use crate::core::replica::primary_state::PARKED_MAX;
use crate::core::replica::{MemberState, Replica, check_serving};

/// The result of [`Core::begin_read`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadStart {
    /// Read the ticket's range from its disk, then call [`Core::end_read`].
    Go(ReadTicket),
    /// The replica has no file: reply with zero blocks and this stamp.
    Nothing(Stamp),
    /// A write locks the range: call `Core::park_read`, and retry on `Effect::RetryRead`.
    Wait,
    Refused(Status),
}

/// A read between its two checks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadTicket {
    pub disk: DiskIx,
    pub chunk: ChunkId,
    pub range: Range,
    /// Clients that are streaming the chunk from this server.
    pub readers: u16,
    version: ChunkVersion,
    /// The finalized write epoch, if a learner serves the read.
    lane_of: Option<OpenNum>,
    blocks: Blocks,
    begun: u64,
    pending: bool,
}

/// The result of [`Core::end_read`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadEnd {
    /// Send the data with this stamp.
    Send(Stamp),
    /// A write overtook the read, or the replica has moved to another disk: discard the data and start again.
    Retry,
    Refused(Status),
}

impl Core {
    /// Checks a read before the disk is touched.
    pub fn begin_read(&mut self, now: Micros, request: &ReadRequest) -> ReadStart {
        self.check_read(now, request).unwrap_or_else(ReadStart::Refused)
    }

    /// Returns whether the chunk has more replicas than its goal.
    pub(crate) fn is_raised(&self, chunk: ChunkId) -> bool {
        self.replicas
            .get(&chunk)
            .is_some_and(|replica| replica.goal > 0 && replica.members.len() > replica.goal.into())
    }

    /// Returns the busiest chunks and their details, for a heartbeat.
    pub fn hottest(&mut self, now: Micros, most: usize) -> (Vec<ChunkHeat>, Vec<HeatDetail>) {
        self.data.streams.expire(now);
        let hot = self.heat.hottest(now, most);
        let mut details = self.heat.take_details(now, &hot);
        for (heat, detail) in hot.iter().zip(&mut details) {
            detail.readers = self.data.streams.count(heat.chunk);
        }
        (hot, details)
    }

    fn check_read(&mut self, now: Micros, request: &ReadRequest) -> Result<ReadStart, Status> {
        let cap = &request.capability;
        let stamp = self.admit(now, cap)?;
        if !cap.rights.read {
            return Err(Status::BadCapability);
        }
        let end = request.range.offset.checked_add(request.range.len).ok_or(Status::Invalid)?;
        if request.range.len == 0 || request.range.len > IO_MAX || end > self.node.chunk_size() {
            return Err(Status::Invalid);
        }
        let me = self.node.me().ok_or(Status::NotServing)?;
        let blocks = Blocks::of(&[request.range]);
        let replica = match self.readable(cap) {
            Err(Status::NotServing) if request.is_of_lane => {
                let replica = self.replicas.get(&cap.chunk).ok_or(Status::NotServing)?;
                check_copied(&replica, (cap.version, cap.open_num), &blocks).map(|()| replica)?
            }
            member => member?,
        };
        self.restrictions.check_read(cap.chunk, &[request.range])?;
        let mut pending = false;
        if replica.is_primary(me.server) {
            if replica.primary.as_ref().is_some_and(|primary| primary.is_written(&blocks)) {
                return Ok(ReadStart::Wait);
            }
        } else if replica.is_pending(&blocks) && !planted!(ShowPending) {
            // The reader's `at_rest` claim covers only writes that this member has acknowledged.
            if !request.at_rest || !replica.applying.is_empty() {
                return Err(Status::Redirect);
            }
            pending = true;
        }
        let start = if replica.has_file {
            ReadStart::Go(ReadTicket {
                disk: replica.disk,
                chunk: cap.chunk,
                range: request.range,
                version: replica.version,
                lane_of: (replica.state == MemberState::Learner).then_some(cap.open_num),
                blocks,
                begun: replica.begun.count(),
                readers: self.data.streams.record(now, cap.chunk, cap.session, request.range.len),
                pending,
            })
        } else {
            ReadStart::Nothing(Stamp { pending, ..stamp })
        };
        self.heat.record(now, cap.chunk, Access::Read, request.range.len);
        Ok(start)
    }

    fn admit(&self, now: Micros, cap: &Capability) -> Result<Stamp, Status> {
        let stamp = self.node.lease().stamp(now).ok_or(Status::NotServing)?;
        self.node.check_capability(now, cap)?;
        Ok(stamp)
    }

    fn readable(&self, cap: &Capability) -> Result<ReplicaRef<'_>, Status> {
        let replica = self.replicas.get(&cap.chunk).ok_or_else(|| self.why_missing(cap))?;
        check_serving(&replica, cap.version)?;
        // The reader has the size from before a truncation, and a writer may be writing beyond the new end. The epochs
        // of another file that shares the chunk are not comparable, and a shared chunk is never written.
        let of_file = (cap.ino, cap.index) == (replica.ino, replica.index);
        if of_file && cap.size_epoch < replica.size_epoch { Err(Status::OldEpoch) } else { Ok(replica) }
    }

    /// Checks a DATA_MAP request. Returns the stamp and the replica's disk, or `None` while the replica has no file.
    ///
    /// Call it both before and after the disk access. It never waits: acknowledged writes are on every member, and
    /// writes in flight may or may not show.
    ///
    /// # Errors
    /// The same as for a read, but `lseek` works without the right to read.
    pub fn check_data_map(&self, now: Micros, cap: &Capability) -> Result<(Stamp, Option<DiskIx>), Status> {
        let stamp = self.admit(now, cap)?;
        let replica = self.readable(cap)?;
        Ok((stamp, replica.has_file.then_some(replica.disk)))
    }

    /// Parks a read until the writes before it have finished. Returns false if too many are parked.
    pub fn park_read(&mut self, call: CallToken, request: &ReadRequest) -> bool {
        let primary = self.replicas.primary(request.capability.chunk);
        let Some(primary) = primary.filter(|primary| primary.parked.len() < PARKED_MAX) else { return false };
        primary.parked.push((call, Blocks::of(&[request.range])));
        true
    }

    /// Checks a read after the disk access, just before the reply is sent.
    pub fn end_read(
        &mut self,
        now: Micros,
        ticket: &ReadTicket,
        read: Result<(), DiskFault>,
        out: &mut Vec<Effect>,
    ) -> ReadEnd {
        let now = if planted!(LeaseCheckedOnce) { Micros(0) } else { now };
        let Some(stamp) = self.node.lease().stamp(now) else { return ReadEnd::Refused(Status::NotServing) };
        let Some(replica) = self.replicas.get(&ticket.chunk) else {
            return ReadEnd::Refused(Status::NoChunk);
        };
        let serves = match ticket.lane_of {
            Some(open_num) => check_copied(&replica, (ticket.version, open_num), &ticket.blocks),
            None => check_serving(&replica, ticket.version),
        };
        if let Err(status) = serves {
            return ReadEnd::Refused(status);
        }
        let is_overtaken = replica.begun.since(ticket.begun, &ticket.blocks) && !planted!(OvertakenRead);
        if is_overtaken || replica.disk != ticket.disk {
            return ReadEnd::Retry;
        }
        match read {
            Ok(()) => ReadEnd::Send(Stamp { pending: ticket.pending, ..stamp }),
            // The next comparison with the primary finds the block, and replaces it.
            Err(fault) if ticket.lane_of.is_some() => ReadEnd::Refused(fault.status()),
            Err(fault) => {
                self.with_effects(out, |core| core.fault_found(now, ticket.chunk, fault));
                ReadEnd::Refused(fault.status())
            }
        }
    }

    /// Returns the status for a capability whose replica is not here.
    ///
    /// A reader may treat `NoChunk` as zeros, so it is returned only if there never was a replica. That is not certain
    /// if:
    /// - the capability predates this server's registration, because a power cut may have lost the replica;
    /// - the replica set may have excluded this server.
    pub(super) fn why_missing(&self, cap: &Capability) -> Status {
        let left = self.replicas.removed().contains(cap.chunk)
            || self.replicas.is_fenced_out(cap.chunk, cap.version);
        if left && !planted!(GoneIsEmpty) {
            return Status::WrongChunkVersion;
        }
        if self.node.lease().was_issued_since(cap.given()) { Status::NoChunk } else { Status::BadCapability }
    }

    /// Resumes the parked reads whose writes have finished.
    pub(crate) fn wake_reads(&mut self, chunk: ChunkId) {
        let Some(primary) = self.replicas.primary(chunk) else { return };
        for (call, blocks) in std::mem::take(&mut primary.parked) {
            if primary.is_written(&blocks) {
                primary.parked.push((call, blocks));
            } else {
                self.work.emit(Effect::RetryRead { call });
            }
        }
    }
}

/// Checks that a learner has these blocks as the write epoch was finalized. `Recovering` means that they may be coming.
fn check_copied(replica: &Replica, epoch: (ChunkVersion, OpenNum), blocks: &Blocks) -> Result<(), Status> {
    let learner_state = replica.learner_state.as_ref().filter(|_| replica.state == MemberState::Learner);
    match learner_state.and_then(|state| state.copied.as_ref()).filter(|copied| copied.epoch == epoch) {
        Some(copied) if copied.contains(blocks) => Ok(()),
        Some(_) => Err(Status::Recovering),
        None => Err(Status::NotServing),
    }
}
