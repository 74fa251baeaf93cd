//! Rebalancing with real processes on separate disks. A server joins three that are a third full, and gets its share
//! without disturbing an application that writes and reads. Needs root, FUSE and loop devices.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use dfs_tests::cluster::binaries;
use dfs_tests::model::sample::pattern;
use dfs_tests::real::clock;
use dfs_tests::real::daemon::Host;
use dfs_tests::real::nodes::{Nodes, Place, Shape, Who};
use dfs_tests::real::volume::{FsKind, Volume};
use dfs_tests::stop::SetOnDrop;

const MIB: usize = 1 << 20;
const DISK_MIB: usize = 320;
const FILES: usize = 150;
const MOUNT: Who = Who::Mount(0);
const NEW: Who = Who::Server(3);
/// The guaranteed bound on the gap between the fullest and the emptiest server, in percentage points.
const POINTS: u64 = 5;
const TIMEOUT: Duration = Duration::from_secs(240);

fn cluster(root: &Path) -> Nodes {
    let shape = Shape {
        servers: 4,
        mounts: 1,
        replicas: 2,
        chunk_size: u32::try_from(MIB).unwrap(),
        unix: false,
        master_options: ["--close-after", "1"].map(str::to_owned).to_vec(),
        server_options: Vec::new(),
    };
    let place = |who: Who| Place {
        host: Host { netns: None, boot_id: None },
        listen: "127.0.0.1:0".to_owned(),
        at: root.join("at").join(who.to_string()),
    };
    Nodes::new(root, &binaries(), shape, place).unwrap()
}

/// Returns each server's number of replicas. All hold 1 MiB, except for those of the busy file.
fn replicas(nodes: &Nodes) -> BTreeMap<String, u64> {
    let list = nodes.tool(MOUNT, &["server", "list"]).unwrap();
    let servers = list["servers"].as_array().unwrap().iter();
    servers
        .map(|server| (server["name"].as_str().unwrap().to_owned(), server["replicas"].as_u64().unwrap()))
        .collect()
}

fn points(replicas: &BTreeMap<String, u64>) -> u64 {
    let (most, least) = (replicas.values().max().unwrap(), replicas.values().min().unwrap());
    (most - least) * 100 / DISK_MIB as u64
}

/// Repeatedly overwrites a file, syncs it and reads it back. A truncation would fill the trash faster than replicas move.
fn churn(path: &Path, stop: &AtomicBool, rounds: &AtomicU64) {
    while !stop.load(Ordering::Relaxed) {
        let expected = pattern(rounds.load(Ordering::Relaxed), 3 * MIB as u64 / 2);
        let mut file = fs::File::options().write(true).create(true).truncate(false).open(path).unwrap();
        file.write_all(&expected).unwrap();
        file.sync_all().unwrap();
        drop(file);
        assert!(fs::read(path).unwrap() == expected);
        rounds.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn added_server_gets_its_share_of_replicas() {
    let dir = tempfile::TempDir::with_prefix_in("dfs-spread.", "/var/tmp").unwrap();
    let root = dir.path();
    let mut nodes = cluster(root);
    let mut volumes = Vec::new();
    for server in (0..4).map(Who::Server) {
        let (image, at) = (root.join(format!("{server}.image")), nodes.at(server));
        volumes.push(Volume::create(FsKind::Ext4, &image, (DISK_MIB * MIB) as u64, &at).unwrap());
    }
    for who in nodes.all().into_iter().filter(|who| *who != NEW) {
        nodes.start(who).unwrap();
    }
    let mount = nodes.at(MOUNT);
    for n in 0..FILES {
        let mut file = fs::File::create(mount.join(format!("f{n}"))).unwrap();
        file.write_all(&pattern(n as u64, MIB as u64)).unwrap();
        file.sync_all().unwrap();
    }
    nodes.start(NEW).unwrap();
    let before = replicas(&nodes);
    assert!(points(&before) > 20, "{before:?}");

    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let even = std::thread::scope(|scope| {
        scope.spawn(|| churn(&mount.join("busy"), &stop, &rounds));
        let _stopper = SetOnDrop(&stop);
        clock::poll(TIMEOUT, || {
            let status = nodes.tool(MOUNT, &["status"])?;
            let converged = status["moving"] == 0 && status["chunks_below_goal"] == 0;
            Ok((converged && points(&replicas(&nodes)) <= POINTS).then_some(()))
        })
    });
    assert!(even.unwrap().is_some(), "{:?}\n{}", replicas(&nodes), nodes.logs(15));
    assert!(rounds.load(Ordering::Relaxed) > 0);
    println!("{before:?} became {:?}", replicas(&nodes));
    for n in 0..FILES {
        assert!(fs::read(mount.join(format!("f{n}"))).unwrap() == pattern(n as u64, MIB as u64), "f{n}");
    }
    // The moved replicas are deleted at their source, and fsck misses none of them.
    nodes.tool(MOUNT, &["fsck"]).unwrap();
    nodes.unmount(MOUNT).unwrap();
    drop(nodes);
}
