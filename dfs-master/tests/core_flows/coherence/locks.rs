//! File locks: notification of waiters, release at the end of a session, and reclaim after a restart.

use dfs_proto::admin::SessionList;
use dfs_proto::conn::Role;
use dfs_proto::ids::{Handle, Ino};
use dfs_proto::locks::{LockClass, LockKind, Range};
use dfs_proto::meta::{
    CancelLock, CloseSession, GrantBack, GrantKind, LockClaim, LockGiven, LockSet, OpenClaim, Release,
    ResumePart, ResumeSession, SetLock,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster, RO, resume_of};

/// Creates a file that both clients have open for reading.
fn shared(cluster: &mut Cluster, a: Client, b: Client) -> Ino {
    let created = cluster.create(a, "f", 1).unwrap();
    let (ino, grant) = (created.opened.attr.ino, created.opened.grant.id);
    cluster.call(a.conn, &GrantBack { grants: vec![(ino, grant)], unsettled: Vec::new() }).unwrap();
    cluster.call(a.conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    cluster.open(a, ino, 2, RO).unwrap();
    cluster.open(b, ino, 2, RO).unwrap();
    ino
}

fn set_lock(ino: Ino, kind: Option<LockKind>, wait: Option<u64>) -> SetLock {
    SetLock { ino, owner: 5, pid: 50, range: Range::ALL, kind, wait }
}

const WRITE: Option<LockKind> = Some(LockKind::Write);
const HELD: Result<LockSet, Status> = Ok(LockSet { held: true });

fn woken_waits(cluster: &mut Cluster, client: Client) -> Vec<u64> {
    let notifications = std::mem::take(&mut cluster.notified);
    let mine = notifications.into_iter().filter(|(conn, op, _)| *conn == client.conn && *op == Op::LockGiven);
    mine.map(|(_, _, body)| rmp_serde::from_slice::<LockGiven>(&body).unwrap().wait).collect()
}

#[test]
fn lock_passes_between_clients() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    assert_eq!(cluster.call(a.conn, &set_lock(ino, WRITE, None)), HELD);
    assert_eq!(cluster.call(b.conn, &set_lock(ino, WRITE, None)), Err(Status::Locked));
    assert_eq!(cluster.call(b.conn, &set_lock(ino, WRITE, Some(8))), Ok(LockSet { held: false }));
    let counts = |cluster: &mut Cluster| {
        let tool = cluster.connect(Role::Tool);
        let sessions = cluster.call(tool, &SessionList {}).unwrap().sessions;
        sessions.iter().map(|session| session.locks).collect::<Vec<_>>()
    };
    assert_eq!(counts(&mut cluster), [1, 1]);
    assert_eq!(cluster.call(a.conn, &set_lock(ino, None, None)), HELD);
    assert_eq!(woken_waits(&mut cluster, b), [8]);
    assert_eq!(cluster.call(b.conn, &set_lock(ino, WRITE, Some(8))), HELD);
    assert_eq!(cluster.call(a.conn, &set_lock(ino, WRITE, Some(9))), Ok(LockSet { held: false }));
    // The last close releases the locks.
    cluster.call(b.conn, &Release { handles: vec![(ino, Handle(2))], unsettled: Vec::new() }).unwrap();
    assert_eq!(woken_waits(&mut cluster, a), [9]);
    assert_eq!(
        cluster.call(b.conn, &set_lock(ino, WRITE, None)),
        Err(Status::Stale),
        "the file is no longer open"
    );
    assert_eq!(counts(&mut cluster), [1, 0]);
}

#[test]
fn bad_ranges_are_refused() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    for (start, end) in [(5, 4), (0, u64::MAX)] {
        let bad = SetLock { range: Range { start, end }, ..set_lock(ino, WRITE, None) };
        assert_eq!(cluster.call(a.conn, &bad), Err(Status::Invalid));
        assert_eq!(cluster.call(a.conn, &SetLock { kind: None, ..bad }), Err(Status::Invalid));
    }
}

#[test]
fn locks_end_with_their_session() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    assert_eq!(cluster.call(a.conn, &set_lock(ino, WRITE, None)), HELD);
    assert_eq!(cluster.call(b.conn, &set_lock(ino, WRITE, Some(1))), Ok(LockSet { held: false }));
    cluster.call(a.conn, &CloseSession { settled: true }).unwrap();
    assert_eq!(woken_waits(&mut cluster, b), [1]);
}

fn resume(cluster: &mut Cluster, client: Client, ino: Ino, locks: Vec<LockClaim>) -> Result<Client, Status> {
    let conn = cluster.connect(Role::Client);
    let claim =
        OpenClaim { ino, handle: Handle(2), write: false, grant: GrantKind::Read, ..OpenClaim::default() };
    let resume = ResumeSession { opens: vec![claim], locks, ..resume_of(client.session) };
    cluster.call(conn, &resume)?;
    Ok(Client { conn, ..client })
}

fn claim(ino: Ino) -> LockClaim {
    LockClaim { ino, owner: 5, pid: 50, range: Range::ALL, kind: LockKind::Write }
}

#[test]
fn outdated_sqlite_connection_stays_refused_after_a_reconnection_and_a_restart() {
    use dfs_proto::wal_index::{self, ATTACHED, WRITER};

    let mut cluster = Cluster::new(3, 3);
    let (a, mut b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    let lock = |range, kind| SetLock { range, ..set_lock(ino, kind, None) };
    for (client, range) in [(a, ATTACHED), (b, ATTACHED), (a, WRITER)] {
        assert_eq!(cluster.call(client.conn, &lock(range, Some(LockKind::Read))), HELD);
    }
    cluster.call(a.conn, &CloseSession { settled: true }).unwrap();
    let attached = LockClaim { range: ATTACHED, kind: LockKind::Read, ..claim(ino) };
    for restarts in [false, true, true] {
        if restarts {
            cluster.restart(0);
            cluster.rejoin_all();
        }
        cluster.run(500);
        b = resume(&mut cluster, b, ino, vec![attached]).unwrap();
        assert_eq!(cluster.call(b.conn, &lock(wal_index::WRITE, WRITE)), Err(Status::NoLocks));
    }
    assert_eq!(cluster.call(b.conn, &set_lock(ino, None, None)), HELD);
    cluster.run(500);
    assert!(cluster.core.state().durability.outdated().is_empty());
    assert_eq!(cluster.call(b.conn, &lock(ATTACHED, Some(LockKind::Read))), HELD);
}

#[test]
fn restarted_master_grants_no_lock_before_sessions_resume() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    assert_eq!(cluster.call(a.conn, &set_lock(ino, WRITE, None)), HELD);
    cluster.restart(0);
    cluster.rejoin_all();
    let b = resume(&mut cluster, b, ino, Vec::new()).unwrap();
    assert_eq!(cluster.call(b.conn, &set_lock(ino, WRITE, None)), Err(Status::Recalling), "A may hold it");
    let a = resume(&mut cluster, a, ino, vec![claim(ino)]).unwrap();
    assert_eq!(cluster.call(b.conn, &set_lock(ino, WRITE, None)), Err(Status::Locked));
    assert_eq!(cluster.call(a.conn, &set_lock(ino, None, None)), HELD);
    assert_eq!(cluster.call(b.conn, &set_lock(ino, WRITE, None)), HELD);
}

#[test]
fn resume_discards_lock_requests_of_the_old_connection() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    assert_eq!(cluster.call(a.conn, &set_lock(ino, WRITE, None)), HELD);
    // The client had unlocked, but the connection broke before the request arrived.
    let again = resume(&mut cluster, a, ino, Vec::new()).unwrap();
    assert_eq!(cluster.call(b.conn, &set_lock(ino, WRITE, None)), HELD);
    assert_eq!(cluster.call(b.conn, &set_lock(ino, None, None)), HELD);
    // A request on the old connection arrives late.
    assert_eq!(cluster.call(a.conn, &set_lock(ino, WRITE, None)), Err(Status::Overloaded));
    assert_eq!(cluster.call(b.conn, &set_lock(ino, WRITE, None)), HELD);
    // A session that claims another session's lock is not resumed.
    assert_eq!(resume(&mut cluster, again, ino, vec![claim(ino)]).unwrap_err(), Status::NoSession);
}

#[test]
fn locks_conflict_only_within_their_class() {
    use LockClass::{Fcntl, Flock};
    let pairs = [(Flock, Fcntl, true), (Fcntl, Flock, true), (Flock, Flock, false), (Fcntl, Fcntl, false)];
    for (held, wanted, independent) in pairs {
        let mut cluster = Cluster::new(3, 3);
        let (a, b) = (cluster.client(), cluster.client());
        let ino = shared(&mut cluster, a, b);
        let lock = |class: LockClass| SetLock { pid: class.tag(50), ..set_lock(ino, WRITE, None) };
        assert_eq!(cluster.call(a.conn, &lock(held)), HELD);
        let expected = if independent { HELD } else { Err(Status::Locked) };
        assert_eq!(cluster.call(b.conn, &lock(wanted)), expected, "{held:?}, then {wanted:?}");
    }
}

#[test]
fn request_waits_for_an_announced_close_but_not_for_later_ones() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    let closing =
        CancelLock { ino, owner: 5, range: Range::ALL, kind: LockKind::Read, wait: CancelLock::CLOSING };
    assert_eq!(cluster.call(a.conn, &set_lock(ino, WRITE, None)), HELD);
    for (last_close, expected) in [(false, Status::Locked), (true, Status::Recalling)] {
        cluster.call(a.conn, &closing).unwrap();
        let request = cluster.send(b.conn, &set_lock(ino, WRITE, None), 0, 0);
        assert!(cluster.take_reply(b.conn, request).is_none());
        if last_close {
            assert_eq!(cluster.call(a.conn, &set_lock(ino, None, None)), HELD);
        } else {
            for _ in 0..4 {
                cluster.call(a.conn, &closing).unwrap();
                cluster.run(CancelLock::CLOSING_MS / 2);
            }
        }
        assert_eq!(cluster.take_reply(b.conn, request).unwrap().status, expected);
    }
    assert_eq!(cluster.call(b.conn, &set_lock(ino, WRITE, None)), HELD);
}

#[test]
fn resume_in_parts_takes_effect_with_the_last_one() {
    let mut cluster = Cluster::new(3, 3);
    let (a, mut b) = (cluster.client(), cluster.client());
    let ino = shared(&mut cluster, a, b);
    let part = |handles: &[u64], byte: u64, has_previous, has_next| {
        let (write, write_only, follows, grant) = (false, false, false, GrantKind::Read);
        let open = |handle: &u64| OpenClaim {
            ino,
            handle: Handle(*handle),
            write,
            write_only,
            follows,
            grant,
            ..OpenClaim::default()
        };
        ResumeSession {
            opens: handles.iter().map(open).collect(),
            locks: vec![LockClaim { range: Range { start: byte, end: byte }, ..claim(ino) }],
            part: ResumePart { has_previous, has_next },
            ..resume_of(a.session)
        }
    };
    let try_lock = |cluster: &mut Cluster, b: Client, byte| {
        cluster
            .call(b.conn, &SetLock { range: Range { start: byte, end: byte }, ..set_lock(ino, WRITE, None) })
    };
    cluster.restart(0);
    b = resume(&mut cluster, b, ino, Vec::new()).unwrap();
    // The client closes handles and releases a lock after this attempt has broken off.
    let conn = cluster.connect(Role::Client);
    cluster.call(conn, &part(&[1, 2, 3, 9], 0, false, true)).unwrap();
    assert_eq!(try_lock(&mut cluster, b, 20), Err(Status::Recalling));
    // The second round reconnects to the same leader.
    for (parts, opens) in [([&[2, 4][..], &[5], &[6, 8]], 5), ([&[4], &[], &[7]], 2)] {
        let conn = cluster.connect(Role::Client);
        assert_eq!(cluster.call(conn, &part(&[], 0, true, false)), Err(Status::Overloaded));
        for (nth, handles) in (1..).zip(parts) {
            let grants = cluster.call(conn, &part(handles, 10 * nth, nth > 1, nth < 3)).unwrap().grants;
            assert_eq!(grants.len(), handles.len().min(1));
        }
        let tool = cluster.connect(Role::Tool);
        let sessions = cluster.call(tool, &SessionList {}).unwrap().sessions;
        assert_eq!((sessions[0].open_files, sessions[0].locks), (opens, 3));
        let results = [0, 10, 20, 30].map(|byte| try_lock(&mut cluster, b, byte));
        assert_eq!(results, [HELD, Err(Status::Locked), Err(Status::Locked), Err(Status::Locked)]);
    }
}

#[test]
fn resume_that_never_ends_or_claims_too_much_loses_its_session() {
    for (locks, pause_ms, accepted) in [(1, 20_000, 16), (1 << 16, 0, 8)] {
        let mut cluster = Cluster::new(3, 3);
        let (a, b) = (cluster.client(), cluster.client());
        let ino = shared(&mut cluster, a, b);
        cluster.restart(0);
        cluster.rejoin_all();
        let conn = cluster.connect(Role::Client);
        for nth in 0..=accepted {
            let part = ResumePart { has_previous: nth > 0, has_next: true };
            let request = ResumeSession { locks: vec![claim(ino); locks], part, ..resume_of(a.session) };
            assert_eq!(
                cluster.call(conn, &request).err(),
                (nth == accepted).then_some(Status::NoSession),
                "{nth}"
            );
            cluster.run(pause_ms);
        }
        cluster.until(60_000, |cluster| cluster.core.state().sessions.get(a.session).is_none());
    }
}
