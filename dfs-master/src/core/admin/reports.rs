//! Read-only reports on the cluster, its servers, sessions and files.

use dfs_proto::admin::{
    ChunkReport, ClusterReport, FileInfo, FileReport, ReplicaReport, ServerReport, ServerReports,
    ServerStake, SessionReport, SessionReports, Traffic,
};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::replication::context;
use crate::core::state::servers::{Server, address};

/// The most chunks in one file report.
const FILE_CHUNKS_MAX: usize = 1_000;

impl Core {
    pub(crate) fn cluster_report(&self) -> ClusterReport {
        let (total_bytes, free_bytes) = self.space();
        let (counts, current) = (self.cluster.census().counts(), self.current_counts());
        let (blocks_damaged, blocks_hopeless) = self.damaged_blocks();
        let known: Vec<&Server> =
            self.state.servers.iter().filter(|server| !self.replicas().is_gone(server.num)).collect();
        let offline = known.iter().filter(|server| !self.cluster.servers().is_up(server.num, self.now.mono));
        let waiting = known.iter().filter(|server| self.is_waiting(server.num)).count();
        let offline = offline.filter(|server| !self.is_waiting(server.num));
        let replicas_away = offline.map(|server| self.state.chunks.replicas_on(server.num)).sum();
        let mirrors = known.iter().filter(|server| self.state.servers.is_log_mirror(server.num));
        ClusterReport {
            cluster: self.config.cluster,
            generation: self.generation(),
            version: self.config.version.clone(),
            term: self.term(),
            last_index: self.engine.raft().last(),
            durable_index: self.engine.log().durable,
            snapshot_index: self.engine.log().checkpoint,
            uptime_ms: self.now.mono.ms_since(self.started),
            chunk_size: self.state.ns.chunk_size(),
            goal: u8::try_from(self.state.goal()).unwrap_or(u8::MAX),
            hold: self.engine.hold().why().map(str::to_owned),
            inodes: self.state.ns.counts().inodes,
            sessions: self.state.sessions.len() as u64,
            servers_up: u32::try_from(self.cluster.servers().up(self.now.mono)).unwrap_or(u32::MAX),
            servers_known: u32::try_from(known.len()).unwrap_or(u32::MAX),
            total_bytes,
            free_bytes,
            chunks: self.state.chunks.len(),
            replicas_away,
            chunks_below_goal: counts.below_goal,
            chunks_recovering: counts.recovering,
            chunks_open: counts.open,
            replicas_diverged: self.replication.finalizer().diverged(),
            chunks_unavailable: counts.unavailable,
            tombstones: self.state.tombstones.len(),
            replicas_unknown: self.control.unknown().replicas(),
            blocks_damaged,
            blocks_hopeless,
            replicas_failed: self.replication.failures().unrepaired(),
            replicas_failed_total: self.replication.failures().total(),
            copies: mirrors.map(|server| self.log_copy(server)).collect(),
            maintained: self.maintained_servers(),
            moving: self.balancing.rebalance().moving(),
            goals_own: self.state.ns.goals.len(),
            goal_highest: u8::try_from(self.state.highest_goal()).unwrap_or(u8::MAX),
            deletions_held: self.replication.gc().held(),
            servers_waiting: u32::try_from(waiting).unwrap_or(u32::MAX),
            data: self.replication.gc().data_usage(context!(self), current),
            comparison: self.comparison_report(current.map(|counts| counts.uncompared)),
            group: self.state.group.is_replicated().then(|| self.group_report()),
            security: self.security_report(),
            protection: self.protection_report(),
            master_resources: self.master_resources(),
            storage: self.storage_report(),
            mirrors: self.mirror_reports(),
            disks_slow: self.cluster.disks_up(self.now.mono).filter(|disk| disk.slow).count() as u64,
            repair: self.repair_progress(),
            disks: self.disk_summary(),
        }
    }

    pub(crate) fn server_reports(&self) -> ServerReports {
        let now = self.now.mono;
        let report = |server: &Server| {
            let live = self.cluster.servers().get(server.num);
            let load = live.map(|live| live.load).unwrap_or_default();
            let is_leaving =
                server.draining || live.is_some_and(|it| it.disks.iter().any(|disk| disk.is_leaving()));
            ServerReport {
                addr: address(server),
                name: server.info.name.clone(),
                up: self.cluster.servers().is_up(server.num, now),
                silent_ms: live.filter(|live| live.has_heartbeat).map(|live| now.ms_since(live.heard)),
                labels: server.info.labels.clone(),
                version: server.info.version.clone(),
                disks: live.map(|live| live.disks.clone()).unwrap_or_default(),
                replicas: self.state.chunks.replicas_on(server.num),
                utilisation_permille: load.utilisation_permille,
                utilisation_unknown: load.utilisation_unknown,
                queue: load.queue,
                capacity_bytes_per_s: load.capacity_bytes_per_s,
                capacity_learned: load.capacity_learned,
                capacity_assumed: load.capacity_assumed,
                draining: server.draining,
                waiting: self.is_waiting(server.num),
                removed: self.state.servers.is_removed(server.num),
                maintenance_ms: self.maintenance_left_ms(server.num),
                stake: self.cluster.census().impact(server.num).map(|stake| ServerStake {
                    conflicts: if is_leaving { self.state.unresolved_versions_on(server.num) } else { 0 },
                    ..stake
                }),
                removable: self.replicas().is_removable(server.num),
                given_up: self.state.discarded_replicas_on(server.num),
                traffic: Traffic {
                    bytes_in_per_s: load.bytes_in_per_s,
                    bytes_out_per_s: load.bytes_out_per_s,
                    requests_per_s: load.requests_per_s,
                    service_p50_us: load.service_p50_us,
                    service_p99_us: load.service_p99_us,
                },
            }
        };
        let servers = self.listed_servers().map(report).collect();
        ServerReports { servers, now: self.clock(), passes: self.cluster.census().passes() }
    }

    pub(crate) fn session_reports(&self) -> SessionReports {
        let sessions = self.state.sessions.iter().map(|(session, logged)| {
            let live = self.coherence.sessions().get(session);
            SessionReport {
                session,
                name: logged.name.to_string(),
                os_boot: logged.os_boot,
                connected: live.is_some_and(|live| live.conn.is_some()),
                silent_ms: live.map_or(0, |live| self.now.mono.ms_since(live.heard)),
                open_files: self.coherence.grants().open_files(session),
                locks: self.coherence.locks().count(session) as u64,
                evicted: live.is_some_and(|live| live.evicted),
                version: live.and_then(|live| self.engine.link(live.conn?)?.peer.version.clone()),
            }
        });
        SessionReports { sessions: sessions.collect(), lease_ms: self.config.session_lease_ms }
    }

    pub(crate) fn file_report(&self, FileInfo { ino, from }: FileInfo) -> Result<FileReport, Status> {
        let ns = &self.state.ns;
        let attr = ns.getattr(ino)?;
        let chunks = ns.chunks(ino, from, u64::MAX).unwrap_or_default();
        let more = chunks.get(FILE_CHUNKS_MAX).map(|(index, _)| *index);
        let chunks = chunks.into_iter().take(FILE_CHUNKS_MAX).filter_map(|(index, chunk)| {
            let meta = self.state.chunks.get(chunk)?;
            let member = |server| ReplicaReport {
                damaged: self.replicas().is_damaged(chunk, &meta, server),
                ..self.replica_report(server)
            };
            Some(ChunkReport {
                index,
                chunk,
                version: meta.version,
                config: meta.config,
                open_num: meta.open_num,
                open: meta.open,
                recovering: !meta.is_active(),
                members: meta.layout.replicas().iter().map(member).collect(),
                stripe: self.stripe_report(chunk, &meta),
                learners: meta.learners.iter().map(|server| self.replica_report(*server)).collect(),
                places: u32::try_from(meta.refs()).unwrap_or(u32::MAX),
            })
        });
        let path = serde_bytes::ByteBuf::from(ns.path_of(ino).unwrap_or_default());
        let goal = u8::try_from(self.state.goal_at(ino)).unwrap_or(u8::MAX);
        let settings = self.state.settings_at(ino).clone();
        Ok(FileReport { attr, path, goal, chunks: chunks.collect(), more, settings })
    }
}
