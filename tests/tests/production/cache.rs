//! The client's disk cache. The cluster's own mount has none, and a second mount on `cached` has one.

mod coherence;
mod faults;
mod many_files;
mod surroundings;

use std::fs::{self, File};
use std::path::Path;

use dfs_tests::real::daemon::Daemon;
use rustix::fs::{Advice, fadvise};
use serde_json::Value;

use crate::devices::make_disk;
use crate::rig::User::Nobody;
use crate::rig::{MASTERS, Rig, TEAM, assert_contains, list};

/// The arguments of `dfs dev up`. Only finalized chunks are cached.
const CLUSTER: &str = "--servers 3 --replicas 2 -- master --close-after=1s";
/// The users' directory on the cached mount.
const DATA: &str = "cached/team";
/// The disk of the cache.
const DISK: &str = "client/1";
/// The cached mount's admin port.
const ADMIN: &str = "127.0.0.1:9490";
const STATE: &str = "cluster/credentials/mount";

/// The mount with the cache.
struct Cached<'a> {
    rig: &'a Rig,
    client: Daemon,
}

impl Cached<'_> {
    /// Creates a disk of `mib` MiB for the cache, and mounts.
    fn new(rig: &Rig, mib: u32) -> Cached<'_> {
        // Other tests can stall the real disk for so long that the client would bypass its cache.
        rig.sh("mkdir cached client; mount -t tmpfs none client");
        make_disk(rig, DISK, mib);
        Cached { rig, client: start_client(rig, "") }
    }

    /// Mounts with more options, each after a comma.
    fn mount(&mut self, options: &str) {
        self.client = start_client(self.rig, options);
    }

    fn unmount(&mut self) {
        self.rig.sh("umount cached");
        assert!(self.client.wait_status().unwrap().success(), "the client has failed");
    }

    fn remount(&mut self, options: &str) {
        self.unmount();
        self.mount(options);
    }
}

fn start_client(rig: &Rig, options: &str) -> Daemon {
    let cache = rig.absolute(DISK);
    rig.mount(
        "cached",
        STATE,
        &format!("--replace-dead --admin {ADMIN} -o tcp,cachedir={cache}/cache{options}"),
    )
}

/// Returns what `dfs cache` reports about the mount on `at`.
#[track_caller]
fn report_of(rig: &Rig, at: &str) -> Value {
    serde_json::from_str::<Value>(&rig.sh_as(Nobody, &format!("dfs --json cache {at}"))).unwrap()[0].take()
}

#[track_caller]
fn count(rig: &Rig, key: &str) -> usize {
    serde_json::from_value(report_of(rig, "cached")[key].take()).unwrap()
}

#[track_caller]
fn warm(rig: &Rig, args: &str) -> String {
    rig.sh_as(Nobody, &format!("dfs warm {args}"))
}

/// Waits until the cache has all files.
#[track_caller]
fn fill(rig: &Rig) {
    rig.retry(20, Nobody, &format!("dfs warm {DATA}"));
}

/// Asserts that the present client has logged one warning about its cache, and that it contains `text`.
#[track_caller]
fn assert_warned_once(rig: &Rig, text: &str) {
    let log = rig.cluster.log_of("cached");
    let warnings: Vec<_> =
        log.lines().filter_map(|line| line.split_once("WARN")?.1.split_once("cache in")).collect();
    assert_eq!(warnings.len(), 1, "{log}");
    assert_contains(warnings[0].1, text);
}

/// Makes a large file, and small ones that are packed. The local directory `expected` has the same.
fn make_files(rig: &Rig, large_mib: u32, small_files: u32) {
    rig.sh(&format!(
        "mkdir -p expected/small; head -c {large_mib}M /dev/urandom >expected/large
         head -c {} /dev/urandom | split -b 11000 -a 4 -d - expected/small/",
        small_files * 11_000
    ));
    rig.sh_as(Nobody, &format!("cp -r expected/. {TEAM}"));
    rig.wait_until_finalized(90);
}

/// Drops all files of a tree from the page cache.
fn drop_pages(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_dir() {
            drop_pages(&entry.path());
        } else {
            fadvise(File::open(entry.path()).unwrap(), 0, None, Advice::DontNeed).unwrap();
        }
    }
}

#[track_caller]
fn compare_trees(rig: &Rig, expected: &str, found: &str) {
    drop_pages(&rig.cluster.local(found));
    rig.sh_as(Nobody, &format!("timeout 100 diff -r {expected} {found}"));
}

#[track_caller]
fn compare(rig: &Rig) {
    compare_trees(rig, "expected", DATA);
}

#[track_caller]
fn compare_from_cache(rig: &Rig) {
    let _cut = ServersCut::new(rig);
    compare(rig);
}

/// While this exists, no connection to a chunk server carries data. The servers' connections to the leader stay.
struct ServersCut<'a>(&'a Rig);

impl ServersCut<'_> {
    fn new(rig: &Rig) -> ServersCut<'_> {
        let report = rig.json("server list");
        let addresses = list(&report["servers"]).iter().map(|server| server["addr"]["tcp"].as_str().unwrap());
        let ports: Vec<&str> = addresses.map(|address| address.rsplit_once(':').unwrap().1).collect();
        rig.sh(&format!(
            "nft 'add table ip test; add chain ip test out {{ type filter hook output priority 0; }}
             add rule ip test out tcp dport {{ {} }} reject with tcp reset'",
            ports.join(",")
        ));
        ServersCut(rig)
    }
}

impl Drop for ServersCut<'_> {
    fn drop(&mut self) {
        self.0.sh("nft delete table ip test");
    }
}

/// Returns the number of requests for files and directories during `work`. Renewals of leases depend on the time alone.
fn master_requests(rig: &Rig, work: impl FnOnce()) -> f64 {
    let samples =
        ["lookup", "getattr", "open", "release", "map_read", "lease_dir", "readdir", "getxattr", "listxattr"]
            .map(|op| format!("dfs_master_request_seconds_count{{op=\"{op}\""));
    let total = || rig.samples(&MASTERS, &samples.each_ref().map(String::as_str)).iter().sum::<f64>();
    let before = total();
    work();
    total() - before
}
