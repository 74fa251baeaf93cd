//! Disaster recovery for groups of masters, with real processes, default settings and the commands of the manual.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod addresses;
mod majority;
mod mirrors;
mod restore;

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output};

use dfs_tests::cluster::{Cluster, binaries, is_healthy, sh};
use dfs_tests::real::daemon::{Daemon, Host};
use serde_json::Value;

const MASTERS: [&str; 3] = ["master1", "master2", "master3"];
const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];

/// Creates the directory `name` with files, links and modes, and syncs it.
fn populate(cluster: &Cluster, name: &str) {
    let files = "for n in $(seq 10); do seq $((n * 999)) >f$n; done";
    sh(
        &cluster.mount(),
        &format!("mkdir {name}; cd {name}; {files}; ln -s f1 link; chmod 751 f2; sync f* ."),
    );
}

/// Returns the names, modes, link targets and checksums of all files.
fn tree(cluster: &Cluster) -> String {
    let names = "find . -printf '%p %m %n %l\\n' | sort";
    sh(&cluster.mount(), &format!("{names}; find . -type f -print0 | sort -z | xargs -0 cksum"))
}

fn utf8(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn dfs_master(args: &[&str]) -> Output {
    Command::new(binaries().join("dfs-master")).args(args).output().unwrap()
}

/// Returns the standard output of a command that must have succeeded.
fn stdout(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn each(cluster: &Cluster, command: &str, members: &[&str]) {
    members.iter().for_each(|member| drop(cluster.dev(command, &[member])));
}

/// Waits until every chunk server has mirrored all records that exist now.
fn wait_for_mirrors(cluster: &Cluster) {
    let last = cluster.json(&["status"])["last_index"].as_u64().unwrap();
    cluster.wait_for("three current mirrors", |status| {
        let is_current = |copy: &&Value| copy["index"].as_u64() >= Some(last) && copy["trouble"].is_null();
        status["copies"].as_array().unwrap().iter().filter(is_current).count() == SERVERS.len()
    });
}

/// Checks that the master is on hold, and ends the hold.
fn end_hold(cluster: &Cluster) {
    cluster.wait_for("the hold", |status| status["hold"].is_string());
    let last = cluster.json(&["recover"])["last_index"].to_string();
    assert!(cluster.dfs(&["recover", "--accept-metadata-loss", &last]).contains("The hold has ended"));
    cluster.wait_for("three servers in the new generation", |status| {
        status["hold"].is_null() && status["generation"] == 2 && status["servers_up"] == 3
    });
}

/// Joins and runs a master that `dfs dev` does not manage.
fn join(cluster: &Cluster, name: &str) -> Daemon {
    let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let (dir, masters) = (cluster.local(name), cluster.dev("addr", &[]));
    let identity = ["--data", utf8(&dir), "--name", name];
    stdout(dfs_master(
        &[&["join", "--master", masters.trim(), "--advertise", &address], &identity[..]].concat(),
    ));
    let args = [&["run", "--listen", &address, "--admin", "off"], &identity[..]].concat();
    let args: Vec<String> = args.into_iter().map(str::to_owned).collect();
    let mut daemon = Daemon::new(name, cluster.local(&format!("cluster/log/{name}.log")));
    daemon.spawn(&Host::default(), &binaries().join("dfs-master"), &args).unwrap();
    daemon
}

/// Grows a single master to three voters.
fn grow(cluster: &Cluster) -> [Daemon; 2] {
    let joined = ["new1", "new2"].map(|name| join(cluster, name));
    cluster.wait_for_group("three voters", |group| is_healthy(group) && group.voters().count() == 3);
    joined
}

fn assert_clean(cluster: &Cluster) {
    cluster.wait_for("no chunk in recovery", |status| status["chunks_recovering"] == 0);
    cluster.assert_consistent();
}
