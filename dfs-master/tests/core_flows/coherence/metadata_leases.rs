//! Metadata leases: a client that caches a name or attributes gets a callback before another client's change returns.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{
    Attr, Callback, CalledBack, CloseSession, Creds, Getattr, Lookup, Mkdir, Name, Release, ResumeSession,
    Rmdir, Setattr, Unlink,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster, resume_of, set_size};

fn name(name: &str) -> Name {
    name.as_bytes().to_vec().into()
}

fn mkdir(parent: Ino, of: &str) -> Mkdir {
    Mkdir { parent, name: name(of), mode: 0o755, umasked: 0, creds: Creds::default() }
}

fn chmod(ino: Ino, mode: u16) -> Setattr {
    Setattr { mode: Some(mode), size: None, ..set_size(ino, 0) }
}

fn lookup(cluster: &mut Cluster, client: Client, of: &str) -> Result<Attr, Status> {
    cluster.call(client.conn, &Lookup { parent: Ino::ROOT, name: name(of), creds: Creds::default() })
}

/// Returns the client's callbacks since the last call.
pub(crate) fn callbacks(cluster: &mut Cluster, client: Client) -> Vec<Callback> {
    let notifications = std::mem::take(&mut cluster.notified);
    let mine = notifications.into_iter().filter(|(conn, op, _)| *conn == client.conn && *op == Op::Callback);
    mine.map(|(_, _, body)| rmp_serde::from_slice(&body).unwrap()).collect()
}

/// Returns a cluster, two clients, and a file. The first client has leases on the file and the root directory.
fn leased_file() -> (Cluster, Client, Client, Ino) {
    let mut cluster = Cluster::with(3, 2, |config| config.metadata_lease_ms = 8_000);
    let (a, b) = (cluster.client(), cluster.client());
    let file = cluster.create(b, "f", 1).unwrap().opened.attr.ino;
    cluster.call(b.conn, &Release { handles: vec![(file, Handle(1))], unsettled: Vec::new() }).unwrap();
    assert_eq!(lookup(&mut cluster, a, "f").unwrap().ino, file);
    cluster.notified.clear();
    (cluster, a, b, file)
}

#[test]
fn change_waits_for_the_lease_holders_acknowledgement() {
    let (mut cluster, a, b, file) = leased_file();
    cluster.ignoring_callbacks.push(a.conn);
    let rid = cluster.last_rid(b) + 1;
    let req = cluster.send(b.conn, &chmod(file, 0o600), rid, rid);
    let [call] = &callbacks(&mut cluster, a)[..] else { panic!("one callback") };
    assert_eq!((&call.inos[..], call.names.len()), (&[file][..], 0));
    assert!(cluster.take_reply(b.conn, req).is_none());
    // A retry waits too.
    let again = cluster.send(b.conn, &chmod(file, 0o600), rid, rid);
    assert!(cluster.take_reply(b.conn, again).is_none());
    assert_eq!(cluster.take_reply(b.conn, req).unwrap().status, Status::Deadline, "the retry supersedes it");
    let getattr = Getattr { ino: file };
    assert_eq!(cluster.call(a.conn, &getattr).unwrap().mode & 0o777, 0o600, "it is done all the same");
    cluster.call(a.conn, &CalledBack { numbers: vec![call.number], ..CalledBack::default() }).unwrap();
    assert_eq!(cluster.take_reply(b.conn, again).unwrap().status, Status::Ok);
}

#[test]
fn name_changes_call_back_only_other_lease_holders() {
    let (mut cluster, a, b, file) = leased_file();
    let created = cluster.call(b.conn, &mkdir(Ino::ROOT, "d")).unwrap().attr.ino;
    let callbacks_of = |cluster: &mut Cluster| callbacks(cluster, a).into_iter().map(|c| (c.inos, c.names));
    assert_eq!(callbacks_of(&mut cluster).collect::<Vec<_>>(), [(vec![], vec![(Ino::ROOT, name("d"))])]);
    // `a` has no lease on that directory.
    cluster.call(b.conn, &mkdir(created, "e")).unwrap();
    assert_eq!(callbacks_of(&mut cluster).count(), 0);
    let unlink = Unlink { parent: Ino::ROOT, name: name("f"), creds: Creds::default() };
    cluster.call(b.conn, &unlink).unwrap();
    assert_eq!(callbacks_of(&mut cluster).collect::<Vec<_>>(), [(vec![file], vec![(Ino::ROOT, name("f"))])]);
    cluster.call(a.conn, &mkdir(Ino::ROOT, "mine")).unwrap();
    assert_eq!(callbacks_of(&mut cluster).count(), 0);
}

#[test]
fn unresponsive_client_delays_changes_once_for_its_lease() {
    let (mut cluster, a, b, file) = leased_file();
    cluster.ignoring_callbacks.push(a.conn);
    cluster.muted.push(a.session);
    let began = cluster.now_ms;
    let rid = cluster.last_rid(b) + 1;
    let req = cluster.send(b.conn, &chmod(file, 0o600), rid, rid);
    let mut reply = None;
    cluster.until(20_000, |cluster| {
        reply = cluster.take_reply(b.conn, req);
        reply.is_some()
    });
    assert!((8_000..9_000).contains(&(cluster.now_ms - began)), "{} ms", cluster.now_ms - began);
    let rid = rid + 1;
    let req = cluster.send(b.conn, &chmod(file, 0o640), rid, rid);
    assert!(cluster.take_reply(b.conn, req).is_some());
    // The client is responsive again, and gets a new lease.
    cluster.call(a.conn, &Getattr { ino: file }).unwrap();
    let req = cluster.send(b.conn, &chmod(file, 0o600), rid + 1, rid + 1);
    assert!(cluster.take_reply(b.conn, req).is_none());
}

#[test]
fn resume_or_close_releases_waiting_changes() {
    let (mut cluster, a, b, file) = leased_file();
    cluster.ignoring_callbacks.push(a.conn);
    let rid = cluster.last_rid(b) + 1;
    let req = cluster.send(b.conn, &chmod(file, 0o600), rid, rid);
    assert!(cluster.take_reply(b.conn, req).is_none());
    let a = cluster.resume(a, Vec::new());
    assert!(cluster.take_reply(b.conn, req).is_some());
    lookup(&mut cluster, a, "f").unwrap();
    cluster.ignoring_callbacks.push(a.conn);
    let req = cluster.send(b.conn, &chmod(file, 0o640), rid + 1, rid + 1);
    assert!(cluster.take_reply(b.conn, req).is_none());
    cluster.call(a.conn, &CloseSession { settled: true }).unwrap();
    assert!(cluster.take_reply(b.conn, req).is_some());
}

#[test]
fn new_leader_refuses_changes_while_old_leases_may_be_valid() {
    let (mut cluster, a, b, file) = leased_file();
    cluster.restart(0);
    cluster.rejoin_all();
    let b = cluster.resume(b, Vec::new());
    cluster.muted.push(a.session);
    assert_eq!(cluster.call(b.conn, &chmod(file, 0o600)), Err(Status::Recalling));
    cluster.resume(a, Vec::new());
    cluster.call(b.conn, &chmod(file, 0o600)).unwrap();

    cluster.restart(0);
    cluster.rejoin_all();
    let began = cluster.now_ms;
    let b = cluster.resume(b, Vec::new());
    cluster.until(20_000, |cluster| cluster.call(b.conn, &chmod(file, 0o640)).is_ok());
    assert!((7_500..9_000).contains(&(cluster.now_ms - began)), "{} ms", cluster.now_ms - began);
}

#[test]
fn removing_a_name_gives_a_lease_on_its_directory() {
    let (mut cluster, a, b, _) = leased_file();
    let dir = cluster.call(b.conn, &mkdir(Ino::ROOT, "d")).unwrap().attr.ino;
    cluster.call(b.conn, &mkdir(dir, "old")).unwrap();
    let remove = Rmdir { parent: dir, name: name("old"), creds: Creds::default() };
    cluster.call(a.conn, &remove).unwrap();
    callbacks(&mut cluster, a);
    cluster.call(b.conn, &mkdir(dir, "new")).unwrap();
    let names: Vec<_> = callbacks(&mut cluster, a).into_iter().flat_map(|call| call.names).collect();
    assert_eq!(names, [(dir, name("new"))]);
}

#[test]
fn directory_lease_is_revoked_after_repeated_callbacks() {
    let (mut cluster, a, b, _) = leased_file();
    for n in 1..=12 {
        cluster.call(b.conn, &mkdir(Ino::ROOT, &format!("d{n}"))).unwrap();
    }
    let callbacks = callbacks(&mut cluster, a);
    assert_eq!(callbacks.len(), 8);
    assert_eq!(callbacks[7].dirs, [Ino::ROOT]);
    assert!(callbacks[..7].iter().all(|call| call.dirs.is_empty()));
}

/// A client may use its cache until it acknowledges the end of its lease.
#[test]
fn changes_wait_for_an_unacknowledged_revocation() {
    let (mut cluster, a, b, _) = leased_file();
    cluster.ignoring_callbacks.push(a.conn);
    let first = cluster.last_rid(b) + 1;
    let requests = Vec::from_iter(
        (0..20).map(|n| cluster.send(b.conn, &mkdir(Ino::ROOT, &format!("d{n}")), first + n, first)),
    );
    assert!(requests.iter().all(|req| cluster.take_reply(b.conn, *req).is_none()));
    let numbers = Vec::from_iter(callbacks(&mut cluster, a).iter().map(|call| call.number));
    assert_eq!(numbers.len(), 8, "the later changes share the revocation");
    cluster.call(a.conn, &CalledBack { numbers, unused: Vec::new() }).unwrap();
    assert!(requests.iter().all(|req| cluster.take_reply(b.conn, *req).is_some()));
}

#[test]
fn session_that_answers_no_callbacks_gets_no_metadata_leases() {
    let (mut cluster, a, b, file) = leased_file();
    let request = ResumeSession { promises: false, ..resume_of(a.session) };
    cluster.call(a.conn, &request).unwrap();
    lookup(&mut cluster, a, "f").unwrap();
    cluster.call(b.conn, &chmod(file, 0o600)).unwrap();
    assert_eq!(callbacks(&mut cluster, a), []);
}
