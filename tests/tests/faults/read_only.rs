//! Disks whose syncs fail, with real processes and a `hard` mount. Needs root and FUSE.
//!
//! Intact data stays readable, a writer gets an error or another server, and nothing is retried forever. A server that
//! restarts on a healthy disk resumes service.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "a test measures time")]

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use dfs_tests::cluster::Cluster;
use dfs_tests::real::clock::within;
use dfs_tests::real::faulty::{Fault, Faulty};

const CHUNK: usize = 65_536;
/// Longer than leases and sessions last. No call may keep waiting for one of them.
const TIMEOUT: Duration = Duration::from_secs(45);

fn up(servers: &str, disks: &str) -> Cluster {
    let size = CHUNK.to_string();
    Cluster::up(&[
        "--servers",
        servers,
        "--disks",
        disks,
        "--replicas",
        "2",
        "--chunk-size",
        &size,
        "--",
        "master",
        "--close-after",
        "1",
    ])
}

fn bytes(len: usize) -> Vec<u8> {
    (0..len).map(|at| u8::try_from(at / 7 % 251 + 1).unwrap()).collect()
}

/// Creates a file and syncs it on every member.
fn create_file(cluster: &Cluster, name: &str) {
    let mut file = File::create(cluster.path(name)).unwrap();
    file.write_all(&bytes(10_000)).unwrap();
    file.sync_all().unwrap();
}

fn wait_until_finalized(cluster: &Cluster) {
    cluster.wait_for_scan();
    cluster.wait_for("every chunk finalized", |status| {
        status["chunks_open"] == 0 && status["chunks_recovering"] == 0
    });
}

/// A cluster with disks that can be made to fail. The servers stop before their disks are removed.
struct Rig {
    cluster: Cluster,
    disks: Vec<Faulty>,
}

impl Rig {
    fn set(&self, fault: Fault) {
        self.disks.iter().for_each(|disk| disk.set(fault));
    }

    fn end(mut self) {
        for member in ["mount", "cs1", "cs2"] {
            self.cluster.dev("stop", &[member]);
        }
        self.disks.clear();
    }
}

/// Moves the disk `name` of each of these servers onto a filesystem that can inject faults.
fn with_faulty_disks(cluster: Cluster, servers: &[&str], name: &str) -> Rig {
    let mut disks = Vec::new();
    for server in servers {
        cluster.dev("stop", &[server]);
        let disk = cluster.local("cluster").join(server).join(name);
        let under = disk.with_file_name("under");
        fs::rename(&disk, &under).unwrap();
        fs::create_dir(&disk).unwrap();
        disks.push(Faulty::new(&under, &disk).unwrap());
        cluster.dev("start", &[server]);
    }
    cluster.wait_for("the servers", |status| {
        status["servers_up"] == status["servers_known"] && status["hold"].is_null()
    });
    Rig { cluster, disks }
}

/// Writes to the file's first block and syncs it.
fn overwrite(path: &Path) -> std::io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.write_at(b"over", 0)?;
    file.sync_all()
}

/// Returns the contents of a file after [`create_file`] and [`overwrite`].
fn overwritten() -> Vec<u8> {
    [b"over", &bytes(10_000)[4..]].concat()
}

/// Checks a file whose [`overwrite`] revealed the failure of both its disks.
///
/// Each replica fails at its sync, unless a failed write of the fence log makes its disk read-only first. It then keeps its data, with
/// or without the write.
fn assert_write_in_doubt(path: &Path) {
    match fs::read(path) {
        Ok(data) => assert!(data == bytes(10_000) || data == overwritten(), "{:?}", data.get(..8)),
        Err(error) => assert_eq!(error.raw_os_error(), Some(libc::EIO)),
    }
}

fn remount(cluster: &Cluster) {
    cluster.dev("stop", &["mount"]);
    cluster.dev("start", &["mount"]);
}

#[test]
fn timed_writes_fail_and_reads_continue_when_all_disks_have_failed() {
    let cluster = up("2", "1");
    ["kept", "first", "second"].iter().for_each(|name| create_file(&cluster, name));
    wait_until_finalized(&cluster);
    let rig = with_faulty_disks(cluster, &["cs1", "cs2"], "disk");
    let cluster = &rig.cluster;
    rig.set(Fault::Sync);
    let began = Instant::now();
    // This write reveals the disk failures, and reports them.
    let error = overwrite(&cluster.path("first")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}");
    for _ in 0..2 {
        let error = overwrite(&cluster.path("second")).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}");
    }
    // Imitate a writer that starts a child process: a duplicate of the descriptor is closed, and the result of that
    // close is ignored.
    let file = OpenOptions::new().write(true).open(cluster.path("second")).unwrap();
    file.write_at(b"over", 0).unwrap();
    drop(file.try_clone().unwrap());
    assert_eq!(file.sync_all().unwrap_err().raw_os_error(), Some(libc::EIO));
    drop(file);
    let truncation = OpenOptions::new().write(true).open(cluster.path("second")).unwrap().set_len(77);
    assert_eq!(truncation.unwrap_err().raw_os_error(), Some(libc::EIO));
    let new = File::create(cluster.path("new")).and_then(|mut file| {
        file.write_all(b"new")?;
        file.sync_all()
    });
    assert_eq!(new.unwrap_err().raw_os_error(), Some(libc::EIO));
    assert!(began.elapsed() < TIMEOUT, "{:?}", began.elapsed());
    // The files whose writes were refused are intact on disk, and not only in caches.
    remount(cluster);
    for name in ["kept", "second"] {
        assert!(fs::read(cluster.path(name)).unwrap() == bytes(10_000), "{name}");
    }
    assert_write_in_doubt(&cluster.path("first"));
    cluster.wait_for("heartbeats report the failed disks", |_| {
        let list = cluster.json(&["server", "list"]);
        list["servers"].as_array().unwrap().iter().all(|server| server["disks"][0]["failed"].is_string())
    });
    // The recovery of the written chunk ends.
    std::thread::sleep(Duration::from_secs(2));
    // No background retries keep adding log records.
    let records = |cluster: &Cluster| cluster.json(&["status"])["last_index"].as_u64().unwrap();
    let before = records(cluster);
    std::thread::sleep(Duration::from_secs(10));
    assert!(records(cluster) < before + 20, "{before}, then {}", records(cluster));
    // Repair the disks, and restart their servers.
    rig.set(Fault::None);
    for server in ["cs1", "cs2"] {
        cluster.dev("kill", &[server]);
        cluster.dev("start", &[server]);
    }
    cluster.wait_for("the servers", |status| status["servers_up"] == 2);
    // The kernel's page cache may hold data that is not on the disks, and the restarted servers know that.
    assert_eq!(overwrite(&cluster.path("second")).unwrap_err().raw_os_error(), Some(libc::EIO));
    assert!(fs::read(cluster.path("kept")).unwrap() == bytes(10_000));
    // An operator remounts the disks, and confirms it by deleting the marker files.
    for server in ["cs1", "cs2"] {
        cluster.dev("kill", &[server]);
        let disk = cluster.local("cluster").join(server).join("disk");
        let markers = fs::read_dir(disk).unwrap().map(|entry| entry.unwrap().path());
        let markers =
            markers.filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("suspect-"));
        let markers: Vec<_> = markers.collect();
        assert_eq!(markers.len(), 1);
        fs::remove_file(&markers[0]).unwrap();
        cluster.dev("start", &[server]);
    }
    cluster.wait_for("the servers", |status| status["servers_up"] == 2);
    overwrite(&cluster.path("second")).unwrap();
    overwrite(&cluster.path("kept")).unwrap();
    assert!(fs::read(cluster.path("second")).unwrap() == overwritten());
    rig.end();
}

#[test]
fn timed_chunk_moves_to_another_server_when_all_its_disks_have_failed() {
    let cluster = up("3", "1");
    // The number of files needed depends on load, because a less busy server gets more of the new chunks.
    let without_third = (0..500).map(|n| format!("f{n}")).filter(|name| {
        create_file(&cluster, name);
        !cluster.holders(&cluster.path(name)).contains(&"cs3".to_owned())
    });
    let [first, kept] = &without_third.take(2).collect::<Vec<_>>()[..] else {
        panic!("500 files, and the good server has a part of all but one")
    };
    wait_until_finalized(&cluster);
    let rig = with_faulty_disks(cluster, &["cs1", "cs2"], "disk");
    let cluster = &rig.cluster;
    rig.set(Fault::Sync);
    // This write reveals the disk failures. It succeeds only if a replica survives them and is copied.
    let revealing = overwrite(&cluster.path(first));
    assert!(revealing.is_err() || cluster.holders(&cluster.path(first)) == ["cs3"]);
    let began = Instant::now();
    overwrite(&cluster.path(kept)).unwrap();
    assert!(began.elapsed() < TIMEOUT, "{:?}", began.elapsed());
    assert_eq!(cluster.holders(&cluster.path(kept)), ["cs3"]);
    remount(cluster);
    assert!(fs::read(cluster.path(kept)).unwrap() == overwritten());
    if let Err(error) = revealing {
        assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}");
        assert_write_in_doubt(&cluster.path(first));
    } else {
        assert!(fs::read(cluster.path(first)).unwrap() == overwritten());
    }
    rig.set(Fault::None);
    rig.end();
}

#[test]
fn replicas_leave_a_disk_whose_sync_fails() {
    assert_replicas_leave(Fault::Sync, 1);
}

#[test]
fn replicas_leave_a_disk_whose_writes_fail_repeatedly() {
    assert_replicas_leave(Fault::Write, 2);
}

/// Checks that replicas leave a failed disk. It takes `writers` writes to reveal the failure.
fn assert_replicas_leave(fault: Fault, writers: usize) {
    let cluster = up("3", "2");
    let names: Vec<String> = (0..64).map(|n| format!("f{n}")).collect();
    names.iter().for_each(|name| create_file(&cluster, name));
    wait_until_finalized(&cluster);
    let rig = with_faulty_disks(cluster, &["cs1"], "disk2");
    let cluster = &rig.cluster;
    wait_until_finalized(cluster);
    let packed = dfs_tests::rot::packs::packed(&cluster.local("cluster/cs1/under"));
    let on_it = |name: &String| {
        let info = cluster.json(&["file", "info", &cluster.path(name).display().to_string()]);
        let id = info["chunks"][0]["chunk"].as_str().unwrap();
        packed.contains_key(&u64::from_str_radix(id, 16).unwrap())
    };
    let stranded: Vec<&String> = names.iter().filter(|name| on_it(name)).collect();
    let holds = |name: &String| cluster.holders(&cluster.path(name)).contains(&"cs1".to_owned());
    let on_healthy_disk: Vec<&String> =
        names.iter().filter(|name| holds(name) && !stranded.contains(name)).collect();
    assert!(stranded.len() > writers && on_healthy_disk.len() > 1, "{stranded:?}, {on_healthy_disk:?}");
    rig.set(fault);
    // The other replica accepts the write, and a new replica may be placed on the server's healthy disk.
    let (written, idle) = stranded.split_at(writers);
    written.iter().for_each(|name| overwrite(&cluster.path(name)).unwrap());
    within(TIMEOUT, "the idle replicas leave", || !idle.iter().any(|name| holds(name)));
    assert!(on_healthy_disk.iter().all(|name| holds(name)), "nothing else moves");
    // The idle files never lacked a replica. The written ones are re-replicated.
    cluster.wait_for("the goal", |status| status["chunks_below_goal"] == 0);
    remount(cluster);
    for name in idle {
        assert_eq!(cluster.holders(&cluster.path(name)).len(), 2);
        assert!(fs::read(cluster.path(name)).unwrap() == bytes(10_000), "{name}");
    }
    rig.set(Fault::None);
    rig.end();
}
