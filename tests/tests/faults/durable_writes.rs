//! Synced writes in the production configuration: they need no `Sync` request, and survive the loss of every daemon.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::{self, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use dfs_tests::admin;
use dfs_tests::cluster::{Cluster, sh};
use rustix::fs::OFlags;

const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];
const MASTERS: [&str; 3] = ["master1", "master2", "master3"];
const BLOCK: usize = 4096;
const BLOCKS: u8 = 10;

/// Returns the `Sync` and `ForwardSync` requests, the `Write` requests and the disk syncs of all chunk servers.
fn counts(cluster: &Cluster) -> [f64; 3] {
    let pages = SERVERS.map(|server| {
        let page = admin::get(cluster.dev("admin", &[server]).trim(), "/metrics").unwrap();
        admin::parse(&page.body).unwrap()
    });
    let sum = |name: &str, labels: &[(&str, &str)]| -> f64 {
        pages.iter().flat_map(|page| page.values()).map(|family| family.sum(name, labels)).sum()
    };
    let requests = |op| sum("dfs_chunkserver_request_seconds_count", &[("op", op)]);
    [
        requests("sync") + requests("forward_sync"),
        requests("write"),
        sum("dfs_chunkserver_disk_syncs_total", &[]),
    ]
}

#[test]
fn synced_writes_take_one_request_and_survive_a_kill_of_every_daemon() {
    let cluster = Cluster::production(&[]);
    let mut expected = Vec::new();
    for (byte, flags) in (1..).zip([OFlags::empty(), OFlags::DSYNC, OFlags::SYNC, OFlags::empty()]) {
        let mut options = OpenOptions::new();
        options.create(true).write(true).custom_flags(flags.bits().cast_signed());
        let (file, before) = (options.open(cluster.path("file")).unwrap(), counts(&cluster));
        for block in 0..BLOCKS {
            file.write_all_at(&[byte; BLOCK], u64::from(block) * BLOCK as u64).unwrap();
            match byte {
                1 => file.sync_all().unwrap(),
                4 => file.sync_data().unwrap(),
                _ => {}
            }
        }
        let [syncs, writes, disk_syncs] = counts(&cluster);
        // The periodic writeback can take a write before its fsync does.
        assert!(syncs - before[0] <= 2.0, "{flags:?}: {syncs} sync requests after {before:?}");
        assert!(writes - before[1] >= f64::from(BLOCKS), "{flags:?}: {writes} writes after {before:?}");
        assert!(disk_syncs - before[2] >= f64::from(2 * BLOCKS), "{flags:?}: {disk_syncs} after {before:?}");
        expected = vec![byte; usize::from(BLOCKS) * BLOCK];
    }
    // After a close, there is no write left to carry the sync.
    let before = counts(&cluster);
    sh(&cluster.mount(), "echo closed > other; sync other");
    assert!(counts(&cluster)[0] >= before[0] + 2.0);

    let inserts = "insert into t values (1);".repeat(20);
    sh(&cluster.mount(), &format!("sqlite3 db 'create table t (x); {inserts}'"));
    for command in ["kill", "start"] {
        MASTERS.iter().chain(&SERVERS).for_each(|member| drop(cluster.dev(command, &[member])));
    }
    cluster.wait_for("all servers", |status| status["servers_up"] == 3);
    let second = cluster.mount_process("second", &cluster.dev("addr", &[]));
    assert!(fs::read(second.root().join("file")).unwrap() == expected);
    assert_eq!(
        sh(second.root(), "sqlite3 db 'pragma integrity_check; select count(*) from t'").trim(),
        "ok\n20"
    );
}
