//! Sessions, and mutations that are sent more than once.

use dfs_master::core::state::sessions::REPLY_CACHE_MAX;
use dfs_master::core::{After, Input};
use dfs_proto::admin::{EvictSession, SessionList};
use dfs_proto::conn::Role;
use dfs_proto::ids::{Handle, Ino, LogIndex, OsBootId, SessionId, Term};
use dfs_proto::meta::{
    Attr, CloseSession, Commit, Creds, Getattr, GrantKind, KeepAlive, Lookup, MadeDir, Mkdir, Open,
    OpenClaim, OpenSession, Opened, Release, Removed, ResumeSession, Unlink,
};
use dfs_proto::status::Status;

use crate::cluster::{Cluster, RW, commit, resume_of};

fn mkdir(name: &str) -> Mkdir {
    let name = name.as_bytes().to_vec().into();
    Mkdir { parent: Ino::ROOT, name, mode: 0o755, umasked: 0, creds: Creds::default() }
}

#[test]
fn open_that_outlives_its_session_holds_no_grant() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let (attr, _) = cluster.written_file(a, "a");
    let end = CloseSession { settled: true };
    cluster.call(a.conn, &end).unwrap();
    let open = Open { ino: attr.ino, handle: Handle(7), access: RW, truncate: true, creds: Creds::default() };
    // The truncation needs a record, so the session ends before the open continues.
    cluster.send_both(b, &open, &end);
    let c = cluster.client();
    assert_eq!(cluster.open(c, attr.ino, 1, RW).unwrap().grant.kind, GrantKind::Write);
}

#[test]
fn open_returns_no_location_of_a_chunk_being_dropped() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "a", 1).unwrap();
    let (ino, location) = (created.opened.attr.ino, created.opened.first.unwrap());
    cluster.call(client.conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    let commit = Commit {
        size_epoch: created.opened.attr.size_epoch,
        unused: vec![(location.index, location.chunk())],
        ..commit(ino)
    };
    let open = Open { ino, handle: Handle(2), access: RW, truncate: false, creds: Creds::default() };
    let req = cluster.send_both(client, &commit, &open);
    let reply = cluster.take_reply(client.conn, req).unwrap();
    assert_eq!(reply.status, Status::Ok);
    let opened: Opened = rmp_serde::from_slice(&reply.body).unwrap();
    assert!(cluster.core.state().chunks.get(location.chunk()).is_none(), "it was never written");
    assert_ne!(opened.first.map(|first| first.chunk()), Some(location.chunk()));
    // The next allocation is a different chunk, and is writable.
    assert_ne!(cluster.map_write(client, ino, 0).unwrap().chunk(), location.chunk());
}

#[test]
fn created_file_is_found_by_lookup() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "a", 1).unwrap();
    assert!(created.new);
    assert_eq!(created.opened.grant.kind, GrantKind::Write);
    let name = b"a".to_vec().into();
    let found: Attr =
        cluster.call(client.conn, &Lookup { parent: Ino::ROOT, name, creds: Creds::default() }).unwrap();
    assert_eq!(found, created.opened.attr);
    assert_eq!(cluster.call(client.conn, &Getattr { ino: Ino(999) }), Err(Status::Stale));
    cluster.core.state().check().unwrap();
}

#[test]
fn repeated_mutation_takes_effect_once() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    let first = cluster.send(client.conn, &mkdir("d"), 7, 7);
    let first = cluster.take_reply(client.conn, first).unwrap();
    assert_eq!(first.status, Status::Ok);
    let again = cluster.send(client.conn, &mkdir("d"), 7, 7);
    let again = cluster.take_reply(client.conn, again).unwrap();
    assert_eq!((again.status, &again.body), (Status::Ok, &first.body));
    // Once its reply is acknowledged, the ID is retired. Under another ID, the name already exists.
    let other = cluster.send(client.conn, &mkdir("d"), 8, 8);
    assert_eq!(cluster.take_reply(client.conn, other).unwrap().status, Status::Exists);
    let next = cluster.send(client.conn, &mkdir("e"), 9, 9);
    assert_eq!(cluster.take_reply(client.conn, next).unwrap().status, Status::Ok);
    let late = cluster.send(client.conn, &mkdir("d"), 7, 7);
    assert_eq!(cluster.take_reply(client.conn, late).unwrap().status, Status::Invalid);
    // This ID is too far ahead of the oldest unacknowledged one.
    let far = cluster.send(client.conn, &mkdir("f"), 9 + REPLY_CACHE_MAX, 9);
    assert_eq!(cluster.take_reply(client.conn, far).unwrap().status, Status::Overloaded);
}

#[test]
fn late_request_on_an_old_connection_is_refused() {
    let mut cluster = Cluster::new(0, 1);
    let old = cluster.client();
    let older = cluster.connect(Role::Client);
    let new = cluster.resume(old, Vec::new());
    // Its retry on the newer connection may have completed, and the name may have been removed since.
    let late = cluster.send(old.conn, &mkdir("d"), 1, 1);
    assert_eq!(cluster.take_reply(old.conn, late).unwrap().status, Status::Overloaded);
    let resume = resume_of(old.session);
    assert_eq!(cluster.call(older, &resume).unwrap_err(), Status::Overloaded);
    cluster.call(new.conn, &KeepAlive { servers_epoch: 0 }).unwrap();
}

#[test]
fn master_stall_expires_no_session() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    cluster.run(1_000);
    cluster.now_ms += 120_000;
    cluster.input(Input::Tick);
    cluster.call(client.conn, &KeepAlive { servers_epoch: 0 }).unwrap();
    // A client that is unresponsive while the master runs loses its session.
    cluster.muted.push(client.session);
    cluster.run(60_000);
    assert_eq!(cluster.call(client.conn, &KeepAlive { servers_epoch: 0 }), Err(Status::NoSession));
}

#[test]
fn mass_session_expiry_is_batched() {
    let mut cluster = Cluster::new(0, 1);
    for _ in 0..20 {
        let client = cluster.client();
        cluster.muted.push(client.session);
    }
    let left = |cluster: &Cluster| cluster.core.state().sessions.len();
    cluster.until(40_000, |cluster| left(cluster) < 20);
    assert!(left(&cluster) >= 12, "{}", left(&cluster));
    cluster.run(1_000);
    assert_eq!(left(&cluster), 0);
}

#[test]
fn reply_cache_survives_a_restart() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    let created = cluster.send(client.conn, &mkdir("d"), 1, 1);
    let created = cluster.take_reply(client.conn, created).unwrap();
    let name = b"d".to_vec().into();
    let request = dfs_proto::meta::Rmdir { parent: Ino::ROOT, name, creds: Creds::default() };
    let gone = cluster.send(client.conn, &request, 2, 1);
    let gone = cluster.take_reply(client.conn, gone).unwrap();
    cluster.restart(0);
    let conn = cluster.connect(Role::Client);
    let resume = ResumeSession {
        seen_term: Term(u64::from(gone.words.word2)),
        seen_index: LogIndex(gone.words.word0),
        ..resume_of(client.session)
    };
    let resumed = cluster.call(conn, &resume).unwrap();
    assert!(!resumed.tail_lost);
    let again = cluster.send(conn, &request, 2, 1);
    let again = cluster.take_reply(conn, again).unwrap();
    assert_eq!((again.status, &again.body), (Status::Ok, &gone.body));
    // The attributes are current, as the reply's index shows: the directory has been removed.
    let again = cluster.send(conn, &mkdir("d"), 1, 1);
    let again = cluster.take_reply(conn, again).unwrap();
    let attr = |body: &[u8]| rmp_serde::from_slice::<MadeDir>(body).unwrap().attr;
    let (before, now) = (attr(&created.body), attr(&again.body));
    assert_eq!((before.ino, before.nlink, now.nlink), (now.ino, 2, 0));
    assert!(again.words.word0 > created.words.word0);
}

#[test]
fn resume_reports_a_lost_log_tail() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    let created = cluster.send(client.conn, &mkdir("d"), 1, 1);
    let created = cluster.take_reply(client.conn, created).unwrap();
    cluster.restart(1);
    let conn = cluster.connect(Role::Client);
    let seen_term = Term(u64::from(created.words.word2));
    let seen_index = LogIndex(created.words.word0);
    let mut resume = ResumeSession { seen_term, seen_index, ..resume_of(client.session) };
    assert!(cluster.call(conn, &resume).unwrap().tail_lost);
    resume.seen_index = LogIndex(created.words.word0 - 1);
    assert!(!cluster.call(conn, &resume).unwrap().tail_lost);
    // The next leader logs another record at that index and dies, so its successor's log is long enough.
    let other = cluster.client();
    let req = cluster.send(other.conn, &mkdir("e"), 1, 1);
    assert!(cluster.take_reply(other.conn, req).unwrap().words.word0 >= created.words.word0);
    cluster.restart(0);
    let conn = cluster.connect(Role::Client);
    resume.seen_index = LogIndex(created.words.word0);
    assert!(cluster.call(conn, &resume).unwrap().tail_lost);
    resume.seen_index = LogIndex(created.words.word0 - 1);
    assert!(!cluster.call(conn, &resume).unwrap().tail_lost);
}

#[test]
fn lost_tail_is_detected_across_terms_and_checkpoints() {
    for (records_lost, lost) in [(0, false), (1, true)] {
        let mut cluster = Cluster::new(0, 1);
        let client = cluster.client();
        let created = cluster.send(client.conn, &mkdir("d"), 1, 1);
        let words = cluster.take_reply(client.conn, created).unwrap().words;
        let (seen_term, seen_index) = (Term(u64::from(words.word2)), LogIndex(words.word0));
        cluster.restart(records_lost);
        // The second checkpoint inherits the terms from the first.
        for _ in 0..2 {
            cluster.restart_from_checkpoint();
            let conn = cluster.connect(Role::Client);
            let resume = ResumeSession { seen_term, seen_index, ..resume_of(client.session) };
            assert_eq!(cluster.call(conn, &resume).unwrap().tail_lost, lost);
        }
    }
}

#[test]
fn new_session_learns_whether_the_old_tail_survived() {
    for (records_lost, kept) in [(0, true), (1, false)] {
        let mut cluster = Cluster::new(0, 1);
        let client = cluster.client();
        let created = cluster.send(client.conn, &mkdir("d"), 1, 1);
        let words = cluster.take_reply(client.conn, created).unwrap().words;
        cluster.restart(records_lost);
        let (seen_term, seen_index) = (Term(u64::from(words.word2)), LogIndex(words.word0));
        // The second time the log is long enough in any case.
        for _ in 0..2 {
            let conn = cluster.connect(Role::Client);
            let open = OpenSession { seen_term, seen_index, ..OpenSession::default() };
            assert_eq!(cluster.call(conn, &open).unwrap().tail_kept, kept);
        }
    }
}

#[test]
fn new_session_waits_for_a_log_sync() {
    let mut cluster = Cluster::new(0, 1);
    cluster.syncs_held = true;
    let conn = cluster.connect(Role::Client);
    let request =
        OpenSession { name: "m".into(), os_boot: OsBootId(1), promises: true, ..OpenSession::default() };
    let req = cluster.send(conn, &request, 0, 0);
    let reply = cluster.take_reply(conn, req).unwrap();
    assert_eq!(reply.after, After::Durable(LogIndex(reply.words.word0)));
    // A mutation's reply does not wait, and reports how many records are not durable.
    let created = cluster.send(conn, &mkdir("d"), 1, 1);
    let created = cluster.take_reply(conn, created).unwrap();
    assert_eq!(created.after, After::Now);
    assert!(created.words.word3 >= 2);
    cluster.sync();
    let created = cluster.send(conn, &mkdir("e"), 2, 2);
    assert_eq!(cluster.take_reply(conn, created).unwrap().words.word3, 1);
}

#[test]
fn unresponsive_session_ends_with_its_lease() {
    let mut cluster = Cluster::new(3, 3);
    let (quiet, other) = (cluster.client(), cluster.client());
    let created = cluster.create(quiet, "a", 1).unwrap();
    let ino = created.opened.attr.ino;
    cluster.muted.push(quiet.session);
    cluster.run(30_000);
    assert_eq!(cluster.open(other, ino, 1, crate::cluster::RO).unwrap_err(), Status::Recalling);
    cluster.run(1_000);
    // The lease is 30 s, plus the margin for clock drift.
    assert_eq!(cluster.call(quiet.conn, &Getattr { ino }), Err(Status::NoSession));
    assert!(cluster.open(other, ino, 1, crate::cluster::RO).is_ok());
    assert!(cluster.servers.iter().all(|server| server.ended_sessions == 1));
    // Its chunk was never written, and is deleted with the session.
    assert_eq!(cluster.core.state().chunks.len(), 0);
    assert_eq!(cluster.core.state().tombstones.len(), 1);
}

#[test]
fn evicted_session_is_refused_and_ends_with_its_lease() {
    let mut cluster = Cluster::new(3, 3);
    let (evicted, other) = (cluster.client(), cluster.client());
    let ino = cluster.create(evicted, "a", 1).unwrap().opened.attr.ino;
    let tool = cluster.connect(Role::Tool);
    let order = |session| EvictSession { session };
    assert_eq!(cluster.call(tool, &order(SessionId(99))), Err(Status::NotFound));
    cluster.call(tool, &order(evicted.session)).unwrap();
    assert_eq!(cluster.call(evicted.conn, &KeepAlive { servers_epoch: 0 }), Err(Status::NoSession));
    let resume = resume_of(evicted.session);
    assert_eq!(cluster.call(evicted.conn, &resume).unwrap_err(), Status::NoSession);
    let sessions = cluster.call(tool, &SessionList {}).unwrap().sessions;
    assert_eq!(sessions.iter().map(|session| session.evicted).collect::<Vec<_>>(), [true, false]);
    // The client may not know of its eviction, and may serve cached data under its grant until its lease expires.
    cluster.run(29_000);
    assert_eq!(cluster.open(other, ino, 1, crate::cluster::RO).unwrap_err(), Status::Recalling);
    cluster.run(2_000);
    assert!(cluster.open(other, ino, 1, crate::cluster::RO).is_ok());
    assert_eq!(cluster.call(tool, &SessionList {}).unwrap().sessions.len(), 1);
}

#[test]
fn closed_session_cannot_be_used_or_resumed() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
    assert_eq!(cluster.call(client.conn, &Getattr { ino: Ino::ROOT }), Err(Status::NoSession));
    let resume = resume_of(client.session);
    assert_eq!(cluster.call(client.conn, &resume).unwrap_err(), Status::NoSession);
    // Let servers report whether this log is outdated.
    cluster.run(7_000);
    let unknown = ResumeSession { session: SessionId(99), ..resume };
    assert_eq!(cluster.call(client.conn, &unknown).unwrap_err(), Status::NoSession);
}

#[test]
fn grants_are_reclaimed_before_conflicting_opens_after_a_restart() {
    let mut cluster = Cluster::new(3, 3);
    let (writer, other) = (cluster.client(), cluster.client());
    let ino = cluster.create(writer, "a", 5).unwrap().opened.attr.ino;
    cluster.restart(0);
    cluster.rejoin_all();
    let resume = |session, opens| ResumeSession { opens, ..resume_of(session) };
    let other_conn = cluster.connect(Role::Client);
    cluster.call(other_conn, &resume(other.session, Vec::new())).unwrap();
    let other = crate::cluster::Client { conn: other_conn, ..other };
    // The writer has not resumed, so it may still hold its grant.
    assert_eq!(cluster.open(other, ino, 1, crate::cluster::RO).unwrap_err(), Status::Recalling);
    let conn = cluster.connect(Role::Client);
    let claim =
        OpenClaim { ino, handle: Handle(5), write: true, grant: GrantKind::Write, ..OpenClaim::default() };
    let resumed = cluster.call(conn, &resume(writer.session, vec![claim])).unwrap();
    assert_eq!(resumed.grants.len(), 1);
    assert_eq!(resumed.grants[0].1.kind, GrantKind::Write);
    assert_eq!(cluster.open(other, ino, 1, crate::cluster::RO).unwrap_err(), Status::Recalling);
    let recalled = cluster.notified.iter().any(|(to, _, _)| *to == conn);
    assert!(recalled);
}

#[test]
fn failing_mutation_is_not_logged() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    let before = cluster.entries.len();
    let name = b"none".to_vec().into();
    let unlink = Unlink { parent: Ino::ROOT, name, creds: Creds::default() };
    let refused: Result<Removed, Status> = cluster.call(client.conn, &unlink);
    assert_eq!(refused, Err(Status::NotFound));
    assert_eq!(cluster.entries.len(), before);
}

#[test]
fn large_reply_cache_fits_into_a_checkpoint() {
    /// These replies exceed one mebibyte.
    const KEPT: u64 = 12_000;
    let mut cluster = Cluster::with(0, 1, |config| config.checkpoint_records = 1_000_000);
    let client = cluster.client();
    // The client never acknowledges the first reply.
    for n in 1..=KEPT {
        let req = cluster.send(client.conn, &mkdir(&format!("d{n}")), n, 1);
        assert_eq!(cluster.take_reply(client.conn, req).unwrap().status, Status::Ok);
    }
    cluster.config.checkpoint_records = 1;
    cluster.restart(0);
    cluster.run(200);
    assert!(cluster.checkpoint.is_some());
    assert_eq!(cluster.core.state().sessions.get(client.session).unwrap().cached_replies() as u64, KEPT);
}

/// After a loss of records, the session's ID may have been given to another client.
#[test]
fn session_cannot_be_resumed_by_another_client() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    let conn = cluster.connect(Role::Client);
    let theirs = ResumeSession { name: "mnt".into(), os_boot: OsBootId(9), ..resume_of(client.session) };
    for (name, boot) in [("other", 9), ("mnt", 8)] {
        let other = ResumeSession { name: name.into(), os_boot: OsBootId(boot), ..theirs.clone() };
        assert_eq!(cluster.call(conn, &other).unwrap_err(), Status::NoSession);
    }
    assert!(cluster.call(client.conn, &Getattr { ino: Ino::ROOT }).is_ok());
    cluster.call(conn, &theirs).unwrap();
}
