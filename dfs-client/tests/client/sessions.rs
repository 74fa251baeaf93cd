//! The results that applications see when the session ends or the master loses its log tail.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Client, Error, FileHandle, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::meta::Access;
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::fake::{CALLER, CHUNK, FakeNet, Fault, pattern};
use crate::{RW, get, make, put};

#[tokio::test(start_paused = true)]
async fn only_the_handle_with_buffered_writes_fails_with_its_session() {
    let net = FakeNet::new();
    let (client, kernel) = net.client_with(|_| ()).await;
    let clean = make(&client, "clean").await;
    let dirty = make(&client, "dirty").await;
    let other = client.open(dirty.ino(), RW, false, CALLER).await.unwrap();
    assert_eq!(client.try_write(&dirty, 0, b"buffered", false), Some(Ok(8)));
    net.world().master.end_sessions();
    net.cut_links();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(client.write(&dirty, 0, Bytes::from_static(b"x"), false).await, Err(Error::Io));
    assert_eq!(client.write(&dirty, 0, Bytes::from_static(b"x"), false).await, Err(Error::Stale));
    assert_eq!(client.fsync(&other, false).await, Err(Error::Io));
    assert_eq!(client.flush(&other).await, Ok(()));
    assert_eq!(client.flush(&clean).await, Ok(()));
    assert_eq!(client.read(&clean, 0, 1).await, Ok(Bytes::new()));
    assert_eq!([&dirty, &other, &clean].map(FileHandle::is_stale), [true, false, false]);
    assert_eq!(kernel.invalidated.lock().unwrap().len(), 2);
    let again = client.open(dirty.ino(), RW, false, CALLER).await.unwrap();
    put(&client, &again, 0, &pattern(10, 1)).await;
    client.flush(&again).await.unwrap();
    assert_eq!(get(&client, &again, 0, 10).await, pattern(10, 1));
}

#[tokio::test(start_paused = true)]
async fn changes_of_an_ended_session_fail_fsync_only_if_the_master_lost_them() {
    for (lost, told) in [(false, Ok(())), (true, Err(Error::Io))] {
        let net = FakeNet::new();
        net.world().master.not_durable = 100;
        let client = net.client().await;
        let mut inos = Vec::new();
        for name in ["closed", "read since"] {
            let file = make(&client, name).await;
            put(&client, &file, 0, &pattern(10, 1)).await;
            client.flush(&file).await.unwrap();
            inos.push(file.ino());
            client.release(file);
        }
        // The close of this handle is deferred.
        let read = Access { read: true, write: false };
        client.release(client.open(inos[1], read, false, CALLER).await.unwrap());
        {
            let master = &mut net.world().master;
            master.end_sessions();
            (master.tail_lost, master.not_durable) = (lost, 0);
        }
        // The first attempt to open a new session fails too.
        net.fault(Op::OpenSession, Fault::LoseRequest);
        net.cut_links();
        for ino in inos {
            let file = client.open(ino, RW, false, CALLER).await.unwrap();
            assert_eq!(client.fsync(&file, false).await, told);
        }
        assert_eq!(client.fsyncdir(&client.opendir(Ino::ROOT)).await, told);
    }
}

#[tokio::test(start_paused = true)]
async fn open_overtaken_by_the_session_end_is_repeated_in_the_next() {
    for fault in [Fault::Slow(Duration::from_secs(60)), Fault::LateReply(Duration::from_millis(500))] {
        let net = FakeNet::new();
        let ino = make(&net.client().await, "a").await.ino();
        let client = net.client().await;
        net.fault(Op::Open, fault);
        let theirs = client.clone();
        let open = tokio::spawn(async move { theirs.open(ino, RW, false, CALLER).await });
        tokio::time::sleep(Duration::from_millis(10)).await;
        net.world().master.end_sessions();
        net.cut_links();
        let file = open.await.unwrap().unwrap();
        put(&client, &file, 0, &pattern(10, 1)).await;
        client.fsync(&file, false).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn create_succeeds_after_an_unnoticed_session_end() {
    let net = FakeNet::new();
    let client = net.client().await;
    net.world().master.end_sessions();
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(10, 1)).await;
    client.fsync(&file, false).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn ended_session_is_never_resumed() {
    let net = FakeNet::new();
    let client = net.client().await;
    let before = client.session();
    net.world().master.end_sessions();
    net.fault(Op::OpenSession, Fault::LoseRequest);
    net.world().log.clear();
    net.cut_links();
    let count = |op| net.world().log.iter().filter(|seen| **seen == op).count();
    while count(Op::ResumeSession) == 0 {
        tokio::time::sleep(Duration::from_micros(10)).await;
    }
    net.world().master.revive(before);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_ne!(client.session(), before);
    assert_eq!(count(Op::ResumeSession), 1);
}

/// An operator has accepted the loss of the records after an old mirror of the master's log.
#[tokio::test(start_paused = true)]
async fn reads_work_after_the_master_returns_to_a_lower_term() {
    let net = FakeNet::new();
    net.world().master.term = 9;
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 1)).await;
    client.flush(&file).await.unwrap();
    assert_eq!(get(&client, &file, 0, 5000).await, pattern(5000, 1));
    {
        let master = &mut net.world().master;
        (master.term, master.tail_lost) = (3, true);
    }
    net.cut_links();
    let read = tokio::time::timeout(Duration::from_secs(20), get(&client, &file, 0, 5000)).await;
    assert_eq!(read, Ok(pattern(5000, 1)));
}

/// Returns an open file of 5,000 bytes whose truncation to 4,000 the master has lost.
async fn lost_truncation(net: &FakeNet, client: &Client<FakeNet>) -> FileHandle {
    let file = make(client, "a").await;
    put(client, &file, 0, &pattern(5000, 1)).await;
    client.fsync(&file, false).await.unwrap();
    let before = net.world().master.files[&file.ino()].attr;
    let set = SetAttrs { size: Some(4000), ..SetAttrs::default() };
    client.setattr(file.ino(), Some(&file), set, CALLER).await.unwrap();
    // The data reaches the servers, and its mtime stays uncommitted.
    put(client, &file, 0, &pattern(CHUNK as usize, 1)).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let master = &mut net.world().master;
    master.files.get_mut(&file.ino()).unwrap().attr = before;
    master.tail_lost = true;
    file
}

#[tokio::test(start_paused = true)]
async fn fsync_succeeds_after_the_master_loses_a_truncation() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = lost_truncation(&net, &client).await;
    net.cut_links();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(client.flush(&file).await, Ok(()));
    assert_eq!(client.fsync(&file, false).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn refused_commit_reveals_a_lost_truncation() {
    let net = FakeNet::new();
    let client = net.client().await;
    // The link stays up, so nothing else reports the loss. The same happens if a late reply undoes that report.
    let file = lost_truncation(&net, &client).await;
    assert_eq!(tokio::time::timeout(Duration::from_secs(1), client.flush(&file)).await, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn write_after_a_lost_truncation_is_committed() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = lost_truncation(&net, &client).await;
    net.cut_links();
    tokio::time::sleep(Duration::from_millis(100)).await;
    // A full window, which is sent at once.
    put(&client, &file, CHUNK.into(), &pattern(CHUNK as usize, 2)).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    client.getattr(file.ino()).await.unwrap();
    client.fsync(&file, false).await.unwrap();
    assert_eq!(net.world().master.files[&file.ino()].attr.size, 2 * u64::from(CHUNK));
}

async fn expire(net: &FakeNet) {
    net.world().master.end_sessions();
    net.cut_links();
    tokio::time::sleep(Duration::from_millis(100)).await;
}

#[tokio::test(start_paused = true)]
async fn fsync_after_reopening_covers_writes_of_earlier_sessions() {
    for (lost, reported) in [(false, Ok(())), (true, Err(Error::Io))] {
        let net = FakeNet::new();
        net.world().master.not_durable = 100;
        let client = net.client().await;
        let files = [make(&client, "a").await, make(&client, "a").await];
        put(&client, &files[0], 0, &pattern(10, 1)).await;
        client.flush(&files[0]).await.unwrap();
        net.world().master.tail_lost = lost;
        net.world().master.not_durable = 0;
        // The first handle stays suspended for the whole second session.
        net.fault(Op::Open, Fault::Refuse(Status::ReadOnly));
        expire(&net).await;
        net.world().master.tail_lost = false;
        expire(&net).await;
        net.take_log();
        for file in &files {
            assert_eq!(client.fsync(file, false).await, reported);
            assert_eq!(client.fsync(file, false).await, Ok(()));
        }
        assert!(net.take_log().contains(&Op::Sync));
    }
}

#[tokio::test(start_paused = true)]
async fn handle_survives_the_session_after_fdatasync() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    for seed in [0, 1, 2] {
        put(&client, &file, 0, &pattern(10, seed)).await;
        client.fsync(&file, true).await.unwrap();
    }
    assert!(!file.is_settled(), "the mtime is uncommitted");
    expire(&net).await;
    assert_eq!(client.fsync(&file, true).await, Ok(()));
    assert_eq!(get(&client, &file, 0, 10).await, pattern(10, 2));
}

#[tokio::test(start_paused = true)]
async fn another_file_with_the_same_inode_number_is_not_reopened() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.world().master.files.get_mut(&file.ino()).unwrap().attr.btime.sec += 1;
    expire(&net).await;
    assert_eq!(client.read(&file, 0, 1).await, Err(Error::Stale));
}

#[tokio::test(start_paused = true)]
async fn handle_released_during_its_reopen_is_closed_at_the_master() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.fault(Op::Open, Fault::LateReply(Duration::from_millis(500)));
    expire(&net).await;
    client.release(file);
    net.take_log();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(net.take_log(), [Op::Release]);
}

#[tokio::test(start_paused = true)]
async fn unanswered_truncation_is_repeated_only_if_it_was_not_applied() {
    let long = Duration::from_secs(60);
    for (fault, expected) in [(Fault::Slow(long), Ok(4)), (Fault::LateReply(long), Err(Error::Io))] {
        let net = FakeNet::new();
        let client = net.client().await;
        let file = make(&client, "a").await;
        put(&client, &file, 0, &pattern(10, 1)).await;
        client.flush(&file).await.unwrap();
        net.fault(Op::Setattr, fault);
        let set = SetAttrs { size: Some(4), ..SetAttrs::default() };
        let outage = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            expire(&net).await;
        };
        let (result, ()) = tokio::join!(client.setattr(file.ino(), Some(&file), set, CALLER), outage);
        assert_eq!(result.map(|attr| attr.size), expected);
        assert_eq!(get(&client, &file, 0, 10).await.len(), 4);
    }
}

#[tokio::test(start_paused = true)]
async fn loss_outlasts_a_session_in_which_only_a_reader_had_the_file_open() {
    let net = FakeNet::new();
    let client = net.client().await;
    let writer = make(&client, "a").await;
    let ino = writer.ino();
    net.world().master.not_durable = 100;
    put(&client, &writer, 0, &pattern(10, 1)).await;
    client.flush(&writer).await.unwrap();
    client.release(writer);
    net.world().master.tail_lost = true;
    net.world().master.not_durable = 0;
    expire(&net).await;
    let reader = client.open(ino, Access { read: true, write: false }, false, CALLER).await.unwrap();
    expire(&net).await;
    client.release(reader);
    let file = client.open(ino, RW, false, CALLER).await.unwrap();
    assert_eq!(
        (client.fsync(&file, false).await, client.fsync(&file, false).await),
        (Err(Error::Io), Ok(()))
    );
}
