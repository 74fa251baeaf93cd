//! The gateway's admin port: health checks and metrics.

use std::sync::Arc;

use axum::Router;
use dfs_admin::{Bound, Daemon, DaemonRuntime, HttpReply, MetricsWriter, number};
use tokio::runtime::Handle;

use crate::gateway::Gateway;
use crate::server::Tls;

struct Port {
    gateway: Arc<Gateway>,
    tls: Option<Tls>,
}

/// Serves the port until the process ends.
pub(crate) fn serve(port: Bound, gateway: &Arc<Gateway>, tls: Option<Tls>) -> anyhow::Result<()> {
    let daemon = Arc::new(Port { gateway: Arc::clone(gateway), tls });
    let port = port.with_keyring(&gateway.cluster.files.keyring());
    port.serve(DaemonRuntime::new(Handle::current()), daemon, Router::new(), async {})
}

impl Daemon for Port {
    fn alive(&self) -> HttpReply<()> {
        Box::pin(async { Ok(()) })
    }

    fn ready(&self) -> HttpReply<()> {
        if self.tls.as_ref().is_some_and(|tls| tls.time_left().is_zero()) {
            return Box::pin(async { Err("the certificate of --tls-cert has expired; renew it".to_owned()) });
        }
        let has_session = self.gateway.cluster.files.session_left().is_some_and(|left| !left.is_zero());
        let reason = "no valid session: the master is unreachable or refuses this gateway";
        Box::pin(async move { if has_session { Ok(()) } else { Err(reason.to_owned()) } })
    }

    fn metrics(&self) -> HttpReply<MetricsWriter> {
        let (gateway, certificate_left) = (Arc::clone(&self.gateway), self.tls.as_ref().map(Tls::time_left));
        let metrics: MetricsWriter = Box::new(move |page| {
            gateway.metrics.write(page)?;
            let files = &gateway.cluster.files;
            let lease = "Minimum time left on the session lease; 0 without a session";
            let left = files.session_left().unwrap_or_default();
            page.gauge("dfs_gateway_session_left_seconds", lease, left.as_secs_f64())?;
            let validity =
                "Time until the TLS certificate, or another in its chain, expires; 0 once it has expired";
            let rows = certificate_left.map(|left| (Vec::new(), left.as_secs_f64()));
            page.gauges("dfs_gateway_certificate_left_seconds", validity, rows)?;
            let buffered = "Memory used by buffered writes and read-ahead";
            page.gauge("dfs_gateway_buffered_bytes", buffered, number(files.memory_used()))
        });
        Box::pin(async { Ok(metrics) })
    }
}
