//! A master whose metadata was rolled back or lost, and a disk restored from an older image, with real processes.
//! Nothing is deleted, the operator is informed, and the recovery procedure works.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

use dfs_chunkserver::store::survey_label;
use dfs_disk::real::RealDisk;
use dfs_tests::cluster::{Cluster, binaries, sh};
use dfs_tests::real::clock::eventually;

/// Returns every chunk file of every server, with its length.
fn chunk_files(cluster: &Cluster) -> BTreeMap<PathBuf, u64> {
    let mut files = BTreeMap::new();
    for server in ["cs1", "cs2", "cs3"] {
        let chunks = cluster.local("cluster").join(server).join("disk/chunks");
        for dir in fs::read_dir(chunks).unwrap() {
            for file in fs::read_dir(dir.unwrap().path()).unwrap() {
                let file = file.unwrap();
                files.insert(file.path(), file.metadata().unwrap().len());
            }
        }
    }
    files
}

/// Returns the log index of the high-water mark on a server's disk. It reads a copy, because the server locks the disk.
fn saved_mark(cluster: &Cluster, server: &str) -> Option<u64> {
    let copy = tempfile::tempdir_in(cluster.local("")).unwrap();
    for entry in fs::read_dir(cluster.dir_of(server).join("disk")).unwrap().flatten() {
        // This fails for directories, and for temporary files that are gone.
        _ = fs::copy(entry.path(), copy.path().join(entry.file_name()));
    }
    Some(survey_label(&RealDisk::new(copy.path()).unwrap()).ok()?.mhwm.max_meta_index.0)
}

fn write(cluster: &Cluster, name: &str, byte: u8, len: usize) {
    let mut file = fs::File::create(cluster.path(name)).unwrap();
    file.write_all(&vec![byte; len]).unwrap();
    file.sync_all().unwrap();
}

/// Runs `dfs recover ARGS`. Returns whether it succeeded, and its output.
fn recover(cluster: &Cluster, args: &[&str]) -> (bool, String) {
    let master = cluster.dev("addr", &[]);
    let mut run = Command::new(binaries().join("dfs"));
    let output = run.arg("recover").args(args).env("DFS_MASTER", master.trim()).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

/// Asserts that during the hold, a mount with `ro,recover` shows the rolled-back namespace and a plain one is refused.
fn assert_recovery_mount(cluster: &Cluster) {
    let at = cluster.local("old-view");
    fs::create_dir(&at).unwrap();
    let master = fs::read_to_string(cluster.local("cluster/run/master.addr")).unwrap();
    let mount = |options: &str| {
        let run = Command::new(binaries().join("dfs-fuse"))
            .args(["--master", master.trim(), at.to_str().unwrap(), "-o", options])
            .output()
            .unwrap();
        (run.status.success(), String::from_utf8(run.stderr).unwrap())
    };
    let (mounted, why) = mount("ro");
    assert!(!mounted && why.contains("hold"), "{why}");
    let (mounted, why) = mount("ro,recover");
    assert!(mounted, "{why}");
    assert_eq!(fs::metadata(at.join("kept")).unwrap().len(), 3 << 20);
    let names: Vec<_> = fs::read_dir(&at).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, ["kept"]);
    assert_eq!(fs::File::create(at.join("new")).unwrap_err().raw_os_error(), Some(libc::EROFS));
    sh(&at.with_file_name(""), "umount old-view");
}

#[test]
fn rolled_back_master_is_on_hold_until_the_loss_is_accepted() {
    let cluster = Cluster::up(&["--chunk-size", "1048576"]);
    let dir = cluster.local("");
    write(&cluster, "kept", 1, 3 << 20);
    cluster.dev("stop", &["master"]);
    sh(&dir, "cp -a cluster/master old");
    cluster.dev("start", &["master"]);
    // Otherwise the next file would go only to the servers that are back, and have fewer replicas than expected.
    cluster.wait_for("three servers", |status| status["servers_up"] == 3);
    write(&cluster, "later", 2, 3 << 20);
    cluster.dev("stop", &["mount"]);
    cluster.dev("stop", &["master"]);
    let files = chunk_files(&cluster);
    assert!(files.len() >= 12, "two files of three chunks, twice each: {files:?}");
    sh(&dir, "mv cluster/master newest && mv old cluster/master");
    cluster.dev("start", &["master"]);
    cluster.wait_for("on hold", |status| status["hold"].is_string());
    // The hold comes from a server that has seen later records, or else from a chunk id that this log never allocated.
    let last = cluster.json(&["recover"])["last_index"].as_u64().unwrap();
    let (shown, screen) = recover(&cluster, &[]);
    assert!(
        shown
            && screen.contains("RECORDS LOST")
            && screen.contains(&format!("--accept-metadata-loss {last}")),
        "{screen}"
    );
    assert_recovery_mount(&cluster);
    // Only the index that the command printed is accepted.
    let (accepted, why) = recover(&cluster, &["--accept-metadata-loss", &(last + 1).to_string()]);
    assert!(!accepted && why.contains(&last.to_string()), "{why}");
    let (accepted, why) = recover(&cluster, &["--accept-metadata-loss", &last.to_string()]);
    assert!(accepted, "{why}");
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());
    cluster.dev("start", &["mount"]);
    assert!(fs::read(cluster.path("kept")).unwrap() == vec![1; 3 << 20]);
    assert!(!cluster.path("later").exists());
    // New files do not collide with the chunks that the lost records created.
    for n in 0..4 {
        write(&cluster, &format!("new{n}"), 3 + n, 3 << 20);
    }
    let after = chunk_files(&cluster);
    for (file, len) in &files {
        assert_eq!(after.get(file), Some(len), "{}", file.display());
    }
    let status = cluster.json(&["status"]);
    assert_eq!(status["generation"], 2);
    assert_eq!(status["replicas_unknown"], 6, "three chunks of `later`, twice each");
    for member in ["cs1", "cs2", "cs3", "master"] {
        cluster.dev("stop", &[member]);
    }
    for member in ["master", "cs1", "cs2", "cs3"] {
        cluster.dev("start", &[member]);
    }
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());
    for n in 0..4 {
        assert!(fs::read(cluster.path(&format!("new{n}"))).unwrap() == vec![3 + n; 3 << 20]);
    }
}

#[test]
fn reinitialized_master_deletes_nothing_and_its_old_directory_still_works() {
    let cluster = Cluster::up(&["--chunk-size", "1048576"]);
    let dir = cluster.local("");
    write(&cluster, "kept", 1, 3 << 20);
    cluster.dev("stop", &["mount"]);
    cluster.dev("stop", &["master"]);
    let files = chunk_files(&cluster);
    sh(&dir, "mv cluster/master newest");
    let init = Command::new(binaries().join("dfs-master"))
        .args(["init", "--open", "--data"])
        .arg(dir.join("cluster/master"))
        .output()
        .unwrap();
    assert!(init.status.success(), "{init:?}");
    cluster.dev("start", &["master"]);
    // The servers log that the master belongs to another cluster, and change nothing.
    cluster.wait_for("the servers say so", |_| cluster.logs().contains("another cluster"));
    assert_eq!(cluster.json(&["status"])["servers_up"], 0);
    assert_eq!(chunk_files(&cluster), files);
    cluster.dev("stop", &["master"]);
    sh(&dir, "rm -r cluster/master && mv newest cluster/master");
    cluster.dev("start", &["master"]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());
    cluster.dev("start", &["mount"]);
    assert!(fs::read(cluster.path("kept")).unwrap() == vec![1; 3 << 20]);
    assert_eq!(chunk_files(&cluster), files);
}

#[test]
fn disk_restored_from_an_older_image_serves_no_stale_data() {
    let cluster = Cluster::up(&["--chunk-size", "1048576"]);
    let dir = cluster.local("");
    write(&cluster, "file", 1, 3 << 20);
    let holder = cluster.holders(&cluster.path("file")).remove(0);
    cluster.dev("stop", &[&holder]);
    sh(&dir, &format!("cp -a cluster/{holder}/disk old"));
    cluster.dev("start", &[&holder]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3);
    write(&cluster, "file", 2, 3 << 20);
    cluster.dev("stop", &[&holder]);
    sh(&dir, &format!("rm -r cluster/{holder}/disk && mv old cluster/{holder}/disk"));
    cluster.dev("start", &[&holder]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());
    for _ in 0..10 {
        sh(&dir, "echo 3 >/proc/sys/vm/drop_caches");
        assert!(fs::read(cluster.path("file")).unwrap() == vec![2; 3 << 20]);
    }
    cluster
        .wait_for("the goal", |status| status["chunks_below_goal"] == 0 && status["chunks_recovering"] == 0);
}

#[test]
fn loss_of_namespace_only_records_is_detected_after_a_kill_of_everything() {
    let cluster = Cluster::up(&["--chunk-size", "1048576"]);
    let dir = cluster.local("");
    write(&cluster, "kept", 1, 1 << 20);
    let last_index = || cluster.json(&["status"])["last_index"].as_u64().unwrap();
    cluster.dev("stop", &["master"]);
    sh(&dir, "cp -a cluster/master old");
    cluster.dev("start", &["master"]);
    // If only the servers' timers saved their marks, the next one would be 10 s away after this.
    let started = last_index();
    for server in ["cs1", "cs2", "cs3"] {
        eventually("the server saves its mark", || saved_mark(&cluster, server) >= Some(started));
    }
    // Add more records than a master's start does. None of them involves a chunk.
    for n in 0..40 {
        fs::create_dir(cluster.path(&format!("d{n}"))).unwrap();
    }
    sh(&cluster.mount(), "sync .");
    let last = last_index();
    cluster.wait_for("the log is on every server", |status| {
        let copies = status["copies"].as_array().unwrap();
        copies.len() == 3 && copies.iter().all(|copy| copy["index"].as_u64() >= Some(last))
    });
    for member in ["mount", "cs1", "cs2", "cs3", "master"] {
        cluster.dev("kill", &[member]);
    }
    sh(&dir, "mv cluster/master newest && mv old cluster/master");
    cluster.dev("start", &["master"]);
    for member in ["cs1", "cs2", "cs3"] {
        // Start it in the background: the master refuses it, so it never becomes ready.
        let dfs = binaries().join("dfs").display().to_string();
        sh(&dir, &format!("({dfs} dev start --dir cluster {member} > /dev/null 2>&1 &)"));
    }
    // For 5 s, a new master also counts the servers that have not started as waiting.
    cluster.wait_for("a hold, and all servers have started", |status| {
        let count = |key: &str| status[key].as_u64().unwrap();
        let have_started = count("uptime_ms") > 10_000 && count("servers_waiting") + count("servers_up") == 3;
        status["hold"].is_string() && have_started
    });
    let (_, screen) = recover(&cluster, &[]);
    assert!(screen.contains("record"), "{screen}");
    // The up-to-date directory causes no hold.
    for member in ["cs1", "cs2", "cs3", "master"] {
        cluster.dev("kill", &[member]);
    }
    sh(&dir, "rm -r cluster/master && mv newest cluster/master");
    for member in ["master", "cs1", "cs2", "cs3", "mount"] {
        cluster.dev("start", &[member]);
    }
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());
    assert!(cluster.path("d39").is_dir());
}
