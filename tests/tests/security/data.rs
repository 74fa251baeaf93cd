//! File I/O in a secure cluster, through mounts and the library: the data path, exports and revocation.

mod exports;
mod relay;
mod revocation;

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dfs_client::fs::{ConnectOptions, Filesystem};
use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock::eventually;
use dfs_tests::rot::{self, BLOCK, DATA_AT};
use dfs_tests::stop::SetOnDrop;

fn master_of(cluster: &Cluster) -> String {
    cluster.master_addrs()
}

async fn connect(cluster: &Cluster, credential: &Path) -> dfs_client::fs::Result<Filesystem> {
    ConnectOptions::new().credential(credential).connect(&master_of(cluster)).await
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// Writes with one credential and reads with another, copies between servers, repairs a block and moves replicas.
fn exercise_data_path(cluster: &Cluster, options: &str) {
    let (file, credential) = (cluster.path("file"), cluster.join("second", &["--role", "client"]));
    let second = cluster.mount_again_with(&format!("{options},credential={}", credential.display()));
    rot::write_file(&file, 3);
    let data = fs::read(&file).unwrap();
    assert!(fs::read(second.0.join("file")).unwrap() == data);
    sh(&second.0, "cp file copy; sync copy");
    assert!(fs::read(cluster.path("copy")).unwrap() == data);

    runtime().block_on(relay::copy_between_servers(cluster, &credential, options != "tcp"));
    assert!(fs::read(cluster.path("relayed")).unwrap() == data[1..]);

    let held = rot::chunks_of(cluster, &file).remove(0);
    rot::flip(&rot::chunk_file(cluster, &held.holders[1], held.chunk), DATA_AT + 3 * BLOCK, 4).unwrap();
    _ = rot::scrub(cluster);
    eventually("the block is repaired", || {
        let bodies = rot::bodies(cluster, &held);
        bodies[0] == bodies[1]
    });
    _ = cluster.dfs(&["server", "drain", &held.holders[0], "--wait"]);
    assert!(!cluster.holders(&file).contains(&held.holders[0]));
    sh(&second.0, "dd if=file iflag=direct bs=1M status=none | cmp - copy");
}

#[test]
fn data_path_works_over_unix_sockets() {
    exercise_data_path(&Cluster::secure(&["--chunk-size", "1048576"]), "defaults");
}

#[test]
fn data_path_works_over_tcp() {
    exercise_data_path(&Cluster::secure(&["--chunk-size", "1048576", "--tcp"]), "tcp");
}

#[test]
fn encryption_is_switched_off_and_on_under_synced_writes() {
    let cluster = Cluster::secure(&["--chunk-size", "1048576", "--tcp"]);
    let (stop, written) = (AtomicBool::new(false), AtomicU64::new(0));
    let mut file = File::create(cluster.path("log")).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                file.write_all(&rot::block(written.load(Ordering::Relaxed))).unwrap();
                file.sync_data().unwrap();
                written.fetch_add(1, Ordering::Relaxed);
            }
        });
        let _stop = SetOnDrop(&stop);
        for setting in ["encrypt", "authenticate-only", "encrypt"] {
            _ = cluster.dfs(&["secure", "data-path", setting]);
            let goal = written.load(Ordering::Relaxed) + 20;
            eventually(setting, || writer.is_finished() || written.load(Ordering::Relaxed) >= goal);
        }
    });
    drop(file);
    let expected: Vec<u8> = (0..written.into_inner()).flat_map(rot::block).collect();
    let second = cluster.mount_again_with("tcp");
    assert!(fs::read(second.0.join("log")).unwrap() == expected);
    assert!(cluster.log_of("mount").contains("security settings"), "no connection was replaced");
}
