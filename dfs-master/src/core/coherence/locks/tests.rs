//! Tests of locks between clients: conflicts, wait queues and the order of grants.

use super::*;

const A: SessionId = SessionId(1);
const B: SessionId = SessionId(2);
const C: SessionId = SessionId(3);
const X: Ino = Ino(10);
const Y: Ino = Ino(11);

/// Builds a request for bytes `from..=to`.
fn lock_request(ino: Ino, (from, to): (u64, u64), kind: Option<LockKind>, wait: Option<u64>) -> SetLock {
    SetLock { ino, owner: 7, pid: 70, range: Range::new(from, to).unwrap(), kind, wait }
}

const READ: Option<LockKind> = Some(LockKind::Read);
const WRITE: Option<LockKind> = Some(LockKind::Write);
const HELD: Result<LockSet, Status> = Ok(LockSet { held: true });
const WAITS: Result<LockSet, Status> = Ok(LockSet { held: false });

#[derive(Default)]
struct Table {
    locks: FileLocks,
}

impl Table {
    fn set(&mut self, session: SessionId, lock_request: &SetLock) -> Result<LockSet, Status> {
        let mut granted = Vec::new();
        let set = self.locks.set(session, lock_request, &mut granted);
        assert_eq!(granted, []);
        set
    }

    /// Applies a change, and returns the session and the wait number of each lock that it grants.
    fn frees(&mut self, how: impl FnOnce(&mut FileLocks, &mut Vec<GrantedLock>)) -> Vec<(SessionId, u64)> {
        let mut granted = Vec::new();
        how(&mut self.locks, &mut granted);
        granted.iter().map(|granted| (granted.session, granted.notice.wait)).collect()
    }
}

#[test]
fn read_locks_are_shared_and_write_locks_are_exclusive() {
    let mut table = Table::default();
    assert_eq!(table.set(A, &lock_request(X, (0, 9), READ, None)), HELD);
    assert_eq!(table.set(B, &lock_request(X, (5, 20), READ, None)), HELD);
    assert_eq!(table.set(B, &lock_request(X, (9, 9), WRITE, None)), Err(Status::Locked));
    assert_eq!(table.set(B, &lock_request(X, (10, 20), WRITE, None)), HELD);
    assert_eq!(table.set(A, &lock_request(X, (20, 20), READ, None)), Err(Status::Locked));
    let test = |session, kind| TestLock {
        ino: X,
        owner: 7,
        range: Range::ALL,
        kind: if session == A { kind } else { LockKind::Write },
    };
    let seen = table.locks.test(A, &test(A, LockKind::Read)).held.unwrap();
    assert_eq!((seen.range, seen.kind, seen.pid), (Range { start: 10, end: 20 }, LockKind::Write, 0));
    let other = TestLock { owner: 8, ..test(A, LockKind::Write) };
    assert_eq!(table.locks.test(A, &other).held.unwrap().pid, 70, "the pid is reported within one client");
    assert_eq!(table.set(B, &lock_request(X, (0, Range::EVER), None, None)), HELD);
    assert_eq!(table.locks.test(A, &test(A, LockKind::Write)).held, None);
    assert_eq!((table.locks.count(A), table.locks.count(B)), (1, 0));
}

#[test]
fn released_range_goes_to_waiters_in_arrival_order() {
    let mut table = Table::default();
    assert_eq!(table.set(A, &lock_request(X, (0, 99), WRITE, None)), HELD);
    assert_eq!(table.set(B, &lock_request(X, (0, 9), READ, Some(1))), WAITS);
    assert_eq!(table.set(C, &lock_request(X, (5, 60), WRITE, Some(2))), WAITS);
    assert_eq!(
        table.set(C, &lock_request(X, (5, 60), WRITE, Some(2))),
        WAITS,
        "a retry keeps its place in the queue"
    );
    assert_eq!(table.locks.count(C), 1);
    let freed = table.frees(|locks, granted| {
        locks.set(A, &lock_request(X, (0, 49), None, None), granted).unwrap();
    });
    assert_eq!(freed, [(B, 1)]);
    assert_eq!(table.set(B, &lock_request(X, (0, 9), READ, Some(1))), HELD, "a retry of the granted request");
    let freed = table.frees(|locks, granted| {
        locks.set(A, &lock_request(X, (50, 99), READ, None), granted).unwrap();
    });
    assert_eq!(freed, []);
    let freed = table.frees(|locks, granted| locks.end_session(A, granted));
    assert_eq!(freed, [], "B has 0 to 9");
    let freed = table.frees(|locks, granted| locks.closed(X, B, granted));
    assert_eq!(freed, [(C, 2)]);
    assert_eq!((table.locks.count(A), table.locks.count(B), table.locks.count(C)), (0, 0, 1));
}

#[test]
fn downgrade_wakes_waiting_reader() {
    let mut table = Table::default();
    assert_eq!(table.set(A, &lock_request(X, (0, 9), WRITE, None)), HELD);
    assert_eq!(table.set(B, &lock_request(X, (0, 9), READ, Some(1))), WAITS);
    let freed = table.frees(|locks, granted| {
        locks.set(A, &lock_request(X, (0, 9), READ, None), granted).unwrap();
    });
    assert_eq!(freed, [(B, 1)]);
}

#[test]
fn deadlocking_wait_is_refused() {
    let mut table = Table::default();
    for (session, ino) in [(A, X), (B, Y)] {
        assert_eq!(table.set(session, &lock_request(ino, (0, 9), WRITE, None)), HELD);
    }
    assert_eq!(table.set(A, &lock_request(Y, (3, 3), READ, Some(1))), WAITS);
    assert_eq!(table.set(B, &lock_request(X, (9, 30), WRITE, Some(1))), Err(Status::Deadlock));
    assert_eq!(table.set(B, &lock_request(X, (9, 30), WRITE, None)), Err(Status::Locked));
    // A cycle through a third session, with two holders on one file.
    assert_eq!(table.set(C, &lock_request(Y, (50, 50), READ, None)), HELD);
    assert_eq!(table.set(C, &lock_request(X, (0, 0), READ, Some(4))), WAITS);
    assert_eq!(table.set(B, &lock_request(Y, (50, 50), WRITE, Some(2))), Err(Status::Deadlock), "B, C, A, B");
    // A cancelled wait no longer forms a cycle.
    let cancel =
        CancelLock { ino: Y, owner: 7, range: Range { start: 3, end: 3 }, kind: LockKind::Read, wait: 1 };
    assert_eq!(table.locks.cancel(A, &cancel), LockSet { held: false });
    assert_eq!(table.set(B, &lock_request(X, (9, 30), WRITE, Some(1))), WAITS);
}

#[test]
fn cancel_after_grant_reports_lock_as_held() {
    let mut table = Table::default();
    assert_eq!(table.set(A, &lock_request(X, (0, 9), WRITE, None)), HELD);
    assert_eq!(table.set(B, &lock_request(X, (0, 9), READ, Some(1))), WAITS);
    assert_eq!(table.frees(|locks, granted| locks.end_session(A, granted)), [(B, 1)]);
    let cancel =
        CancelLock { ino: X, owner: 7, range: Range { start: 0, end: 9 }, kind: LockKind::Read, wait: 1 };
    assert_eq!(table.locks.cancel(B, &cancel), LockSet { held: true });
}

#[test]
fn resumed_session_holds_exactly_its_claimed_locks() {
    let mut table = Table::default();
    let claim =
        |ino, (start, end), kind| LockClaim { ino, owner: 7, pid: 70, range: Range { start, end }, kind };
    let (read, write) = (LockKind::Read, LockKind::Write);
    // Claims with a new leader.
    assert_eq!(
        table.locks.claim(A, &[claim(X, (0, 9), write), claim(Y, (0, 9), read)], &mut Vec::new()),
        Ok(())
    );
    assert_eq!(table.locks.claim(B, &[claim(Y, (5, 6), read)], &mut Vec::new()), Ok(()));
    assert_eq!(table.locks.claim(C, &[claim(X, (9, 9), read)], &mut Vec::new()), Err(()));
    // Claims with the same leader, whose table has more: ranges that the client no longer lists are released.
    assert_eq!(table.set(B, &lock_request(X, (0, 0), READ, Some(1))), WAITS);
    assert_eq!(table.set(A, &lock_request(Y, (6, 6), WRITE, Some(2))), Err(Status::Deadlock));
    assert_eq!(table.set(A, &lock_request(Y, (7, 8), WRITE, None)), HELD);
    let freed = table.frees(|locks, granted| {
        assert_eq!(locks.claim(A, &[claim(X, (5, 9), write), claim(Y, (0, 9), read)], granted), Ok(()));
    });
    assert_eq!(freed, [(B, 1)]);
    assert_eq!(table.locks.count(A), 2);
}

#[test]
fn locks_per_session_are_limited() {
    let mut table = Table::default();
    let claim = |at: u64| {
        let range = Range { start: at * 10, end: at * 10 + 5 };
        LockClaim { ino: X, owner: 7, pid: 70, range, kind: LockKind::Read }
    };
    let claims: Vec<LockClaim> = (1..SESSION_SPLITS_MAX as u64).map(claim).collect();
    assert_eq!(table.locks.claim(A, &claims[..SESSION_LOCKS_MAX - 1], &mut Vec::new()), Ok(()));
    assert_eq!(table.set(A, &lock_request(X, (0, 5), READ, None)), HELD);
    assert_eq!(table.set(A, &lock_request(Y, (0, 0), READ, None)), Err(Status::NoLocks));
    assert_eq!(table.set(B, &lock_request(X, (0, 0), READ, None)), HELD);
    assert_eq!(table.set(A, &lock_request(X, (10, 15), WRITE, None)), HELD, "a conversion adds no lock");
    // An unlock in the middle of a range adds a lock; one at its end does not.
    assert_eq!(table.locks.claim(A, &claims, &mut Vec::new()), Ok(()));
    assert_eq!(table.set(A, &lock_request(X, (12, 12), None, None)), HELD);
    assert_eq!(table.set(A, &lock_request(X, (22, 22), None, None)), Err(Status::NoLocks));
    assert_eq!(table.set(A, &lock_request(X, (25, 25), None, None)), HELD);
    assert_eq!(table.locks.count(A), SESSION_SPLITS_MAX);
}
