//! Data loss with real processes: `dfs fsck` finds inconsistencies, `dfs damaged` lists the lost bytes, and `dfs
//! repair-file` makes the file readable after a confirmation.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use dfs_tests::cluster::{Cluster, binaries, sh};
use dfs_tests::real::clock;
use dfs_tests::rot::{self, packs::packed_on};
use serde_json::Value;

const CHUNK: usize = 65_536;
const BLOCK: usize = 4096;
const WAIT_LIMIT: Duration = Duration::from_secs(30);

/// Runs `dfs ARGS` with `input` on its standard input. Returns its exit code and output.
fn dfs(cluster: &Cluster, args: &[&str], input: &str) -> (i32, String) {
    let master = cluster.dev("addr", &[]);
    let mut run = Command::new(binaries().join("dfs"));
    run.args(args).env("DFS_MASTER", master.trim());
    run.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = run.spawn().unwrap();
    // A command that does not prompt may have exited already.
    let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

/// Returns bytes that depend on their offset.
fn bytes(len: usize) -> Vec<u8> {
    (0..len).map(|at| u8::try_from(at / 7 % 251 + 1).unwrap()).collect()
}

fn write(path: &Path, bytes: &[u8]) {
    let mut file = fs::File::create(path).unwrap();
    file.write_all(bytes).unwrap();
    file.sync_all().unwrap();
}

/// Restarts the client to drop its caches.
fn remount(cluster: &Cluster) {
    cluster.dev("stop", &["mount"]);
    cluster.dev("start", &["mount"]);
}

/// Replaces the servers' disks with empty ones, and restarts the mount to drop its caches.
fn wipe(cluster: &Cluster, servers: &[&str]) {
    cluster.dev("stop", &["mount"]);
    // Repair starts as soon as the first server returns, and would copy from any that is still running.
    for server in servers {
        cluster.dev("kill", &[server]);
    }
    for server in servers {
        sh(&cluster.local(""), &format!("rm -r cluster/{server}/disk"));
        cluster.dev("start", &[server]);
    }
    cluster.dev("start", &["mount"]);
}

/// Returns the names of each chunk's members.
fn members(cluster: &Cluster, path: &Path) -> Vec<Vec<String>> {
    let info = cluster.json(&["file", "info", &path.display().to_string()]);
    let names = |chunk: &Value| {
        let members = chunk["members"].as_array().unwrap();
        members.iter().map(|member| member["name"].as_str().unwrap().to_owned()).collect()
    };
    info["chunks"].as_array().unwrap().iter().map(names).collect()
}

fn damaged(cluster: &Cluster, args: &[&str]) -> (i32, Vec<Value>) {
    let all: Vec<&str> = ["--json", "damaged"].into_iter().chain(args.iter().copied()).collect();
    let (code, text) = dfs(cluster, &all, "");
    (code, serde_json::from_str(&text).unwrap_or_else(|_| panic!("{text}")))
}

/// Waits until `ready` accepts the list from `dfs damaged`.
#[track_caller]
fn until_damaged(cluster: &Cluster, what: &str, ready: impl Fn(&[Value]) -> bool) -> Vec<Value> {
    clock::retry(WAIT_LIMIT, what, || {
        let found = damaged(cluster, &[]).1;
        if ready(&found) { Ok(found) } else { Err(found) }
    })
}

/// Waits until fsck has no findings. It may be unable to check servers that were replaced.
#[track_caller]
fn until_repaired(cluster: &Cluster) {
    clock::retry(WAIT_LIMIT, "fsck has no findings", || match dfs(cluster, &["fsck"], "") {
        (1, findings) => Err(findings),
        _ => Ok(()),
    });
}

/// Reads a range, and asserts that the read does not hang.
#[expect(clippy::disallowed_methods, reason = "a test measures real time")]
fn read_at(path: &Path, at: usize, len: usize) -> std::io::Result<Vec<u8>> {
    let began = Instant::now();
    let mut buf = vec![0; len];
    let read = fs::File::open(path).and_then(|file| file.read_exact_at(&mut buf, at as u64));
    assert!(began.elapsed() < Duration::from_secs(30), "it hung for {:?}", began.elapsed());
    read.map(|()| buf)
}

/// Returns the first line of a daemon's log that contains all these words.
fn line_with(cluster: &Cluster, daemon: &str, words: &[&str]) -> String {
    let log = fs::read_to_string(cluster.local("cluster/log").join(format!("{daemon}.log"))).unwrap();
    let line = log.lines().find(|line| words.iter().all(|word| line.contains(word)));
    line.unwrap_or_else(|| panic!("no line with {words:?} in\n{log}")).to_owned()
}

/// Returns a chunk's id as the commands print it.
fn chunk_name(info: &Value, index: usize) -> String {
    info["chunks"][index]["chunk"].as_str().unwrap().to_owned()
}

/// Returns the path of a replica's file.
fn replica(cluster: &Cluster, server: &str, chunk: &str) -> PathBuf {
    let low = &chunk[chunk.len() - 2..];
    cluster.local("cluster").join(server).join(format!("disk/chunks/{low}/{chunk}.chunk"))
}

#[test]
fn lost_chunks_are_listed_and_discarded_only_after_confirmation() {
    let cluster = Cluster::up(&[
        "--servers",
        "4",
        "--replicas",
        "2",
        "--chunk-size",
        "65536",
        "-o",
        "soft,timeo=30",
        "--",
        "master",
        "--lease-ms",
        "2000",
    ]);
    let path = cluster.path("precious");
    let name = path.display().to_string();
    let content = bytes(8 * CHUNK - 1000);
    write(&path, &content);
    assert_eq!(
        dfs(&cluster, &["damaged"], ""),
        (0, "no damage: every chunk has a good replica\n".to_owned())
    );
    let (code, text) = dfs(&cluster, &["repair-file", &name], "");
    assert!(code == 0 && text.contains("nothing to discard"), "{text}");
    let holders = members(&cluster, &path);
    let (a, b) = (holders[0][0].clone(), holders[0][1].clone());
    let is_lost = |chunk: &Vec<String>| chunk.iter().all(|name| *name == a || *name == b);
    let lost: Vec<usize> = (0..holders.len()).filter(|at| is_lost(&holders[*at])).collect();
    wipe(&cluster, &[&a, &b]);
    let found = until_damaged(&cluster, &format!("chunks {lost:?} of {holders:?} are lost"), |found| {
        found.len() == 1 && found[0]["damage"].as_array().unwrap().len() == lost.len()
    });
    assert_eq!((&found[0]["path"], &found[0]["size"]), (&"/precious".into(), &content.len().into()));
    for (damage, index) in found[0]["damage"].as_array().unwrap().iter().zip(&lost) {
        let (from, to) = (index * CHUNK, ((index + 1) * CHUNK).min(content.len()));
        assert_eq!(damage["ranges"], serde_json::json!([{ "from": from, "to": to }]), "{damage}");
    }
    assert_eq!(damaged(&cluster, &[&name]).0, 1);
    // Reading a lost chunk fails promptly, and the other chunks are intact.
    read_at(&path, 10, 100).unwrap_err();
    for index in (0..holders.len()).filter(|index| !lost.contains(index)) {
        let (from, to) = (index * CHUNK, ((index + 1) * CHUNK).min(content.len()));
        assert!(read_at(&path, from, to - from).unwrap() == content[from..to], "chunk {index}");
    }
    // Only the file's exact name confirms the repair.
    for input in ["", "y\n", "Precious\n"] {
        let (code, text) = dfs(&cluster, &["repair-file", &name], input);
        assert!(code == 1 && text.contains("nothing was changed"), "{input:?}: {text}");
        assert!(text.contains("--yes"), "{input:?}: {text}");
    }
    assert_eq!(damaged(&cluster, &[&name]).0, 1);
    let (code, text) = dfs(&cluster, &["repair-file", &name], "precious\n");
    assert!(code == 0 && text.contains("bytes 0-65535") && text.contains("can be read again"), "{text}");
    assert_eq!(damaged(&cluster, &[]), (0, Vec::new()));
    let mut expected = content;
    for index in &lost {
        let to = ((index + 1) * CHUNK).min(expected.len());
        expected[index * CHUNK..to].fill(0);
    }
    assert!(read_at(&path, 0, expected.len()).unwrap() == expected);
    // The repaired file is writable.
    let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(b"once more", 5).unwrap();
    file.sync_all().unwrap();
    drop(file);
    expected[5..14].copy_from_slice(b"once more");
    remount(&cluster);
    assert!(read_at(&path, 0, expected.len()).unwrap() == expected);
    // The replaced servers had replicas, which fsck cannot check.
    until_repaired(&cluster);
}

#[test]
fn corruption_of_the_only_replica_loses_only_the_corrupt_blocks() {
    let cluster =
        Cluster::up(&["--servers", "2", "--replicas", "1", "--chunk-size", "65536", "-o", "soft,timeo=30"]);
    let path = cluster.path("rotten");
    let name = path.display().to_string();
    let content = bytes(2 * CHUNK);
    write(&path, &content);
    let info = cluster.json(&["file", "info", &name]);
    let chunk = chunk_name(&info, 1);
    let holder = members(&cluster, &path)[1][0].clone();
    cluster.dev("stop", &["mount"]);
    let packed = &packed_on(&cluster, &holder)[&u64::from_str_radix(&chunk, 16).unwrap()];
    for block in [5, 6, 9] {
        rot::flip(&packed.data_file, packed.data_at + block * rot::BLOCK + 17, 2).unwrap();
    }
    cluster.dev("start", &["mount"]);
    read_at(&path, CHUNK + 5 * BLOCK, BLOCK).unwrap_err();
    // The client logs the failed call and the server logs its cause, with the same request id.
    let client_line = line_with(&cluster, "mount", &["system call failed", "op=read", "pid=", " ino="]);
    let request = client_line.split(' ').find(|word| word.starts_with("request=")).unwrap();
    line_with(
        &cluster,
        &holder,
        &["does not match its checksum", &format!("chunk={chunk} block=5"), request],
    );
    let found = until_damaged(&cluster, "the corruption is reported", |found| !found.is_empty());
    let from = CHUNK + 5 * BLOCK;
    let first = &found[0]["damage"][0]["ranges"][0];
    assert_eq!(first["from"], from, "{found:?}");
    // The repair checks the whole file, and reports all three blocks.
    let (code, text) = dfs(&cluster, &["repair-file", "--yes", &name], "");
    let ranges =
        format!("bytes {from}-{}, {}-{}", from + 2 * BLOCK - 1, from + 4 * BLOCK, from + 5 * BLOCK - 1);
    assert!(code == 0 && text.contains(&ranges), "{text}");
    let mut expected = content;
    for block in [5, 6, 9] {
        expected[CHUNK + block * BLOCK..CHUNK + (block + 1) * BLOCK].fill(0);
    }
    assert!(read_at(&path, 0, expected.len()).unwrap() == expected);
    assert_eq!(damaged(&cluster, &[]), (0, Vec::new()));
}

#[test]
fn fsck_summarizes_chunks_below_their_goal() {
    let cluster = Cluster::up(&["--chunk-size", "65536", "--servers", "3", "--replicas", "3"]);
    cluster.dev("stop", &["cs1"]);
    cluster.wait_for("two servers", |status| status["servers_up"] == 2);
    write(&cluster.path("file"), &bytes(8 * CHUNK));
    let (code, text) = dfs(&cluster, &["fsck"], "");
    assert!(
        code == 1 && text.contains("and 3 more chunks") && text.contains("8 of them chunks below"),
        "{text}"
    );
}

#[test]
fn fsck_finds_a_missing_replica_file_and_changes_nothing() {
    // Too large for packs.
    let cluster = Cluster::up(&["--chunk-size", "131072"]);
    let path = cluster.path("file");
    sh(&cluster.mount(), "mkdir -p a/b && ln -s a/b link && touch a/one && ln a/one a/two");
    write(&path, &bytes(10 * CHUNK));
    let (code, text) = dfs(&cluster, &["fsck", "--verbose"], "");
    assert!(code == 0 && text.contains("clean: ") && text.contains("10 replicas"), "{code}: {text}");
    let info = cluster.json(&["file", "info", &path.display().to_string()]);
    let chunk = chunk_name(&info, 2);
    let holder = members(&cluster, &path)[2][1].clone();
    let moved = cluster.local("kept");
    fs::rename(replica(&cluster, &holder, &chunk), &moved).unwrap();
    let (code, text) = dfs(&cluster, &["fsck"], "");
    let line = text.lines().find(|line| line.contains(&chunk)).unwrap_or_else(|| panic!("{text}"));
    assert!(code == 1 && line.starts_with("replica: ") && line.contains("gone from the disk"), "{text}");
    let (code, text) = dfs(&cluster, &["--json", "fsck"], "");
    let report: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((code, report["found"].as_array().unwrap().len()), (1, 1), "{report}");
    fs::rename(&moved, replica(&cluster, &holder, &chunk)).unwrap();
    assert_eq!(dfs(&cluster, &["fsck"], "").0, 0);
    // The offline check reads the master's log, which is locked while the master runs.
    let data = cluster.local("cluster/master").display().to_string();
    let (code, text) = dfs(&cluster, &["fsck", "--master-dir", &data], "");
    assert!(code == 2 && text.contains("process"), "{code}: {text}");
    cluster.dev("stop", &["mount"]);
    cluster.dev("kill", &["master"]);
    let sums = "find . -type f ! -name .lock | sort | xargs sha256sum";
    let before = sh(Path::new(&data), sums);
    let (code, text) = dfs(&cluster, &["fsck", "--master-dir", &data], "");
    assert!(code == 0 && text.contains("clean: "), "{code}: {text}");
    assert_eq!(sh(Path::new(&data), sums), before);
    let (code, text) = dfs(&cluster, &["fsck", "--master-dir", "/nowhere"], "");
    assert!(code == 2 && text.contains("is not a master data directory"), "{code}: {text}");
    // An unreachable master must not be reported as a clean cluster.
    assert_eq!(dfs(&cluster, &["fsck"], "").0, 2);
}
