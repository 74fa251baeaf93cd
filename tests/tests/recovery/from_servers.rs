//! Recovery from the loss of all masters, with real processes. The log mirrors on the chunk servers restore the exact
//! namespace, including empty files, links, modes and attributes. A mirror that lacks the last records puts the master
//! on hold, until the operator accepts the loss.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use dfs_tests::cluster::{Cluster, binaries, refusal, sh};
use dfs_tests::real::clock;
use serde_json::Value;

use crate::corrupt_files;

const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];

/// Everything that an application can observe about a path.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Entry {
    mode: u32,
    owner: (u32, u32),
    links: u64,
    ino: u64,
    size: u64,
    mtime_ns: i64,
    content: Vec<u8>,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// Returns the `user.` attributes of a path. Users cannot set them on a symbolic link.
fn xattrs(path: &Path) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut names = vec![0; 4096];
    let n = rustix::fs::llistxattr(path, &mut names[..]).unwrap_or(0);
    let names = names[..n].split(|byte| *byte == 0).filter(|name| name.starts_with(b"user."));
    let value = |name: &[u8]| {
        let mut value = vec![0; 4096];
        let n = rustix::fs::lgetxattr(path, name, &mut value[..]).unwrap();
        value.truncate(n);
        (name.to_vec(), value)
    };
    names.map(value).collect()
}

fn set_xattr(path: &Path, name: &str, value: &str) {
    rustix::fs::setxattr(path, name, value.as_bytes(), rustix::fs::XattrFlags::empty()).unwrap();
}

/// Describes every path below the mount.
fn tree(cluster: &Cluster) -> BTreeMap<PathBuf, Entry> {
    fn walk(root: &Path, dir: &Path, into: &mut BTreeMap<PathBuf, Entry>) {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            let meta = fs::symlink_metadata(&path).unwrap();
            let content = if meta.is_file() {
                fs::read(&path).unwrap()
            } else if meta.is_symlink() {
                fs::read_link(&path).unwrap().into_os_string().into_encoded_bytes()
            } else {
                Vec::new()
            };
            let described = Entry {
                mode: meta.mode(),
                owner: (meta.uid(), meta.gid()),
                links: meta.nlink(),
                ino: meta.ino(),
                size: meta.size(),
                mtime_ns: meta.mtime() * 1_000_000_000 + meta.mtime_nsec(),
                content,
                xattrs: xattrs(&path),
            };
            into.insert(path.strip_prefix(root).unwrap().to_path_buf(), described);
            if meta.is_dir() {
                walk(root, &path, into);
            }
        }
    }
    let mut tree = BTreeMap::new();
    walk(&cluster.mount(), &cluster.mount(), &mut tree);
    tree
}

fn write(cluster: &Cluster, name: &str, content: &[u8]) {
    let mut file = fs::File::create(cluster.path(name)).unwrap();
    file.write_all(content).unwrap();
    file.sync_all().unwrap();
}

/// Creates entries of every kind in a directory for this `round`.
fn populate(cluster: &Cluster, round: u32) {
    let at = |name: &str| cluster.path(&format!("r{round}/{name}"));
    fs::create_dir_all(at("deep/er")).unwrap();
    fs::create_dir(at("empty-dir")).unwrap();
    for n in 0..20 {
        fs::File::create(at(&format!("deep/empty{n}"))).unwrap();
    }
    write(cluster, &format!("r{round}/data"), &vec![u8::try_from(round).unwrap() + 1; 200_000]);
    fs::hard_link(at("data"), at("deep/other-name")).unwrap();
    symlink("../data", at("deep/er/link")).unwrap();
    fs::rename(at("deep/empty0"), at("renamed")).unwrap();
    fs::remove_file(at("deep/empty1")).unwrap();
    set_xattr(&at("data"), "user.colour", "blue");
    set_xattr(&at("empty-dir"), "user.of-dir", "yes");
    let script = "chmod 2751 deep/er; chmod 4711 renamed; chown 12:34 deep/empty2; mkfifo pipe";
    sh(&cluster.path(&format!("r{round}")), script);
}

/// Returns whether all three servers are up, and report up-to-date mirrors of this generation's log.
fn mirrors_up_to_date(status: &Value) -> bool {
    let copies = status["copies"].as_array().unwrap();
    status["servers_up"] == 3
        && copies.len() == 3
        && copies.iter().all(|copy| copy["behind"] == 0 && copy["index"].as_u64().unwrap() > 0)
}

/// Waits until the mirrors have the whole log. An idle client still adds a record when it returns its directory grants, up to 1.25 s
/// after its last change.
fn wait_for_complete_mirrors(cluster: &Cluster) {
    let mut status = cluster.json(&["status"]);
    for _ in 0..40 {
        std::thread::sleep(Duration::from_millis(1500));
        let earlier = std::mem::replace(&mut status, cluster.json(&["status"]));
        let is_complete = |copy: &Value| copy["index"] == status["last_index"];
        if status["last_index"] == earlier["last_index"]
            && mirrors_up_to_date(&status)
            && status["copies"].as_array().unwrap().iter().all(is_complete)
        {
            return;
        }
    }
    panic!("the log keeps growing, or a mirror stays behind: {status}");
}

fn recover(cluster: &Cluster, servers: &[&str], args: &[&str]) -> Output {
    cluster.offline(&["recover", "--from-servers"], servers, args)
}

fn report(output: &Output) -> Value {
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

fn start(cluster: &Cluster, members: &[&str]) {
    members.iter().for_each(|member| drop(cluster.dev("start", &[member])));
}

fn stop(cluster: &Cluster, members: &[&str]) {
    members.iter().for_each(|member| drop(cluster.dev("stop", &[member])));
}

fn kill(cluster: &Cluster, members: &[&str]) {
    members.iter().for_each(|member| drop(cluster.dev("kill", &[member])));
}

fn assert_clean(cluster: &Cluster) {
    cluster.wait_for("nothing to recover", |status| status["chunks_recovering"] == 0);
    assert!(cluster.dfs(&["fsck"]).contains("clean"));
}

#[test]
fn lost_master_is_recovered_exactly_from_log_mirrors() {
    let cluster = Cluster::up(&["--chunk-size", "65536", "--", "master", "--snapshot-records", "40"]);
    for round in 0..6 {
        populate(&cluster, round);
    }
    // The last records are recovered from the log, not from a checkpoint.
    cluster.wait_for("two snapshots", |status| status["snapshot_index"].as_u64().unwrap() > 80);
    let before = tree(&cluster);
    assert!(refusal(&recover(&cluster, &SERVERS, &[])).contains("another process uses this disk"));
    wait_for_complete_mirrors(&cluster);
    kill(&cluster, &["master"]);
    fs::remove_dir_all(cluster.master_dir()).unwrap();
    kill(&cluster, &["mount", "cs1", "cs2", "cs3"]);

    let inspection = report(&recover(&cluster, &SERVERS, &["--json"]));
    assert_eq!(inspection["copies"].as_array().unwrap().len(), 3, "{inspection}");
    for copy in inspection["copies"].as_array().unwrap() {
        assert!(copy["usable"]["snapshot"].as_u64().unwrap() > 0, "{inspection}");
    }
    assert_eq!(inspection["missing"], 0, "{inspection}");
    assert!(!cluster.master_dir().exists(), "an inspection writes nothing");
    // With the best mirror corrupt, another one serves as well.
    let best = PathBuf::from(inspection["best"].as_str().unwrap());
    // The checkpoints too, because a recovery may need only the last few log records.
    corrupt_files(&best, &["log", "snapshot"]);
    let to = cluster.master_dir().display().to_string();
    let recovered = recover(&cluster, &SERVERS, &["--to", &to]);
    let screen = String::from_utf8(recovered.stdout.clone()).unwrap();
    assert!(recovered.status.success() && screen.contains("unusable: "), "{recovered:?}");
    assert!(screen.contains("none of these servers has seen a later record"), "{screen}");
    assert!(refusal(&recover(&cluster, &SERVERS, &["--to", &to])).contains("not empty"));

    start(&cluster, &["master", "cs1", "cs2", "cs3", "mount"]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());
    assert_eq!(tree(&cluster), before);
    assert_clean(&cluster);
    // The mirrors follow the new master. The server with the corrupt mirror starts another.
    populate(&cluster, 6);
    cluster.wait_for("current mirrors", mirrors_up_to_date);
    let after = tree(&cluster);
    kill(&cluster, &["mount", "cs1", "cs2", "cs3", "master"]);
    start(&cluster, &["master", "cs1", "cs2", "cs3", "mount"]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());
    assert_eq!(tree(&cluster), after);
}

#[test]
fn mirror_that_a_power_cut_tore_restores_the_records_before_the_tear() {
    let cluster = Cluster::up(&[]);
    populate(&cluster, 0);
    let before = tree(&cluster);
    wait_for_complete_mirrors(&cluster);
    let segment = |server: &str| {
        let log = cluster.local("cluster").join(server).join("disk/master-copy/a/log");
        fs::read_dir(log).unwrap().map(|entry| entry.unwrap().path()).max().unwrap()
    };
    let end = fs::metadata(segment("cs1")).unwrap().len();
    // Each sync lets a later record prove the earlier ones durable.
    sh(&cluster.mount(), "for n in $(seq 30); do mkdir later$n; sync later$n; done");
    wait_for_complete_mirrors(&cluster);
    kill(&cluster, &["master", "mount", "cs1", "cs2", "cs3"]);
    fs::remove_dir_all(cluster.master_dir()).unwrap();
    let file = fs::OpenOptions::new().write(true).open(segment("cs1")).unwrap();
    file.write_all_at(&[0; 512], end).unwrap();

    let to = cluster.master_dir().display().to_string();
    let recovered = recover(&cluster, &["cs1"], &["--to", &to]);
    assert!(recovered.status.success(), "{recovered:?}");
    start(&cluster, &["master"]);
    let dir = cluster.local("cluster").display().to_string();
    let spawn =
        |server| Command::new(binaries().join("dfs")).args(["dev", "start", "--dir", &dir, server]).spawn();
    let waiting = SERVERS.map(|server| spawn(server).unwrap());
    // Servers that have recorded a later index cause a hold.
    cluster.wait_for("three servers", |status| {
        if status["hold"].is_string() {
            let last = cluster.json(&["recover"])["last_index"].to_string();
            _ = cluster.dfs(&["recover", "--accept-metadata-loss", &last]);
        }
        status["servers_up"] == 3 && status["hold"].is_null()
    });
    waiting.into_iter().for_each(|mut child| assert!(child.wait().unwrap().success()));
    start(&cluster, &["mount"]);
    assert_eq!(tree(&cluster), before);
}

#[test]
fn outdated_mirror_causes_a_hold_until_the_loss_is_accepted() {
    let cluster = Cluster::up(&["--chunk-size", "65536", "--", "master", "--close-after", "1"]);
    populate(&cluster, 0);
    // Chunks that are not finalized when a server dies are recovered to a version that its mirror does not know.
    cluster.wait_for("current mirrors and finalized chunks", |status| {
        mirrors_up_to_date(status) && status["chunks_open"] == 0 && status["chunks"].as_u64().unwrap() > 0
    });
    // One server's mirror stops here. The others receive more records, and their mirrors are lost with the master.
    kill(&cluster, &["cs3"]);
    let before = tree(&cluster);
    let known = cluster.json(&["status"])["last_index"].as_u64().unwrap();
    populate(&cluster, 1);
    cluster.wait_for("the other mirrors advance", |status| {
        let ahead = |copy: &&Value| copy["index"].as_u64().unwrap() > known && copy["behind"] == 0;
        status["copies"].as_array().unwrap().iter().filter(ahead).count() == 2
    });
    // A clean stop persists the latest index that a server has seen. A kill could lose the last few seconds of it.
    stop(&cluster, &["mount", "cs1", "cs2"]);
    kill(&cluster, &["master"]);
    fs::remove_dir_all(cluster.master_dir()).unwrap();
    for server in ["cs1", "cs2"] {
        fs::remove_dir_all(cluster.local("cluster").join(server).join("disk/master-copy")).unwrap();
    }
    let to = cluster.master_dir().display().to_string();
    let lacking = report(&recover(&cluster, &SERVERS, &["--json"]));
    assert!(lacking["missing"].as_u64().unwrap() > 20, "{lacking}");
    let recovered = recover(&cluster, &SERVERS, &["--to", &to]);
    let screen = String::from_utf8(recovered.stdout.clone()).unwrap();
    assert!(recovered.status.success() && screen.contains("will be on hold"), "{recovered:?}");

    start(&cluster, &["master"]);
    // Servers that have seen later records are refused until the operator decides, so their start blocks.
    let dir = cluster.local("cluster").display().to_string();
    let dfs = binaries().join("dfs");
    let waiting: Vec<_> = SERVERS
        .iter()
        .map(|server| Command::new(&dfs).args(["dev", "start", "--dir", &dir, server]).spawn().unwrap())
        .collect();
    cluster.wait_for("on hold", |status| status["hold"].is_string());
    let last = cluster.json(&["recover"])["last_index"].as_u64().unwrap();
    let _ = cluster.dfs(&["recover", "--accept-metadata-loss", &last.to_string()]);
    waiting.into_iter().for_each(|mut child| assert!(child.wait().unwrap().success()));
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());
    start(&cluster, &["mount"]);
    assert_eq!(tree(&cluster), before);
    assert_eq!(cluster.json(&["status"])["generation"], 2);
    // The mirrors now belong to the new generation. The server's old mirror is set aside, not deleted.
    populate(&cluster, 2);
    cluster.wait_for("current mirrors", mirrors_up_to_date);
    kill(&cluster, &["mount", "master", "cs1", "cs2", "cs3"]);
    let both = report(&recover(&cluster, &["cs3"], &["--json"]));
    let generations: Vec<&Value> =
        both["copies"].as_array().unwrap().iter().map(|copy| &copy["generation"]).collect();
    assert_eq!(generations, [1, 2], "{both}");
    assert!(both["best"].as_str().unwrap().ends_with("/b"), "{both}");
    let old = report(&recover(&cluster, &["cs3"], &["--json", "--generation", "1"]));
    assert!(old["best"].as_str().unwrap().ends_with("/a") && old["missing"].is_null(), "{old}");
    start(&cluster, &["master", "cs1", "cs2", "cs3", "mount"]);
}

#[test]
fn running_servers_without_a_master_serve_their_mirrors() {
    let cluster = Cluster::up(&["--chunk-size", "65536", "--", "master", "--snapshot-records", "40"]);
    for round in 0..3 {
        populate(&cluster, round);
    }
    cluster.wait_for("current mirrors with a checkpoint", |status| {
        mirrors_up_to_date(status) && status["snapshot_index"].as_u64().unwrap() > 0
    });
    let before = tree(&cluster);
    let addrs = cluster.server_addrs();
    let query =
        |addrs: &[String], args: &[&str]| cluster.query_servers(&["recover", "--from-servers"], addrs, args);
    let scratch = cluster.local("scratch");
    fs::create_dir(&scratch).unwrap();
    let scratch_arg = scratch.display().to_string();
    let message = refusal(&query(&addrs, &["--scratch", &scratch_arg]));
    assert!(message.contains("has a master"), "{message}");
    wait_for_complete_mirrors(&cluster);
    kill(&cluster, &["mount", "master"]);
    fs::remove_dir_all(cluster.master_dir()).unwrap();
    // The servers report that they have a master until their leases expire.
    let inspection = report(&clock::retry(Duration::from_secs(15), "the leases expire", || {
        let output = query(&addrs, &["--json", "--scratch", &scratch_arg]);
        if output.status.success() { Ok(output) } else { Err(output) }
    }));
    assert_eq!(inspection["copies"].as_array().unwrap().len(), 3, "{inspection}");
    assert_eq!(inspection["missing"], 0, "{inspection}");
    let with_unreachable = [addrs.clone(), vec!["127.0.0.1:9".to_owned()]].concat();
    let to = cluster.master_dir().display().to_string();
    let message = refusal(&query(&with_unreachable, &["--to", &to]));
    assert!(message.contains("127.0.0.1:9") && message.contains("omit this server"), "{message}");
    assert!(!cluster.master_dir().exists(), "nothing was to be written");
    let recovered = query(&addrs, &["--to", &to, "--scratch", &scratch_arg]);
    assert!(recovered.status.success(), "{recovered:?}");
    assert_eq!(fs::read_dir(&scratch).unwrap().count(), 0, "the fetched mirrors are removed");
    // The servers have kept running throughout.
    start(&cluster, &["master", "mount"]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3 && status["hold"].is_null());
    assert_eq!(tree(&cluster), before);
    assert_clean(&cluster);
}
