//! Prometheus metrics: this process's counters and, while it leads, the state of the cluster.

mod group;
mod protection;
mod storage;
mod security;
mod users;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use dfs_admin::{MetricsWriter, Page, number, op_name, state};
use dfs_proto::admin::{
    ClusterReport, ClusterStatus, Policy, PolicyReport, ServerList, ServerReport, ServerReports, SessionList,
    SessionReports,
};
use dfs_proto::control::DiskReport;
use dfs_proto::group::{GroupReport, ListMasters};
use dfs_proto::users::ActivityReport;
use dfs_proto::words::printable;

use super::role::is_single;
use crate::driver::Driver;

/// The wait for a leader that is losing its quorum. It ends before the admin port's own limit, so that the scrape still
/// returns the metrics of the process.
const LEADER_WAIT: Duration = Duration::from_secs(1);

/// The core's reports on the cluster.
struct Reports {
    status: ClusterReport,
    servers: ServerReports,
    sessions: SessionReports,
    policy: PolicyReport,
    users: ActivityReport,
}

/// Collects the current metrics. A master that does not lead reports only those of its process, because its view of the
/// cluster may be stale.
pub(super) async fn collect(driver: Arc<Driver>, uptime_ms: u64) -> MetricsWriter {
    let masters = driver.call(&ListMasters {}).await.ok();
    let reports = match &masters {
        Some(masters) if !is_single(masters) => reports_in_group(&driver, masters).await,
        _ => reports(&driver).await.ok(),
    };
    Box::new(move |page| {
        process(page, &driver, uptime_ms)?;
        let leads = "1 if this master is the leader and serves requests";
        page.gauge("dfs_master_leader_state", leads, state(reports.is_some()))?;
        let Some(masters) = &masters else { return Ok(()) };
        group::own(page, masters)?;
        let Some(reports) = &reports else { return Ok(()) };
        group::members(page, reports.status.group.as_ref().unwrap_or(masters))?;
        cluster(page, &reports.status)?;
        security::write(page, &reports.status.security)?;
        storage::write(page, &reports.status.storage)?;
        storage::write_disks(page, &reports.status.disks)?;
        protection::write(page, &reports.status.protection)?;
        protection::write_mirrors(page, &reports.status.mirrors)?;
        chunks(page, &reports.status)?;
        load(page, reports)?;
        users::write(page, &reports.users)?;
        directories(page, &driver)?;
        servers(page, &reports.servers.servers)?;
        log_mirrors(page, &reports.status)
    })
}

async fn reports_in_group(driver: &Arc<Driver>, masters: &GroupReport) -> Option<Reports> {
    if masters.leader != Some(masters.me) {
        return None;
    }
    tokio::time::timeout(LEADER_WAIT, reports(driver)).await.ok()?.ok()
}

async fn reports(driver: &Arc<Driver>) -> Result<Reports, String> {
    Ok(Reports {
        status: driver.call(&ClusterStatus {}).await?,
        users: driver.call(&users::REQUEST).await?,
        servers: driver.call(&ServerList {}).await?,
        sessions: driver.call(&SessionList {}).await?,
        policy: driver.call(&Policy::default()).await?,
    })
}

fn process(page: &mut Page<'_>, driver: &Driver, uptime_ms: u64) -> fmt::Result {
    let help = "Always 1; the label holds the master's version";
    let rows = [(vec![("version", env!("CARGO_PKG_VERSION").to_owned())], 1.0)];
    page.gauges("dfs_master_build_info", help, rows)?;
    page.gauge("dfs_master_uptime_seconds", "Time since the master started", ms(uptime_ms))?;
    let stats = driver.stats();
    let op = |op| vec![("op", op_name(op))];
    let help = "Request latency, by operation";
    page.times("dfs_master_request_seconds", help, stats.ops.seen().map(|(of, times, _)| (op(of), times)))?;
    let help = "Requests that returned an error, including ENOENT, by operation";
    let rows = stats.ops.seen().map(|(of, _, failed)| (op(of), failed));
    page.counters("dfs_master_failed_requests", help, rows)?;
    page.gauge("dfs_master_queue_requests", "Requests in flight", number(driver.queue() as u64))?;
    let help = "Time for which one request or background job occupied the master";
    page.times("dfs_master_step_seconds", help, [(Vec::new(), &stats.steps)])?;
    page.seconds(
        "dfs_master_core_busy_seconds",
        "Time spent on work that only one thread can do at a time; the master is saturated when its rate nears 1",
        stats.busy_us.get(),
    )?;
    let help = "Latency of metadata log syncs";
    page.times("dfs_master_log_sync_seconds", help, [(Vec::new(), &stats.log_syncs)])?;
    let help = "Records appended to the metadata log";
    page.counter("dfs_master_log_appended_records", help, stats.records.get())?;
    let help = "Time to write and verify a metadata checkpoint";
    page.times("dfs_master_snapshot_write_seconds", help, [(Vec::new(), &stats.checkpoints)])?;
    let help = "Time since the last metadata checkpoint, or since startup if none was written";
    page.gauge("dfs_master_snapshot_age_seconds", help, ms(stats.checkpoint_age_ms()))
}

fn cluster(page: &mut Page<'_>, status: &ClusterReport) -> fmt::Result {
    let help = "1 if the master is on hold and refuses changes";
    page.gauge("dfs_master_hold_state", help, state(status.hold.is_some()))?;
    let help = "Index of the last metadata log record";
    page.gauge("dfs_master_log_last_records", help, number(status.last_index.0))?;
    let help = "Index of the last metadata log record synced to disk";
    page.gauge("dfs_master_log_durable_records", help, number(status.durable_index.0))?;
    let help = "Log index of the last metadata checkpoint";
    page.gauge("dfs_master_snapshot_last_records", help, number(status.snapshot_index.0))?;
    let data = status.data;
    let help = "Logical size of the file data, counting each chunk once";
    page.gauge("dfs_master_stored_bytes", help, number(data.stored_bytes))?;
    let help = "Logical size of the file data, counting every replica";
    page.gauge("dfs_master_replica_bytes", help, number(data.replica_bytes))?;
    let deleting = "Size of replicas awaiting deletion, except unknown ones and those deleted before startup";
    page.gauge("dfs_master_deleting_bytes", deleting, number(data.deleting_bytes))?;
    page.gauge("dfs_master_inodes", "Inodes of all types", number(status.inodes))?;
    let help = "Total disk capacity of the servers that are up";
    page.gauge("dfs_master_size_bytes", help, number(status.total_bytes))?;
    page.gauge("dfs_master_free_bytes", "Free space on the servers that are up", number(status.free_bytes))
}

fn chunks(page: &mut Page<'_>, status: &ClusterReport) -> fmt::Result {
    page.gauge("dfs_master_chunks", "Chunks referenced by files", number(status.chunks))?;
    let below = "Chunks with fewer replicas than their goal";
    page.gauge("dfs_master_below_goal_chunks", below, number(status.chunks_below_goal))?;
    let recovering = "Chunks that are unusable until their recovery completes";
    page.gauge("dfs_master_recovering_chunks", recovering, number(status.chunks_recovering))?;
    page.gauge("dfs_master_open_chunks", "Chunks written and not yet finalized", number(status.chunks_open))?;
    let gone = "Chunks with no available replica";
    page.gauge("dfs_master_unavailable_chunks", gone, number(status.chunks_unavailable))?;
    let tombs = "Deleted chunks that the master still tracks, with or without remaining replicas";
    page.gauge("dfs_master_tombstoned_chunks", tombs, number(status.tombstones))?;
    let damaged = "Blocks that are corrupt on at least one server";
    page.gauge("dfs_master_damaged_blocks", damaged, number(status.blocks_damaged))?;
    let unrecoverable = "Unrecoverable blocks, which have no intact replica";
    page.gauge("dfs_master_hopeless_blocks", unrecoverable, number(status.blocks_hopeless))?;
    let unknown = "Replicas of unknown chunks, kept until an operator clears them";
    page.gauge("dfs_master_quarantined_replicas", unknown, number(status.replicas_unknown))?;
    let comparison = &status.comparison;
    let uncompared = "Chunks from release 0.4.0 or earlier whose replicas were never compared by content";
    page.gauge("dfs_master_uncompared_chunks", uncompared, number(comparison.uncompared))?;
    let conflicts = "Conflicts among replicas whose blocks cannot be read until they are resolved";
    page.gauge("dfs_master_unresolved_conflicts", conflicts, number(comparison.unresolved))?;
    let diverged = "Replicas that passed their checksums but differed from their peers, since startup";
    page.gauge("dfs_master_diverged_replicas", diverged, number(status.replicas_diverged))
}

fn load(page: &mut Page<'_>, reports: &Reports) -> fmt::Result {
    let Reports { status, sessions, policy, .. } = reports;
    page.gauge("dfs_master_sessions", "Client sessions", number(sessions.sessions.len() as u64))?;
    let connected = sessions.sessions.iter().filter(|session| session.connected).count();
    let lost = "Client sessions without a connection";
    let lost_count = number((sessions.sessions.len() - connected) as u64);
    page.gauge("dfs_master_unconnected_sessions", lost, lost_count)?;
    let raising = "Replicas being added because of read load";
    page.gauge("dfs_master_raising_replicas", raising, number(policy.raising))?;
    let lowering = "Replicas being removed because read load dropped";
    page.gauge("dfs_master_lowering_replicas", lowering, number(policy.lowering))?;
    let moving = "Replicas being moved to rebalance disk usage";
    page.gauge("dfs_master_moving_replicas", moving, number(status.moving))
}

fn directories(page: &mut Page<'_>, driver: &Driver) -> fmt::Result {
    let (leases, grants) = driver.dir_leases_and_grants();
    let help = "Directory leases of all sessions, including idle ones";
    page.gauge("dfs_master_directory_leases", help, number(leases as u64))?;
    let help = "Directories in which a client may queue changes";
    page.gauge("dfs_master_directory_grants", help, number(grants as u64))
}

/// Returns a server's labels. Names need not be unique, so the number is a label too.
fn labels(server: &ServerReport) -> Vec<(&'static str, String)> {
    vec![("server", printable(&server.name).into_owned()), ("num", server.addr.num.to_string())]
}

/// Returns `None` for a server that has left the cluster.
fn state_label(server: &ServerReport) -> Option<&'static str> {
    match server {
        ServerReport { removed: true, .. } => None,
        ServerReport { maintenance_ms: Some(_), .. } => Some("maintenance"),
        ServerReport { waiting: true, .. } => Some("waiting"),
        ServerReport { draining: true, .. } => (!server.is_gone()).then_some("draining"),
        ServerReport { up: true, .. } => Some("up"),
        _ => Some("down"),
    }
}

fn servers(page: &mut Page<'_>, servers: &[ServerReport]) -> fmt::Result {
    let count = |name: &str| {
        let matching = servers.iter().filter(|server| state_label(server) == Some(name));
        (vec![("state", name.to_owned())], number(matching.count() as u64))
    };
    let help = "Chunk servers by state: up, draining, maintenance, waiting (for a hold to end) or down";
    page.gauges("dfs_master_servers", help, ["up", "draining", "maintenance", "waiting", "down"].map(count))?;
    let heartbeat_ages = servers.iter().filter_map(|s| s.silent_ms.map(|silent| (labels(s), ms(silent))));
    let each =
        |value: fn(&ServerReport) -> f64| servers.iter().map(move |server| (labels(server), value(server)));
    let help = "1 if the server is connected and holds a lease";
    page.gauges("dfs_master_server_up_state", help, each(|s| state(s.up)))?;
    let help = "Time since the server's last heartbeat; absent before the first one";
    page.gauges("dfs_master_server_silent_seconds", help, heartbeat_ages)?;
    let help = "Replicas assigned to the server";
    page.gauges("dfs_master_server_replicas", help, each(|s| number(s.replicas)))?;
    let of_disks = |value: fn(&ServerReport, &DiskReport) -> u64| {
        servers.iter().map(move |s| (labels(s), number(s.disks.iter().map(|disk| value(s, disk)).sum())))
    };
    let help = "Failed disks in the server's last report";
    page.gauges("dfs_master_server_failed_disks", help, of_disks(|_, disk| disk.failed.is_some().into()))?;
    let help = "Disks of the server that are far slower than their peers";
    page.gauges("dfs_master_server_slow_disks", help, of_disks(|s, disk| (disk.slow && s.up).into()))?;
    let help = "Total capacity of the server's disks";
    page.gauges("dfs_master_server_size_bytes", help, of_disks(|_, disk| disk.total_bytes))?;
    let help = "Free space on the server's disks";
    page.gauges("dfs_master_server_free_bytes", help, of_disks(|_, disk| disk.free_bytes))?;
    let help = "Utilisation of the server from 0 to 1; a lower bound if its link capacity is unknown";
    let utilisation = each(|s| f64::from(s.utilisation_permille) / 1000.0);
    page.gauges("dfs_master_server_utilisation_ratio", help, utilisation)?;
    let help = "1 if the server's link capacity is unknown, so that its utilisation is only a lower bound";
    page.gauges("dfs_master_server_utilisation_unknown_state", help, each(|s| state(s.utilisation_unknown)))?;
    let help = "Requests in flight on the server";
    page.gauges("dfs_master_server_queue_requests", help, each(|s| f64::from(s.queue)))?;
    let help = "Outbound throughput of the server over the last second";
    page.gauges(
        "dfs_master_server_sent_bytes_per_second",
        help,
        each(|s| number(s.traffic.bytes_out_per_s)),
    )?;
    let help = "Inbound throughput of the server over the last second";
    page.gauges(
        "dfs_master_server_received_bytes_per_second",
        help,
        each(|s| number(s.traffic.bytes_in_per_s)),
    )
}

fn log_mirrors(page: &mut Page<'_>, status: &ClusterReport) -> fmt::Result {
    let mut behind: BTreeMap<String, u64> = BTreeMap::new();
    for copy in &status.copies {
        let worst = behind.entry(printable(&copy.server).into_owned()).or_default();
        *worst = copy.behind.max(*worst);
    }
    let help = "Durable log records missing from the server's log mirror";
    let rows = behind.into_iter().map(|(server, behind)| (vec![("server", server)], number(behind)));
    page.gauges("dfs_master_log_copy_behind_records", help, rows)
}

fn ms(ms: u64) -> f64 {
    number(ms) / 1000.0
}
