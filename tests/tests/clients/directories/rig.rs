//! A production cluster, with its masters' request counts and the faults that these tests need.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use dfs_tests::admin;
use dfs_tests::cluster::{Cluster, MountProcess};
use dfs_tests::real::{clock::eventually, volume::unmount};
use dfs_tests::rot::{flip, packs::packed_on};
use rustix::process::Signal;
use tempfile::TempDir;

const MASTERS: [&str; 3] = ["master1", "master2", "master3"];
const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];
/// Shortens the waits for dead clients and servers.
pub(super) const SHORT_LEASES: [&str; 4] = ["--", "master", "--session-lease-ms=4000", "--lease-ms=2000"];
/// How often a check may repeat a setup that a stalled machine can spoil.
pub(super) const ATTEMPTS: usize = 8;

pub(super) struct Rig {
    pub(super) cluster: Cluster,
    pub(super) masters: String,
}

impl Rig {
    /// Starts a cluster with a snapshot of its root; `args` go to `dfs dev up`.
    pub(super) fn up(args: &[&str]) -> Rig {
        let rig = Rig::up_without_grants(args);
        rig.wait_for_grants(&rig.cluster.mount());
        rig
    }

    /// Works like [`Rig::up`], but does not wait until the master grants directories.
    pub(super) fn up_without_grants(args: &[&str]) -> Rig {
        let cluster = Cluster::production(args);
        // Other users must reach the mounts.
        fs::set_permissions(cluster.local(""), Permissions::from_mode(0o755)).unwrap();
        let rig = Rig { masters: cluster.master_addrs(), cluster };
        rig.dfs(&["snapshot", "create"], &rig.cluster.mount(), &["initial"]);
        rig
    }

    pub(super) fn mount(&self, name: &str, options: &str) -> MountProcess {
        self.cluster.mount_process_with(name, &self.masters, options)
    }

    /// Runs `dfs COMMAND PATH ARGS`.
    pub(super) fn dfs(&self, command: &[&str], path: &Path, args: &[&str]) {
        _ = self.cluster.dfs(&[command, &[path.to_str().unwrap()], args].concat());
    }

    /// Waits until a mount creates names without requests. A snapshot or a restore withholds grants for 1 s, and a client backs off
    /// after refusals.
    pub(super) fn wait_for_grants(&self, mount: &Path) {
        const LINKS: u8 = 8;
        eventually("a directory grant", || {
            let (dir, before) = (TempDir::new_in(mount).unwrap().keep(), self.count("symlink"));
            (0..LINKS).for_each(|nth| symlink("target", dir.join(nth.to_string())).unwrap());
            let is_queued = self.count("symlink") - before < f64::from(LINKS);
            std::thread::sleep(Duration::from_millis(if is_queued { 0 } else { 200 }));
            is_queued
        });
    }

    /// Returns the number of requests by operation, summed over the masters, which must all be up. Starts no process.
    pub(super) fn requests(&self) -> BTreeMap<String, f64> {
        let mut counts = BTreeMap::new();
        for master in MASTERS {
            let address =
                fs::read_to_string(self.cluster.local(&format!("cluster/run/{master}.admin"))).unwrap();
            let page = admin::get(address.trim(), "/metrics").unwrap().body;
            let samples =
                page.lines().filter_map(|line| line.strip_prefix("dfs_master_request_seconds_count{op=\""));
            for (op, count) in samples.filter_map(|sample| sample.split_once("\"} ")) {
                *counts.entry(op.to_owned()).or_default() += count.parse::<f64>().unwrap();
            }
        }
        counts
    }

    pub(super) fn count(&self, op: &str) -> f64 {
        self.requests().get(op).copied().unwrap_or(0.0)
    }

    /// Runs `work`, and fails unless a client has sent queued changes meanwhile.
    #[track_caller]
    pub(super) fn queueing<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = self.count("apply_changes");
        let result = work();
        eventually("a batch of queued changes", || self.count("apply_changes") > before);
        result
    }

    pub(super) fn signal_masters(&self, signal: Signal) {
        MASTERS.iter().for_each(|master| self.cluster.send_signal(master, signal));
    }

    pub(super) fn signal_servers(&self, signal: Signal) {
        SERVERS.iter().for_each(|server| self.cluster.send_signal(server, signal));
    }

    /// Flips a bit in the `nth` packed replica that has these contents, without a request to the master.
    pub(super) fn corrupt(&self, contents: &[u8], nth: usize) {
        let replicas = SERVERS.iter().flat_map(|server| packed_on(&self.cluster, server).into_values());
        let mut matching = replicas.filter(|replica| {
            let mut data = vec![0; contents.len()];
            File::open(&replica.data_file).unwrap().read_exact_at(&mut data, replica.data_at).is_ok()
                && data == contents
        });
        let replica = matching.nth(nth).unwrap();
        flip(&replica.data_file, replica.data_at + 7, 0).unwrap();
    }

    #[track_caller]
    pub(super) fn fsck(&self) {
        self.cluster.assert_consistent();
    }
}

/// Ends a client's session. Dropping a mount kills its client, whose leases then delay later changes.
pub(super) fn end(mut mount: MountProcess) {
    unmount(mount.root()).unwrap();
    mount.wait_gone();
}

/// Does what `sync DIR` does.
pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Closes a file, and returns the error that dropping it would discard.
pub(super) fn close(file: File) -> io::Result<()> {
    // SAFETY: the descriptor is open, and nothing else owns it.
    let result = unsafe { libc::close(std::os::fd::IntoRawFd::into_raw_fd(file)) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Writes a file, and also reports an error of its close.
pub(super) fn put(path: &Path, contents: &[u8]) -> io::Result<()> {
    let file = File::create(path)?;
    file.write_all_at(contents, 0)?;
    close(file)
}

/// Returns 0 for success.
pub(super) fn errno<T>(result: io::Result<T>) -> i32 {
    result.map_or_else(|error| error.raw_os_error().unwrap(), |_| 0)
}
