//! Only the chosen chunk servers hold metadata, and a disaster recovery finds them through any server.

use std::collections::BTreeSet;
use std::fs;

use dfs_proto::conn::Role;
use dfs_proto::control::ListLog;
use dfs_proto::status::Status;
use dfs_tests::cluster::{Cluster, sh};

use crate::protocol::{Peer, hello, message, wait_for};

const MASTERS: [&str; 3] = ["master1", "master2", "master3"];

/// Waits until two of the running servers have mirrored all records, the others hold none, and all list the two.
fn settled(cluster: &Cluster, running: &[&'static str]) -> Vec<&'static str> {
    let last = cluster.json(&["status"])["last_index"].as_u64();
    wait_for("two current mirrors and no other", || {
        let copies = cluster.json(&["status"])["copies"].as_array().unwrap().clone();
        let is_current = |server: &&str| {
            copies
                .iter()
                .any(|it| it["server"] == *server && it["is_current"] == true && it["index"].as_u64() >= last)
        };
        let chosen: Vec<&str> = running.iter().copied().filter(is_current).collect();
        let addresses: BTreeSet<String> =
            chosen.iter().map(|it| cluster.addr_of(it).trim().to_owned()).collect();
        let is_settled = |server: &&str| {
            let disk = cluster.dir_of(server).join("disk");
            let listed = fs::read_to_string(disk.join("log-mirrors.txt")).unwrap_or_default();
            let files = sh(&disk, "find . -path './master-copy/*' -type f || true");
            files.is_empty() != chosen.contains(server)
                && addresses == listed.lines().map(str::to_owned).collect()
        };
        (copies.len() == 2 && chosen.len() == 2 && running.iter().all(is_settled)).then_some(chosen)
    })
}

#[test]
fn only_chosen_servers_get_the_log_and_a_recovery_finds_them() {
    let options = "--servers 4 --replicas 2 -- master --log-mirrors 2 --lease-ms 3000 --repair-delay 5";
    let cluster = Cluster::production(&Vec::from_iter(options.split(' ')));
    let mut running = vec!["cs1", "cs2", "cs3", "cs4"];
    sh(&cluster.mount(), "mkdir d; seq 9999 >d/f; sync d/f");
    let _ = cluster.dfs(&["snapshot", "create", cluster.path("d").to_str().unwrap(), "first"]);
    let first = settled(&cluster, &running);
    for (master, server) in
        MASTERS.iter().flat_map(|master| running.iter().map(move |server| (master, server)))
    {
        let peer =
            Peer::dial(&cluster.addr_of(master), &hello(Role::ChunkServer, &cluster.credential_of(server)))
                .unwrap();
        let is_refused = peer.status(&message(&ListLog {})) == Status::Access;
        assert_eq!(is_refused, !first.contains(server), "{server} at {master}");
    }

    cluster.dev("kill", &[first[0]]);
    running.retain(|server| *server != first[0]);
    let leader = cluster.dev("kill", &["leader"]).trim().to_owned();
    cluster.dev("start", &[&leader]);
    sh(&cluster.mount(), "echo later >d/g; sync d/g");
    let second = settled(&cluster, &running);

    let ca = cluster.local("ca.key");
    fs::copy(cluster.dir_of("master1").join("security/ca.key"), &ca).unwrap();
    for master in MASTERS {
        cluster.dev("kill", &[master]);
        fs::remove_dir_all(cluster.dir_of(master)).unwrap();
    }
    // The named server holds no metadata, and one of the two that it lists is down.
    let other = [cluster.addr_of(running.iter().find(|server| !second.contains(server)).unwrap())];
    cluster.dev("kill", &[second[0]]);
    let dir = cluster.dir_of("master1");
    let args = ["--ca", ca.to_str().unwrap(), "--to", dir.to_str().unwrap()];
    let (output, warnings) = wait_for("the end of the leases", || {
        let output = cluster.query_servers(&["recover", "--from-servers"], &other, &args);
        let warnings = String::from_utf8_lossy(&output.stderr).into_owned();
        (!warnings.contains("has a master")).then_some((output, warnings))
    });
    assert!(output.status.success() && warnings.contains("log mirror skipped"), "{output:?}");
    cluster.dev("start", &["master1"]);
    cluster.wait_for("the hold", |status| status["hold"].is_string());
    let _ = cluster.dfs(&[
        "recover",
        "--accept-metadata-loss",
        &cluster.json(&["recover"])["last_index"].to_string(),
    ]);
    cluster.dev("start", &[second[0]]);
    assert_eq!(sh(&cluster.mount_again().0, "cat d/g; tail -1 d/.snapshots/first/f"), "later\n9999\n");
}
