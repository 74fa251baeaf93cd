//! Reads from the learners that serve a crowd (R6). After any failure, the caller reads from the members.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::chunk::{LanePlace, Range, ReadRequest};
use dfs_proto::meta::{ChunkPlace, GrantKind};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Micros};

use crate::chunk::ChunkOps;
use crate::deadline::Until;
use crate::error::Result;
use crate::inode::{Inode, Mapped};
use crate::net::{Net, NetError};
use crate::rpc::{Admission, LARGE_BYTES, Refused};

/// The pause before a learner is asked again for blocks that it is still fetching.
const POLL: Duration = Duration::from_millis(50);
/// How long a read waits for them. A read from the members would compete with that fetch.
const FETCH_WAIT_MS: u64 = 15_000;
/// How long it waits for a learner whose backfill has not begun.
const BEGIN_WAIT_MS: u64 = 3_000;

/// The result of [`ChunkOps::read_lane`].
pub(super) enum LaneRead {
    Data(Bytes),
    /// The read has waited. The caller looks up the location again and retries.
    Retry,
    UseMembers,
}

impl<N: Net> ChunkOps<N> {
    /// Returns the lane of a range, if this client may use it now. A small read is no part of a stream, and must not wait.
    pub(super) fn lane_of(&self, inode: &Inode, place: &ChunkPlace, range: Range) -> Option<LanePlace> {
        let lane = place.lanes.iter().find(|it| range.len >= LARGE_BYTES && it.lane.contains(range))?;
        (self.is_unchanged(inode, lane) && !self.rpc.has_failed_lately(lane.learner.server)).then_some(*lane)
    }

    /// Returns the number of a chunk's lanes, if it has any.
    pub(crate) async fn count_lanes(&self, inode: &Arc<Inode>, index: ChunkIndex) -> Option<u8> {
        let (mapped, _) = self.read_place(inode, index, self.env.default_deadline()).await.ok()?;
        let Mapped::Place(place) = mapped else { return None };
        Some(place.lanes.first()?.lane.count.get())
    }

    /// Returns whether no client can have written the chunk since the master named the lane.
    fn is_unchanged(&self, inode: &Inode, lane: &LanePlace) -> bool {
        self.at_rest(inode, lane.capability.index) == Some(lane.grant) && {
            let state = inode.lock();
            state.grant().kind == GrantKind::Read && state.size.epoch() == lane.capability.size_epoch
        }
    }

    /// Makes one attempt at a lane, whose learner `admission` has assigned. `refused` is when its learner first refused this read.
    pub(super) async fn read_lane(
        &self,
        inode: &Arc<Inode>,
        (place, lane, range): (&ChunkPlace, LanePlace, Range),
        (admission, refused): (&mut Admission<'_, N>, &mut Option<Micros>),
        until: Until,
    ) -> Result<LaneRead, Refused> {
        let server = lane.learner.server;
        let request = ReadRequest { capability: lane.capability, range, at_rest: false, is_of_lane: true };
        let (timeouts, fresh) = (until.transfer(admission.deadline()), self.fresh_lease());
        let members: Vec<_> = place.members.iter().map(|member| member.server).collect();
        let reply = tokio::select! {
            biased;
            reply = self.rpc.call_server(server, request.to_message(Op::Read), timeouts) => reply,
            () = self.rpc.falls_behind(server, &members) => Err(NetError::Deadline),
        };
        admission.release(reply.is_ok().then_some(server));
        let now = self.env.now();
        let wait_ms = match reply {
            Ok(frame) => {
                inode.lock().crowd.note_readers(frame.header.load.queue, now);
                let bytes = self.accept(&frame, (Op::Read, range), fresh, until).await?;
                let current = bytes.filter(|_| self.is_unchanged(inode, &lane));
                return Ok(current.map_or(LaneRead::UseMembers, LaneRead::Data));
            }
            Err(NetError::Status(Status::Recovering, _)) => FETCH_WAIT_MS,
            Err(NetError::Status(Status::NoChunk | Status::WrongChunkVersion, _)) => BEGIN_WAIT_MS,
            Err(_) => return Ok(LaneRead::UseMembers),
        };
        if now.ms_since(*refused.get_or_insert(now)) >= wait_ms {
            self.rpc.avoid(server);
            return Ok(LaneRead::UseMembers);
        }
        tokio::time::sleep(POLL).await;
        Ok(LaneRead::Retry)
    }
}
