//! Restarts of servers whose inventories take many parts.

#![allow(clippy::disallowed_methods, reason = "tests use plain file writes")]

use std::fs;

use dfs_proto::control::{COMMAND_BATCH, PACED_INVENTORY_PART};
use dfs_tests::cluster::Cluster;

/// More events than one heartbeat reply carries, and a last part of one replica.
const FILES: usize = COMMAND_BATCH + PACED_INVENTORY_PART + 1;
/// The chunks of the last files stay open, and need a recovery after a restart of their server.
const OPEN_FILES: usize = 20;

fn contents(number: usize) -> Vec<u8> {
    format!("{number:8}").repeat(128).into_bytes()
}

#[test]
fn all_replicas_serve_after_restarts_of_their_server_and_of_the_master() {
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1"]);
    for number in 0..FILES {
        if number == FILES - OPEN_FILES {
            // A snapshot finalizes the chunks at once.
            _ = cluster.dfs(&["snapshot", "create", cluster.mount().to_str().unwrap(), "finalized"]);
        }
        fs::write(cluster.path(&format!("f{number}")), contents(number)).unwrap();
    }
    for (end, member) in [("stop", "cs1"), ("kill", "cs1"), ("stop", "master")] {
        cluster.dev(end, &[member]);
        cluster.dev("start", &[member]);
        let fresh = cluster.mount_again();
        for number in 0..FILES {
            let read = fs::read(fresh.0.join(format!("f{number}"))).unwrap();
            assert!(read == contents(number), "file {number} differs after `{end} {member}`");
        }
        cluster.wait_for("all chunks are available", |status| {
            status["chunks"] == FILES && status["chunks_unavailable"] == 0 && status["chunks_below_goal"] == 0
        });
    }
    // The server takes new chunks only once the master has the last part.
    fs::write(cluster.path("new"), contents(FILES)).unwrap();
    fs::File::open(cluster.path("new")).unwrap().sync_all().unwrap();
}
