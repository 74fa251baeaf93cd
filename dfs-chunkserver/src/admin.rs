//! The server's admin port: liveness, readiness and metrics.

mod metrics;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use dfs_admin::{Bound, Daemon, DaemonRuntime, HttpReply, MetricsWriter};
use dfs_proto::conn::Keyring;
use tokio::sync::oneshot;

use crate::clock;
use crate::driver::disks::Ticket;
use crate::driver::server::Server;

/// The default address, next to the data port.
pub(crate) const USUAL: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), dfs_proto::conn::port::CHUNK_SERVER_ADMIN);

/// The time after which a disk counts as hung. It is shorter than the admin port's limit for the whole request.
const DISK_LIMIT: Duration = Duration::from_millis(1500);

struct Port(Arc<Server>);

/// Serves the port until the process exits.
pub(crate) fn serve(port: Bound, server: &Arc<Server>, keyring: &Keyring) -> anyhow::Result<()> {
    let runtime = DaemonRuntime::new(server.runtime.clone());
    port.with_keyring(keyring).serve(runtime, Arc::new(Port(Arc::clone(server))), Router::new(), async {})
}

impl Daemon for Port {
    fn alive(&self) -> HttpReply<()> {
        let server = Arc::clone(&self.0);
        // Completing this proves that a runtime thread and the core's lock are available.
        Box::pin(async move {
            server.with_core(|_core| ());
            Ok(())
        })
    }

    fn ready(&self) -> HttpReply<()> {
        let server = Arc::clone(&self.0);
        Box::pin(async move {
            if !server.with_core(|core| core.has_lease(clock::now())) {
                return Err("no lease: the master is unreachable or has not accepted this server".to_owned());
            }
            if dfs_daemon::descriptors::exhausted() {
                return Err("out of file descriptors: raise LimitNOFILE= or `ulimit -Hn`".to_owned());
            }
            check_disks(&server).await
        })
    }

    fn metrics(&self) -> HttpReply<MetricsWriter> {
        let server = Arc::clone(&self.0);
        Box::pin(async move { Ok(metrics::of(server)) })
    }
}

/// Checks that each disk's threads make progress, and that the disk reports its free space.
async fn check_disks(server: &Server) -> Result<(), String> {
    let disks = server.disks();
    if let Some(disk) = disks.iter().find(|disk| disk.is_stuck()) {
        return Err(format!("disk {} is unresponsive", disk.path.display()));
    }
    let pending: Vec<_> = disks
        .iter()
        .map(|disk| {
            let (on, (sender, receiver)) = (Arc::clone(disk), oneshot::channel());
            let queued = disk.try_submit(Ticket::UPKEEP, move || {
                // The receiver is gone after the time limit.
                let _late = sender.send(on.measure());
            });
            (disk, queued, receiver)
        })
        .collect();
    for (disk, queued, receiver) in pending {
        let path = disk.path.display();
        if !queued {
            return Err(format!("disk {path}: the I/O queue is full"));
        }
        match tokio::time::timeout(DISK_LIMIT, receiver).await {
            Ok(Ok(Ok(_space))) => {}
            Ok(Ok(Err(error))) => return Err(format!("disk {path}: {error}")),
            Ok(Err(_)) | Err(_) => return Err(format!("disk {path} is unresponsive")),
        }
    }
    Ok(())
}
