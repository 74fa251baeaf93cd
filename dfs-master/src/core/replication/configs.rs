//! Confirms members from inventories, and sends them their chunk's active configuration.

use dfs_proto::chunk::Member;
use dfs_proto::control::{ActiveConfig, ReplicaInfo, ServerEvent};
use dfs_proto::ids::{ChunkId, LogIndex, Seq, ServerNum};

use super::ReplicaView;
use crate::core::Core;
use crate::core::cluster::liveness::Incarnation;
use crate::core::state::chunks::{ChunkMeta, ChunkSlot, Members};

impl ReplicaView<'_> {
    /// Builds the configuration that is sent to a chunk's members.
    pub(crate) fn active_config(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        ops: Vec<dfs_proto::control::OpRecord>,
        seq: Seq,
    ) -> ActiveConfig {
        // For a server that has not registered with this leader, use the boot in the log.
        let logged = |server| self.state.servers.get(server).map(|server| server.info.boot);
        let live = |server| self.cluster.servers().get(server).and_then(|live| live.boot);
        let member =
            |server| Member { server, boot: live(server).or_else(|| logged(server)).unwrap_or_default() };
        // The replicas track the size epochs of this file.
        let ChunkSlot { ino, index } = meta.header_slot();
        ActiveConfig {
            chunk,
            version: meta.version,
            config: meta.config,
            open_num: meta.open_num,
            size_epoch: self.state.ns.getattr(ino).map(|attr| attr.size_epoch).unwrap_or_default(),
            members: meta.layout.replicas().iter().map(member).collect(),
            ino,
            index,
            ops,
            seq,
            closed: self.replication.finalizer.must_reopen(chunk, meta),
            lossy: meta.lossy,
            coded: meta.is_coded(),
            disputed: self.state.comparison.disputed_blocks(chunk),
            goal: u8::try_from(self.state.goal_of(meta)).unwrap_or(u8::MAX),
        }
    }

    /// Returns the server's incarnation if this entry of its inventory confirms it as the member at position `at`.
    fn incarnation_to_confirm(
        &self,
        replica: &ReplicaInfo,
        meta: &ChunkMeta,
        at: usize,
        server: ServerNum,
    ) -> Option<Incarnation> {
        // Only a recovery can confirm these replicas:
        // - A fenced one has missed the event that says where to continue.
        // - One with a configuration that this log has lost. A server never returns to an older configuration, and
        //   only a recovery supersedes both.
        // - One with a write epoch that this log has lost. Its data may differ from the logged digest.
        let lost = replica.config > meta.config || replica.open_num > meta.open_num;
        let current = meta.is_active() && replica.version == meta.version && !replica.fenced && !lost;
        let unchanged = !meta.open
            && !replica.learner
            && replica.open_num == meta.open_num
            && replica.closed == Some(meta.digest);
        // A member that is being removed or discarded must not serve again, whatever it reports.
        let stays =
            meta.leaving != Some(server) && !self.replication.damage.discarding.contains(&replica.chunk);
        // A report on demand or a recovery may have confirmed it since the registration.
        let incarnation = self.cluster.servers().get(server)?.incarnation;
        let is_unconfirmed = self.replication.confirmed.get(replica.chunk, at) != Some(incarnation);
        let is_intact =
            || unchanged || (!meta.is_coded() && self.held_continuously(replica.chunk, at, server));
        (is_unconfirmed && current && stays && is_intact()).then_some(incarnation)
    }
}

impl Core {
    /// Sends the configuration to all confirmed members but `except`. The event would confirm any other process (L5),
    /// and only an inventory or a recovery can verify its replica.
    fn notify_confirmed(
        &mut self,
        index: LogIndex,
        config: &ActiveConfig,
        members: &Members,
        except: Option<ServerNum>,
    ) {
        for (at, server) in members.iter().enumerate().filter(|(_, server)| Some(*server) != except) {
            let now = self.cluster.servers().get(server).map(|live| live.incarnation);
            if now.is_some() && self.replication.confirmed.get(config.chunk, at) == now {
                self.cluster.queue_event(server, index, ServerEvent::Active(config.clone()));
            }
        }
    }

    /// Sends the configuration of record `index` to all confirmed members.
    pub(super) fn notify_members(&mut self, index: LogIndex, chunk: ChunkId, meta: &ChunkMeta) {
        let config = self.replicas().active_config(chunk, meta, Vec::new(), Seq(0));
        self.notify_confirmed(index, &config, meta.layout.replicas(), None);
    }

    /// Tells a server that it is not in the configuration of record `index`, and marks its replica as stale.
    pub(super) fn retire_replica(
        &mut self,
        index: LogIndex,
        chunk: ChunkId,
        meta: &ChunkMeta,
        server: ServerNum,
    ) {
        let (version, config) = (meta.version, meta.config);
        self.cluster.queue_event(server, index, ServerEvent::NotMember { chunk, version, config });
        self.replication.gc.stale(server, chunk, index, self.now.mono);
    }

    /// Confirms an inventoried replica of a known chunk, or marks it as stale.
    pub(crate) fn inventoried(&mut self, server: ServerNum, replica: &ReplicaInfo, meta: &ChunkMeta) {
        let (chunk, applied) = (replica.chunk, self.state.applied);
        self.replication.seen.insert(chunk.0, ());
        self.pass_lost_configs(replica, meta);
        if let Some(at) = meta.layout.replicas().iter().position(|member| member == server) {
            let Some(incarnation) = self.replicas().incarnation_to_confirm(replica, meta, at, server) else {
                return;
            };
            let is_new_boot = !self.replicas().held_continuously(chunk, at, server);
            self.replication.confirmed.set(chunk, at, incarnation);
            let config = self.replicas().active_config(chunk, meta, Vec::new(), Seq(0));
            if is_new_boot {
                // The other members' messages name the boot.
                self.notify_confirmed(applied, &config, meta.layout.replicas(), Some(server));
            }
            self.cluster.queue_event(server, applied, ServerEvent::Active(config));
            if at == 0 {
                self.replication.backfills.resend_soon(chunk);
            }
        } else if !meta.learners.contains(&server) {
            self.retire_replica(applied, chunk, meta, server);
            self.replication.gc.set_stale_size(server, chunk, self.state.replica_bytes(meta));
            // A conversion is no sign of trouble, so the hourly limit does not apply.
            if meta.is_coded() && !self.replication.gc.is_surplus(server, chunk) {
                self.replication.gc.converted(&self.state, server, chunk, meta);
            }
        }
    }
}
