//! Locks: the requests, the client's record of held locks, and its claims when the session resumes.

use std::future::pending;
use std::time::Duration;

use dfs_client::{Client, Error, FileHandle, LockAsk, Patience};
use dfs_proto::locks::{LockKind, Range, RecordLocks};
use dfs_proto::meta::{LockGiven, SetLock};
use dfs_proto::request::Op;

use crate::fake::{FakeNet, Fault};
use crate::make;

pub(crate) const OWNER: u64 = 5;

/// Returns a cluster in which every lock needs a request.
fn without_grants() -> FakeNet {
    let net = FakeNet::new();
    net.world().master.shared = true;
    net
}

pub(crate) fn ask(start: u64, end: u64, kind: LockKind) -> LockAsk {
    LockAsk { owner: OWNER, pid: 50, range: Range::new(start, end).unwrap(), kind }
}

pub(crate) async fn lock(client: &Client<FakeNet>, file: &FileHandle, ask: LockAsk) -> Result<(), Error> {
    client.lock(file, ask, None::<std::future::Pending<()>>).await
}

/// Returns the claims of the last resumed session.
pub(crate) fn claims(net: &FakeNet) -> Vec<(u64, u64, LockKind)> {
    let world = net.world();
    world.master.lock_claims.iter().map(|claim| (claim.range.start, claim.range.end, claim.kind)).collect()
}

pub(crate) async fn reconnect(net: &FakeNet) {
    net.cut_links();
    tokio::time::sleep(Duration::from_millis(100)).await;
}

/// Replays the requests that the master received.
pub(crate) fn ranges_at_master(net: &FakeNet) -> Vec<(u64, u64)> {
    let mut locks = RecordLocks::default();
    for SetLock { owner, pid, range, kind, .. } in &net.world().master.lock_requests {
        match kind {
            Some(kind) => locks.lock(*owner, *pid, *range, *kind),
            None => drop(locks.unlock(*owner, *range)),
        }
    }
    locks.iter().map(|held| (held.range.start, held.range.end)).collect()
}

#[tokio::test(start_paused = true)]
async fn close_without_locks_sends_no_request() {
    let net = without_grants();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.take_log();
    assert!(!client.has_locked(&file, OWNER));
    client.unlock(&file, OWNER, Range::ALL).await.unwrap();
    assert!(!client.end_locks(&file, OWNER));
    assert_eq!(net.take_log(), []);
    lock(&client, &file, ask(0, 9, LockKind::Write)).await.unwrap();
    assert!(client.has_locked(&file, OWNER) && !client.has_locked(&file, OWNER + 1));
    assert!(client.end_locks(&file, OWNER) && !client.end_locks(&file, OWNER));
    client.unlock_ended(&file, OWNER).await.unwrap();
    assert_eq!(net.take_log(), [Op::SetLock, Op::SetLock]);
}

#[tokio::test(start_paused = true)]
async fn resumed_session_claims_its_locks() {
    let net = without_grants();
    let client = net.client().await;
    let file = make(&client, "a").await;
    lock(&client, &file, ask(0, 99, LockKind::Write)).await.unwrap();
    lock(&client, &file, ask(50, 99, LockKind::Read)).await.unwrap();
    client.unlock(&file, OWNER, Range::new(10, 19).unwrap()).await.unwrap();
    reconnect(&net).await;
    let mut held = claims(&net);
    held.sort_unstable();
    assert_eq!(held, [(0, 9, LockKind::Write), (20, 49, LockKind::Write), (50, 99, LockKind::Read)]);
}

#[tokio::test(start_paused = true)]
async fn unlocked_range_is_not_claimed_and_a_lost_reply_is_retried() {
    let net = without_grants();
    let client = net.client().await;
    let file = make(&client, "a").await;
    lock(&client, &file, ask(0, 99, LockKind::Write)).await.unwrap();
    net.take_log();
    // The master unlocks, and its reply is lost with the connection.
    net.fault(Op::SetLock, Fault::LoseReply);
    client.unlock(&file, OWNER, Range::new(0, 9).unwrap()).await.unwrap();
    assert_eq!(claims(&net), [(10, 99, LockKind::Write)]);
    net.fault(Op::SetLock, Fault::LoseReply);
    lock(&client, &file, ask(200, 299, LockKind::Read)).await.unwrap();
    assert_eq!(claims(&net), [(10, 99, LockKind::Write)]);
    let asks = net.take_log().into_iter().filter(|op| *op == Op::SetLock).count();
    assert_eq!(asks, 4);
    reconnect(&net).await;
    assert_eq!(claims(&net), [(10, 99, LockKind::Write), (200, 299, LockKind::Read)]);
}

#[tokio::test(start_paused = true)]
async fn waiter_is_notified_of_its_lock() {
    let net = without_grants();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.world().master.locked = true;
    assert_eq!(lock(&client, &file, ask(0, 9, LockKind::Write)).await, Err(Error::Locked));
    let waits = client.lock(&file, ask(0, 9, LockKind::Write), Some(pending()));
    let other = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let wait = {
            let mut world = net.world();
            world.master.locked = false;
            world.master.lock_requests.last().and_then(|ask: &SetLock| ask.wait).unwrap()
        };
        net.notify(&LockGiven { ino: file.ino(), wait });
    };
    let began = tokio::time::Instant::now();
    let (held, ()) = tokio::join!(waits, other);
    assert_eq!(held, Ok(()));
    assert!(began.elapsed() < Duration::from_millis(350), "{:?}", began.elapsed());
    assert!(client.has_locked(&file, OWNER));
}

#[tokio::test(start_paused = true)]
async fn lost_lock_notification_is_recovered_by_polling() {
    let net = without_grants();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.world().master.locked = true;
    let waits = client.lock(&file, ask(0, 9, LockKind::Write), Some(pending()));
    let other = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        net.world().master.locked = false;
        net.cut_links();
    };
    let began = tokio::time::Instant::now();
    let (held, ()) = tokio::join!(waits, other);
    assert_eq!(held, Ok(()));
    assert!(began.elapsed() < Duration::from_millis(1_500));
}

#[tokio::test(start_paused = true)]
async fn signal_ends_a_lock_wait() {
    let net = without_grants();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.world().master.locked = true;
    let signal = || tokio::time::sleep(Duration::from_millis(200));
    let wait = || client.lock(&file, ask(0, 9, LockKind::Write), Some(signal()));
    assert_eq!(wait().await, Err(Error::Interrupted));
    assert_eq!(net.world().master.cancels.len(), 1);
    assert!(!client.has_locked(&file, OWNER));
    // A lock that was granted together with the signal is held.
    net.world().master.granted_meanwhile = true;
    assert_eq!(wait().await, Ok(()));
    assert!(client.has_locked(&file, OWNER));
}

#[tokio::test(start_paused = true)]
async fn signal_ends_a_lock_wait_while_the_master_is_unresponsive() {
    let net = without_grants();
    let client = net.client().await;
    let file = make(&client, "a").await;
    lock(&client, &file, ask(0, 3, LockKind::Read)).await.unwrap();
    {
        let mut world = net.world();
        (world.master.locked, world.master.granted_meanwhile) = (true, true);
    }
    net.fault(Op::CancelLock, Fault::Slow(Duration::from_millis(700)));
    let began = tokio::time::Instant::now();
    let signal = tokio::time::sleep(Duration::from_millis(200));
    assert_eq!(client.lock(&file, ask(0, 9, LockKind::Write), Some(signal)).await, Err(Error::Interrupted));
    assert!(began.elapsed() < Duration::from_millis(260), "{:?}", began.elapsed());
    // The lock was granted by then. The interrupted part is released, and the earlier lock stays.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let last: Vec<_> =
        net.world().master.lock_requests.iter().rev().take(2).map(|ask| (ask.range, ask.kind)).collect();
    let range = |start, end| Range::new(start, end).unwrap();
    assert_eq!(last, [(range(4, 9), None), (range(0, 3), Some(LockKind::Read))]);
}

#[tokio::test(start_paused = true)]
async fn close_releases_the_locks_of_its_handle() {
    let net = without_grants();
    let client = net.client().await;
    let (file, other) = (make(&client, "a").await, make(&client, "a").await);
    let of = |owner| LockAsk { owner, ..ask(0, 9, LockKind::Read) };
    for (handle, owner) in [(&file, 1), (&other, 2), (&file, 3), (&other, 3)] {
        lock(&client, handle, of(owner)).await.unwrap();
    }
    client.release(file);
    tokio::time::sleep(Duration::from_millis(100)).await;
    // Owner 3 has the file open through another handle.
    assert_eq!([1, 2, 3].map(|owner| client.has_locked(&other, owner)), [false, true, true]);
    net.take_log();
    client.release(other);
    tokio::time::sleep(Duration::from_millis(100)).await;
    let unlocks = net.take_log().into_iter().filter(|op| *op == Op::SetLock).count();
    assert_eq!(unlocks, 2);
}

#[tokio::test(start_paused = true)]
async fn close_keeps_later_locks_of_the_same_owner() {
    for unlocks in [true, false] {
        let net = without_grants();
        let client = net.client().await;
        let (closed, file) = (make(&client, "a").await, make(&client, "a").await);
        lock(&client, &closed, ask(0, 9, LockKind::Write)).await.unwrap();
        if unlocks {
            client.unlock(&closed, OWNER, Range::ALL).await.unwrap();
        }
        client.release(closed);
        client.lock(&file, ask(5, 14, LockKind::Write), Some(pending())).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(client.has_locked(&file, OWNER));
        // The master holds it too.
        let held = ranges_at_master(&net);
        assert_eq!(held, [(5, 14)], "unlocked before its close: {unlocks}");
    }
}

#[tokio::test(start_paused = true)]
async fn unlock_on_close_outlasts_the_soft_timeout() {
    for by_process in [true, false] {
        let net = without_grants();
        let soft = |config: &mut dfs_client::Config| config.patience = Patience::Soft(Duration::from_secs(2));
        let client = net.client_with(soft).await.0;
        let file = make(&client, "a").await;
        lock(&client, &file, ask(0, 9, LockKind::Write)).await.unwrap();
        net.world().master_down = true;
        net.cut_links();
        if by_process {
            assert!(client.end_locks(&file, OWNER));
            assert_eq!(client.unlock_ended(&file, OWNER).await, Err(Error::TimedOut));
        } else {
            client.release(file);
            tokio::time::sleep(Duration::from_secs(4)).await;
        }
        net.world().master_down = false;
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(net.world().master.lock_requests.last().unwrap().kind, None, "{by_process}");
    }
}

#[tokio::test(start_paused = true)]
async fn unlocked_handle_does_not_keep_locks_of_a_reused_owner_number() {
    let net = without_grants();
    let client = net.client().await;
    let (late, file) = (make(&client, "a").await, make(&client, "a").await);
    client.release(late.clone());
    // The process was killed while it waited, and the lock that it got is released.
    lock(&client, &late, ask(0, 9, LockKind::Write)).await.unwrap();
    client.unlock(&late, OWNER, Range::ALL).await.unwrap();
    lock(&client, &file, ask(0, 9, LockKind::Write)).await.unwrap();
    let other = make(&client, "a").await;
    client.release(file);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!client.has_locked(&other, OWNER));
}

#[tokio::test(start_paused = true)]
async fn handle_with_a_lock_fails_with_its_session() {
    let net = without_grants();
    let client = net.client().await;
    let file = make(&client, "a").await;
    lock(&client, &file, ask(0, 9, LockKind::Write)).await.unwrap();
    net.world().master.end_sessions();
    reconnect(&net).await;
    assert_eq!(lock(&client, &file, ask(0, 9, LockKind::Write)).await, Err(Error::Stale));
    assert_eq!(client.write(&file, 0, bytes::Bytes::from_static(b"late"), false).await, Err(Error::Stale));
    assert_eq!(net.world().master.lock_claims, []);
}

#[tokio::test(start_paused = true)]
async fn signal_interrupts_a_blocking_request_during_an_outage() {
    let net = without_grants();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.world().master_down = true;
    net.cut_links();
    let wait = client.flock(&file, 1, LockKind::Write, Some(tokio::time::sleep(Duration::from_secs(5))));
    assert_eq!(tokio::time::timeout(Duration::from_secs(6), wait).await, Ok(Err(Error::Interrupted)));
    assert!(!client.holds_locks(&file));
}

#[tokio::test(start_paused = true)]
async fn dropped_request_is_withdrawn_and_spares_other_locks_of_its_owner() {
    for (restarted, end) in [(false, 3), (true, 9)] {
        let net = without_grants();
        let client = net.client().await;
        let file = make(&client, "a").await;
        lock(&client, &file, ask(0, 3, LockKind::Write)).await.unwrap();
        net.fault(Op::SetLock, Fault::LateReply(Duration::from_secs(1)));
        let request = || client.lock(&file, ask(0, 9, LockKind::Write), Some(pending()));
        tokio::time::timeout(Duration::from_millis(100), request()).await.unwrap_err();
        if restarted {
            request().await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(ranges_at_master(&net), [(0, end)]);
        assert_eq!(net.world().master.cancels.len(), 1);
    }
}
