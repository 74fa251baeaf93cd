//! Corruption on the disks of running servers. No read returns wrong data, and `dfs scrub now` finds every flipped bit.
//! Each block is repaired from another member, and its corrupt contents are kept as evidence.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use dfs_tests::cluster::Cluster;
use dfs_tests::rot::{
    self, BLOCK, BLOCK_LEN, DATA_AT, TABLE_AT, block, bodies, chunk_file, chunks_of, evidence, sum,
};

const CHUNKS: u64 = 8;

fn write_file(path: &Path) {
    rot::write_file(path, CHUNKS);
}

fn flip(path: &Path, at: u64) {
    rot::flip(path, at, 4).unwrap();
}

fn assert_reads(path: &Path) {
    let file = fs::File::open(path).unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    let mut bytes = vec![0; BLOCK_LEN];
    for index in 0..CHUNKS * rot::CHUNK / BLOCK {
        file.read_exact_at(&mut bytes, index * BLOCK).unwrap();
        assert!(bytes == block(index), "block {index}");
    }
}

/// Scrubs everything, waits until no block awaits repair, and returns the scrub status.
fn scrub(cluster: &Cluster) -> serde_json::Value {
    let _found = rot::scrub(cluster);
    cluster.wait_for("all blocks repaired", |status| status["blocks_damaged"] == 0);
    cluster.json(&["scrub", "status"])
}

/// Overwrites block 7 of a file, and syncs it.
fn overwrite(path: &Path) {
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&block(999), 7 * BLOCK).unwrap();
    file.sync_all().unwrap();
}

/// Restores block 7 of a chunk file, and its sector of the checksum table, from `old`.
fn roll_back(chunk: &Path, old: &[u8]) {
    let (table, data) = (usize::try_from(TABLE_AT).unwrap(), usize::try_from(DATA_AT).unwrap());
    let file = fs::OpenOptions::new().write(true).open(chunk).unwrap();
    file.write_all_at(&old[table..table + 512], TABLE_AT).unwrap();
    file.write_all_at(&old[data + 7 * 4096..data + 8 * 4096], DATA_AT + 7 * BLOCK).unwrap();
}

/// The `flips` program runs thousands of these.
#[test]
fn every_flipped_bit_is_found_and_repaired_and_no_wrong_byte_is_read() {
    let report = rot::flips::run(400, 1).unwrap();
    assert!(report.violations.is_empty(), "{report}\n{:#?}", report.violations);
    assert!(report.mended > 300 && report.rewritten > 0 && report.refused > 0, "{report}");
}

#[test]
fn unrecoverable_block_is_reported_and_fails_reads() {
    let cluster = Cluster::up(&["--chunk-size", "1048576", "--replicas", "2"]);
    let path = cluster.path("file");
    write_file(&path);
    let held = chunks_of(&cluster, &path).remove(0);
    for server in &held.holders {
        flip(&chunk_file(&cluster, server, held.chunk), DATA_AT + 3 * BLOCK + 5);
    }
    let _output = cluster.dfs(&["scrub", "now"]);
    cluster.wait_for("the block is reported", |status| status["blocks_hopeless"] == 1);
    let text = cluster.dfs(&["scrub", "status"]);
    assert!(text.contains(&format!("chunk {:016x} block 3", held.chunk)), "{text}");
    assert!(cluster.dfs(&["status"]).contains("1 unrecoverable"));
    for server in &held.holders {
        assert_eq!(evidence(&cluster, server), 0, "nothing was replaced");
    }
    // The rest of the file is intact, and reading the block fails instead of returning other data.
    let file = fs::File::open(&path).unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random).unwrap();
    let mut bytes = vec![0; BLOCK_LEN];
    for index in [0, 2, 4, 255, 256] {
        file.read_exact_at(&mut bytes, index * BLOCK).unwrap();
        assert!(bytes == block(index), "block {index}");
    }
    let error = file.read_exact_at(&mut bytes, 3 * BLOCK).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()));
    // Overwriting the block repairs it.
    let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(&block(3), 3 * BLOCK).unwrap();
    file.sync_all().unwrap();
    drop(file);
    let _output = cluster.dfs(&["scrub", "now"]);
    cluster.wait_for("nothing is damaged", |status| status["blocks_damaged"] == 0);
    assert_reads(&path);
}

#[test]
fn block_rolled_back_under_a_running_server_is_repaired() {
    let cluster = Cluster::up(&["--chunk-size", "1048576", "--replicas", "3"]);
    let path = cluster.path("file");
    write_file(&path);
    let held = chunks_of(&cluster, &path).remove(0);
    let server = held.holders[1].clone();
    let old = fs::read(chunk_file(&cluster, &server, held.chunk)).unwrap();
    overwrite(&path);
    let now = fs::read(chunk_file(&cluster, &server, held.chunk)).unwrap();
    assert!(old != now);
    // The running server still has the current checksums in memory, so its next read detects the old data.
    roll_back(&chunk_file(&cluster, &server, held.chunk), &old);
    let status = scrub(&cluster);
    assert_eq!(
        (sum(&status, "found"), sum(&status, "mended"), sum(&status, "rewritten")),
        (1, 1, 1),
        "{status:#}"
    );
    let bodies = bodies(&cluster, &held);
    assert!(bodies.iter().all(|body| *body == bodies[0]));
}

/// Starts a cluster in which the first chunk's primary has lost a write together with its checksum, so that the replica is
/// self-consistent. Only the digest recorded at finalization shows which of the two replicas is right.
fn cluster_with_a_lost_write() -> (Cluster, PathBuf) {
    let cluster = Cluster::up(&[
        "--chunk-size",
        "1048576",
        "--servers",
        "2",
        "--replicas",
        "2",
        "--",
        "master",
        "--close-after",
        "1",
    ]);
    let path = cluster.path("file");
    write_file(&path);
    let held = chunks_of(&cluster, &path).remove(0);
    let server = held.holders[0].clone();
    let old = fs::read(chunk_file(&cluster, &server, held.chunk)).unwrap();
    overwrite(&path);
    cluster.wait_for("the chunk is closed", |_| {
        let info = cluster.json(&["file", "info", &path.display().to_string()]);
        info["chunks"][0]["open"] == false
    });
    cluster.dev("kill", &[&server]);
    roll_back(&chunk_file(&cluster, &server, held.chunk), &old);
    cluster.dev("start", &[&server]);
    cluster.wait_for("all chunks have their members", |status| status["chunks_below_goal"] == 0);
    let after_restart = chunks_of(&cluster, &path).remove(0);
    assert_eq!(after_restart.holders[0], server, "the server is no longer primary, so this tests nothing");
    (cluster, path)
}

#[test]
fn replica_whose_disk_lost_a_write_is_not_served() {
    let (cluster, path) = cluster_with_a_lost_write();
    let secondary = chunks_of(&cluster, &path).remove(0).holders.remove(1);
    cluster.dev("kill", &[&secondary]);
    let fresh = cluster.mount_again_with("soft,timeo=3");
    let read = || {
        let mut bytes = vec![0; BLOCK_LEN];
        fs::File::open(fresh.0.join("file"))?
            .read_exact_at(&mut bytes, 7 * BLOCK)
            .map(|()| bytes == block(999))
    };
    assert!(read().is_err());
    cluster.dev("start", &[&secondary]);
    cluster.wait_for("all chunks have their members", |status| {
        status["chunks_below_goal"] == 0 && status["servers_up"] == 2
    });
    assert!(read().unwrap());
}

#[test]
fn primary_whose_disk_lost_a_write_is_repaired_from_the_secondary() {
    let (cluster, path) = cluster_with_a_lost_write();
    let _status = scrub(&cluster);
    cluster.wait_for("the divergence is detected", |_| {
        sum(&cluster.json(&["scrub", "status"]), "diverged") == 1
    });
    assert_eq!(cluster.json(&["conflict", "list"])[0]["state"], "repaired");
    let bodies = bodies(&cluster, &chunks_of(&cluster, &path).remove(0));
    let at = usize::try_from(DATA_AT - TABLE_AT + 7 * BLOCK).unwrap();
    assert!(bodies.len() == 2 && bodies.iter().all(|body| body[at..at + BLOCK_LEN] == block(999)));
}

/// Asserts that both members of the first chunk have the overwritten block.
fn assert_both_are_current(cluster: &Cluster, path: &Path) {
    let at = usize::try_from(DATA_AT - TABLE_AT + 7 * BLOCK).unwrap();
    cluster.wait_for("two current replicas", |_| {
        let bodies = bodies(cluster, &chunks_of(cluster, path).remove(0));
        bodies.len() == 2 && bodies.iter().all(|body| body[at..at + BLOCK_LEN] == block(999))
    });
    assert_eq!(cluster.dfs(&["conflict", "list"]).trim(), "no conflicts");
}

#[track_caller]
fn assert_fsck_finds(cluster: &Cluster, text: &str) {
    let output = cluster.try_dfs(&["fsck"]);
    assert!(
        output.status.code() == Some(1) && String::from_utf8_lossy(&output.stdout).contains(text),
        "{output:?}"
    );
}

#[test]
fn fsck_reports_a_lost_write_and_the_replica_is_then_replaced() {
    let (cluster, path) = cluster_with_a_lost_write();
    assert_fsck_finds(&cluster, "its disk has lost a write");
    cluster.wait_for("a clean fsck", |_| cluster.try_dfs(&["fsck"]).status.success());
    assert_both_are_current(&cluster, &path);
}

#[test]
fn write_to_another_block_does_not_hide_a_lost_write() {
    let (cluster, path) = cluster_with_a_lost_write();
    let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(&block(5), 200 * BLOCK).unwrap();
    file.sync_all().unwrap();
    drop(file);
    assert_both_are_current(&cluster, &path);
}

#[test]
fn recovery_does_not_continue_with_a_replica_that_lost_a_write() {
    let (cluster, path) = cluster_with_a_lost_write();
    let secondary = chunks_of(&cluster, &path).remove(0).holders.remove(1);
    cluster.dev("kill", &[&secondary]);
    cluster.wait_for("the report of the file", |_| {
        String::from_utf8_lossy(&cluster.try_dfs(&["damaged"]).stdout).contains("/file")
    });
    cluster.dev("start", &[&secondary]);
    let at = usize::try_from(7 * BLOCK).unwrap();
    assert!(fs::read(cluster.mount_again().0.join("file")).unwrap()[at..at + BLOCK_LEN] == block(999));
}

/// Starts a cluster whose servers are all down. The packs of `cs1` lack the last synced overwrite of a small file.
fn cluster_with_a_truncated_pack(servers: &str) -> Cluster {
    let cluster =
        Cluster::up(&["--servers", servers, "--replicas", servers, "--", "master", "--close-after", "1"]);
    let write = |bytes: &[u8]| {
        let file = fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(cluster.path("file"))
            .unwrap();
        file.write_all_at(bytes, 0).unwrap();
        file.sync_all().unwrap();
        drop(file);
        let path = cluster.path("file").display().to_string();
        cluster.wait_for("finalization", |_| {
            cluster.json(&["file", "info", &path])["chunks"][0]["open"] == false
        });
    };
    write(b"old");
    let pack = rot::packs::packed_on(&cluster, "cs1").pop_first().unwrap().1.data_file;
    let len = fs::metadata(&pack).unwrap().len();
    write(b"new");
    (1..=servers.parse().unwrap()).for_each(|server: u8| _ = cluster.dev("kill", &[&format!("cs{server}")]));
    fs::OpenOptions::new().write(true).open(pack).unwrap().set_len(len).unwrap();
    cluster
}

#[test]
fn truncated_pack_does_not_revert_a_chunk_whose_other_server_is_down() {
    let cluster = cluster_with_a_truncated_pack("2");
    cluster.dev("start", &["cs1"]);
    cluster.wait_for("the report of the file", |_| {
        String::from_utf8_lossy(&cluster.try_dfs(&["fsck"]).stdout).contains("a disk has lost writes")
    });
    assert!(fs::read(cluster.mount_again_with("soft,timeo=3").0.join("file")).is_err());
    cluster.dev("start", &["cs2"]);
    assert_eq!(fs::read(cluster.mount_again().0.join("file")).unwrap(), b"new");
}

#[test]
fn only_an_operator_reverts_a_chunk_to_its_last_replica() {
    let cluster = cluster_with_a_truncated_pack("1");
    cluster.dev("start", &["cs1"]);
    let fresh = cluster.mount_again();
    let error = fs::read(fresh.0.join("file")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()));
    _ = cluster.dfs(&[
        "discard-damaged",
        &cluster.path("file").display().to_string(),
        "--from-stale",
        "cs1",
        "--yes",
    ]);
    assert_eq!(fs::read(fresh.0.join("file")).unwrap(), b"old");
}
