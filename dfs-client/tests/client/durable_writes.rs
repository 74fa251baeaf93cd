//! fsync by durable writes: its requests, their overlap, and the fallback to `Sync`.

use std::time::Duration;

use dfs_client::{Client, Error, FileHandle};
use dfs_proto::ids::ChunkVersion;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use tokio::time::Instant;

use crate::fake::{CHUNK, FakeNet, Fault, pattern};
use crate::{make, put};

const SLOW: Duration = Duration::from_millis(100);

/// Returns a synced file of two chunks.
async fn synced_file() -> (FakeNet, Client<FakeNet>, FileHandle) {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(2 * CHUNK as usize, 1)).await;
    client.fsync(&file, false).await.unwrap();
    net.take_log();
    net.world().servers.durable.clear();
    (net, client, file)
}

/// Returns the number of `Write`, `Sync` and `Commit` requests since the last call. There must be no others.
fn counts(net: &FakeNet) -> [usize; 3] {
    let log = net.take_log();
    let counts = [Op::Write, Op::Sync, Op::Commit].map(|op| log.iter().filter(|sent| **sent == op).count());
    assert_eq!(counts.iter().sum::<usize>(), log.len(), "{log:?}");
    counts
}

#[tokio::test(start_paused = true)]
async fn fsync_of_an_overwrite_commits_beside_its_write() {
    let (net, client, file) = synced_file().await;
    put(&client, &file, 10, &pattern(100, 2)).await;
    put(&client, &file, u64::from(CHUNK), &pattern(100, 2)).await;
    [Op::Write, Op::Write, Op::Commit].into_iter().for_each(|op| net.fault(op, Fault::Slow(SLOW)));
    let start = Instant::now();
    client.fsync(&file, false).await.unwrap();
    assert!((SLOW..2 * SLOW).contains(&start.elapsed()), "{:?}", start.elapsed());
    assert_eq!(counts(&net), [2, 0, 1]);
    let commit = net.world().master.commits.last().cloned().unwrap();
    assert!(commit.durable && commit.mtime.is_some() && commit.size_at_least.is_none());
}

#[tokio::test(start_paused = true)]
async fn fsync_of_an_append_commits_the_size_after_its_write() {
    let (net, client, file) = synced_file().await;
    put(&client, &file, 2 * u64::from(CHUNK), &pattern(100, 2)).await;
    net.fault(Op::Write, Fault::Slow(SLOW));
    client.fsync(&file, true).await.unwrap();
    assert_eq!(net.take_log(), [Op::MapWrite, Op::Write, Op::Commit]);
    let commit = net.world().master.commits.last().cloned().unwrap();
    assert!(commit.durable && commit.synced.len() == 1 && commit.size_at_least.is_some());
}

#[tokio::test(start_paused = true)]
async fn fdatasync_commits_the_mtime_only_while_the_file_is_watched() {
    let (net, client, file) = synced_file().await;
    let overwrite = async || {
        put(&client, &file, 0, &pattern(100, 2)).await;
        client.fsync(&file, true).await.unwrap();
        counts(&net)
    };
    assert_eq!([overwrite().await, overwrite().await, overwrite().await], [[1, 0, 1], [1, 0, 0], [1, 0, 0]]);
    let mut mtime = client.getattr(file.ino()).await.unwrap().mtime;
    assert_eq!(counts(&net), [0, 0, 1]);
    for _ in 0..3 {
        assert_eq!(overwrite().await, [1, 0, 1]);
        let now = client.try_getattr(file.ino()).unwrap().mtime;
        assert!(now > std::mem::replace(&mut mtime, now));
    }
}

#[tokio::test(start_paused = true)]
async fn sqlite_journal_costs_five_requests_between_create_and_close() {
    let net = FakeNet::new();
    let client = net.client().await;
    let journal = make(&client, "a-journal").await;
    net.take_log();
    put(&client, &journal, 0, &pattern(8720, 1)).await;
    // The kernel sends this for a read beyond the end of the file.
    assert_eq!(client.getattr(journal.ino()).await.unwrap().size, 8720);
    assert_eq!(net.take_log(), [Op::Commit]);
    client.fsync(&journal, true).await.unwrap();
    assert_eq!(net.take_log(), [Op::Write, Op::Commit]);
    put(&client, &journal, 0, &pattern(12, 2)).await;
    client.fsync(&journal, true).await.unwrap();
    assert_eq!(counts(&net), [1, 0, 1]);
    assert_eq!(client.try_flush(&journal), Some(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn durable_write_covers_earlier_writes_of_its_chunk_only() {
    let (net, client, file) = synced_file().await;
    for (earlier_at, syncs, since) in [(0, false, vec![ChunkVersion(1)]), (u64::from(CHUNK), true, vec![])] {
        put(&client, &file, earlier_at, &pattern(100, 2)).await;
        client.flush(&file).await.unwrap();
        net.take_log();
        put(&client, &file, 200, &pattern(100, 3)).await;
        client.fsync(&file, false).await.unwrap();
        assert_eq!(net.take_log().contains(&Op::Sync), syncs);
        assert_eq!(std::mem::take(&mut net.world().servers.durable), since);
        client.fsync(&file, false).await.unwrap();
        assert_eq!(net.take_log(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn write_that_is_acknowledged_during_a_durable_write_stays_unsynced() {
    let (net, client, file) = synced_file().await;
    put(&client, &file, 0, &pattern(100, 2)).await;
    net.fault(Op::Write, Fault::LateReply(SLOW));
    let other = async {
        tokio::time::sleep(SLOW / 2).await;
        put(&client, &file, 8192, &pattern(100, 3)).await;
        client.fsync(&file, true).await
    };
    assert_eq!(tokio::join!(client.fsync(&file, true), other), (Ok(()), Ok(())));
    assert_eq!(net.world().servers.durable.len(), 1);
    assert!(net.take_log().contains(&Op::Sync));
}

#[tokio::test(start_paused = true)]
async fn plain_acknowledgement_is_followed_by_a_sync() {
    let (net, client, file) = synced_file().await;
    // The retry is answered from the table of operation IDs.
    net.fault(Op::Write, Fault::LoseReply);
    put(&client, &file, 0, &pattern(100, 2)).await;
    client.fsync(&file, false).await.unwrap();
    assert_eq!(net.take_log().last(), Some(&Op::Sync));
    net.world().servers.ignores_durable = true;
    put(&client, &file, 0, &pattern(100, 3)).await;
    client.fsync(&file, false).await.unwrap();
    assert_eq!(counts(&net), [1, 1, 1]);
    put(&client, &file, 0, &pattern(100, 4)).await;
    net.fault(Op::Sync, Fault::Refuse(Status::Lost));
    assert_eq!(client.fsync(&file, false).await, Err(Error::Io));
}

#[tokio::test(start_paused = true)]
async fn durable_write_has_the_deadline_of_a_sync() {
    let (net, client, file) = synced_file().await;
    put(&client, &file, 0, &pattern(100, 2)).await;
    net.fault(Op::Write, Fault::LateReply(Duration::from_secs(12)));
    client.fsync(&file, false).await.unwrap();
    assert_eq!(net.world().servers.durable.len(), 1);
    assert!(!net.take_log().contains(&Op::Sync));
}

#[tokio::test(start_paused = true)]
async fn refused_durable_write_is_reported_once() {
    let (net, client, file) = synced_file().await;
    put(&client, &file, 0, &pattern(100, 2)).await;
    net.fault(Op::Write, Fault::Refuse(Status::Invalid));
    assert!(client.fsync(&file, false).await.is_err());
    assert_eq!(client.fsync(&file, false).await, Ok(()));
}
