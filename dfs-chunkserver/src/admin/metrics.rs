//! The server's Prometheus metrics: counters since the process started, and current gauges.

use std::fmt;
use std::sync::Arc;

use dfs_admin::{Histogram, MetricsWriter, Page, number, op_name, state};
use dfs_proto::control::ScrubReport;

use crate::clock;
use crate::driver::disks::{DiskHandle, Times};
use crate::driver::server::Server;
use crate::store::Metrics;

/// A snapshot of the core's state.
struct Snapshot {
    has_lease: bool,
    scrub: ScrubReport,
    /// The replica count of each disk.
    replicas: Vec<usize>,
}

/// Collects the current metrics.
pub(super) fn of(server: Arc<Server>) -> MetricsWriter {
    let (now, disks) = (clock::now(), server.disks());
    let snapshot = server.with_core(|core| Snapshot {
        has_lease: core.has_lease(now),
        scrub: core.scrub_report(now),
        replicas: disks.iter().map(|disk| core.replicas_on(disk.ix)).collect(),
    });
    Box::new(move |page| {
        requests(page, &server)?;
        server_state(page, &server, &snapshot)?;
        disk_times(page, &disks)?;
        disk_counts(page, &disks)?;
        disk_state(page, &disks, &snapshot)
    })
}

fn requests(page: &mut Page<'_>, server: &Server) -> fmt::Result {
    let load = &server.load;
    let op = |op| vec![("op", op_name(op))];
    page.times(
        "dfs_chunkserver_request_seconds",
        "Request latency, by operation",
        load.ops().seen().map(|(of, times, _)| (op(of), times)),
    )?;
    page.counters(
        "dfs_chunkserver_failed_requests",
        "Failed requests, by operation",
        load.ops().seen().map(|(of, _, failed)| (op(of), failed)),
    )?;
    let (bytes_in, bytes_out, copied) = load.moved();
    page.counter("dfs_chunkserver_received_bytes", "Bytes received in requests", bytes_in)?;
    page.counter("dfs_chunkserver_sent_bytes", "Bytes sent over the network", bytes_out)?;
    page.counter("dfs_chunkserver_copied_bytes", "Bytes sent to backfill other replicas", copied)?;
    page.gauge("dfs_chunkserver_queue_requests", "Requests in flight", number(load.in_flight()))
}

fn server_state(page: &mut Page<'_>, server: &Server, snapshot: &Snapshot) -> fmt::Result {
    let (permille, capacity) = server.load.last_sample();
    page.gauge(
        "dfs_chunkserver_utilisation_ratio",
        "Highest utilization among CPU, network, disk and request queue",
        f64::from(permille) / 1000.0,
    )?;
    page.gauge(
        "dfs_chunkserver_capacity_bytes_per_second",
        "Maximum throughput of the server; 0 if unknown",
        number(capacity),
    )?;
    let lease = "1 if the server holds a lease from the master and can serve requests";
    page.gauge("dfs_chunkserver_lease_state", lease, state(snapshot.has_lease))?;
    let scrub = &snapshot.scrub;
    page.counter("dfs_chunkserver_damage_found_blocks", "Corrupt blocks detected", scrub.found)?;
    page.counter("dfs_chunkserver_damage_mended_blocks", "Corrupt blocks repaired", scrub.mended)?;
    page.gauge("dfs_chunkserver_damaged_blocks", "Blocks that are currently corrupt", number(scrub.damaged))?;
    let help = "Unrecoverable blocks, which are corrupt in every replica";
    page.gauge("dfs_chunkserver_hopeless_blocks", help, number(scrub.hopeless))
}

fn of_disk(disk: &Arc<DiskHandle>) -> Vec<(&'static str, String)> {
    vec![("disk", disk.path.display().to_string())]
}

fn disk_times(page: &mut Page<'_>, disks: &[Arc<DiskHandle>]) -> fmt::Result {
    let mut family = |name, help, which: fn(&Times) -> &Histogram| {
        page.times(name, help, disks.iter().map(|disk| (of_disk(disk), which(&disk.times))))
    };
    family("dfs_chunkserver_disk_read_seconds", "Latency of reads that missed the page cache", |t| &t.reads)?;
    family("dfs_chunkserver_disk_write_seconds", "Latency of writes, normally to the page cache", |t| {
        &t.writes
    })?;
    family("dfs_chunkserver_disk_sync_seconds", "Latency of operations that sync the disk", |t| &t.syncs)
}

/// A family of store counters: its name, help text and accessor.
type Family = (&'static str, &'static str, fn(&Metrics) -> u64);

const COUNTED: &[Family] = &[
    ("dfs_chunkserver_disk_read_bytes", "Bytes read from replicas", |m| m.read_bytes),
    ("dfs_chunkserver_disk_written_bytes", "Bytes written to replicas", |m| m.written_bytes),
    ("dfs_chunkserver_disk_reads", "Reads of replicas", |m| m.reads),
    ("dfs_chunkserver_disk_writes", "Writes to replicas", |m| m.writes),
    ("dfs_chunkserver_disk_syncs", "Syncs of replicas", |m| m.syncs),
    ("dfs_chunkserver_disk_corrupt_blocks", "Blocks that failed checksum verification", |m| m.corrupt_blocks),
    ("dfs_chunkserver_disk_damaged_sectors", "Corrupt sectors detected in checksum tables", |m| {
        m.damaged_sectors
    }),
    ("dfs_chunkserver_disk_full_writes", "Writes rejected because the disk was full", |m| m.no_space),
    ("dfs_chunkserver_disk_failed_replicas", "Replicas that failed permanently", |m| m.failed),
    ("dfs_chunkserver_disk_compactions", "Packs removed by compaction", |m| m.compactions),
];

fn disk_counts(page: &mut Page<'_>, disks: &[Arc<DiskHandle>]) -> fmt::Result {
    let counts: Vec<Metrics> = disks.iter().map(|disk| disk.store.metrics()).collect();
    for (name, help, which) in COUNTED {
        let rows = disks.iter().zip(&counts).map(|(disk, counts)| (of_disk(disk), which(counts)));
        page.counters(name, help, rows)?;
    }
    let errors = disks.iter().map(|disk| (of_disk(disk), disk.times.errors.get()));
    page.counters("dfs_chunkserver_disk_errors", "Disk I/O errors", errors)
}

fn disk_state(page: &mut Page<'_>, disks: &[Arc<DiskHandle>], snapshot: &Snapshot) -> fmt::Result {
    let space = |disk: &Arc<DiskHandle>| disk.last_space().unwrap_or_default();
    page.gauges(
        "dfs_chunkserver_disk_size_bytes",
        "Size of the disk's filesystem; 0 if unknown",
        disks.iter().map(|disk| (of_disk(disk), number(space(disk).total))),
    )?;
    page.gauges(
        "dfs_chunkserver_disk_free_bytes",
        "Available space, including space held by deleted replicas in the trash",
        disks.iter().map(|disk| {
            let space = space(disk);
            (of_disk(disk), number((space.free + space.trash).saturating_sub(space.reserve)))
        }),
    )?;
    page.gauges(
        "dfs_chunkserver_disk_replicas",
        "Replicas on the disk",
        disks.iter().zip(&snapshot.replicas).map(|(disk, count)| (of_disk(disk), number(*count as u64))),
    )?;
    page.gauges(
        "dfs_chunkserver_disk_latency_seconds",
        "Median latency of the disk's small reads in the last ten seconds; 0 if unknown",
        disks.iter().map(|disk| (of_disk(disk), number(disk.latency_us()) / 1e6)),
    )?;
    page.gauges(
        "dfs_chunkserver_disk_failed_state",
        "1 if the disk is read-only, is unresponsive or cannot report its free space",
        disks.iter().map(|disk| (of_disk(disk), state(!disk.works(clock::now())))),
    )
}
