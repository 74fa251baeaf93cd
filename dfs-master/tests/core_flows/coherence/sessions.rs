//! Sessions, and mutations that are sent more than once.

use dfs_master::core::state::sessions::KEPT_MAX;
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
fn an_open_that_outlives_its_session_holds_nothing() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let (attr, _) = cluster.written_file(a, "a");
    let end = CloseSession { settled: true };
    cluster.ask(a.conn, &end).unwrap();
    let open = Open { ino: attr.ino, handle: Handle(7), access: RW, truncate: true, creds: Creds::default() };
    // The truncation takes a record; the session ends before the open goes on behind it.
    cluster.send_both(b, &open, &end);
    let c = cluster.client();
    assert_eq!(cluster.open(c, attr.ino, 1, RW).unwrap().grant.kind, GrantKind::Write);
}

#[test]
fn a_place_is_not_given_of_a_chunk_that_is_being_dropped() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "a", 1).unwrap();
    let (ino, place) = (created.opened.attr.ino, created.opened.first.unwrap());
    cluster.ask(client.conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    let commit = Commit {
        size_epoch: created.opened.attr.size_epoch,
        unused: vec![(place.index, place.chunk())],
        ..commit(ino)
    };
    let open = Open { ino, handle: Handle(2), access: RW, truncate: false, creds: Creds::default() };
    let req = cluster.send_both(client, &commit, &open);
    let answer = cluster.answer(client.conn, req).unwrap();
    assert_eq!(answer.status, Status::Ok);
    let opened: Opened = rmp_serde::from_slice(&answer.body).unwrap();
    assert!(cluster.core.state().chunks.get(place.chunk()).is_none(), "it was never written");
    assert_ne!(opened.first.map(|first| first.chunk()), Some(place.chunk()));
    // The next allocation is another chunk, and can be written.
    assert_ne!(cluster.map_write(client, ino, 0).unwrap().chunk(), place.chunk());
}

#[test]
fn a_session_makes_and_finds() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "a", 1).unwrap();
    assert!(created.new);
    assert_eq!(created.opened.grant.kind, GrantKind::Write);
    let name = b"a".to_vec().into();
    let found: Attr =
        cluster.ask(client.conn, &Lookup { parent: Ino::ROOT, name, creds: Creds::default() }).unwrap();
    assert_eq!(found, created.opened.attr);
    assert_eq!(cluster.ask(client.conn, &Getattr { ino: Ino(999) }), Err(Status::Stale));
    cluster.core.state().check().unwrap();
}

#[test]
fn a_repeated_mutation_takes_effect_once() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    let first = cluster.send(client.conn, &mkdir("d"), 7, 7);
    let first = cluster.answer(client.conn, first).unwrap();
    assert_eq!(first.status, Status::Ok);
    let again = cluster.send(client.conn, &mkdir("d"), 7, 7);
    let again = cluster.answer(client.conn, again).unwrap();
    assert_eq!((again.status, &again.body), (Status::Ok, &first.body));
    // After its answer arrived, the id is over; under another id the name is taken.
    let other = cluster.send(client.conn, &mkdir("d"), 8, 8);
    assert_eq!(cluster.answer(client.conn, other).unwrap().status, Status::Exists);
    let next = cluster.send(client.conn, &mkdir("e"), 9, 9);
    assert_eq!(cluster.answer(client.conn, next).unwrap().status, Status::Ok);
    let late = cluster.send(client.conn, &mkdir("d"), 7, 7);
    assert_eq!(cluster.answer(client.conn, late).unwrap().status, Status::Invalid);
    // Too far ahead of what is unanswered.
    let far = cluster.send(client.conn, &mkdir("f"), 9 + KEPT_MAX, 9);
    assert_eq!(cluster.answer(client.conn, far).unwrap().status, Status::Overloaded);
}

#[test]
fn what_comes_late_over_an_older_connection_is_not_done() {
    let mut cluster = Cluster::new(0, 1);
    let old = cluster.client();
    let older = cluster.connect(Role::Client);
    let new = cluster.resume(old, Vec::new());
    // Its copy over the newer one was answered, and the name can be gone since.
    let late = cluster.send(old.conn, &mkdir("d"), 1, 1);
    assert_eq!(cluster.answer(old.conn, late).unwrap().status, Status::Overloaded);
    let resume = resume_of(old.session);
    assert_eq!(cluster.ask(older, &resume).unwrap_err(), Status::Overloaded);
    cluster.ask(new.conn, &KeepAlive { servers_epoch: 0 }).unwrap();
}

#[test]
fn a_master_that_stood_still_ends_no_session() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    cluster.run(1_000);
    cluster.now_ms += 120_000;
    cluster.input(Input::Tick);
    cluster.ask(client.conn, &KeepAlive { servers_epoch: 0 }).unwrap();
    // Who is silent while it runs is gone.
    cluster.mute.push(client.session);
    cluster.run(60_000);
    assert_eq!(cluster.ask(client.conn, &KeepAlive { servers_epoch: 0 }), Err(Status::NoSession));
}

#[test]
fn very_many_mounts_that_die_together_end_a_few_at_a_time() {
    let mut cluster = Cluster::new(0, 1);
    for _ in 0..20 {
        let client = cluster.client();
        cluster.mute.push(client.session);
    }
    let left = |cluster: &Cluster| cluster.core.state().sessions.len();
    cluster.until(40_000, |cluster| left(cluster) < 20);
    assert!(left(&cluster) >= 12, "{}", left(&cluster));
    cluster.run(1_000);
    assert_eq!(left(&cluster), 0);
}

#[test]
fn answers_are_kept_over_a_restart() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    let made = cluster.send(client.conn, &mkdir("d"), 1, 1);
    let made = cluster.answer(client.conn, made).unwrap();
    let name = b"d".to_vec().into();
    let request = dfs_proto::meta::Rmdir { parent: Ino::ROOT, name, creds: Creds::default() };
    let gone = cluster.send(client.conn, &request, 2, 1);
    let gone = cluster.answer(client.conn, gone).unwrap();
    cluster.restart(0);
    let conn = cluster.connect(Role::Client);
    let resume = ResumeSession {
        seen_term: Term(u64::from(gone.words.word2)),
        seen_index: LogIndex(gone.words.word0),
        ..resume_of(client.session)
    };
    let resumed = cluster.ask(conn, &resume).unwrap();
    assert!(!resumed.tail_lost);
    let again = cluster.send(conn, &request, 2, 1);
    let again = cluster.answer(conn, again).unwrap();
    assert_eq!((again.status, &again.body), (Status::Ok, &gone.body));
    // Attributes are as of now, as the index of the answer says: a directory that has been removed.
    let again = cluster.send(conn, &mkdir("d"), 1, 1);
    let again = cluster.answer(conn, again).unwrap();
    let attr = |body: &[u8]| rmp_serde::from_slice::<MadeDir>(body).unwrap().attr;
    let (before, now) = (attr(&made.body), attr(&again.body));
    assert_eq!((before.ino, before.nlink, now.nlink), (now.ino, 2, 0));
    assert!(again.words.word0 > made.words.word0);
}

#[test]
fn a_lost_tail_is_told() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    let made = cluster.send(client.conn, &mkdir("d"), 1, 1);
    let made = cluster.answer(client.conn, made).unwrap();
    cluster.restart(1);
    let conn = cluster.connect(Role::Client);
    let seen_term = Term(u64::from(made.words.word2));
    let seen_index = LogIndex(made.words.word0);
    let mut resume = ResumeSession { seen_term, seen_index, ..resume_of(client.session) };
    assert!(cluster.ask(conn, &resume).unwrap().tail_lost);
    resume.seen_index = LogIndex(made.words.word0 - 1);
    assert!(!cluster.ask(conn, &resume).unwrap().tail_lost);
    // The next leader has logged something else in its place, and dies: the one after it has a log that is long enough.
    let other = cluster.client();
    let req = cluster.send(other.conn, &mkdir("e"), 1, 1);
    assert!(cluster.answer(other.conn, req).unwrap().words.word0 >= made.words.word0);
    cluster.restart(0);
    let conn = cluster.connect(Role::Client);
    resume.seen_index = LogIndex(made.words.word0);
    assert!(cluster.ask(conn, &resume).unwrap().tail_lost);
    resume.seen_index = LogIndex(made.words.word0 - 1);
    assert!(!cluster.ask(conn, &resume).unwrap().tail_lost);
}

#[test]
fn who_missed_a_whole_term_hears_the_truth_of_records_that_a_snapshot_covers() {
    for (records_lost, lost) in [(0, false), (1, true)] {
        let mut cluster = Cluster::new(0, 1);
        let client = cluster.client();
        let made = cluster.send(client.conn, &mkdir("d"), 1, 1);
        let words = cluster.answer(client.conn, made).unwrap().words;
        let (seen_term, seen_index) = (Term(u64::from(words.word2)), LogIndex(words.word0));
        cluster.restart(records_lost);
        // The second checkpoint has it from the first.
        for _ in 0..2 {
            cluster.restart_from_checkpoint();
            let conn = cluster.connect(Role::Client);
            let resume = ResumeSession { seen_term, seen_index, ..resume_of(client.session) };
            assert_eq!(cluster.ask(conn, &resume).unwrap().tail_lost, lost);
        }
    }
}

#[test]
fn a_new_session_hears_whether_the_log_has_what_the_last_one_saw() {
    for (records_lost, kept) in [(0, true), (1, false)] {
        let mut cluster = Cluster::new(0, 1);
        let client = cluster.client();
        let made = cluster.send(client.conn, &mkdir("d"), 1, 1);
        let words = cluster.answer(client.conn, made).unwrap().words;
        cluster.restart(records_lost);
        let (seen_term, seen_index) = (Term(u64::from(words.word2)), LogIndex(words.word0));
        // The second time the log is long enough in any case.
        for _ in 0..2 {
            let conn = cluster.connect(Role::Client);
            let open = OpenSession { seen_term, seen_index, ..OpenSession::default() };
            assert_eq!(cluster.ask(conn, &open).unwrap().tail_kept, kept);
        }
    }
}

#[test]
fn a_new_session_waits_for_the_disk() {
    let mut cluster = Cluster::new(0, 1);
    cluster.power_held = true;
    let conn = cluster.connect(Role::Client);
    let request =
        OpenSession { name: "m".into(), os_boot: OsBootId(1), promises: true, ..OpenSession::default() };
    let req = cluster.send(conn, &request, 0, 0);
    let answered = cluster.answer(conn, req).unwrap();
    assert_eq!(answered.after, After::Durable(LogIndex(answered.words.word0)));
    // A mutation's answer does not, and says how much is missing.
    let made = cluster.send(conn, &mkdir("d"), 1, 1);
    let made = cluster.answer(conn, made).unwrap();
    assert_eq!(made.after, After::Now);
    assert!(made.words.word3 >= 2);
    cluster.sync();
    let made = cluster.send(conn, &mkdir("e"), 2, 2);
    assert_eq!(cluster.answer(conn, made).unwrap().words.word3, 1);
}

#[test]
fn a_silent_session_ends_with_its_lease() {
    let mut cluster = Cluster::new(3, 3);
    let (quiet, other) = (cluster.client(), cluster.client());
    let created = cluster.create(quiet, "a", 1).unwrap();
    let ino = created.opened.attr.ino;
    cluster.mute.push(quiet.session);
    cluster.run(30_000);
    assert_eq!(cluster.open(other, ino, 1, crate::cluster::RO).unwrap_err(), Status::Recalling);
    cluster.run(1_000);
    // 30 s and what clocks may differ by.
    assert_eq!(cluster.ask(quiet.conn, &Getattr { ino }), Err(Status::NoSession));
    assert!(cluster.open(other, ino, 1, crate::cluster::RO).is_ok());
    assert!(cluster.servers.iter().all(|server| server.ended_sessions == 1));
    // Its chunk was never written and goes with it.
    assert_eq!(cluster.core.state().chunks.len(), 0);
    assert_eq!(cluster.core.state().tombstones.len(), 1);
}

#[test]
fn an_evicted_session_is_not_heard_and_ends_with_its_lease() {
    let mut cluster = Cluster::new(3, 3);
    let (evicted, other) = (cluster.client(), cluster.client());
    let ino = cluster.create(evicted, "a", 1).unwrap().opened.attr.ino;
    let tool = cluster.connect(Role::Tool);
    let order = |session| EvictSession { session };
    assert_eq!(cluster.ask(tool, &order(SessionId(99))), Err(Status::NotFound));
    cluster.ask(tool, &order(evicted.session)).unwrap();
    assert_eq!(cluster.ask(evicted.conn, &KeepAlive { servers_epoch: 0 }), Err(Status::NoSession));
    let resume = resume_of(evicted.session);
    assert_eq!(cluster.ask(evicted.conn, &resume).unwrap_err(), Status::NoSession);
    let sessions = cluster.ask(tool, &SessionList {}).unwrap().sessions;
    assert_eq!(sessions.iter().map(|session| session.evicted).collect::<Vec<_>>(), [true, false]);
    // It may have heard none of that, and may show what its grant lets it keep as long as its lease lasts.
    cluster.run(29_000);
    assert_eq!(cluster.open(other, ino, 1, crate::cluster::RO).unwrap_err(), Status::Recalling);
    cluster.run(2_000);
    assert!(cluster.open(other, ino, 1, crate::cluster::RO).is_ok());
    assert_eq!(cluster.ask(tool, &SessionList {}).unwrap().sessions.len(), 1);
}

#[test]
fn a_closed_session_is_no_more() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    cluster.ask(client.conn, &CloseSession { settled: true }).unwrap();
    assert_eq!(cluster.ask(client.conn, &Getattr { ino: Ino::ROOT }), Err(Status::NoSession));
    let resume = resume_of(client.session);
    assert_eq!(cluster.ask(client.conn, &resume).unwrap_err(), Status::NoSession);
    // Servers have had time to say whether this log is an old one.
    cluster.run(7_000);
    let unknown = ResumeSession { session: SessionId(99), ..resume };
    assert_eq!(cluster.ask(client.conn, &unknown).unwrap_err(), Status::NoSession);
}

#[test]
fn grants_come_back_after_a_restart_and_nobody_gets_ahead() {
    let mut cluster = Cluster::new(3, 3);
    let (writer, other) = (cluster.client(), cluster.client());
    let ino = cluster.create(writer, "a", 5).unwrap().opened.attr.ino;
    cluster.restart(0);
    cluster.rejoin_all();
    let resume = |session, opens| ResumeSession { opens, ..resume_of(session) };
    let other_conn = cluster.connect(Role::Client);
    cluster.ask(other_conn, &resume(other.session, Vec::new())).unwrap();
    let other = crate::cluster::Client { conn: other_conn, ..other };
    // The writer has not come back: it may hold what it held.
    assert_eq!(cluster.open(other, ino, 1, crate::cluster::RO).unwrap_err(), Status::Recalling);
    let conn = cluster.connect(Role::Client);
    let claim = OpenClaim { ino, handle: Handle(5), write: true, write_only: false, grant: GrantKind::Write };
    let resumed = cluster.ask(conn, &resume(writer.session, vec![claim])).unwrap();
    assert_eq!(resumed.grants.len(), 1);
    assert_eq!(resumed.grants[0].1.kind, GrantKind::Write);
    assert_eq!(cluster.open(other, ino, 1, crate::cluster::RO).unwrap_err(), Status::Recalling);
    let recalled = cluster.notified.iter().any(|(to, _, _)| *to == conn);
    assert!(recalled);
}

#[test]
fn only_a_mutation_that_can_work_is_logged() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    let before = cluster.entries.len();
    let name = b"none".to_vec().into();
    let unlink = Unlink { parent: Ino::ROOT, name, creds: Creds::default() };
    let refused: Result<Removed, Status> = cluster.ask(client.conn, &unlink);
    assert_eq!(refused, Err(Status::NotFound));
    assert_eq!(cluster.entries.len(), before);
}

#[test]
fn a_session_that_keeps_many_answers_fits_into_a_snapshot() {
    /// More than a mebibyte of them.
    const KEPT: u64 = 12_000;
    let mut cluster = Cluster::with(0, 1, |config| config.checkpoint_records = 1_000_000);
    let client = cluster.client();
    // The first has no answer yet, for the client.
    for n in 1..=KEPT {
        let req = cluster.send(client.conn, &mkdir(&format!("d{n}")), n, 1);
        assert_eq!(cluster.answer(client.conn, req).unwrap().status, Status::Ok);
    }
    cluster.config.checkpoint_records = 1;
    cluster.restart(0);
    cluster.run(200);
    assert!(cluster.checkpoint.is_some());
    assert_eq!(cluster.core.state().sessions.get(client.session).unwrap().kept_len() as u64, KEPT);
}

/// After a loss of records its number was given to another mount.
#[test]
fn nobody_takes_up_the_session_of_another_mount() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    let conn = cluster.connect(Role::Client);
    let theirs = ResumeSession { name: "mnt".into(), os_boot: OsBootId(9), ..resume_of(client.session) };
    for (name, boot) in [("other", 9), ("mnt", 8)] {
        let other = ResumeSession { name: name.into(), os_boot: OsBootId(boot), ..theirs.clone() };
        assert_eq!(cluster.ask(conn, &other).unwrap_err(), Status::NoSession);
    }
    assert!(cluster.ask(client.conn, &Getattr { ino: Ino::ROOT }).is_ok());
    cluster.ask(conn, &theirs).unwrap();
}
