//! Connects to the cluster, which may be down when the controller starts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use dfs_client::fs::{ConnectOptions, Credentials};
use dfs_proto::conn::MasterList;
use tokio::sync::watch;
use tonic::{Code, Status};

use super::cluster::Cluster;
use super::error::Result;

/// The limit for one attempt to connect.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
const CONNECT_PAUSE: Duration = Duration::from_secs(1);
/// How long a call waits for the first attempt.
const STARTUP_LIMIT: Duration = Duration::from_secs(1);
/// The limit for one filesystem operation.
const REQUEST_LIMIT: Duration = Duration::from_secs(45);
/// The limit for ending the session. Without that, other clients wait for its metadata leases to expire.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);

pub(crate) struct Connector {
    masters: String,
    options: ConnectOptions,
    /// The result of the last attempt. A success is final, because the library reconnects by itself.
    state: watch::Sender<Option<Result<Arc<Cluster>>>>,
}

impl Connector {
    /// Fails if an address is malformed or the credential is unreadable.
    pub(crate) fn new(masters: String, credential: Option<PathBuf>) -> anyhow::Result<Connector> {
        MasterList::of(masters.split(',')).context("invalid --master")?;
        dfs_client::net::tcp::open_keyring(credential.as_deref())?;
        let mut options = ConnectOptions::new();
        options.connect_timeout(CONNECT_LIMIT).timeout(Some(REQUEST_LIMIT)).cache_size(0);
        if let Some(file) = credential {
            options.credential(file);
        }
        Ok(Connector { masters, options, state: watch::Sender::new(None) })
    }

    /// Tries until it is connected.
    pub(super) async fn connect(&self) -> Arc<Cluster> {
        let mut logged = String::new();
        loop {
            let result = self.attempt().await;
            self.state.send_replace(Some(result.clone()));
            match result {
                Ok(cluster) => return cluster,
                Err(error) if error.to_string() == logged => {}
                Err(error) => {
                    log::error!("{error}; retrying");
                    logged = error.to_string();
                }
            }
            tokio::time::sleep(CONNECT_PAUSE).await;
        }
    }

    async fn attempt(&self) -> Result<Arc<Cluster>> {
        let fs = self.options.connect(&self.masters).await?;
        let cluster = Cluster::new(fs.with_credentials(Credentials::new(0, 0)).with_umask(0))?;
        cluster.create_layout().await?;
        log::info!("connected to {}", self.masters);
        Ok(Arc::new(cluster))
    }

    /// Returns the cluster, or the reason why the controller has never been connected.
    pub(super) async fn cluster(&self) -> tonic::Result<Arc<Cluster>> {
        let mut state = self.state.subscribe();
        _ = tokio::time::timeout(STARTUP_LIMIT, state.wait_for(Option::is_some)).await.is_ok();
        let connecting =
            || Status::unavailable(format!("still connecting to the masters at {}", self.masters));
        Ok(self.state.borrow().clone().ok_or_else(connecting)??)
    }

    /// Returns whether a master is connected. Fails if waiting cannot help, as with a revoked credential.
    pub(crate) fn is_ready(&self) -> tonic::Result<bool> {
        match &*self.state.borrow() {
            Some(Ok(cluster)) => Ok(cluster.fs.session_left().is_some()),
            Some(Err(error)) if error.status.code() != Code::Unavailable => {
                Err(Status::failed_precondition(error.to_string()))
            }
            Some(Err(_)) | None => Ok(false),
        }
    }

    pub(crate) async fn close(&self) {
        let Some(Ok(cluster)) = self.state.borrow().clone() else { return };
        if !matches!(tokio::time::timeout(CLOSE_LIMIT, cluster.fs.clone().close()).await, Ok(Ok(()))) {
            log::warn!("cannot end the session; it will expire");
        }
    }
}
