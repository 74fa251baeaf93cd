//! Applies the master's confirmation that this server is, or is no longer, a member of a replica set.

use dfs_proto::control::{ActiveConfig, ReportTrouble};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::io::{DiskOp, Effect, ReplicaHeader};
use crate::core::replica::MemberState;
use crate::core::replica::backfill::Backfill;
use crate::core::work::DiskWork;

impl Core {
    /// Applies a configuration that the master has confirmed. Returns whether the replica is now an active member of
    /// it.
    pub(crate) fn become_active(&mut self, config: &ActiveConfig) -> bool {
        let Some(me) = self.node.me() else { return false };
        let chunk = config.chunk;
        if !config.members.contains(&me) {
            self.become_removed(chunk, config.version, config.config);
            return false;
        }
        if self.replicas.is_fenced_out(chunk, config.version) {
            return false;
        }
        if config.coded && self.lacks_built_data(config) {
            return false;
        }
        let disk = self.disk_of(chunk).unwrap_or_else(|| self.disks.choose_anyway());
        let replica = self.replicas.get_or_insert_empty(chunk, disk);
        let (term, may_be_rolled_back) = (self.node.term(), chunk.generation() < self.node.generation());
        // A restart makes the fence's version the replica's own, while its configuration may be from a log that is lost.
        let is_refenced =
            may_be_rolled_back && replica.state == MemberState::Fenced && replica.verified().is_some();
        let own_config = if is_refenced { ConfigNum(0) } else { replica.config };
        let older = (config.version, config.config) < (replica.version, own_config)
            || (config.version == replica.version && config.config < replica.withdrawn);
        if older || replica.state == MemberState::Failed {
            return false;
        }
        let was_primary = replica.is_primary(me.server);
        if config.version > replica.version || (was_primary && config.members.first() != Some(&me)) {
            self.step_down(chunk, Status::Recovering);
        }
        self.stop_pulling(chunk, Status::WrongRole);
        self.replicas.unindex_sessions(chunk);
        let replica = self.replicas.get_mut(&chunk).expect("it was there or has just been added");
        let before = replica.header();
        let (follows, is_recovered) = (config.config > replica.config, replica.state == MemberState::Fenced);
        let is_rewound = may_be_rolled_back && replica.rewind_epochs(config);
        replica.adopt(config, term);
        replica.goal = config.goal;
        self.restrictions.set_disputed(chunk, &config.disputed);
        let header = replica.header();
        // A replica that was found on disk does not know its configuration's member count.
        let before = ReplicaHeader {
            members: if before.members == 0 { header.members } else { before.members },
            ..before
        };
        // Skip unchanged headers: at startup, a server may confirm a million finalized replicas.
        if replica.has_file && (header.open || header != before) {
            replica.header_due = false;
            let header = ReplicaHeader { is_recovered, ..header };
            let op = if is_rewound { DiskOp::Rewind(header) } else { DiskOp::Header(header) };
            self.work.disk(replica.disk, DiskWork::Nothing, op);
        }
        // A backfill ends when its server is a member, even with another boot id: nothing else would end it. The same
        // holds for a learner that was promoted and has left again.
        let is_member = |server| config.members.iter().any(|member| member.server == server);
        let is_finished =
            |backfill: &Backfill| is_member(backfill.learner().server) || (follows && backfill.is_reported());
        if let Some(primary) = replica.primary.as_mut() {
            primary.backfills.retain(|backfill| !is_finished(backfill));
        }
        if before.learner {
            self.share_with_versions(chunk, disk);
        }
        self.replicas.index_sessions(chunk);
        self.replicas.clear_fence(chunk);
        // If this disk goes missing later, a stale file must not pass for this member's replica. The next process finds
        // any that were not deleted, and receives the configurations again.
        self.trash_older(chunk, false);
        true
    }

    /// Returns whether a fragment or a replica of a coded chunk is absent or incomplete, and reports that. Such a replica
    /// would read as zeros.
    fn lacks_built_data(&mut self, config: &ActiveConfig) -> bool {
        let replica = self.replicas.get(&config.chunk);
        let lacks = replica.as_ref().is_none_or(|replica| !replica.has_file || replica.learner);
        if lacks && replica.is_none_or(|replica| replica.config <= config.config) {
            self.work
                .emit(Effect::Trouble(ReportTrouble { reports: Vec::new(), failed: vec![config.chunk] }));
        }
        lacks
    }

    /// Stops serving a chunk whose configuration excludes this server.
    pub(crate) fn become_removed(&mut self, chunk: ChunkId, version: ChunkVersion, config: ConfigNum) {
        let Some(replica) = self.replicas.get_mut(&chunk) else {
            // A first write of an older version may still be in flight, and would create a replica.
            return self.replicas.raise_fence(chunk, version);
        };
        if (version, config) < (replica.version, replica.config) {
            return;
        }
        self.faults.cancel_recheck(chunk);
        if replica.state == MemberState::Failed {
            return;
        }
        replica.state = MemberState::Removed;
        self.step_down(chunk, Status::WrongChunkVersion);
    }
}
