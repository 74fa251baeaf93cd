//! Writes to a primary whose disk is full, while other servers may have space.

use std::future::pending;
use std::time::Duration;

use dfs_client::{Client, Error, FileHandle};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::fake::{CHUNK, FakeNet, Fault, pattern};
use crate::{get, make, put};

#[tokio::test(start_paused = true)]
async fn full_primary_is_referred_to_the_master_before_the_write_fails() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.fault(Op::Write, Fault::Refuse(Status::NoSpace));
    net.fault(Op::MapWrite, Fault::Refuse(Status::Recovering));
    net.take_log();
    put(&client, &file, 0, &pattern(500, 1)).await;
    assert_eq!(client.flush(&file).await, Ok(()));
    assert_eq!(net.take_log()[..4], [Op::Write, Op::MapWrite, Op::MapWrite, Op::Write]);
    assert_eq!(get(&client, &file, 0, 500).await, pattern(500, 1));
}

#[tokio::test(start_paused = true)]
async fn full_primary_is_referred_to_the_master_before_fsync_fails() {
    for (refusals, result) in [(10, Ok(())), (100, Err(Error::NoSpace))] {
        let net = FakeNet::new();
        let client = net.client().await;
        let file = make(&client, "a").await;
        put(&client, &file, 0, &pattern(500, 1)).await;
        client.flush(&file).await.unwrap();
        (0..refusals).for_each(|_| net.fault(Op::Sync, Fault::Refuse(Status::NoSpace)));
        assert_eq!(client.fsync(&file, false).await, result);
    }
}

#[tokio::test(start_paused = true)]
async fn retries_at_the_same_full_primary_are_bounded() {
    for (refusals, result) in [(10, Ok(())), (100, Err(Error::NoSpace))] {
        let net = FakeNet::new();
        let client = net.client().await;
        let file = make(&client, "a").await;
        (0..refusals).for_each(|_| net.fault(Op::Write, Fault::Refuse(Status::NoSpace)));
        put(&client, &file, 0, &pattern(500, 1)).await;
        assert_eq!(client.flush(&file).await, result);
    }
}

#[tokio::test(start_paused = true)]
async fn extension_hides_the_data_behind_a_failed_write() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let second = u64::from(CHUNK);
    net.fault(Op::Write, Fault::Refuse(Status::Invalid));
    put(&client, &file, second - 10, &pattern(20, 1)).await;
    assert!(client.fsync(&file, false).await.is_err());
    // A size in the first chunk would tell the master that it has data.
    assert_eq!(client.getattr(file.ino()).await.unwrap().size, 0);
    client.extend(&file, second + 10).await.unwrap();
    assert_eq!(get(&client, &file, second - 10, 20).await, [0; 20][..]);
}

/// Returns a file whose buffered write failed for lack of space. The error is not reported yet.
async fn with_lost_write(net: &FakeNet, client: &Client<FakeNet>) -> FileHandle {
    let file = make(client, "lost").await;
    net.fault(Op::Write, Fault::Refuse(Status::NoSpace));
    net.fault(Op::MapWrite, Fault::Refuse(Status::NoSpace));
    put(client, &file, 0, &pattern(10, 1)).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    file
}

/// The kernel splits a long write(2). If a later part fails, the application sees only a short write.
#[tokio::test(start_paused = true)]
async fn loss_reported_by_write_is_also_reported_by_close_and_fsync() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = with_lost_write(&net, &client).await;
    assert_eq!(client.try_write(&file, 10, b"x", false), Some(Err(Error::NoSpace)));
    // The file ends before the lost write, so this one would leave a gap.
    assert_eq!(client.try_write(&file, 10, b"x", false), Some(Err(Error::NoSpace)));
    assert_eq!(client.try_write(&file, 10, b"x", false), Some(Ok(1)));
    assert_eq!(client.flush(&file).await, Err(Error::NoSpace));
    assert_eq!(client.fsync(&file, false).await, Err(Error::NoSpace));
    assert_eq!(client.fsync(&file, false).await, Ok(()));
}

/// Regression test for simulator seed 175301.
#[tokio::test(start_paused = true)]
async fn clone_reports_an_earlier_lost_write() {
    let net = FakeNet::new();
    let client = net.client().await;
    let from = make(&client, "from").await;
    put(&client, &from, 0, &pattern(usize::try_from(CHUNK).unwrap(), 1)).await;
    client.flush(&from).await.unwrap();
    let to = with_lost_write(&net, &client).await;
    let copied = client.copy((&from, 0), (&to, CHUNK.into()), CHUNK.into(), &mut pending::<()>()).await;
    assert_eq!(copied, Err(Error::NoSpace));
    assert_eq!(client.fsync(&to, false).await, Err(Error::NoSpace));
}
