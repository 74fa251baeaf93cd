//! Locks over the wire: who is called, what ends with a session, and what comes back after a restart.

use dfs_proto::admin::SessionList;
use dfs_proto::conn::Role;
use dfs_proto::ids::{Handle, Ino};
use dfs_proto::locks::{LockClass, LockKind, Range};
use dfs_proto::meta::{
    CancelLock, CloseSession, GrantBack, GrantKind, LockClaim, LockGiven, LockSet, OpenClaim, Release,
    ResumeSession, SetLock,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster, RO, resume_of};

/// A file that both have open to read.
fn shared(cluster: &mut Cluster, a: Client, b: Client) -> Ino {
    let created = cluster.create(a, "f", 1).unwrap();
    let (ino, grant) = (created.opened.attr.ino, created.opened.grant.id);
    cluster.ask(a.conn, &GrantBack { grants: vec![(ino, grant)], unsettled: Vec::new() }).unwrap();
    cluster.ask(a.conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    cluster.open(a, ino, 2, RO).unwrap();
    cluster.open(b, ino, 2, RO).unwrap();
    ino
}

fn ask(ino: Ino, kind: Option<LockKind>, wait: Option<u64>) -> SetLock {
    SetLock { ino, owner: 5, pid: 50, range: Range::ALL, kind, wait }
}

const WRITE: Option<LockKind> = Some(LockKind::Write);
const HELD: Result<LockSet, Status> = Ok(LockSet { held: true });

fn called(cluster: &mut Cluster, client: Client) -> Vec<u64> {
    let told = std::mem::take(&mut cluster.notified);
    let mine = told.into_iter().filter(|(conn, op, _)| *conn == client.conn && *op == Op::LockGiven);
    mine.map(|(_, _, body)| rmp_serde::from_slice::<LockGiven>(&body).unwrap().wait).collect()
}

#[test]
fn a_lock_goes_from_mount_to_mount() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    assert_eq!(cluster.ask(a.conn, &ask(ino, WRITE, None)), HELD);
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, None)), Err(Status::Locked));
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, Some(8))), Ok(LockSet { held: false }));
    let counts = |cluster: &mut Cluster| {
        let tool = cluster.connect(Role::Tool);
        let sessions = cluster.ask(tool, &SessionList {}).unwrap().sessions;
        sessions.iter().map(|session| session.locks).collect::<Vec<_>>()
    };
    assert_eq!(counts(&mut cluster), [1, 1]);
    assert_eq!(cluster.ask(a.conn, &ask(ino, None, None)), HELD);
    assert_eq!(called(&mut cluster, b), [8]);
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, Some(8))), HELD);
    assert_eq!(cluster.ask(a.conn, &ask(ino, WRITE, Some(9))), Ok(LockSet { held: false }));
    // The last close gives up what was locked.
    cluster.ask(b.conn, &Release { handles: vec![(ino, Handle(2))], unsettled: Vec::new() }).unwrap();
    assert_eq!(called(&mut cluster, a), [9]);
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, None)), Err(Status::Stale), "it has not open any more");
    assert_eq!(counts(&mut cluster), [1, 0]);
}

#[test]
fn bad_ranges_are_refused() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    for (start, end) in [(5, 4), (0, u64::MAX)] {
        let bad = SetLock { range: Range { start, end }, ..ask(ino, WRITE, None) };
        assert_eq!(cluster.ask(a.conn, &bad), Err(Status::Invalid));
        assert_eq!(cluster.ask(a.conn, &SetLock { kind: None, ..bad }), Err(Status::Invalid));
    }
}

#[test]
fn locks_end_with_their_session() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    assert_eq!(cluster.ask(a.conn, &ask(ino, WRITE, None)), HELD);
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, Some(1))), Ok(LockSet { held: false }));
    cluster.ask(a.conn, &CloseSession { settled: true }).unwrap();
    assert_eq!(called(&mut cluster, b), [1]);
}

fn resume(cluster: &mut Cluster, client: Client, ino: Ino, locks: Vec<LockClaim>) -> Result<Client, Status> {
    let conn = cluster.connect(Role::Client);
    let claim = OpenClaim { ino, handle: Handle(2), write: false, write_only: false, grant: GrantKind::Read };
    let resume = ResumeSession { opens: vec![claim], locks, ..resume_of(client.session) };
    cluster.ask(conn, &resume)?;
    Ok(Client { conn, ..client })
}

fn claim(ino: Ino) -> LockClaim {
    LockClaim { ino, owner: 5, pid: 50, range: Range::ALL, kind: LockKind::Write }
}

#[test]
fn a_restarted_master_gives_nobody_what_another_may_hold() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    assert_eq!(cluster.ask(a.conn, &ask(ino, WRITE, None)), HELD);
    cluster.restart(0);
    cluster.rejoin_all();
    let b = resume(&mut cluster, b, ino, Vec::new()).unwrap();
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, None)), Err(Status::Recalling), "A may hold it");
    let a = resume(&mut cluster, a, ino, vec![claim(ino)]).unwrap();
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, None)), Err(Status::Locked));
    assert_eq!(cluster.ask(a.conn, &ask(ino, None, None)), HELD);
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, None)), HELD);
}

#[test]
fn what_was_under_way_on_a_broken_connection_does_not_count() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    assert_eq!(cluster.ask(a.conn, &ask(ino, WRITE, None)), HELD);
    // It had unlocked, when the connection broke before the master heard of it.
    let again = resume(&mut cluster, a, ino, Vec::new()).unwrap();
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, None)), HELD);
    assert_eq!(cluster.ask(b.conn, &ask(ino, None, None)), HELD);
    // A request of before comes late.
    assert_eq!(cluster.ask(a.conn, &ask(ino, WRITE, None)), Err(Status::Overloaded));
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, None)), HELD);
    // One that says it holds what another does is not taken up.
    assert_eq!(resume(&mut cluster, again, ino, vec![claim(ino)]).unwrap_err(), Status::NoSession);
}

#[test]
fn classes_are_independent_but_conflict_with_locks_of_older_clients() {
    use LockClass::{Fcntl, Flock, Unspecified};
    let pairs = [
        (Flock, Fcntl, true),
        (Fcntl, Flock, true),
        (Flock, Flock, false),
        (Flock, Unspecified, false),
        (Unspecified, Flock, false),
        (Unspecified, Fcntl, false),
    ];
    for (held, wanted, independent) in pairs {
        let mut cluster = Cluster::new(3, 3);
        let (a, b) = (cluster.client(), cluster.client());
        let ino = shared(&mut cluster, a, b);
        let lock = |class: LockClass| SetLock { pid: class.tag(50), ..ask(ino, WRITE, None) };
        assert_eq!(cluster.ask(a.conn, &lock(held)), HELD);
        let expected = if independent { HELD } else { Err(Status::Locked) };
        assert_eq!(cluster.ask(b.conn, &lock(wanted)), expected, "{held:?}, then {wanted:?}");
    }
}

#[test]
fn a_request_waits_for_an_announced_close_but_not_for_later_ones() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    let closing =
        CancelLock { ino, owner: 5, range: Range::ALL, kind: LockKind::Read, wait: CancelLock::CLOSING };
    assert_eq!(cluster.ask(a.conn, &ask(ino, WRITE, None)), HELD);
    for (last_close, expected) in [(false, Status::Locked), (true, Status::Recalling)] {
        cluster.ask(a.conn, &closing).unwrap();
        let request = cluster.send(b.conn, &ask(ino, WRITE, None), 0, 0);
        assert!(cluster.answer(b.conn, request).is_none());
        if last_close {
            assert_eq!(cluster.ask(a.conn, &ask(ino, None, None)), HELD);
        } else {
            for _ in 0..4 {
                cluster.ask(a.conn, &closing).unwrap();
                cluster.run(CancelLock::CLOSING_MS / 2);
            }
        }
        assert_eq!(cluster.answer(b.conn, request).unwrap().status, expected);
    }
    assert_eq!(cluster.ask(b.conn, &ask(ino, WRITE, None)), HELD);
}
