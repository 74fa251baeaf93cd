//! The master's admin port: health and readiness checks, metrics, the JSON API and the status page.
//!
//! It reaches the core only through `driver`, with the same requests as the operator's tools.

mod api;
mod alerts;
mod history;
mod view;
mod watch;
mod page;
mod metrics;
mod elections;
mod login;
mod role;
mod user_names;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use dfs_admin::{Bound, Daemon, DaemonRuntime, HttpReply, MetricsWriter};
use tokio::runtime::Handle;

use crate::driver::{Driver, clock};

/// The admin port's default address.
pub(crate) const DEFAULT_ADDR: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), dfs_proto::conn::port::MASTER_ADMIN);

struct Port {
    driver: Arc<Driver>,
    started_ms: u64,
}

/// Serves the port for as long as the process lives. Must be called on the runtime that drives the core.
pub(crate) fn serve(port: Bound, driver: &Arc<Driver>) -> anyhow::Result<()> {
    let runtime = DaemonRuntime::new(Handle::current());
    let client = api::CoreClient { runtime: runtime.clone(), driver: Arc::clone(driver) };
    let watch = Arc::new(watch::Watch::new(driver.data()));
    let routes = api::routes(client.clone()).merge(watch::routes(&watch, client.clone()));
    let port =
        port.with_keyring(driver.keyring()).with_public(page::routes().merge(login::routes(driver, &watch)));
    driver.admin_address.get_or_init(|| port.addr());
    let daemon = Port { driver: Arc::clone(driver), started_ms: clock::mono().as_ms() };
    port.serve(runtime, Arc::new(daemon), routes, watch.run(client, Arc::clone(driver)))
}

impl Daemon for Port {
    fn alive(&self) -> HttpReply<()> {
        let driver = Arc::clone(&self.driver);
        // Getting here proves that the runtime is running. `failure` then proves that the core's lock can be taken.
        Box::pin(async move { driver.failure().map_or(Ok(()), Err) })
    }

    fn ready(&self) -> HttpReply<()> {
        let driver = Arc::clone(&self.driver);
        Box::pin(async move { role::ready(&driver).await })
    }

    fn metrics(&self) -> HttpReply<MetricsWriter> {
        let driver = Arc::clone(&self.driver);
        let uptime_ms = clock::mono().as_ms().saturating_sub(self.started_ms);
        Box::pin(async move { Ok(metrics::collect(driver, uptime_ms).await) })
    }
}
