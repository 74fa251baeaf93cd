//! A planned stop and restart of a server under a writing application: no write stalls, and nothing is re-replicated.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(
    clippy::disallowed_methods,
    reason = "real processes take real time, and programs write as they like"
)]

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dfs_tests::cluster::{Cluster, binaries, refusal};
use dfs_tests::stop::SetOnDrop;

const CHUNK: usize = 65_536;

/// Repeatedly appends to a file and syncs it. Counts the repetitions in `rounds`, and returns the longest one's time in
/// ms.
fn churn(path: &Path, stop: &AtomicBool, rounds: &AtomicU64) -> u128 {
    let mut file = fs::File::create(path).unwrap();
    let mut slowest = 0;
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        file.write_all(b"a line of a log\n").unwrap();
        file.sync_data().unwrap();
        slowest = slowest.max(began.elapsed().as_millis());
        rounds.fetch_add(1, Ordering::Relaxed);
    }
    slowest
}

#[test]
fn timed_restart_during_maintenance_causes_no_stall_or_re_replication() {
    let cluster = Cluster::up(&["--servers", "4", "--replicas", "3", "--chunk-size", "65536"]);
    for n in 0..20 {
        fs::write(cluster.path(&format!("f{n}")), vec![7_u8; 2 * CHUNK + n]).unwrap();
    }
    let path = cluster.path("busy");
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let slowest = std::thread::scope(|scope| {
        let application = scope.spawn(|| churn(&path, &stop, &rounds));
        let stopper = SetOnDrop(&stop);
        while rounds.load(Ordering::Relaxed) < 3 && !application.is_finished() {
            std::thread::yield_now();
        }
        // The primary of the file that is being written.
        let name = cluster.holders(&path)[0].clone();
        let text = cluster.dfs(&["server", "maintenance", &name, "--for", "10m"]);
        assert!(text.contains("it can be stopped now"), "{text}");
        assert!(cluster.dfs(&["status"]).contains(&format!("{name} (up), 9 min")));
        // Only the idle files count: the busy one continues without the server, at a time that the test cannot know.
        let replicas = |name: &str| {
            let show = |n| cluster.json(&["file", "show", cluster.path(&format!("f{n}")).to_str().unwrap()]);
            let chunks = (0..20).flat_map(|n| show(n)["chunks"].as_array().unwrap().clone());
            let members = chunks.flat_map(|chunk| chunk["members"].as_array().unwrap().clone());
            members.filter(|member| member["name"] == name).count()
        };
        let had = replicas(&name);
        assert!(had > 5, "{had}");
        // The server stays down for longer than a lease.
        cluster.dev("kill", &[&name]);
        std::thread::sleep(Duration::from_secs(8));
        assert_eq!(replicas(&name), had, "its replicas are kept");
        assert!(cluster.dfs(&["server", "list"]).contains("down, maintenance for 9 min"));
        cluster.dev("start", &[&name]);
        cluster.wait_for("the server is back", |status| status["servers_up"] == 4);
        let text = cluster.dfs(&["server", "maintenance", &name, "--end"]);
        assert!(text.contains("no longer in maintenance"), "{text}");
        cluster.wait_for("all as it was", |status| status["chunks_below_goal"] == 0);
        drop(stopper);
        application.join().unwrap()
    });
    // A wait for the lease takes at least 5 s.
    assert!(slowest < 4_500, "a write waited {slowest} ms for a lease");
    assert!(!cluster.dfs(&["fsck"]).is_empty());
}

#[test]
fn maintenance_of_the_only_replicas_server_needs_force() {
    let cluster = Cluster::up(&["--servers", "3", "--replicas", "1", "--chunk-size", "65536"]);
    let path = cluster.path("f");
    fs::write(&path, b"x").unwrap();
    let name = cluster.holders(&path)[0].clone();
    let mut order = Command::new(binaries().join("dfs"));
    order.args(["server", "maintenance", &name]).env("DFS_MASTER", cluster.dev("addr", &[]).trim());
    let message = refusal(&order.output().unwrap());
    assert!(message.contains("holds the only available replica"), "{message}");
    let text = cluster.dfs(&["server", "maintenance", &name, "--force"]);
    assert!(text.contains("will be unreadable while the server is down"), "{text}");
}
