//! Methods of [`Cluster`] for groups of masters, which are named `master1`, `master2` and so on.
//!
//! Every method panics on failure. Waits last at most a minute.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use dfs_proto::group::{GroupReport, ListMasters, MasterRole};
use rustix::process::Signal;

use super::Cluster;
use super::watch::Watch;
use crate::real::clock;
use crate::real::daemon::{Daemon, Host};
use crate::real::nodes::{clear_mount, is_mounted};

const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// Returns whether the report comes from a serving leader, and every member is up and has caught up.
#[must_use]
pub fn is_healthy(group: &GroupReport) -> bool {
    group.serving && group.masters.iter().all(|master| master.up == Some(true) && !master.catching_up)
}

/// Returns the names of the members with this role.
#[must_use]
pub fn names(group: &GroupReport, role: MasterRole) -> Vec<String> {
    group.masters.iter().filter(|master| master.role == role).map(|master| master.name.clone()).collect()
}

impl Cluster {
    /// Starts a cluster with a mount and `masters` voters; `args` go to `dfs dev up`.
    #[must_use]
    pub fn group(masters: u8, args: &[&str]) -> Cluster {
        Cluster::up(&[&["--masters", &masters.to_string()], args].concat())
    }

    /// Polls `dfs master list` until a serving leader's report satisfies `ready`, and returns that report.
    pub fn wait_for_group(&self, what: &str, ready: impl Fn(&GroupReport) -> bool) -> GroupReport {
        let mut watch = Watch::new(self);
        clock::retry(WAIT_LIMIT, what, || {
            let report = watch.call(&ListMasters {}).filter(|report| report.serving).map_or_else(
                || {
                    let output = self.try_dfs(&["--json", "master", "list"]);
                    serde_json::from_slice(&output.stdout).map_err(|_| format!("{output:?}"))
                },
                Ok,
            )?;
            if report.serving && ready(&report) { Ok(report) } else { Err(format!("{report:?}")) }
        })
    }

    /// Waits until every master is up and has caught up.
    pub fn wait_for_masters(&self) -> GroupReport {
        self.wait_for_group("all masters are up and have caught up", is_healthy)
    }

    /// Waits for a leader and returns its name.
    #[must_use]
    pub fn leader(&self) -> String {
        names(&self.wait_for_group("a leader", |_| true), MasterRole::Leader).remove(0)
    }

    /// Waits for a leader other than `old` and returns its name.
    pub fn wait_for_successor(&self, old: &str) -> String {
        let group = self.wait_for_group("a new leader", |group| names(group, MasterRole::Leader) != [old]);
        names(&group, MasterRole::Leader).remove(0)
    }

    /// Waits for a leader and returns the names of the other voters, including those that are down.
    #[must_use]
    pub fn followers(&self) -> Vec<String> {
        names(&self.wait_for_group("a leader", |_| true), MasterRole::Follower)
    }

    /// Returns the address at which a master or chunk server listens.
    #[must_use]
    pub fn addr_of(&self, member: &str) -> String {
        let file = self.local(&format!("cluster/run/{member}.addr"));
        std::fs::read_to_string(file).expect("the member has been started").trim().to_owned()
    }

    /// Returns a member's directory.
    #[must_use]
    pub fn dir_of(&self, member: &str) -> PathBuf {
        self.local("cluster").join(member)
    }

    /// Returns a member's whole log output.
    #[must_use]
    pub fn log_of(&self, member: &str) -> String {
        let log = std::fs::read(self.local(&format!("cluster/log/{member}.log")));
        String::from_utf8_lossy(&log.expect("the member has been started")).into_owned()
    }

    /// Runs `dfs --master ADDRESSES ARGS`, which may fail.
    #[must_use]
    pub fn try_dfs_at(&self, addresses: &str, args: &[&str]) -> Output {
        self.command("dfs").args(["--master", addresses]).args(args).output().expect("dfs runs")
    }

    /// Mounts the cluster on the local directory `name`, with a client that is given only `addresses`.
    #[must_use]
    pub fn mount_process(&self, name: &str, addresses: &str) -> MountProcess {
        self.mount_process_with(name, addresses, "defaults")
    }

    /// Works like [`Cluster::mount_process`], with these mount options.
    #[must_use]
    pub fn mount_process_with(&self, name: &str, addresses: &str, options: &str) -> MountProcess {
        let at = self.local(name);
        std::fs::create_dir(&at).expect("a new mount point");
        let mut daemon = Daemon::new(name, self.local(&format!("cluster/log/{name}.log")));
        // Signals must reach the client itself.
        let options = self.mount_options(&format!("nosupervise,{options}"));
        let mut args =
            ["--foreground", "--master", addresses.trim(), "-o", &options, &at.display().to_string()]
                .map(str::to_owned)
                .to_vec();
        let credential = self.credential_of("mount");
        if credential.exists() {
            args.extend(["--credential".to_owned(), credential.display().to_string()]);
        }
        daemon.spawn(&Host::default(), &self.bin.join("dfs-fuse"), &args).expect("dfs-fuse runs");
        daemon.wait_ready(|| is_mounted(&at).then_some(())).expect("the mount appears");
        MountProcess { daemon, at }
    }
}

/// An additional mount whose client can be signalled. Dropping it kills the client.
#[derive(Debug)]
pub struct MountProcess {
    daemon: Daemon,
    at: PathBuf,
}

impl MountProcess {
    /// Returns the mount point.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.at
    }

    /// Returns the ID of the client's process.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.daemon.pid().expect("the client runs")
    }

    /// Ends the client's session in order, so that nobody waits for its leases. Dropping the mount cleans up after a failure.
    pub fn unmount(mut self) {
        _ = self.daemon.signal(Signal::TERM).and_then(|()| self.daemon.wait_gone());
    }

    /// Signals the client, without starting a process.
    pub fn signal(&mut self, signal: Signal) {
        self.daemon.signal(signal).expect("the client is a child of this process");
    }

    /// Waits until the client has exited.
    pub fn wait_gone(&mut self) {
        self.daemon.wait_gone().expect("the client exits");
    }
}

impl Drop for MountProcess {
    fn drop(&mut self) {
        if let Err(error) = self.daemon.kill().and_then(|()| clear_mount(&self.at)) {
            eprintln!("left behind: {error:#}");
        }
    }
}
