//! What a mount was told of names and attributes: it is called back before somebody else's change of it is answered.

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
    cluster.ask(client.conn, &Lookup { parent: Ino::ROOT, name: name(of), creds: Creds::default() })
}

/// Callbacks to the client since they were looked at last.
pub(crate) fn calls(cluster: &mut Cluster, client: Client) -> Vec<Callback> {
    let told = std::mem::take(&mut cluster.notified);
    let mine = told.into_iter().filter(|(conn, op, _)| *conn == client.conn && *op == Op::Callback);
    mine.map(|(_, _, body)| rmp_serde::from_slice(&body).unwrap()).collect()
}

/// A file and a directory that `a` was told of, and two clients.
fn told() -> (Cluster, Client, Client, Ino) {
    let mut cluster = Cluster::with(3, 2, |config| config.promise_ms = 8_000);
    let (a, b) = (cluster.client(), cluster.client());
    let file = cluster.create(b, "f", 1).unwrap().opened.attr.ino;
    cluster.ask(b.conn, &Release { handles: vec![(file, Handle(1))], unsettled: Vec::new() }).unwrap();
    assert_eq!(lookup(&mut cluster, a, "f").unwrap().ino, file);
    cluster.notified.clear();
    (cluster, a, b, file)
}

#[test]
fn a_change_waits_until_who_was_told_has_heard_of_it() {
    let (mut cluster, a, b, file) = told();
    cluster.deaf.push(a.conn);
    let rid = cluster.last_rid(b) + 1;
    let asked = cluster.send(b.conn, &chmod(file, 0o600), rid, rid);
    let [call] = &calls(&mut cluster, a)[..] else { panic!("one callback") };
    assert_eq!((&call.inos[..], call.names.len()), (&[file][..], 0));
    assert!(cluster.answer(b.conn, asked).is_none());
    // A retry waits with it.
    let again = cluster.send(b.conn, &chmod(file, 0o600), rid, rid);
    assert!(cluster.answer(b.conn, again).is_none());
    assert_eq!(cluster.answer(b.conn, asked).unwrap().status, Status::Deadline, "it is under way no longer");
    let getattr = Getattr { ino: file };
    assert_eq!(cluster.ask(a.conn, &getattr).unwrap().mode & 0o777, 0o600, "it is done all the same");
    cluster.ask(a.conn, &CalledBack { numbers: vec![call.number] }).unwrap();
    assert_eq!(cluster.answer(b.conn, again).unwrap().status, Status::Ok);
}

#[test]
fn names_that_come_and_go_are_called_back_and_ones_own_never() {
    let (mut cluster, a, b, file) = told();
    let made = cluster.ask(b.conn, &mkdir(Ino::ROOT, "d")).unwrap().attr.ino;
    let calls_of = |cluster: &mut Cluster| calls(cluster, a).into_iter().map(|c| (c.inos, c.names));
    assert_eq!(calls_of(&mut cluster).collect::<Vec<_>>(), [(vec![], vec![(Ino::ROOT, name("d"))])]);
    // Nobody told `a` of what lies in there.
    cluster.ask(b.conn, &mkdir(made, "e")).unwrap();
    assert_eq!(calls_of(&mut cluster).count(), 0);
    let unlink = Unlink { parent: Ino::ROOT, name: name("f"), creds: Creds::default() };
    cluster.ask(b.conn, &unlink).unwrap();
    assert_eq!(calls_of(&mut cluster).collect::<Vec<_>>(), [(vec![file], vec![(Ino::ROOT, name("f"))])]);
    cluster.ask(a.conn, &mkdir(Ino::ROOT, "mine")).unwrap();
    assert_eq!(calls_of(&mut cluster).count(), 0);
}

#[test]
fn a_silent_mount_is_waited_for_as_long_as_it_may_believe_and_once() {
    let (mut cluster, a, b, file) = told();
    cluster.deaf.push(a.conn);
    cluster.mute.push(a.session);
    let began = cluster.now_ms;
    let rid = cluster.last_rid(b) + 1;
    let asked = cluster.send(b.conn, &chmod(file, 0o600), rid, rid);
    let mut answered = None;
    cluster.until(20_000, |cluster| {
        answered = cluster.answer(b.conn, asked);
        answered.is_some()
    });
    assert!((8_000..9_000).contains(&(cluster.now_ms - began)), "{} ms", cluster.now_ms - began);
    let rid = rid + 1;
    let asked = cluster.send(b.conn, &chmod(file, 0o640), rid, rid);
    assert!(cluster.answer(b.conn, asked).is_some());
    // It is there again, and is told again.
    cluster.ask(a.conn, &Getattr { ino: file }).unwrap();
    let asked = cluster.send(b.conn, &chmod(file, 0o600), rid + 1, rid + 1);
    assert!(cluster.answer(b.conn, asked).is_none());
}

#[test]
fn who_comes_back_or_leaves_holds_nobody_up() {
    let (mut cluster, a, b, file) = told();
    cluster.deaf.push(a.conn);
    let rid = cluster.last_rid(b) + 1;
    let asked = cluster.send(b.conn, &chmod(file, 0o600), rid, rid);
    assert!(cluster.answer(b.conn, asked).is_none());
    let a = cluster.resume(a, Vec::new());
    assert!(cluster.answer(b.conn, asked).is_some());
    lookup(&mut cluster, a, "f").unwrap();
    cluster.deaf.push(a.conn);
    let asked = cluster.send(b.conn, &chmod(file, 0o640), rid + 1, rid + 1);
    assert!(cluster.answer(b.conn, asked).is_none());
    cluster.ask(a.conn, &CloseSession { settled: true }).unwrap();
    assert!(cluster.answer(b.conn, asked).is_some());
}

#[test]
fn a_new_master_changes_nothing_while_somebody_may_believe_what_the_old_one_said() {
    let (mut cluster, a, b, file) = told();
    cluster.restart(0);
    cluster.rejoin_all();
    let b = cluster.resume(b, Vec::new());
    cluster.mute.push(a.session);
    assert_eq!(cluster.ask(b.conn, &chmod(file, 0o600)), Err(Status::Recalling));
    cluster.resume(a, Vec::new());
    cluster.ask(b.conn, &chmod(file, 0o600)).unwrap();

    cluster.restart(0);
    cluster.rejoin_all();
    let began = cluster.now_ms;
    let b = cluster.resume(b, Vec::new());
    cluster.until(20_000, |cluster| cluster.ask(b.conn, &chmod(file, 0o640)).is_ok());
    assert!((7_500..9_000).contains(&(cluster.now_ms - began)), "{} ms", cluster.now_ms - began);
}

#[test]
fn who_removes_a_name_is_promised_its_directory() {
    let (mut cluster, a, b, _) = told();
    let dir = cluster.ask(b.conn, &mkdir(Ino::ROOT, "d")).unwrap().attr.ino;
    cluster.ask(b.conn, &mkdir(dir, "old")).unwrap();
    let remove = Rmdir { parent: dir, name: name("old"), creds: Creds::default() };
    cluster.ask(a.conn, &remove).unwrap();
    calls(&mut cluster, a);
    cluster.ask(b.conn, &mkdir(dir, "new")).unwrap();
    let names: Vec<_> = calls(&mut cluster, a).into_iter().flat_map(|call| call.names).collect();
    assert_eq!(names, [(dir, name("new"))]);
}

#[test]
fn a_directory_that_others_fill_is_not_promised_for_ever() {
    let (mut cluster, a, b, _) = told();
    for n in 1..=12 {
        cluster.ask(b.conn, &mkdir(Ino::ROOT, &format!("d{n}"))).unwrap();
    }
    let calls = calls(&mut cluster, a);
    assert_eq!(calls.len(), 8);
    assert_eq!(calls[7].dirs, [Ino::ROOT]);
    assert!(calls[..7].iter().all(|call| call.dirs.is_empty()));
}

/// Until a mount has confirmed that its promise is over it may believe what was before.
#[test]
fn changes_wait_also_for_who_is_just_being_told_that_its_promise_ends() {
    let (mut cluster, a, b, _) = told();
    cluster.deaf.push(a.conn);
    let first = cluster.last_rid(b) + 1;
    for n in 0..10 {
        let asked = cluster.send(b.conn, &mkdir(Ino::ROOT, &format!("d{n}")), first + n, first);
        assert!(cluster.answer(b.conn, asked).is_none(), "change {n}");
    }
}

#[test]
fn old_clients_are_promised_nothing() {
    let (mut cluster, a, b, file) = told();
    let request = ResumeSession { promises: false, ..resume_of(a.session) };
    cluster.ask(a.conn, &request).unwrap();
    lookup(&mut cluster, a, "f").unwrap();
    cluster.ask(b.conn, &chmod(file, 0o600)).unwrap();
    assert_eq!(calls(&mut cluster, a), []);
}
