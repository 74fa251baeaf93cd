//! Durable writes: each member syncs the chunk after it has applied the write, and acknowledges both at once (I9).
//!
//! The client learns of the sync only if every member confirmed it. In any other case it gets a plain acknowledgement
//! and sends a SYNC, which retries, reports losses and includes a learner. These cases are:
//! - a write that waited for a block lock or a space check;
//! - a retry that the table of operation IDs answers, or a FORWARD that was resent;
//! - a member whose sync failed;
//! - a learner that must sync, or has become a member during the write;
//! - a recovery that may have lost the client's earlier writes (F2).

use dfs_proto::ids::ChunkId;
use dfs_proto::planted;

use crate::core::Core;
use crate::core::data::sync::sync_results;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskOp, Reply};
use crate::core::replica::Replica;
use crate::core::replica::primary_state::{InFlightWrite, Local, LocalSync};
use crate::core::work::{DiskWork, WriteId};

impl Core {
    /// Starts the primary's own sync of a durable write, once its disk has applied the write.
    pub(crate) fn begin_local_sync(&mut self, id: WriteId) {
        let Some(replica) = self.replicas.get_mut(&id.chunk) else { return };
        let Some(write) = in_flight(replica, id) else { return };
        if (write.local, write.sync) == (Local::Applied, LocalSync::Due) {
            write.sync = LocalSync::Running;
            self.work.disk(replica.disk, DiskWork::PrimarySync(id), sync_op(replica));
        }
    }

    /// Records the result of that sync. Returns the fault for which the caller must fail the replica (I22).
    pub(crate) fn record_local_sync(&mut self, id: WriteId, done: &DiskDone) -> Option<DiskFault> {
        let result = result_of(id.chunk, done);
        if let Some(write) = self.replicas.get_mut(&id.chunk).and_then(|replica| in_flight(replica, id))
            && write.sync == LocalSync::Running
        {
            write.sync = if result.is_ok() { LocalSync::Done } else { LocalSync::None };
        }
        result.err().filter(|fault| *fault != DiskFault::NoSpace)
    }

    /// Syncs a secondary's replica, which has applied a durable write, and then replies to `calls`.
    pub(super) fn sync_forwarded(&mut self, id: WriteId, calls: Vec<CallToken>) {
        let is_member = |replica: &&mut Replica| replica.version == id.version && replica.is_member();
        let reply = match self.replicas.get_mut(&id.chunk).filter(is_member) {
            Some(_) if planted!(DurableBeforeSync) => Reply::Durable,
            Some(replica) => {
                let work = DiskWork::SecondarySync { chunk: id.chunk, calls };
                return self.work.disk(replica.disk, work, sync_op(replica));
            }
            None => Reply::Done,
        };
        self.work.reply_all(calls, &reply);
    }

    /// Handles the result of a secondary's sync. The write itself was applied, so it is acknowledged in any case.
    pub(crate) fn forwarded_synced(&mut self, chunk: ChunkId, calls: Vec<CallToken>, done: &DiskDone) {
        let reply = match result_of(chunk, done) {
            Ok(()) => Reply::Durable,
            Err(DiskFault::NoSpace) => Reply::Done,
            Err(fault) => {
                self.fail_replica(chunk, fault);
                Reply::Done
            }
        };
        self.work.reply_all(calls, &reply);
    }
}

/// Returns whether every server that a SYNC would reach now has synced a completed write.
pub(super) fn is_synced_by_all(replica: &Replica, write: &InFlightWrite) -> bool {
    let mut others = replica.members.iter().copied().skip(1).chain(replica.mandatory_learner());
    write.sync == LocalSync::Done && others.all(|member| write.is_synced_by(member.server))
}

pub(super) fn in_flight(replica: &mut Replica, id: WriteId) -> Option<&mut InFlightWrite> {
    let primary = replica.primary.as_mut().filter(|_| replica.version == id.version)?;
    primary.in_flight.get_mut(&id.seq).map(|write| &mut **write)
}

fn sync_op(replica: &Replica) -> DiskOp {
    DiskOp::Sync { chunks: vec![(replica.chunk, replica.applied.highest())] }
}

fn result_of(chunk: ChunkId, done: &DiskDone) -> Result<(), DiskFault> {
    sync_results(&[chunk], done).pop().map_or(Err(DiskFault::Io), |(_, result)| result)
}
