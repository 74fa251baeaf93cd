//! The commands `user`, `key` and `share`, which change the gateways' state without a running gateway.

mod caller;
mod home;
mod key;
mod output;
mod prompt;
mod share;
mod user;

use std::time::Duration;

use anyhow::anyhow;
use clap::Arg;
use dfs_client::fs::ConnectOptions;
use dfs_manage::options;
use dfs_proto::words::in_words;

use crate::{Cluster, ClusterArgs, shares};

/// How long a request is retried during an outage. It covers an election.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for the master to end the session.
const CLOSE_MAX: Duration = Duration::from_secs(5);

/// Adds the checks that depend on the gateway's own rules.
pub fn validate(arg: Arg) -> Arg {
    match arg.get_long() {
        Some("root") => arg.value_name("ROOT").value_parser(home::normalise),
        Some("service") => arg.value_name("SERVICE").value_parser(key::service),
        _ => arg,
    }
}

pub fn user(cluster: &ClusterArgs, command: options::user::Command, json: bool) -> anyhow::Result<()> {
    run(cluster, async |cluster| user::run(cluster, command, json).await)
}

pub fn key(cluster: &ClusterArgs, command: options::key::Command, json: bool) -> anyhow::Result<()> {
    run(cluster, async |cluster| key::run(cluster, command, json).await)
}

pub fn share(cluster: &ClusterArgs, command: options::share::Command, json: bool) -> anyhow::Result<()> {
    run(cluster, async |cluster| share::run(cluster, command, json).await).map_err(explain_missing_target)
}

/// Adds advice to the error for a share's missing target. The likely mistake is a path on a mount, as other `dfs` commands take.
fn explain_missing_target(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() {
        Some(shares::Error::Target(cause)) if cause.errno() == libc::ENOENT => {
            let error = in_words(error.as_ref());
            anyhow!("{error}; use a path from the cluster's root, without the mount point")
        }
        _ => error,
    }
}

fn run(args: &ClusterArgs, work: impl AsyncFnOnce(&Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    caller::authorize(args)?;
    // The worker keeps the session alive while this thread waits for a password.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let result = runtime.block_on(async {
        let cluster = Cluster::connect(args, ConnectOptions::new().timeout(Some(TIMEOUT))).await?;
        let result = work(&cluster).await;
        // Changes are already durable. Closing only spares other clients the wait for the session's expiry.
        drop(tokio::time::timeout(CLOSE_MAX, cluster.files.clone().close()).await);
        result
    });
    runtime.shutdown_background();
    result
}
