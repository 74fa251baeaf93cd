//! Builds alert messages for conditions that need an operator, from the same reports as the rest of the admin port.

mod group;
mod protection;
mod storage;
mod resources;
mod security;

use dfs_proto::admin::{ClusterReport, ServerReport, ServerReports, SessionReports};
use dfs_proto::group::GroupReport;
use dfs_proto::words::printable;
use serde::Serialize;

/// Free space is low below `1 / LOW_SPACE_DIVISOR` of the total.
const LOW_SPACE_DIVISOR: u64 = 10;
/// A disconnected client raises an alert once it has been unresponsive for this long.
const DISCONNECTED_MS: u64 = 5_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    Critical,
    Warning,
    Info,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Alert {
    pub(super) level: Level,
    /// The problem.
    pub(super) what: String,
    /// The remedy.
    pub(super) todo: String,
}

/// Collects alerts. Each has a problem and its remedy.
#[derive(Default)]
struct Alerts(Vec<Alert>);

impl Alerts {
    fn add(&mut self, level: Level, what: impl AsRef<str>, todo: &str) {
        self.0.push(Alert { level, what: printable(what.as_ref()).into_owned(), todo: todo.to_owned() });
    }

    fn critical(&mut self, what: impl AsRef<str>, todo: &str) {
        self.add(Level::Critical, what, todo);
    }

    fn warning(&mut self, what: impl AsRef<str>, todo: &str) {
        self.add(Level::Warning, what, todo);
    }

    fn info(&mut self, what: impl AsRef<str>, todo: &str) {
        self.add(Level::Info, what, todo);
    }

    fn worst_first(mut self) -> Vec<Alert> {
        self.0.sort_by_key(|alert| alert.level);
        self.0
    }
}

/// Returns the alerts of a master that does not lead, worst first.
pub(super) fn standby_alerts(masters: &GroupReport, elections: usize) -> Vec<Alert> {
    let mut alerts = Alerts::default();
    group::check(masters, elections, &mut alerts);
    alerts.worst_first()
}

/// Returns the leader's alerts, worst first. `elections` is the number of recent leader changes.
pub(super) fn alerts(
    status: &ClusterReport,
    servers: &ServerReports,
    sessions: &SessionReports,
    elections: usize,
) -> Vec<Alert> {
    let mut alerts = Alerts::default();
    // A master on hold refuses servers and clients, so their absence does not mean that they failed.
    let on_hold = status.hold.is_some();
    cluster(status, &mut alerts);
    security::check(&status.security, &mut alerts);
    if !on_hold {
        storage::check(&status.storage, &mut alerts);
        storage::check_disks(&status.disks, &mut alerts);
    }
    protection::check(&status.protection, &mut alerts);
    resources::check(&status.master_resources, &mut alerts);
    if let Some(masters) = &status.group {
        group::check(masters, elections, &mut alerts);
    }
    for server in servers.servers.iter().filter(|server| server.up || !on_hold) {
        check_server(server, &mut alerts);
    }
    for copy in status.copies.iter().filter(|copy| copy.up) {
        if let Some(trouble) = &copy.trouble {
            let todo = "Mirrors protect against the loss of the master's disk. Free space or replace the \
                        disk.";
            alerts.warning(format!("The log mirror on {} is failing: {trouble}", copy.server), todo);
        }
    }
    for session in &sessions.sessions {
        if !on_hold && !session.connected && session.silent_ms > DISCONNECTED_MS {
            let what = format!("Client {} is disconnected", session.name);
            alerts.info(what, "Check its host and network. Its locks are released when its session expires.");
        }
    }
    alerts.worst_first()
}

fn cluster(status: &ClusterReport, alerts: &mut Alerts) {
    if let Some(why) = &status.hold {
        let todo = "Changes are refused, and chunk servers may be unable to register. Run `dfs recover` for \
                    the recovery options.";
        alerts.critical(format!("The master is on hold: {why}"), todo);
    }
    if status.hold.is_none() && status.servers_up == 0 {
        let todo = "Chunks can be neither read nor written. Start the servers, or add one with `dfs setup \
                    chunkserver`.";
        alerts.warning("No chunk server is up", todo);
    }
    if status.hold.is_none() && status.chunks_unavailable > 0 {
        let what = format!("Chunks with no available replica: {}", status.chunks_unavailable);
        alerts.critical(what, "Run `dfs damaged` to list the files and servers, then start those servers.");
    }
    if status.blocks_hopeless > 0 {
        let todo = "Run `dfs damaged` to list the files. An offline server may have an intact replica.";
        alerts.critical(format!("Unrecoverable blocks: {}", status.blocks_hopeless), todo);
    }
    if status.hold.is_none() && status.chunks_below_goal > 0 {
        let todo = "Repair is automatic, but needs readable data and a server with space. If the count does \
                    not fall, start the servers that are down, or add servers or free space.";
        alerts.warning(format!("Chunks below their replication goal: {}", status.chunks_below_goal), todo);
    }
    replicas_and_space(status, alerts);
}

fn replicas_and_space(status: &ClusterReport, alerts: &mut Alerts) {
    if status.blocks_damaged > status.blocks_hopeless {
        let what =
            format!("Corrupt blocks awaiting repair: {}", status.blocks_damaged - status.blocks_hopeless);
        alerts.warning(what, "Repair is automatic. `dfs scrub show` names the disks.");
    }
    let comparison = &status.comparison;
    if comparison.unresolved > 0 {
        let what = format!("Unresolved conflicts among replicas: {}", comparison.unresolved);
        alerts.critical(what, "Those blocks cannot be read. See `dfs conflict list`, and choose a version.");
    }
    if comparison.resolved > 0 {
        let what = format!("Resolved conflicts among replicas: {}", comparison.resolved);
        alerts.info(what, "Check the files in `dfs conflict list`, then release them.");
    }
    if status.replicas_diverged > 0 {
        let what = format!("Replicas that have differed from their peers: {}", status.replicas_diverged);
        alerts.info(what, "Check `dfs conflict list`, `dfs events`, and the memory of those servers.");
    }
    if status.replicas_unknown > 0 {
        let todo = "They are never deleted automatically. Review them with `dfs recover --list-unknown`.";
        alerts.warning(format!("Replicas of unknown chunks: {}", status.replicas_unknown), todo);
    }
    if status.deletions_held > 0 {
        let what =
            format!("Stale replicas held back by the hourly deletion limit: {}", status.deletions_held);
        let todo = "They are deleted over the next hours. This is normal after a long server outage; \
                    otherwise check the master's log.";
        alerts.warning(what, todo);
    }
    if status.total_bytes > 0 && status.free_bytes < status.total_bytes / LOW_SPACE_DIVISOR {
        let percent = status.free_bytes.saturating_mul(100) / status.total_bytes;
        let todo = "Add disks or servers, or delete files and snapshots.";
        alerts.warning(format!("Only {percent}% of the disk space is free"), todo);
    }
}

fn check_server(server: &ServerReport, alerts: &mut Alerts) {
    if server.is_gone() || server.removed {
        return;
    }
    if !server.up && server.maintenance_ms.is_none() {
        let last_heartbeat = server.silent_ms.map_or_else(
            || "no heartbeat since the master started or took over".to_owned(),
            |ms| format!("last heartbeat {} s ago", ms / 1000),
        );
        let todo = "Check its host and log. Only data with enough replicas or fragments elsewhere stays \
                    readable. Its repair can start after the repair delay.";
        alerts.warning(format!("{} is down: {last_heartbeat}", server.name), todo);
    }
    for disk in &server.disks {
        if let Some(why) = &disk.failed {
            let what = format!("Disk {} of {} failed: {why}", disk.path, server.name);
            alerts.warning(what, "The disk accepts no writes. Check the kernel log and replace the disk.");
        } else if disk.stalled && server.up {
            let what = format!("Disk {} of {} is not responding", disk.path, server.name);
            alerts.warning(what, "Check the kernel log, and replace the disk if this lasts.");
        } else if disk.slow && server.up {
            let ms = disk.latency_us / 1000;
            let what = format!("Disk {} of {} is slow: a read takes {ms} ms", disk.path, server.name);
            let todo = "Check its SMART data. If this lasts, empty it with `dfs server drain --disk`.";
            alerts.warning(what, todo);
        }
    }
    if server.removable {
        let what = format!("{} is drained and can be removed", server.name);
        alerts.info(what, "Stop it and run `dfs server remove`, or reuse it with `dfs server undrain`.");
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::admin::{SessionReport, Traffic};
    use dfs_proto::control::DiskReport;
    use dfs_proto::ids::{
        ClusterId, DiskId, Generation, LogIndex, OsBootId, ServerId, ServerNum, SessionId, Term,
    };
    use dfs_proto::meta::ServerAddr;
    use dfs_proto::units::{ChunkSize, MasterMs};

    use super::*;

    fn status() -> ClusterReport {
        ClusterReport {
            cluster: ClusterId(1),
            generation: Generation(1),
            version: String::new(),
            term: Term(1),
            last_index: LogIndex(9),
            durable_index: LogIndex(9),
            snapshot_index: LogIndex(1),
            uptime_ms: 5,
            chunk_size: ChunkSize::DEFAULT,
            goal: 2,
            hold: None,
            inodes: 1,
            sessions: 1,
            servers_up: 1,
            servers_known: 1,
            total_bytes: 1000,
            free_bytes: 500,
            chunks: 3,
            replicas_away: 0,
            chunks_below_goal: 0,
            chunks_recovering: 0,
            chunks_open: 0,
            replicas_diverged: 0,
            comparison: Default::default(),
            chunks_unavailable: 0,
            tombstones: 0,
            replicas_unknown: 0,
            blocks_damaged: 0,
            blocks_hopeless: 0,
            replicas_failed: 0,
            replicas_failed_total: 0,
            copies: Vec::new(),
            maintained: Vec::new(),
            moving: 0,
            goals_own: 0,
            goal_highest: 2,
            deletions_held: 0,
            servers_waiting: 0,
            data: Default::default(),
            group: None,
            security: Default::default(),
            protection: Default::default(),
            storage: Default::default(),
            mirrors: Vec::new(),
            disks_slow: 0,
            disks: Default::default(),
            repair: None,
            master_resources: Vec::new(),
        }
    }

    fn servers() -> ServerReports {
        let disk = DiskReport {
            disk: DiskId(1),
            path: "/disk".to_owned(),
            total_bytes: 1000,
            free_bytes: 500,
            replicas: 3,
            ..DiskReport::default()
        };
        let server = ServerReport {
            addr: ServerAddr {
                num: ServerNum(1),
                id: ServerId(1),
                tcp: String::new(),
                unix: None,
                os_boot: OsBootId(1),
            },
            name: "s1".to_owned(),
            up: true,
            silent_ms: Some(100),
            labels: Vec::new(),
            version: String::new(),
            disks: vec![disk],
            replicas: 3,
            utilisation_permille: 0,
            utilisation_unknown: false,
            capacity_assumed: false,
            queue: 0,
            capacity_bytes_per_s: 0,
            capacity_learned: false,
            draining: false,
            maintenance_ms: None,
            stake: None,
            removable: false,
            given_up: 0,
            traffic: Traffic::default(),
            waiting: false,
            removed: false,
        };
        ServerReports { servers: vec![server], now: MasterMs(0), passes: 1 }
    }

    fn sessions(connected: bool) -> SessionReports {
        let session = SessionReport {
            evicted: false,
            session: SessionId(1),
            name: "host:/mnt".to_owned(),
            os_boot: OsBootId(1),
            connected,
            silent_ms: 9_000,
            open_files: 0,
            locks: 0,
            version: None,
        };
        SessionReports { sessions: vec![session], lease_ms: 30_000 }
    }

    fn messages(
        status: &ClusterReport,
        servers: &ServerReports,
        sessions: &SessionReports,
    ) -> Vec<(Level, String)> {
        alerts(status, servers, sessions, 0).into_iter().map(|alert| (alert.level, alert.what)).collect()
    }

    #[test]
    fn healthy_cluster_has_no_alerts() {
        assert_eq!(alerts(&status(), &servers(), &sessions(true), 0), []);
    }

    #[test]
    fn only_known_plain_disks_beside_encrypted_ones_raise_an_alert() {
        let alerts = [(0, 3, 0), (3, 0, 2), (2, 1, 0)].map(|(encrypted, unencrypted, encryption_unknown)| {
            let disks = dfs_proto::admin::DiskSummary {
                encrypted,
                unencrypted,
                encryption_unknown,
                ..Default::default()
            };
            messages(&ClusterReport { disks, ..status() }, &servers(), &sessions(true)).len()
        });
        assert_eq!(alerts, [0, 0, 1]);
    }

    #[test]
    fn alerts_are_sorted_worst_first() {
        let mut all = servers();
        all.servers[0].up = false;
        all.servers[0].silent_ms = Some(7_300);
        all.servers[0].disks[0].failed = Some("a sync failed".to_owned());
        let bad = ClusterReport { chunks_unavailable: 1, free_bytes: 70, ..status() };
        let messages = messages(&bad, &all, &sessions(false));
        let expected = [
            (Level::Critical, "Chunks with no available replica: 1"),
            (Level::Warning, "Only 7% of the disk space is free"),
            (Level::Warning, "s1 is down: last heartbeat 7 s ago"),
            (Level::Warning, "Disk /disk of s1 failed: a sync failed"),
            (Level::Info, "Client host:/mnt is disconnected"),
        ];
        assert_eq!(messages, expected.map(|(level, what)| (level, what.to_owned())));
    }

    #[test]
    fn hold_suppresses_its_symptoms() {
        let mut all = servers();
        all.servers[0].up = false;
        let hold = Some("s\n1 is ahead".to_owned());
        let held = ClusterReport { hold, chunks_unavailable: 3, chunks_below_goal: 3, ..status() };
        let expected = (Level::Critical, r"The master is on hold: s\n1 is ahead".to_owned());
        assert_eq!(messages(&held, &all, &sessions(false)), [expected]);
    }

    #[test]
    fn stopped_drained_server_raises_no_alert() {
        let mut all = servers();
        (all.servers[0].draining, all.servers[0].removable) = (true, true);
        assert_eq!(
            messages(&status(), &all, &sessions(true)),
            [(Level::Info, "s1 is drained and can be removed".to_owned())]
        );
        all.servers[0].up = false;
        assert_eq!(messages(&status(), &all, &sessions(true)), []);
        all.servers[0].given_up = 1;
        assert_eq!(messages(&status(), &all, &sessions(true))[0].0, Level::Warning);
    }

    #[test]
    fn server_in_maintenance_raises_no_alert() {
        let mut all = servers();
        all.servers[0].up = false;
        all.servers[0].maintenance_ms = Some(60_000);
        assert_eq!(messages(&status(), &all, &sessions(true)), []);
        let worse = ClusterReport {
            chunks_unavailable: 1,
            blocks_hopeless: 2,
            chunks_below_goal: 3,
            replicas_unknown: 4,
            ..status()
        };
        let levels: Vec<Level> =
            messages(&worse, &all, &sessions(true)).into_iter().map(|(level, _)| level).collect();
        assert_eq!(levels, [Level::Critical, Level::Critical, Level::Warning, Level::Warning]);
    }
}
