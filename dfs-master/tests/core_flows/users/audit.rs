//! The changes that the core gives to the audit log.

use dfs_master::core::{ConnId, Input, Peer};
use dfs_proto::admin::{EVENTS_MAX, Events, Policy};
use dfs_proto::conn::Role;
use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{Creds, FileKind, Link, Rename, RenameMode, Setattr, Unlink};
use dfs_proto::protect::SetTrash;

use crate::cluster::{Cluster, set_size};
use crate::dir_site::{Site, chmod, create};

fn site() -> Site {
    let mut site = Site::with(|config| config.audit_from = Some(LogIndex(0)));
    site.cluster.audited.clear();
    site
}

/// Takes the audited changes as `op path`.
fn lines(cluster: &mut Cluster) -> Vec<String> {
    let changes = cluster.audited.drain(..).flat_map(|record| record.changes);
    changes.map(|change| format!("{} {}", change.op, String::from_utf8_lossy(&change.path))).collect()
}

#[test]
fn changes_wait_until_they_are_durable_and_a_restart_repeats_those_from_its_position() {
    let mut site = site();
    site.mkdir(Ino::ROOT, "first");
    site.mkdir(Ino::ROOT, "second");
    site.cluster.config.audit_from = site.cluster.audited.last().map(|record| record.index);
    site.cluster.syncs_held = true;
    site.mkdir(Ino::ROOT, "lost");
    assert_eq!(lines(&mut site.cluster), ["mkdir /first", "mkdir /second"]);
    site.cluster.syncs_held = false;
    site.cluster.restart(1);
    assert_eq!(lines(&mut site.cluster), ["mkdir /second"]);
}

#[test]
fn each_step_of_a_batch_has_the_path_of_its_moment() {
    let mut site = site();
    let top = site.mkdir(Ino::ROOT, "top");
    site.grant(top).unwrap();
    let (dir, file) = (site.stage(), site.stage());
    let (name, new_name, mode) = ("a".into(), "b".into(), RenameMode::Replace);
    let rename = dfs_proto::meta::Change::Rename { parent: dir, name, new_parent: top, new_name, mode };
    let made = [create(dir, top, "d", FileKind::Dir), create(file, dir, "a", FileKind::File)];
    assert_eq!(site.apply(made.into_iter().chain([chmod(file, 0o600), rename, chmod(file, 0o400)])), None);
    let expected = [
        "mkdir /top",
        "mkdir /top/d",
        "create /top/d/a",
        "chmod /top/d/a",
        "rename /top/d/a",
        "chmod /top/b",
    ];
    assert_eq!(lines(&mut site.cluster), expected);
}

#[test]
fn names_are_found_in_a_large_directory_after_a_restart_a_move_and_the_loss_of_a_link() {
    let mut cluster = Cluster::with(1, 1, |config| config.audit_from = Some(LogIndex(0)));
    let client = cluster.client();
    let dir = cluster.call(client.conn, &crate::dir_site::mkdir(Ino::ROOT, "big")).unwrap().attr.ino;
    let make = |number: u32| {
        cluster.call(client.conn, &crate::dir_site::mkdir(dir, &number.to_string())).unwrap().attr.ino
    };
    let inos = Vec::from_iter((0..6000).map(make));
    let file = cluster.create(client, "file", 1).unwrap().opened.attr.ino;
    cluster.config.audit_from = Some(LogIndex(cluster.core.state().applied.0 + 1));
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(40_000);
    let (conn, creds) = (cluster.client().conn, Creds::default);
    let (name, new_name, mode) = ("big".into(), "moved".into(), RenameMode::Replace);
    cluster
        .call(
            conn,
            &Rename { parent: Ino::ROOT, name, new_parent: Ino::ROOT, new_name, mode, creds: creds() },
        )
        .unwrap();
    cluster.call(conn, &Link { ino: file, parent: dir, name: "link".into(), creds: creds() }).unwrap();
    cluster.call(conn, &Unlink { parent: dir, name: "link".into(), creds: creds() }).unwrap();
    cluster.audited.clear();
    for ino in inos.iter().copied().chain([file]) {
        cluster.call(conn, &Setattr { mode: Some(0o700), size: None, ..set_size(ino, 0) }).unwrap();
    }
    let expected = (0..6000).map(|number| format!("chmod /moved/{number}")).chain(["chmod /file".to_owned()]);
    assert!(lines(&mut cluster).into_iter().eq(expected));
}

/// Connects a tool of user 7, and returns it with a directory of that user.
fn users_tool(cluster: &mut Cluster) -> (ConnId, Ino) {
    let client = cluster.client().conn;
    let dir = cluster.call(client, &crate::dir_site::mkdir(Ino::ROOT, "home")).unwrap().attr.ino;
    cluster.call(client, &Setattr { uid: Some(7), size: None, ..set_size(dir, 0) }).unwrap();
    let (conn, user) = (ConnId(1 << 40), Some(Creds { uid: 7, ..Creds::default() }));
    cluster.input(Input::Connected { conn, peer: Peer { user, ..Peer::new(Role::Tool, "ann") } });
    (conn, dir)
}

#[test]
fn accepted_command_is_audited_with_its_user_and_without_a_tick() {
    let mut cluster = Cluster::with(1, 1, |config| config.audit_from = Some(LogIndex(0)));
    let ((user, dir), admin) = (users_tool(&mut cluster), cluster.connect(Role::Tool));
    cluster.run(2_000);
    cluster.audited.clear();
    cluster.send(admin, &Policy { max_replicas: Some(99), ..Policy::default() }, 0, 0);
    cluster.send(admin, &Policy { max_replicas: Some(5), ..Policy::default() }, 0, 0);
    cluster.send(user, &SetTrash { dir, keep_s: Some(9) }, 0, 0);
    cluster.sync();
    let commands = cluster.audited.iter().map(|record| {
        let change = &record.changes[0];
        (change.op, change.uid, record.client.as_deref().unwrap(), change.message.as_deref().unwrap())
    });
    let expected = [
        ("command", Some(0), "peer", "policy set max-replicas=5"),
        ("command", Some(7), "ann", "trash set /home --keep 9s"),
    ];
    assert_eq!(Vec::from_iter(commands), expected);
}

#[test]
fn user_cannot_push_out_an_administrators_event() {
    let mut cluster = Cluster::new(1, 1);
    let ((user, dir), admin) = (users_tool(&mut cluster), cluster.connect(Role::Tool));
    cluster.call(admin, &Policy { max_replicas: Some(5), ..Policy::default() }).unwrap();
    for keep_s in 1..=1100 {
        cluster.call(user, &SetTrash { dir, keep_s: Some(keep_s) }).unwrap();
    }
    cluster.restart_from_checkpoint();
    let admin = cluster.connect(Role::Tool);
    let events = cluster.call(admin, &Events { most: u32::MAX }).unwrap().events;
    let caller = |message| events.iter().find(|event| event.message == message)?.caller.as_deref();
    assert_eq!((events.len(), caller("policy set max-replicas=5")), (EVENTS_MAX as usize, Some("peer")));
    assert_eq!(caller("trash set /home --keep 1100s"), Some("ann as uid 7"));
}
