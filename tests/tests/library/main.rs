//! Tests `dfs_client::fs` against real daemons with default settings.
//!
//! A blocking call on the mount can wait for the library to return a grant, so most tests need a worker thread.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod atomic;
mod caching;
mod data;
mod failures;
mod hiding;
mod lifetime;
mod oracle;
mod paths;
mod serving;
mod sorted;
mod versions;

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use dfs_client::fs::{Condition, Credentials, File, Filesystem, Metadata, PublishOptions, Result};
use dfs_tests::admin::{get, parse};
use dfs_tests::cluster::Cluster;

const MIB: usize = 1 << 20;

async fn connect(cluster: &Cluster) -> Filesystem {
    let fs = Filesystem::connect(&cluster.master_addrs()).await.unwrap();
    if cluster.root() == "/" { fs } else { fs.with_root(cluster.root()).await.unwrap() }
}

/// Returns a handle for a user whose group has the same number.
fn as_user(fs: &Filesystem, uid: u32) -> Filesystem {
    fs.with_credentials(Credentials::new(uid, uid))
}

/// Returns 0 for success.
fn errno<T>(result: Result<T>) -> i32 {
    result.map_or_else(|error| error.errno(), |_| 0)
}

async fn staged(fs: &Filesystem, path: &str, data: impl AsRef<[u8]>) -> Result<File> {
    let file = fs.create_atomic(path, 0o666).await?;
    file.write_all_at(data.as_ref(), 0).await?;
    Ok(file)
}

fn only_if(condition: Condition) -> PublishOptions {
    PublishOptions { condition, ..PublishOptions::default() }
}

/// Replaces a file atomically, and stores the text also in its attribute `user.tag`.
async fn put(fs: &Filesystem, path: &str, text: &str) -> Result<Metadata> {
    let xattr = Some(("user.tag".to_owned(), text.into()));
    staged(fs, path, text).await?.publish(&PublishOptions { xattr, ..PublishOptions::default() }).await
}

/// Returns how many requests of these operations the master has answered.
fn requests(cluster: &Cluster, ops: &[&str]) -> f64 {
    let text = get(cluster.dev("admin", &["master"]).trim(), "/metrics").unwrap().body;
    let family = &parse(&text).unwrap()["dfs_master_request_seconds"];
    ops.iter().map(|op| family.sum("dfs_master_request_seconds_count", &[("op", op)])).sum()
}

/// Returns bytes whose period is a prime, so that data at a wrong offset differs.
fn pattern(len: usize, seed: u32) -> Vec<u8> {
    let byte = |at: u32| (at ^ seed).wrapping_mul(0x9e37_79b1).rotate_left(at % 13).to_le_bytes()[3];
    let mut bytes = (0..10_007).map(byte).collect::<Vec<u8>>().repeat(len / 10_007 + 1);
    bytes.truncate(len);
    bytes
}

/// Polls a future once and drops it. Returns its output if it was ready.
async fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    match poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// Returns the master's count of open files for each session of this process.
fn open_files(cluster: &Cluster) -> Vec<u64> {
    let (list, label) = (cluster.json(&["session", "list"]), format!("[{}]", std::process::id()));
    let sessions = list["sessions"].as_array().unwrap().iter();
    let ours = sessions.filter(|session| session["name"].as_str().unwrap().ends_with(&label));
    ours.map(|session| session["open_files"].as_u64().unwrap()).collect()
}

async fn eventually(what: &str, holds: impl Fn() -> bool) {
    for _ in 0..200 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("not within 20 s: {what}");
}
