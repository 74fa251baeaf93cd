//! Branches of the data path that random runs do not reach: invalid calls, rare replies and narrow races.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::{CacheState, Client, Error, FileHandle, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, Recall, SetTime};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::{FILE_SIZE_MAX, Timespec};
use tokio::task::JoinSet;
use tokio::time::{advance, sleep, timeout};

use crate::fake::{CALLER, CHUNK, FakeNet, Fault, pattern};
use crate::{RW, get, make, put};

const STALL: Duration = Duration::from_millis(200);
const OLD: &str = "old data";

/// Creates a file that holds [`OLD`] on the servers. A shared file has no grant.
async fn setup(shared: bool) -> (FakeNet, Client<FakeNet>, FileHandle) {
    let net = FakeNet::new();
    net.world().master.shared = shared;
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &OLD.into()).await;
    client.flush(&file).await.unwrap();
    (net, client, file)
}

#[tokio::test(start_paused = true)]
async fn invalid_calls_fail_and_change_nothing() {
    let (_, client, file) = setup(false).await;
    let reader = client.open(file.ino(), Access { read: true, write: false }, false, CALLER).await.unwrap();
    let writer = client.open(file.ino(), Access { read: false, write: true }, false, CALLER).await.unwrap();
    assert_eq!(client.write(&reader, 0, "x".into(), false).await, Err(Error::BadHandle));
    assert_eq!(client.try_read(&writer, 0, 1), None);
    assert_eq!(client.read(&writer, 0, 1).await, Err(Error::BadHandle));
    for offset in [FILE_SIZE_MAX, u64::MAX] {
        assert_eq!(client.write(&file, offset, "x".into(), false).await, Err(Error::TooBig));
    }
    assert_eq!(get(&client, &file, 0, 100).await, OLD);
}

#[tokio::test(start_paused = true)]
async fn last_possible_byte_is_stored() {
    for shared in [false, true] {
        let (_, client, file) = setup(shared).await;
        put(&client, &file, FILE_SIZE_MAX - 1, &"x".into()).await;
        client.fsync(&file, false).await.unwrap();
        assert_eq!(get(&client, &file, FILE_SIZE_MAX - 2, 100).await, "\0x");
    }
}

#[tokio::test(start_paused = true)]
async fn block_corrupt_on_all_replicas_fails_after_bounded_retries() {
    let (net, client, file) = setup(true).await;
    for op in [Op::Read, Op::Write].repeat(100) {
        net.fault(op, Fault::Refuse(Status::Corrupt));
    }
    assert_eq!(client.read(&file, 0, 100).await, Err(Error::Io));
    assert_eq!(client.write(&file, 0, "x".into(), false).await, Err(Error::Io));
}

#[tokio::test(start_paused = true)]
async fn read_skips_a_missing_replica_and_reports_a_final_refusal() {
    let (net, client, file) = setup(true).await;
    net.fault(Op::Read, Fault::Refuse(Status::NoChunk));
    assert_eq!(get(&client, &file, 0, 100).await, OLD);
    net.fault(Op::Read, Fault::Refuse(Status::Invalid));
    assert_eq!(client.read(&file, 0, 100).await, Err(Error::Invalid));
}

#[tokio::test(start_paused = true)]
async fn failed_prefetch_is_read_again() {
    let (net, client, file) = setup(false).await;
    net.fault(Op::Read, Fault::Refuse(Status::Invalid));
    assert_eq!(get(&client, &file, 0, 3).await, "old");
}

#[tokio::test(start_paused = true)]
async fn fsync_succeeds_only_after_a_valid_reply() {
    let (net, client, file) = setup(false).await;
    net.fault(Op::Sync, Fault::Refuse(Status::NoSpace));
    net.fault(Op::MapWrite, Fault::Refuse(Status::NoSpace));
    assert_eq!(client.fsync(&file, false).await, Err(Error::NoSpace));
    net.take_log();
    net.fault(Op::Sync, Fault::Refuse(Status::Overloaded));
    net.fault(Op::Sync, Fault::Refuse(Status::OldEpoch));
    net.fault(Op::Sync, Fault::Spoil(|reply| reply.meta = Bytes::new()));
    assert_eq!(client.fsync(&file, false).await, Ok(()));
    assert_eq!(net.take_log().iter().filter(|op| **op == Op::Sync).count(), 4);
}

#[tokio::test(start_paused = true)]
async fn grant_is_not_used_after_the_session_lease() {
    let (net, client, file) = setup(false).await;
    net.world().master_down = true;
    // As after a suspended process: no background task has seen the time pass.
    advance(Duration::from_secs(31)).await;
    let write = timeout(STALL, client.write(&file, 0, "new".into(), false));
    let (written, read) = tokio::join!(write, timeout(STALL, client.read(&file, 0, 100)));
    assert!(written.is_err() && read.is_err(), "{written:?}, {read:?}");
    net.world().master_down = false;
    assert_eq!(get(&client, &file, 0, 100).await, OLD);
}

#[tokio::test(start_paused = true)]
async fn grant_is_not_used_after_the_cache_lease() {
    let (net, client, file) = setup(false).await;
    // The master has joined a group. The client learns that when it resumes.
    net.world().master.cache_ms = 1_500;
    net.cut_links();
    sleep(Duration::from_secs(5)).await;
    assert!(
        matches!(client.cache_state(file.ino()), CacheState::Granted(left) if left >= Duration::from_millis(900))
    );
    net.world().master_down = true;
    advance(Duration::from_millis(1_500)).await;
    assert_eq!(client.cache_state(file.ino()), CacheState::Granted(Duration::ZERO));
    assert!(timeout(STALL, client.read(&file, 0, 100)).await.is_err());
    assert!(!client.lease_left().is_zero());
    net.world().master_down = false;
    assert_eq!(get(&client, &file, 0, 100).await, OLD);
}

#[tokio::test(start_paused = true)]
async fn read_during_a_recall_sees_buffered_data() {
    let (net, client, file) = setup(false).await;
    put(&client, &file, 4, &"and new data".into()).await;
    net.fault(Op::Write, Fault::Slow(STALL));
    let (_, grant) = net.world().master.files[&file.ino()].grant.unwrap();
    net.notify(&Recall { ino: file.ino(), grant: grant.id });
    sleep(STALL / 2).await;
    assert_eq!(get(&client, &file, 0, 100).await, "old and new data");
}

#[tokio::test(start_paused = true)]
async fn append_is_buffered_if_a_grant_arrives_before_its_turn() {
    let (net, client, file) = setup(true).await;
    net.fault(Op::SetLock, Fault::Slow(STALL));
    let extend = async {
        sleep(STALL / 2).await;
        net.world().master.shared = false;
        let granted = client.open(file.ino(), RW, false, CALLER).await.unwrap();
        put(&client, &granted, 8, &", more".into()).await;
    };
    assert_eq!(tokio::join!(client.write(&file, 0, ", end".into(), true), extend).0, Ok(5));
    assert_eq!(get(&client, &file, 0, 100).await, "old data, more, end");
}

/// The fake servers assert that every operation id lies within the window.
#[tokio::test(start_paused = true)]
async fn writes_beyond_the_operation_window_wait_for_the_oldest() {
    let (net, client, file) = setup(true).await;
    net.fault(Op::Write, Fault::Slow(STALL));
    let (data, mut writes) = (pattern(100, 1), JoinSet::new());
    for at in 0..data.len() {
        let (client, file, byte) = (client.clone(), file.clone(), data.slice(at..=at));
        writes.spawn(async move { put(&client, &file, at as u64, &byte).await });
    }
    writes.join_all().await;
    assert_eq!(get(&client, &file, 0, 200).await, data);
}

#[tokio::test(start_paused = true)]
async fn punch_succeeds_when_the_master_keeps_the_empty_chunk() {
    let (net, client, file) = setup(false).await;
    net.fault(Op::DropHoles, Fault::Refuse(Status::Busy));
    assert_eq!(client.punch(&file, 0, CHUNK.into()).await, Ok(()));
    assert_eq!(net.world().dropped, 0);
    assert_eq!(get(&client, &file, 0, 100).await, vec![0; OLD.len()]);
}

#[tokio::test(start_paused = true)]
async fn reply_overtaken_by_a_commit_never_shows_the_new_size_with_the_old_mtime() {
    for op in [Op::Lookup, Op::Readdir] {
        let (net, client, file) = setup(false).await;
        net.world().master.files.get_mut(&file.ino()).unwrap().attr.mtime = Timespec { sec: 5, nsec: 0 };
        put(&client, &file, 8, &", more".into()).await;
        net.fault(op, Fault::LateReply(STALL));
        let stat = async {
            match op {
                Op::Lookup => Some(client.lookup(Ino::ROOT, b"a", CALLER).await.unwrap().attr),
                _ => client.readdir(&client.opendir(Ino::ROOT), 0).await.unwrap().entries[0].attr,
            }
        };
        let flush = async {
            sleep(STALL / 2).await;
            client.flush(&file).await.unwrap();
        };
        let (shown, ()) = tokio::join!(stat, flush);
        let committed = net.world().master.files[&file.ino()].attr;
        let expected = (op == Op::Lookup).then_some((14, committed.mtime));
        assert_eq!(shown.map(|attr| (attr.size, attr.mtime)), expected, "{op:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_and_extend_replace_a_deferred_mtime() {
    let (net, client, _) = setup(false).await;
    let past = Timespec { sec: 5, nsec: 0 };
    for name in ["write", "extend"] {
        let file = make(&client, name).await;
        put(&client, &file, 0, &OLD.into()).await;
        let set = SetAttrs { mtime: Some(SetTime::At(past)), ..SetAttrs::default() };
        client.setattr(file.ino(), Some(&file), set, CALLER).await.unwrap();
        match name {
            "write" => put(&client, &file, 0, &"new".into()).await,
            _ => client.extend(&file, 100).await.unwrap(),
        }
        client.flush(&file).await.unwrap();
        assert_ne!(net.world().master.files[&file.ino()].attr.mtime, past, "{name}");
    }
}
