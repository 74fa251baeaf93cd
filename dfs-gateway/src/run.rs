//! Starts the daemon, runs its periodic work, and stops it.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use dfs_client::fs::ConnectOptions;
use dfs_daemon::notify::{self, Watchdog};
use dfs_proto::conn::port;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::config::{Config, Interface};
use crate::gateway::{Cluster, Gateway};
use crate::server::{Listeners, Server, Tls};
use crate::{admin, s3, web, webhdfs};

/// How long requests in progress may continue after SIGTERM.
const DRAIN_MAX: Duration = Duration::from_secs(10);
/// How long to wait for the master to end the session.
const CLOSE_MAX: Duration = Duration::from_secs(5);
/// The longest pause between two searches for expired uploads, sessions and links.
const EXPIRE_EVERY: Duration = Duration::from_secs(3600);
/// The pause while secrets cannot be sealed, as in an open cluster or beside a gateway of the previous release.
const SEAL_RETRY: Duration = Duration::from_secs(10);
const CHECK_STATE_EVERY: Duration = Duration::from_secs(2);

/// Serves until SIGTERM or SIGINT.
pub(crate) async fn run(config: Config) -> anyhow::Result<()> {
    let tls = config.tls_cert.as_deref().zip(config.tls_key.as_deref());
    let tls = tls.map(|(cert, key)| Tls::load(cert, key)).transpose()?;
    let listeners =
        config.endpoints()?.into_iter().map(|(which, at)| Listeners::bind(which, &at, tls.is_some()));
    let listeners = listeners.collect::<anyhow::Result<Vec<_>>>()?;
    let admin_port = config.admin.bind(Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port::GATEWAY_ADMIN))))?;

    let mut options = ConnectOptions::new();
    options.cache_size(usize::try_from(config.cache_size).unwrap_or(usize::MAX));
    let cluster = Cluster::connect(&config.cluster, &mut options).await?;
    let gateway = Arc::new(Gateway::new(config, cluster));

    let server = Server::new(Arc::clone(&gateway), tls.clone());
    let result = async {
        admin_port.map_or(Ok(()), |port| admin::serve(port, &gateway, tls))?;
        serve(&gateway, &server, listeners).await
    };
    let result = result.await;
    notify::stopping();
    if timeout(DRAIN_MAX, server.drain()).await.is_err() {
        log::warn!("aborting the requests that did not finish within {} s", DRAIN_MAX.as_secs());
    }
    if !matches!(timeout(CLOSE_MAX, gateway.cluster.files.clone().close()).await, Ok(Ok(()))) {
        log::warn!("the session did not end cleanly; the master will expire it");
    }
    result
}

async fn serve(gateway: &Arc<Gateway>, server: &Server, listeners: Vec<Listeners>) -> anyhow::Result<()> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut urls = BTreeMap::new();
    for listeners in listeners {
        let routes = match listeners.interface {
            Interface::S3 => s3::routes(Arc::clone(gateway))?,
            Interface::WebHdfs => webhdfs::routes(Arc::clone(gateway))?,
            Interface::Http => web::routes(Arc::clone(gateway))?,
        };
        if listeners.interface == Interface::Http {
            web::announce(gateway, &listeners.url).await;
        }
        urls.insert(listeners.interface.name(), listeners.url.clone());
        server.serve(listeners, &routes)?;
    }
    if let Some(path) = &gateway.config.url_file {
        write_urls(path, &urls).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let served: Vec<_> = urls.iter().map(|(name, url)| format!("{name} at {url}")).collect();
    log::info!("ready: {}", served.join(", "));
    notify::ready(&served.join(", "));
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        error = watch_state(gateway) => Err(error),
        () = expire(gateway) => Ok(()),
        () = seal(gateway) => Ok(()),
        () = ping_watchdog() => Ok(()),
    }
}

fn write_urls(path: &Path, urls: &BTreeMap<&str, String>) -> std::io::Result<()> {
    dfs_disk::real::replace_file_at(path, format!("{}\n", serde_json::to_string(urls)?).as_bytes())
}

/// Returns if the state directory is removed. A new one would be neither used nor hidden until a restart.
async fn watch_state(gateway: &Gateway) -> anyhow::Error {
    let (cluster, path) = (&gateway.cluster, &gateway.config.cluster.state_dir);
    loop {
        sleep(CHECK_STATE_EVERY).await;
        let is_gone = match cluster.state.fs.metadata("/").await {
            Ok(dir) => dir.nlink() == 0,
            Err(error) => error.errno() == libc::ENOENT,
        };
        if is_gone {
            return anyhow!("the state directory {} was removed; restore it or start again", path.display());
        }
    }
}

async fn expire(gateway: &Gateway) {
    let expiry = gateway.config.upload_expiry;
    loop {
        match gateway.staging.expire(expiry).await {
            Ok(count) => gateway.metrics.expired_uploads.add(count),
            Err(error) => log::warn!("cannot delete expired uploads: {error}"),
        }
        if let Err(error) = gateway.cluster.expire().await {
            log::warn!("cannot delete expired sessions and links: {error}");
        }
        sleep((expiry / 2).clamp(Duration::from_secs(1), EXPIRE_EVERY)).await;
    }
}

async fn seal(gateway: &Gateway) {
    loop {
        let sealed = gateway.cluster.seal().await;
        let sealed = sealed.inspect_err(|error| log::warn!("cannot seal the keys and links: {error}"));
        sleep(if matches!(sealed, Ok(true)) { EXPIRE_EVERY } else { SEAL_RETRY }).await;
    }
}

async fn ping_watchdog() {
    let mut watchdog = Watchdog::from_env();
    loop {
        watchdog.due().await;
        watchdog.alive();
    }
}
