//! The commands that create, join, administer and convert a secure cluster.

mod conversion;
mod credentials;
mod setup;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Output;

use dfs_tests::cluster::{Cluster, refusal};

/// Asserts a failure with one line that has all `parts`, and does not blame a stopped master.
#[track_caller]
fn assert_refused(output: &Output, parts: &[&str]) {
    let message = refusal(output);
    assert!(parts.iter().all(|part| message.contains(part)), "{parts:?}: {message}");
    assert!(!message.contains("check that dfs-master is running"), "{message}");
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o7777
}

fn arg(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Runs `dfs join`, which finds the masters by the token alone.
fn try_join(cluster: &Cluster, token: &Path, args: &[&str]) -> Output {
    cluster.command("dfs").args(["join", "--token-file", arg(token)]).args(args).output().unwrap()
}
