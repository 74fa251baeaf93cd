//! An exec closes files, and the kernel has the client flush them while it holds a lock of the executing process.
//!
//! This test needs a process of its own, because the children of other tests would inherit its file.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::thread;
use std::time::Duration;

use dfs_tests::cluster::Cluster;

/// Readers of `/proc/PID/stat` wait for that lock. A client that read that file during the flush would deadlock, and
/// block all its callers.
#[test]
fn exec_blocked_in_a_flush_continues_when_the_servers_resume() {
    let cluster = Cluster::up(&["--servers", "2"]);
    let path = cluster.path("file");
    let file = fs::File::create(&path).unwrap();
    file.write_all_at(&[1; 65536], 0).unwrap();
    file.sync_all().unwrap();
    for server in ["cs1", "cs2"] {
        cluster.dev("pause", &[server]);
    }
    file.write_all_at(&[2; 65536], 0).unwrap();
    // The child has the descriptor until its exec.
    let mut child = Command::new("true").spawn().unwrap();
    // Wait long enough for the client to inspect the caller, which it does every second.
    for _ in 0..60 {
        assert!(child.try_wait().unwrap().is_none(), "the exec ended although no server has the data");
        thread::sleep(Duration::from_millis(50));
    }
    for server in ["cs1", "cs2"] {
        cluster.resume(server);
    }
    assert!(child.wait().unwrap().success());
    file.sync_all().unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    assert_eq!(fs::read(&path).unwrap(), [2; 65536]);
}
