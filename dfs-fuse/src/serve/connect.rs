//! Opens the mount's session, and waits for a cluster that is not up yet.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use dfs_client::Client;
use dfs_client::client::ConnectError;
use dfs_client::fs::common::{client_setup, explain, lookup_failure};
use dfs_client::net::NetError;
use dfs_client::net::tcp::TcpNet;
use dfs_daemon::notify::Startup;
use dfs_proto::conn::Keyring;
use dfs_proto::status::Status;
use tokio::time::Instant;

use crate::adapter::Recalls;
use crate::config::{Config, RetryMode};
use crate::mount::MountPoint;

/// The time for which one attempt searches for a master.
const ATTEMPT: Duration = Duration::from_secs(10);
/// The pause after an attempt, which can fail at once.
const PAUSE: Duration = Duration::from_millis(500);

/// A failure that may pass once the network and the masters are up.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Unreachable(String);

/// Repeats the attempt for [`Config::wait`], unless the cluster refuses this client.
pub(super) async fn connect(
    config: &Config,
    point: &MountPoint,
    recalls: &Recalls,
    keyring: &Keyring,
) -> anyhow::Result<Client<TcpNet>> {
    let deadline = Instant::now() + config.wait;
    let mut waiting: Option<Startup> = None;
    loop {
        match attempt(config, point, recalls, keyring).await {
            Err(error) if error.is::<Unreachable>() && Instant::now() < deadline => {
                if waiting.is_none() {
                    log::warn!("{error}; retrying for up to {} s", config.wait.as_secs());
                    waiting = Some(Startup::begin("waiting for the cluster")?);
                }
                waiting.iter().for_each(Startup::step);
                tokio::time::sleep(PAUSE).await;
            }
            result => return result,
        }
    }
}

async fn attempt(
    config: &Config,
    point: &MountPoint,
    recalls: &Recalls,
    keyring: &Keyring,
) -> anyhow::Result<Client<TcpNet>> {
    let (masters, unix) = (config.spec.masters.clone(), !config.options.tcp_only);
    let (settings, net) = client_setup(masters, &point.path.display().to_string(), unix, keyring.clone())
        .context("cannot read the kernel's boot id")?;
    let error = match Client::connect(with_options(settings, config), net, Arc::new(recalls.clone())).await {
        Ok(client) => return Ok(client),
        Err(error) => error,
    };
    let line = match tokio::time::timeout(ATTEMPT, lookup_failure(&config.spec.masters)).await {
        Ok(Some(why)) if !is_refusal(&error) => format!("cannot reach the master: {why}"),
        Ok(_) | Err(_) => explain(&config.spec.masters, "mount", &error),
    };
    Err(if is_refusal(&error) { anyhow!(line) } else { Unreachable(line).into() })
}

/// Applies the mount options to the library's settings.
pub(super) fn with_options(mut settings: dfs_client::Config, config: &Config) -> dfs_client::Config {
    settings.connect_timeout = ATTEMPT;
    settings.recover = config.options.recover;
    settings.patience = match config.options.retry_mode {
        RetryMode::Hard => dfs_client::Patience::Hard,
        RetryMode::Soft { timeo } => dfs_client::Patience::Soft(timeo),
    };
    settings.memory_bytes = crate::sizing::buffer_bytes(&config.options);
    settings
}

/// Returns whether only an administrator can end the failure.
fn is_refusal(ConnectError::NoMaster(error): &ConnectError) -> bool {
    use Status::{Access, NotPermitted, WrongCluster, WrongVersion};
    matches!(
        error,
        NetError::Malformed | NetError::Status(Access | NotPermitted | WrongVersion | WrongCluster, _)
    )
}
