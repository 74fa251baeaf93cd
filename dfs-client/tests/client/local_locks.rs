//! Locks that the client grants itself under a write grant, and when the master learns of them.

use std::future::pending;
use std::time::Duration;

use dfs_client::{Client, Error, FileHandle, LockAsk};
use dfs_proto::locks::LockKind::{Read, Write};
use dfs_proto::locks::{LockClass, Range};
use dfs_proto::meta::{CancelLock, LockHeld, Recall};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use tokio::time::{sleep, timeout};

use crate::fake::{FakeNet, Fault};
use crate::locks::{OWNER, ask, claims, lock, ranges_at_master, reconnect};
use crate::make;

const MOMENT: Duration = Duration::from_millis(50);

/// Returns a file under a write grant, with a local write lock on the bytes 0 to 9.
async fn locked_file() -> (FakeNet, Client<FakeNet>, FileHandle) {
    let net = FakeNet::new();
    net.world().master.cache_ms = 1500;
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.take_log();
    lock(&client, &file, ask(0, 9, Write)).await.unwrap();
    assert_eq!(net.take_log(), []);
    (net, client, file)
}

/// Recalls the grant. The client first releases the file's unwritten chunk with a `Commit`.
async fn recall(net: &FakeNet, file: &FileHandle) {
    let grant = net.world().master.files[&file.ino()].grant.unwrap().1.id;
    net.notify(&Recall { ino: file.ino(), grant });
    sleep(MOMENT).await;
}

#[tokio::test(start_paused = true)]
async fn locks_tests_and_closes_need_no_request() {
    let (net, client, file) = locked_file().await;
    let other = LockAsk { owner: OWNER + 1, pid: LockClass::Fcntl.tag(60), ..ask(5, 5, Read) };
    assert_eq!(lock(&client, &file, other).await, Err(Error::Locked));
    let held = LockHeld { range: Range { start: 0, end: 9 }, kind: Write, pid: 50 };
    assert_eq!(client.test_lock(&file, other).await, Ok(Some(held)));
    lock(&client, &file, ask(0, 9, Read)).await.unwrap();
    client.lock(&file, other, Some(pending())).await.unwrap();
    client.unlock(&file, OWNER, Range::ALL).await.unwrap();
    client.flock(&file, 1, Write, Some(pending())).await.unwrap();
    assert!(client.end_locks(&file, other.owner));
    client.unlock_ended(&file, other.owner).await.unwrap();
    client.announce_close(&file).await;
    client.release(file);
    sleep(MOMENT).await;
    assert_eq!(net.take_log(), [Op::Release]);
}

#[tokio::test(start_paused = true)]
async fn recall_reports_locks_and_their_close_before_the_grant_is_returned() {
    let (net, client, file) = locked_file().await;
    client.unlock(&file, OWNER, Range { start: 3, end: 4 }).await.unwrap();
    client.announce_close(&file).await;
    recall(&net, &file).await;
    assert_eq!(net.take_log(), [Op::Commit, Op::SetLock, Op::SetLock, Op::CancelLock, Op::GrantBack]);
    assert_eq!(net.world().master.cancels[0].wait, CancelLock::CLOSING);
    assert_eq!(ranges_at_master(&net), [(0, 2), (5, 9)]);
    client.unlock(&file, OWNER, Range::ALL).await.unwrap();
    lock(&client, &file, ask(20, 29, Write)).await.unwrap();
    assert_eq!(ranges_at_master(&net), [(20, 29)]);
}

#[tokio::test(start_paused = true)]
async fn close_during_a_report_leaves_no_lock() {
    let (net, client, file) = locked_file().await;
    net.fault(Op::SetLock, Fault::Slow(MOMENT * 2));
    recall(&net, &file).await;
    assert!(client.end_locks(&file, OWNER));
    client.unlock_ended(&file, OWNER).await.unwrap();
    assert_eq!(net.world().master.lock_requests.len(), 2);
    assert_eq!(ranges_at_master(&net), []);
}

#[tokio::test(start_paused = true)]
async fn refused_report_is_replaced_by_a_resume() {
    let (net, _client, file) = locked_file().await;
    net.fault(Op::SetLock, Fault::Refuse(Status::NoLocks));
    recall(&net, &file).await;
    assert_eq!(net.take_log(), [Op::Commit, Op::SetLock, Op::ResumeSession, Op::GrantBack]);
    assert_eq!(claims(&net), [(0, 9, Write)]);
}

#[tokio::test(start_paused = true)]
async fn resume_claims_local_locks_and_more_follow_only_under_the_grant() {
    for keeps_grant in [true, false] {
        let (net, client, file) = locked_file().await;
        net.world().master.files.get_mut(&file.ino()).unwrap().grant.take_if(|_| !keeps_grant);
        reconnect(&net).await;
        assert_eq!(claims(&net), [(0, 9, Write)]);
        net.take_log();
        client.unlock(&file, OWNER, Range::ALL).await.unwrap();
        assert_eq!(net.take_log(), [Op::SetLock]);
        lock(&client, &file, ask(0, 9, Write)).await.unwrap();
        assert_eq!(net.take_log().is_empty(), keeps_grant);
    }
}

#[tokio::test(start_paused = true)]
async fn lock_during_a_resume_goes_to_the_master() {
    let (net, client, file) = locked_file().await;
    client.unlock(&file, OWNER, Range::ALL).await.unwrap();
    net.fault(Op::ResumeSession, Fault::Slow(MOMENT * 4));
    reconnect(&net).await;
    lock(&client, &file, ask(0, 9, Write)).await.unwrap();
    assert_eq!(net.take_log(), [Op::ResumeSession, Op::SetLock]);
}

#[tokio::test(start_paused = true)]
async fn lock_after_the_cache_lease_goes_to_the_master() {
    let (net, client, file) = locked_file().await;
    net.fault(Op::KeepAlive, Fault::Slow(Duration::from_millis(2500)));
    sleep(Duration::from_secs(2)).await;
    lock(&client, &file, ask(20, 29, Write)).await.unwrap();
    assert_eq!(ranges_at_master(&net), [(0, 9), (20, 29)]);
}

#[tokio::test(start_paused = true)]
async fn waiter_reports_its_blocker_first() {
    let (net, client, file) = locked_file().await;
    // The reply is withheld, because the fake master finds no conflicts.
    net.fault(Op::SetLock, Fault::Slow(Duration::ZERO));
    net.fault(Op::SetLock, Fault::LateReply(MOMENT * 2));
    let waiter = LockAsk { owner: OWNER + 1, ..ask(0, 0, Write) };
    timeout(MOMENT, client.lock(&file, waiter, Some(pending()))).await.unwrap_err();
    let sent: Vec<_> = net.world().master.lock_requests.iter().map(|r| (r.owner, r.wait.is_some())).collect();
    assert_eq!(sent, [(OWNER, false), (OWNER + 1, true)]);
}

#[tokio::test(start_paused = true)]
async fn local_locks_are_bounded_per_file_and_per_client() {
    let (net, client, file) = locked_file().await;
    for at in 1..=32 {
        assert_eq!(ranges_at_master(&net), []);
        lock(&client, &file, ask(at * 20, at * 20, Write)).await.unwrap();
    }
    assert_eq!(ranges_at_master(&net).len(), 33);
    let mut files = Vec::new();
    for number in 0..=512 {
        files.push(make(&client, &number.to_string()).await);
        net.take_log();
        lock(&client, &files[number], ask(0, 0, Write)).await.unwrap();
        assert_eq!(net.take_log().is_empty(), number < 512);
    }
    client.unlock(&files[0], OWNER, Range::ALL).await.unwrap();
    lock(&client, &make(&client, "last").await, ask(0, 0, Write)).await.unwrap();
    assert_eq!(net.take_log(), [Op::Create]);
}

#[tokio::test(start_paused = true)]
async fn handle_with_a_local_lock_fails_with_its_session() {
    let (net, client, file) = locked_file().await;
    net.world().master.end_sessions();
    reconnect(&net).await;
    assert_eq!(lock(&client, &file, ask(0, 9, Write)).await, Err(Error::Stale));
    assert_eq!(client.write(&file, 0, bytes::Bytes::from_static(b"late"), false).await, Err(Error::Stale));
}
