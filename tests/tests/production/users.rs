//! Two users on two mounts. The second mount has the credential `second`.

mod audit;
mod limits;

use dfs_tests::real::daemon::Daemon;

use crate::rig::{Rig, User};

const ANN_ID: u32 = 4001;
const BOB_ID: u32 = 4002;
const ANN: User = User::Member(ANN_ID);
const BOB: User = User::Member(BOB_ID);
/// The users' directory on the second mount.
const TEAM2: &str = "second/team";
/// Runs the workloads and the oracle that the benchmark shares.
const PROGRAM: &str = "/usr/bin/python3 -B users.py";

/// Starts a cluster whose masters have these options.
fn start(options: &str) -> Rig {
    let rig = Rig::up(&format!("--servers 3 -- master --close-after=1s {options}"));
    // The users may be unable to reach the source directory.
    rig.sh(concat!("install -m 755 ", env!("CARGO_MANIFEST_DIR"), "/applications/users.py ."));
    rig
}

/// Joins a client with these options of its token, and mounts it on the directory `name`.
fn mount_as(rig: &Rig, name: &str, options: &[&str]) -> Daemon {
    let credential = rig.cluster.join(name, &[&["--role", "client"], options].concat());
    rig.sh(&format!("mkdir {name}"));
    rig.mount(
        name,
        &format!("{name}.state"),
        &format!("-o tcp,allow_other,credential={}", credential.display()),
    )
}

/// Kills the leader, and waits until the group is complete again.
fn fail_over(rig: &Rig) {
    let old = rig.kill_leader();
    rig.cluster.wait_for_successor(&old);
    rig.cluster.dev("start", &[&old]);
    rig.cluster.wait_for_masters();
}

/// Returns whether a client's name in a report is that of the second mount.
fn is_second(rig: &Rig, client: &serde_json::Value) -> bool {
    client.as_str().is_some_and(|name| name.ends_with(&rig.absolute("second")))
}
