//! The mechanisms for many clients, in the production configuration: partial copies for a crowd, and cheap failovers.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock::eventually;
use rustix::process::Signal;

const MIB: usize = 1 << 20;

fn open_direct(path: &Path) -> File {
    File::options().read(true).custom_flags(libc::O_DIRECT).open(path).unwrap()
}

/// Reads a quarter of a window, which is enough to count as a stream and starts no read-ahead.
fn assert_window(file: &File, window: usize, expected: &[u8]) {
    let (mut read, at) = (vec![0; MIB / 4], window * MIB + MIB / 4 * 3);
    file.read_exact_at(&mut read, at as u64).unwrap();
    assert!(read == expected[at..at + MIB / 4], "window {window}");
}

#[test]
fn crowd_reads_from_partial_copies_until_the_file_is_written() {
    // The low capacity makes a few reads count as a saturated link, and the delay keeps whole replicas away.
    let options = "--servers 4 --replicas 2 -- cs --capacity 1MB/s";
    let cluster = Cluster::production_on_empty_disk(&Vec::from_iter(options.split(' ')));
    let _ = cluster.dfs(&["policy", "set", "--raise-after", "5m", "--replication-budget", "1GB/s"]);
    sh(&cluster.mount(), "mkdir d; head -c 32M /dev/urandom >d/hot; sync d/hot");
    let (path, dir) = (cluster.path("d/hot"), cluster.path("d"));
    let (mut expected, holders) = (fs::read(&path).unwrap(), cluster.holders(&path));
    let learners =
        || cluster.json(&["file", "info", path.to_str().unwrap()])["chunks"][0]["learners"].clone();
    let mounts: Vec<_> = (0..6).map(|_| cluster.mount_again_with("soft")).collect();
    let files: Vec<File> = mounts.iter().map(|mount| open_direct(&mount.0.join("d/hot"))).collect();
    let read_all = |windows: [usize; 2], expected: &[u8]| {
        files
            .iter()
            .for_each(|file| windows.iter().for_each(|window| assert_window(file, *window, expected)));
    };
    eventually("two learners", || {
        read_all([16, 8], &expected);
        std::thread::sleep(Duration::from_millis(700));
        learners().as_array().unwrap().len() == 2
    });

    // Of every four windows, the last two are the learners'. These are their last ones.
    std::thread::sleep(Duration::from_millis(300));
    read_all([31, 30], &expected);
    holders.iter().for_each(|holder| cluster.send_signal(holder, Signal::STOP));
    read_all([23, 14], &expected);
    holders.iter().for_each(|holder| cluster.resume(holder));

    cluster.dev("kill", &[learners()[0]["name"].as_str().unwrap()]);
    read_all([27, 6], &expected);
    let _ = cluster.dfs(&["snapshot", "create", dir.to_str().unwrap(), "before"]);
    let before = expected.clone();
    expected[14 * MIB..16 * MIB].fill(7);
    File::options().write(true).open(&path).unwrap().write_all_at(&[7].repeat(2 * MIB), 14 << 20).unwrap();
    read_all([15, 14], &expected);
    assert!(fs::read(mounts[0].0.join("d/.snapshots/before/hot")).unwrap() == before);
}

#[test]
fn failover_continues_on_the_connections_to_the_followers() {
    let cluster = Cluster::production(&[]);
    let peers = |master: &str| -> BTreeSet<String> {
        let port = cluster.addr_of(master).trim().rsplit_once(':').unwrap().1.to_owned();
        let list =
            format!("ss -Htnp state established 'dport = :{port}' | awk '/dfs-(chunk|fuse)/ {{ print $3 }}'");
        sh(Path::new("/"), &list).lines().map(str::to_owned).collect()
    };
    // The mirrors have their own connections.
    cluster.wait_for("the mirrors", |status| {
        status["copies"].as_array().unwrap().iter().all(|it| it["is_current"] == true)
    });
    let followers = cluster.followers();
    eventually("three servers and the mount at each follower", || {
        followers.iter().all(|it| peers(it).len() >= 4)
    });
    let before: BTreeSet<String> = followers.iter().flat_map(|follower| peers(follower)).collect();
    let leader = cluster.dev("kill", &["leader"]).trim().to_owned();
    let successor = cluster.wait_for_successor(&leader);
    sh(&cluster.mount(), "echo after >f; sync f");
    cluster.wait_for("all servers", |status| status["servers_up"] == 3);
    let after = peers(&successor);
    assert!(after.intersection(&before).count() >= 4, "{before:?} became {after:?}");
}
