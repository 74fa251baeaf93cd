//! Complete directories: the creator of a new directory gets a callback when another client adds a name to it.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Callback, Create, Creds, Link, MadeDir, Mkdir, Name, Rename, RenameMode};
use dfs_proto::request::Op;

use crate::cluster::{Client, Cluster, RW};

fn name(name: &str) -> Name {
    name.as_bytes().to_vec().into()
}

fn mkdir(of: &str) -> Mkdir {
    Mkdir { parent: Ino::ROOT, name: name(of), mode: 0o755, umasked: 0, creds: Creds::default() }
}

fn create(parent: Ino, of: &str) -> Create {
    Create {
        parent,
        name: name(of),
        mode: 0o644,
        umasked: 0,
        handle: Handle(u64::from(of.as_bytes()[0])),
        access: RW,
        exclusive: true,
        truncate: false,
        creds: Creds::default(),
    }
}

fn with_leases() -> Cluster {
    Cluster::with(3, 2, |config| config.metadata_lease_ms = 8_000)
}

/// Returns the directories named in the client's callbacks since the last call.
fn invalidated_dirs(cluster: &mut Cluster, client: Client) -> Vec<Ino> {
    let notifications = std::mem::take(&mut cluster.notified);
    let mine = notifications.into_iter().filter(|(conn, op, _)| *conn == client.conn && *op == Op::Callback);
    mine.flat_map(|(_, _, body)| rmp_serde::from_slice::<Callback>(&body).unwrap().names)
        .map(|(dir, _)| dir)
        .collect()
}

#[test]
fn first_name_from_another_client_causes_one_callback() {
    let mut cluster = with_leases();
    let (a, b) = (cluster.client(), cluster.client());
    let MadeDir { attr, watched } = cluster.call(a.conn, &mkdir("d")).unwrap();
    assert!(watched);
    cluster.call(a.conn, &create(attr.ino, "x")).unwrap();
    assert_eq!(invalidated_dirs(&mut cluster, a), []);
    // This holds even long after the metadata leases have expired.
    cluster.run(20_000);
    cluster.call(b.conn, &create(attr.ino, "y")).unwrap();
    assert_eq!(invalidated_dirs(&mut cluster, a), [attr.ino]);
    cluster.call(b.conn, &create(attr.ino, "z")).unwrap();
    assert_eq!(invalidated_dirs(&mut cluster, a), []);
}

#[test]
fn links_and_renames_into_a_complete_directory_cause_callbacks() {
    let mut cluster = with_leases();
    let (a, b) = (cluster.client(), cluster.client());
    let file = cluster.call(b.conn, &create(Ino::ROOT, "f")).unwrap().opened.attr.ino;
    let dirs = ["d", "e", "g"].map(|dir| cluster.call(a.conn, &mkdir(dir)).unwrap().attr.ino);
    cluster.run(20_000);
    let link = Link { ino: file, parent: dirs[0], name: name("l"), creds: Creds::default() };
    cluster.call(b.conn, &link).unwrap();
    let rename = Rename {
        parent: Ino::ROOT,
        name: name("f"),
        new_parent: dirs[1],
        new_name: name("r"),
        mode: RenameMode::Replace,
        creds: Creds::default(),
    };
    cluster.call(b.conn, &rename).unwrap();
    let inside = Mkdir { parent: dirs[2], ..mkdir("m") };
    cluster.call(b.conn, &inside).unwrap();
    assert_eq!(invalidated_dirs(&mut cluster, a), dirs);
}

#[test]
fn retried_mkdir_does_not_report_a_complete_directory() {
    let mut cluster = with_leases();
    let (a, b) = (cluster.client(), cluster.client());
    let created = cluster.send(a.conn, &mkdir("d"), 70, 70);
    let created: MadeDir = rmp_serde::from_slice(&cluster.take_reply(a.conn, created).unwrap().body).unwrap();
    cluster.call(b.conn, &create(created.attr.ino, "y")).unwrap();
    let again = cluster.send(a.conn, &mkdir("d"), 70, 70);
    let again: MadeDir = rmp_serde::from_slice(&cluster.take_reply(a.conn, again).unwrap().body).unwrap();
    assert_eq!((again.attr.ino, again.watched), (created.attr.ino, false));
}
