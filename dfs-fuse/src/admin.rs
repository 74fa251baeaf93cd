//! The client's optional admin port, which reports liveness, the state of the session, and metrics.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use dfs_admin::{Bound, Daemon, DaemonRuntime, HttpReply, MetricsWriter, Page, number, state};
use dfs_daemon::mount_cache::CacheStatus;
use dfs_proto::conn::Keyring;
use tokio::runtime::Handle;

use crate::adapter::Shared;

struct Port(Arc<Shared>);

/// Serves the port until the process exits.
pub(crate) fn serve(
    port: Bound,
    runtime: Handle,
    shared: &Arc<Shared>,
    keyring: &Keyring,
) -> anyhow::Result<()> {
    let daemon = Arc::new(Port(Arc::clone(shared)));
    port.with_keyring(keyring).serve(DaemonRuntime::new(runtime), daemon, Router::new(), async {})
}

impl Daemon for Port {
    fn alive(&self) -> HttpReply<()> {
        // Reaching this point proves that the runtime, which all operations need, has a free thread.
        Box::pin(async { Ok(()) })
    }

    fn ready(&self) -> HttpReply<()> {
        let ready = match self.0.client.session_left() {
            None => Err("no session: the master is unreachable or refuses this client"),
            Some(Duration::ZERO) => Err("the session lease may have expired: the master is not responding"),
            Some(_) => Ok(()),
        };
        Box::pin(async move { ready.map_err(str::to_owned) })
    }

    fn metrics(&self) -> HttpReply<MetricsWriter> {
        let shared = Arc::clone(&self.0);
        let metrics: MetricsWriter = Box::new(move |page| write(page, &shared));
        Box::pin(async { Ok(metrics) })
    }
}

fn write(page: &mut Page<'_>, shared: &Shared) -> fmt::Result {
    let times = shared.stats.seen().map(|(kind, times)| (vec![("op", kind.label().to_owned())], times));
    page.times("dfs_mount_request_seconds", "Latency of FUSE requests, by operation", times)?;
    let counts = shared.client.counts();
    let hedged = "Slow reads that were also sent to a second replica";
    page.counter("dfs_mount_hedged_reads", hedged, counts.hedged_reads)?;
    let won = "Hedged reads that the second replica completed first";
    page.counter("dfs_mount_won_hedged_reads", won, counts.hedges_won)?;
    let unresponsive = "Reads sent to another replica because a chunk server was unresponsive";
    page.counter("dfs_mount_silent_reads", unresponsive, counts.silent_reads)?;
    page.counter("dfs_mount_retried_requests", "Requests retried after a backoff", counts.retries)?;
    let left = shared.client.session_left().unwrap_or_default();
    let lease = "Minimum time left on the session lease; 0 without a session";
    page.gauge("dfs_mount_session_left_seconds", lease, left.as_secs_f64())?;
    let buffered = "Memory used by buffered writes and read-ahead";
    page.gauge("dfs_mount_buffered_bytes", buffered, number(shared.client.memory_used()))?;
    shared.disk_cache.iter().try_for_each(|cache| write_cache(page, &cache.status()))?;
    let (files, dirs) = shared.open_handles();
    page.gauge("dfs_mount_open_files", "Open files", number(files as u64))?;
    page.gauge("dfs_mount_open_directories", "Open directories", number(dirs as u64))
}

fn write_cache(page: &mut Page<'_>, cache: &CacheStatus) -> fmt::Result {
    page.gauge("dfs_mount_cache_used_bytes", "Size of the disk cache", number(cache.used_bytes))?;
    let capacity = "Size that the disk cache may reach: cachesize, or less if its disk is short of space";
    page.gauge("dfs_mount_cache_capacity_bytes", capacity, number(cache.capacity_bytes))?;
    let degraded = "1 if the disk cache is not in use or takes no new data";
    page.gauge("dfs_mount_cache_degraded", degraded, state(cache.problem.is_some()))?;
    page.counter("dfs_mount_cache_hits", "Reads that the disk cache served", cache.hits)?;
    page.counter("dfs_mount_cache_hit_bytes", "Bytes that the disk cache served", cache.hit_bytes)?;
    page.counter("dfs_mount_cache_misses", "Reads of cacheable data that the servers served", cache.misses)?;
    page.counter("dfs_mount_cache_miss_bytes", "Bytes of those reads", cache.miss_bytes)?;
    let errors = "Failed, corrupt and slow operations of the disk cache";
    page.counter("dfs_mount_cache_errors", errors, cache.errors)
}
