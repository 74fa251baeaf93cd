//! Confirms members from inventories, and sends them their chunk's active configuration.

use dfs_proto::chunk::Member;
use dfs_proto::control::{ActiveConfig, ReplicaInfo, ServerEvent};
use dfs_proto::ids::{ChunkId, LogIndex, Seq, ServerNum};

use crate::core::Core;
use crate::core::state::chunks::{ChunkMeta, Members, Pointer};

impl Core {
    /// A configuration as its members are told.
    pub(crate) fn active_config(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        ops: Vec<dfs_proto::control::OpRecord>,
        seq: Seq,
    ) -> ActiveConfig {
        // One that has not registered with this leader is the process that the log names, or none.
        let logged = |server| self.state.servers.get(server).map(|server| server.info.boot);
        let live = |server| self.cluster.servers().get(server).and_then(|live| live.boot);
        let boot = |server| live(server).or_else(|| logged(server)).unwrap_or_default();
        // The file whose size epochs its replicas know.
        let Pointer { ino, index } = meta.headed();
        ActiveConfig {
            chunk,
            version: meta.version,
            config: meta.config,
            open_num: meta.open_num,
            size_epoch: self.state.ns.getattr(ino).map(|attr| attr.size_epoch).unwrap_or_default(),
            members: meta
                .layout
                .replicas()
                .iter()
                .map(|server| Member { server, boot: boot(server) })
                .collect(),
            ino,
            index,
            ops,
            seq,
            closed: self.must_reopen(chunk, meta),
            lossy: meta.lossy,
            goal: u8::try_from(self.state.goal_of(meta)).unwrap_or(u8::MAX),
        }
    }

    /// Tells the members that are confirmed, except one, of their configuration. To any other process the event would
    /// be its confirmation (L5): what it has, only an inventory or a recovery finds out.
    pub(super) fn tell_confirmed(
        &mut self,
        index: LogIndex,
        config: &ActiveConfig,
        members: &Members,
        except: Option<ServerNum>,
    ) {
        for (at, server) in members.iter().enumerate().filter(|(_, server)| Some(*server) != except) {
            let now = self.cluster.servers().get(server).map(|live| live.incarnation);
            if now.is_some() && self.replication.confirmed.get(config.chunk, at) == now {
                self.cluster.tell(server, index, ServerEvent::Active(config.clone()));
            }
        }
    }

    /// Confirms an inventoried replica of a known chunk, or marks it as stale.
    pub(crate) fn inventoried(&mut self, server: ServerNum, replica: &ReplicaInfo, meta: &ChunkMeta) {
        let chunk = replica.chunk;

        self.replication.seen.insert(chunk.0, ());
        if let Some(at) = meta.layout.replicas().iter().position(|member| member == server) {
            // One that was fenced has lost the event that said where to go on from: only a recovery knows that.
            // Of a config that this log has lost: a server goes back to none, so that only a recovery is above both.
            let lost = replica.config > meta.config;
            let current = meta.is_active() && replica.version == meta.version && !replica.fenced && !lost;
            let unchanged = !meta.open
                && !replica.learner
                && replica.open_num == meta.open_num
                && replica.closed == Some(meta.digest);
            // Whoever was chosen to leave is to serve nothing more, whatever it said.
            let stays = meta.leaving != Some(server);
            // A report on demand or a recovery may have confirmed it since the registration.
            let incarnation = self.cluster.servers().get(server).map(|live| live.incarnation);
            let is_news = self.replication.confirmed.get(chunk, at) != incarnation;
            if is_news && current && stays && (unchanged || self.held_all_along(chunk, at, server)) {
                let new = !self.held_all_along(chunk, at, server);
                self.confirm(chunk, meta, at, server);
                if new {
                    self.tell_new_boot(chunk, meta, server);
                }
                if at == 0 {
                    self.replication.backfills.ask_soon(chunk);
                }
            }
        } else if !meta.learners.contains(&server) {
            let (version, config) = (meta.version, meta.config);
            let event = ServerEvent::NotMember { chunk, version, config };
            self.cluster.tell(server, self.state.applied, event);
            self.replication.gc.stale(server, chunk, self.state.applied, self.now.mono);
        }
    }

    fn confirm(&mut self, chunk: ChunkId, meta: &ChunkMeta, at: usize, server: ServerNum) {
        let Some(live) = self.cluster.servers().get(server) else { return };
        self.replication.confirmed.set(chunk, at, live.incarnation);
        let config = self.active_config(chunk, meta, Vec::new(), Seq(0));
        self.cluster.tell(server, self.state.applied, ServerEvent::Active(config));
    }

    /// The other members are told which process of `server` is in the config now: a message of theirs names it.
    fn tell_new_boot(&mut self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) {
        let config = self.active_config(chunk, meta, Vec::new(), Seq(0));
        self.tell_confirmed(self.state.applied, &config, meta.layout.replicas(), Some(server));
    }
}
