//! Revocations after a restore, and the replacement of a group's CA.

use std::fs;
use std::path::Path;
use std::process::Output;

use dfs_proto::conn::{Keyring, Role};
use dfs_proto::security::{ExportAuthority, ListCredentials, Revocations};
use dfs_proto::status::Status;
use dfs_tests::cluster::{Cluster, refusal, sh};
use dfs_tests::real::clock::eventually;

use super::{SERVERS, assert_serves, cluster_with_file, lose_master, master, stdout, text, write};
use crate::protocol::{Peer, load, message};

fn join(cluster: &Cluster, token: &Path, credential: &Path) -> Output {
    cluster.try_dfs(&["join", "--force", "--token-file", text(token), "--credential", text(credential)])
}

#[test]
fn restore_revives_no_revoked_credential_or_spent_token() {
    let cluster = cluster_with_file();
    let [former, kept] = ["former", "kept"].map(|name| cluster.join(name, &["--role", "admin"]));
    let cancelled = cluster.token("cancelled", &["--role", "client"]);
    let id = cluster.json(&["token", "list"])["tokens"][0]["id"].take();
    let [used, unused] = ["used", "unused"].map(|name| cluster.token(name, &["--role", "client"]));
    let (backup, data, joined) = (cluster.local("backup"), cluster.master_dir(), cluster.local("joined"));
    _ = cluster.dfs(&["backup", text(&backup)]);
    let file = cluster.dir_of("cs1").join("disk/revocations-v1.json");
    let saved = || serde_json::from_slice::<Revocations>(&fs::read(&file).unwrap()).unwrap();
    let before = saved().0.len();
    _ = cluster.dfs(&["credential", "revoke", "former"]);
    _ = cluster.dfs(&["token", "revoke", id.as_str().unwrap()]);
    stdout(&join(&cluster, &used, &joined));
    eventually("three more revocations", || saved().0.len() == before + 3);
    SERVERS.iter().for_each(|server| _ = cluster.dev("kill", &[server]));
    lose_master(&cluster);

    // A server cannot revoke a credential by itself.
    let mut forged = saved();
    let valid = *forged.0.values().next().unwrap();
    forged.0.insert(Keyring::fixed(load(&kept)).unwrap().identity().unwrap().principal, valid);
    write(&file, serde_json::to_vec(&forged).unwrap());

    _ = cluster.dfs(&["restore", text(&backup), "--to", text(&data)]);
    cluster.dev("start", &["master"]);
    let peer = Peer::master(&cluster, Role::Tool, &former);
    for request in [message(&ListCredentials { from: None }), message(&ExportAuthority {})] {
        assert_eq!(peer.send(request.out).unwrap_err().status(), Status::Recovering, "{}", request.text);
    }
    assert!(refusal(&join(&cluster, &cancelled, &joined)).contains("was restored"));
    cluster.dfs_as(data.join("security/admin.credential"), &["credential", "list"]);

    std::thread::scope(|scope| {
        for server in SERVERS {
            let cluster = &cluster;
            scope.spawn(move || cluster.dev("start", &[server]));
        }
        eventually("the revocation, before any loss is accepted", || peer.is_closed());
        assert_serves(&cluster);
    });
    eventually("the logged revocations", || !data.join("security/bootstrap.json").exists());
    for member in ["mount", "cs1", "cs2", "cs3", "master"] {
        cluster.dev("kill", &[member]);
    }
    cluster.dev("start", &["master"]);
    assert!(refusal(&cluster.try_dfs_as(&former, &["status"])).contains("revoked"));
    cluster.dfs_as(&kept, &["credential", "list"]);
    for token in [cancelled, used] {
        assert!(refusal(&join(&cluster, &token, &joined)).contains("this token was revoked"));
    }
    stdout(&join(&cluster, &unused, &joined));
}

/// Follows the guide with one stopped member, and joins these processes again.
fn replace_ca(cluster: &Cluster, member: &str, rejoining: &[&str]) {
    let dir = cluster.dir_of(member);
    stdout(&master(&["force-new-cluster", "--data", text(&dir), "--yes"]));
    _ = cluster.dfs(&["secure", "reset", "--data", text(&dir), "--yes"]);
    fs::rename(dir.join("security/admin.credential"), cluster.admin_credential()).unwrap();
    cluster.dev("start", &[member]);
    for name in rejoining {
        let role = if *name == "mount" { "client" } else { "chunkserver" };
        let token = cluster.token(&format!("{member}-{name}"), &["--role", role]);
        stdout(&join(cluster, &token, &cluster.credential_of(name)));
    }
}

#[test]
fn new_ca_of_a_group_causes_a_hold_only_if_records_are_lost() {
    let cluster = Cluster::production(&[]);
    let (leader, followers) = (cluster.leader(), cluster.followers());
    let (stale, other) = (&followers[0], &followers[1]);
    cluster.dev("stop", &[stale]);
    sh(&cluster.mount(), "echo precious > file; sync file");
    cluster.dev("stop", &["mount"]);
    // A server learns the log's length from the reply to the heartbeat that reports its mirror.
    let last = cluster.json(&["status"])["last_index"].as_u64();
    let witness = std::cell::RefCell::new(String::new());
    cluster.wait_for("a current mirror", |status| {
        let current = status["copies"].as_array().unwrap().iter().find(|copy| copy["index"].as_u64() >= last);
        current
            .inspect(|copy| copy["server"].as_str().unwrap().clone_into(&mut witness.borrow_mut()))
            .is_some()
    });
    cluster.dev("stop", &[other]);
    cluster.dev("stop", &[&leader]);
    // `dfs dev` would find the old CA in the other directories.
    let (newest, aside) = (cluster.dir_of(&leader), cluster.local("aside"));
    fs::rename(&newest, &aside).unwrap();
    fs::remove_dir_all(cluster.dir_of(other)).unwrap();

    replace_ca(&cluster, stale, &[&witness.borrow()]);
    cluster
        .wait_for("the hold", |status| status["hold"].as_str().is_some_and(|why| why.contains("has seen")));
    cluster.dev("stop", &[stale]);
    fs::remove_dir_all(cluster.dir_of(stale)).unwrap();
    fs::rename(aside, newest).unwrap();

    replace_ca(&cluster, &leader, &["cs1", "cs2", "cs3", "mount"]);
    cluster.dev("stop", &[&leader]);
    cluster.dev("start", &[&leader]);
    cluster.wait_for("three servers", |status| status["servers_up"] == 3);
    let report = cluster.json(&["recover"]);
    assert!(report["hold"].is_null() && report["generation"] == 1, "{report}");
    cluster.dev("start", &["mount"]);
    assert_eq!(sh(&cluster.mount(), "mkdir new; cat file"), "precious\n");
}
