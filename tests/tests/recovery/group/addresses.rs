//! A chunk server remembers the members of the group.

#![allow(clippy::disallowed_methods, reason = "tests use plain file writes")]

use std::fs;

use super::*;

/// Starts the server `extra` with one configured master, and waits until it is ready.
fn start_server(cluster: &Cluster, master: &str) -> Daemon {
    let (first, second, ready) =
        (cluster.local("disk1"), cluster.local("disk2"), cluster.local("extra.addr"));
    sh(&cluster.local(""), "mkdir -p disk1 disk2; rm -f extra.addr");
    let args = [
        ["--master", master],
        ["--name", "extra"],
        ["--listen", "127.0.0.1:0"],
        ["--admin", "off"],
        ["--disk", utf8(&first)],
        ["--disk", utf8(&second)],
        ["--port-file", utf8(&ready)],
    ];
    let args: Vec<String> = args.concat().into_iter().map(str::to_owned).collect();
    let mut server = Daemon::new("extra", cluster.local("cluster/log/extra.log"));
    server.spawn(&Host::default(), &binaries().join("dfs-chunkserver"), &args).unwrap();
    server.wait_ready(|| ready.exists().then_some(())).unwrap();
    server
}

/// Waits until `file` lists all masters.
fn wait_until_saved(cluster: &Cluster, server: &mut Daemon, file: &Path) {
    let is_complete = |text: &String| MASTERS.iter().all(|master| text.contains(&cluster.addr_of(master)));
    server.wait_ready(|| fs::read_to_string(file).ok().filter(is_complete)).unwrap();
}

#[test]
fn server_joins_through_a_follower_and_restarts_when_that_is_dead() {
    let cluster = Cluster::group(3, &[]);
    let follower = cluster.followers().remove(0);
    let address = cluster.addr_of(&follower);
    let files = ["disk1", "disk2"].map(|disk| cluster.local(disk).join("masters.json"));
    let mut server = start_server(&cluster, &address);
    files.iter().for_each(|file| wait_until_saved(&cluster, &mut server, file));
    server.kill().unwrap();
    cluster.dev("kill", &[&follower]);

    // One intact copy is enough, and the other is repaired.
    fs::write(&files[0], "{ corrupt").unwrap();
    let mut server = start_server(&cluster, &address);
    cluster.wait_for("four servers", |status| status["servers_up"] == 4);
    wait_until_saved(&cluster, &mut server, &files[0]);
    assert!(cluster.log_of("extra").contains("ignoring masters.json"));
}

#[test]
fn server_runs_although_it_cannot_read_or_write_the_addresses() {
    let cluster = Cluster::group(3, &[]);
    let address = cluster.addr_of("master1");
    let mut server = start_server(&cluster, &address);
    for disk in ["disk1", "disk2"] {
        wait_until_saved(&cluster, &mut server, &cluster.local(disk).join("masters.json"));
    }
    server.kill().unwrap();
    sh(&cluster.local(""), "for file in disk?/masters.json; do rm $file; mkdir $file; done");
    let mut server = start_server(&cluster, &address);
    server.wait_ready(|| cluster.log_of("extra").contains("cannot save the masters").then_some(())).unwrap();
    cluster.wait_for("four servers", |status| status["servers_up"] == 4);
}

#[test]
fn offline_tools_accept_a_disk_with_saved_addresses() {
    let cluster = Cluster::group(3, &[]);
    populate(&cluster, "files");
    wait_for_mirrors(&cluster);
    each(&cluster, "stop", &["mount", "cs1", "cs2", "cs3"]);
    assert!(cluster.dir_of("cs1").join("disk/masters.json").is_file());
    let rebuilt = stdout(cluster.offline(&["rebuild-namespace"], &SERVERS, &[]));
    assert!(rebuilt.contains("10 files") && !rebuilt.contains("unfit"), "{rebuilt}");
    assert!(stdout(cluster.offline(&["recover", "--from-servers"], &SERVERS, &[])).contains("selected"));
}
