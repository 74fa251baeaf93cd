//! Explicit load thresholds and the demo, with real processes. `scripts/test-load.sh` covers `auto` under saturation.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use dfs_tests::cluster::{Cluster, binaries, refusal, sh};
use serde_json::Value;

/// Reads `bytes` up to 100 times a second until the explanation satisfies `is_done`.
fn read_until(
    cluster: &Cluster,
    path: &Path,
    bytes: usize,
    mut is_done: impl FnMut(&Value) -> bool,
) -> Value {
    let mut explained = Value::Null;
    for _ in 0..60 {
        let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path).unwrap();
        for read in 0..100 {
            // Alternating offsets defeat read-ahead.
            file.read_exact_at(&mut vec![0; bytes], (read % 2) << 21).unwrap();
            sleep(Duration::from_millis(10));
        }
        explained = cluster.json(&["chunk", "explain", path.to_str().unwrap()]);
        if is_done(&explained) {
            return explained;
        }
    }
    panic!("timed out: {explained:#}");
}

fn replicas(explained: &Value) -> usize {
    explained["replicas"].as_array().unwrap().len()
}

#[test]
fn thresholds_are_obeyed_in_their_own_unit() {
    let cluster = Cluster::up_on_empty_disk(&[]);
    let path = cluster.path("hot");
    File::create(&path).unwrap().write_all_at(&vec![1; 4 << 20], 0).unwrap();
    let shown = cluster.dfs(&["policy", "set", "--max-threshold", "0.5MB/s"]);
    assert!(shown.contains("0.5 MB/s per replica") && !shown.contains("100 %"), "{shown}");
    // Small reads exceed the threshold's cost for large ones, but not its byte rate.
    let mut rounds = 0..9;
    let cold = read_until(&cluster, &path, 4096, |_| rounds.next().is_none());
    assert!(
        cold["now"].as_str().unwrap().ends_with("does not exceed the max threshold of 0.5 MB/s"),
        "{cold}"
    );

    _ = cluster.dfs(&["policy", "set", "--max-threshold", "6req/s"]);
    let hot = read_until(&cluster, &path, 4096, |explained| replicas(explained) == 3);
    assert!(
        hot["past"].to_string().contains("req/s per replica is above the max threshold of 6 req/s"),
        "{hot}"
    );

    _ = cluster.dfs(&["policy", "set", "--max-threshold", "auto", "--min-threshold", "200req/s"]);
    let waiting = read_until(&cluster, &path, 4096, |explained| explained["lower_in_ms"].is_u64());
    assert!(waiting["now"].as_str().unwrap().contains("will be removed in 9m"), "{waiting}");
    _ = cluster.dfs(&["policy", "set", "--lower-after", "4"]);
    read_until(&cluster, &path, 4096, |explained| replicas(explained) == 2);
    assert!(
        refusal(&cluster.try_dfs(&["policy", "set", "--max-threshold", "fast"])).contains("such as 50MB/s")
    );
}

#[test]
fn finished_chunk_of_a_growing_file_is_raised_until_it_is_written() {
    let cluster = Cluster::up_on_empty_disk(&["--servers", "5"]);
    _ = cluster.dfs(&["policy", "set", "--max-threshold", "100kB/s"]);
    let path = cluster.path("log");
    let writer = File::create(&path).unwrap();
    writer.write_all_at(&vec![1; 4 << 20], 0).unwrap();
    let mut end = 64 << 20;
    read_until(&cluster, &path, 65_536, |explained| {
        end += writer.write_at(b"line\n", end).unwrap() as u64;
        replicas(explained) == 5
    });
    writer.write_all_at(b"changed", 0).unwrap();
    writer.sync_all().unwrap();
    read_until(&cluster, &path, 0, |explained| replicas(explained) == 2);
    assert_eq!(sh(&cluster.mount(), "dd if=log iflag=direct bs=7 count=1 status=none"), "changed");
}

#[test]
fn demo_shows_a_raise_and_restores_the_policy_however_it_ends() {
    let cluster = Cluster::up_on_empty_disk(&[]);
    let before =
        cluster.json(&["policy", "set", "--max-replicas", "1", "--max-threshold", "900req/s"])["set"].clone();
    let policy = || cluster.json(&["policy", "show"])["set"].clone();
    for (signal, is_restored) in [("INT", true), ("KILL", false)] {
        let mut command = Command::new(binaries().join("dfs"));
        command.args(["dev", "demo", "--dir"]).arg(cluster.local("cluster"));
        let mut demo = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(demo.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().starts_with("TIME")));
        sh(Path::new("/"), &format!("kill -{signal} {}", demo.id()));
        assert!(!demo.wait().unwrap().success());
        assert_eq!(policy() == before, is_restored, "{signal}");
    }
    let shown = cluster.dev("demo", &[]);
    assert!(shown.contains("now 3") && shown.contains("now 2"), "{shown}");
    assert_eq!(policy(), before);
    assert_eq!(fs::read_dir(cluster.mount()).unwrap().count(), 0);
}
