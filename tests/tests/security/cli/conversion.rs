//! Groups of masters: one that is created secure, and one that is converted while it serves.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::Duration;

use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock::eventually;

use super::{arg, assert_refused, try_join};

#[test]
fn secure_group_survives_a_leader_kill_and_grows() {
    let cluster = Cluster::secure(&["--masters", "3", "--servers", "1", "--replicas", "1"]);
    sh(&cluster.mount(), "echo before > file; sync file");
    let (monitor, leader) = (cluster.token("monitor", &["--role", "monitor"]), cluster.leader());
    cluster.dev("kill", &[&leader]);
    cluster.wait_for_successor(&leader);
    assert_eq!(sh(&cluster.mount(), "echo after >> file; sync file; cat file"), "before\nafter\n");
    let credential = cluster.local("monitor.credential");
    assert!(try_join(&cluster, &monitor, &["--credential", arg(&credential)]).status.success());
    assert!(cluster.dfs_as(&credential, &["status"]).contains("secure (mutual TLS)"));
    cluster.dev("start", &[&leader]);

    cluster.dev("down", &[]);
    cluster.dev("up", &["--servers", "2"]);
    assert_eq!(cluster.json(&["status"])["servers_up"], 2);
    assert_eq!(sh(&cluster.mount(), "cat file"), "before\nafter\n");

    // A join that fails after it has used the token can be repeated.
    let (token, data) = (cluster.token("master", &["--role", "master"]), cluster.local("fourth"));
    let join = |data: &Path, address: &str| {
        try_join(&cluster, &token, &["--data", arg(data), "--advertise", address])
    };
    assert_refused(&join(&cluster.local("cluster"), "127.0.0.1:1"), &["not empty", "not used"]);
    assert_refused(&join(&data, &cluster.addr_of(&leader)), &["repeat this command"]);
    let joined = join(&data, "127.0.0.1:1");
    assert!(String::from_utf8_lossy(&joined.stdout).contains("as master 4"), "{joined:?}");
}

#[test]
fn group_is_converted_under_load_without_failed_io() {
    let cluster = Cluster::group(3, &["--servers", "2", "--tcp"]);
    let (mount, rounds) = (cluster.mount(), AtomicU32::new(0));
    std::thread::scope(|scope| {
        // A panic drops the sender too, which ends the load.
        let (_running, stop) = channel();
        let load = scope.spawn(|| load(&mount, &rounds, stop));
        let wait_for_io = || {
            let before = rounds.load(Ordering::Relaxed);
            while rounds.load(Ordering::Relaxed) < before + 2 {
                assert!(!load.is_finished(), "an I/O operation failed");
                std::thread::sleep(Duration::from_millis(10));
            }
        };
        wait_for_io();
        convert(&cluster, wait_for_io);
    });
    assert_eq!(cluster.json(&["status"])["security"]["mode"], "secure");
    assert_refused(&cluster.try_dfs_as("none", &["status"]), &["requires a credential"]);
}

/// Appends to one open file and creates others, and reads both back, until the sender is dropped.
#[expect(clippy::needless_pass_by_value, reason = "a receiver cannot be shared with a thread")]
fn load(mount: &Path, rounds: &AtomicU32, stop: Receiver<()>) {
    let (mut log, mut expected) = (File::create(mount.join("log")).unwrap(), String::new());
    while stop.try_recv() == Err(TryRecvError::Empty) {
        let round = rounds.load(Ordering::Relaxed);
        let (line, path) = (format!("{round}\n").repeat(100), mount.join(round.to_string()));
        for file in [&mut log, &mut File::create(&path).unwrap()] {
            file.write_all(line.as_bytes()).unwrap();
            file.sync_all().unwrap();
        }
        assert_eq!(fs::read_to_string(path).unwrap(), line);
        expected.push_str(&line);
        rounds.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(fs::read_to_string(mount.join("log")).unwrap(), expected);
}

fn convert(cluster: &Cluster, wait_for_io: impl Fn()) {
    let followers = cluster.followers();
    let begin_on_follower =
        cluster.try_dfs(&["secure", "begin", "--data", arg(&cluster.dir_of(&followers[0]))]);
    assert_refused(&begin_on_follower, &["not the leader", "dfs master hand-over"]);
    _ = cluster.dfs(&["secure", "begin"]);
    assert!(cluster.dfs(&["status"]).contains("mixed, which is not secure; yet to join: 2 of 3 masters"));
    assert_refused(&cluster.try_dfs(&["token", "create", "--role", "client"]), &["--role master"]);
    eventually("the followers' names", || {
        let finish = cluster.try_dfs(&["secure", "finish"]);
        followers.iter().all(|name| String::from_utf8_lossy(&finish.stderr).contains(name))
    });
    assert_refused(&cluster.try_dfs(&["master", "hand-over", &followers[0]]), &["has not joined"]);
    // A stop leaves only members without a credential. They lead until the first one is back.
    let first = cluster.leader();
    _ = cluster.dev("stop", &[&first]);
    wait_for_io();
    _ = cluster.dev("start", &[&first]);
    eventually("the joined master to lead", || cluster.try_dfs(&["token", "list"]).status.success());

    let join = |member: &str, role: &str, option: &str, path: &Path| {
        let joined = try_join(
            cluster,
            &cluster.token(member, &["--role", role]),
            &["--name", member, option, arg(path)],
        );
        assert!(joined.status.success(), "{joined:?}");
        wait_for_io();
    };
    for follower in &followers {
        join(follower, "master", "--data", &cluster.dir_of(follower));
    }
    join("cs1", "chunkserver", "--credential", &cluster.credential_of("cs1"));
    join("mount", "client", "--credential", &cluster.credential_of("mount"));
    let wait_until_left = |count: usize| {
        cluster.wait_for("the joined processes reconnect", |status| {
            status["security"]["plaintext_peers"].as_array().unwrap().len() == count
        });
        wait_for_io();
    };
    wait_until_left(1);
    assert_refused(&cluster.try_dfs(&["secure", "finish"]), &["chunk server cs2", "--force"]);
    join("cs2", "chunkserver", "--credential", &cluster.credential_of("cs2"));
    wait_until_left(0);
    assert!(cluster.dfs(&["secure", "finish"]).contains("is secure"));
    wait_for_io();
    _ = cluster.dfs(&["master", "hand-over"]);
    wait_for_io();
}
