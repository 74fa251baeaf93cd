//! Replies are applied in the order of their arrival, also for a cancelled caller. A late reply stands for one that the master has held.

use std::time::Duration;

use dfs_client::{CacheState, Client, FileHandle, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::meta::Recall;
use dfs_proto::request::Op;
use dfs_proto::units::ChunkIndex;
use tokio::time::{sleep, timeout};

use crate::fake::{CALLER, CHUNK, FakeNet, Fault, pattern};
use crate::{RW, get, make, put};

const MOMENT: Duration = Duration::from_millis(100);
const HELD: Fault = Fault::LateReply(Duration::from_secs(1));

/// Returns a client that has never opened a file of 5,000 bytes, which no other client holds.
async fn with_closed_file() -> (FakeNet, Client<FakeNet>, Ino) {
    let net = FakeNet::new();
    let maker = net.client().await;
    let file = make(&maker, "a").await;
    put(&maker, &file, 0, &pattern(5000, 1)).await;
    maker.flush(&file).await.unwrap();
    net.world().master.files.get_mut(&file.ino()).unwrap().grant = None;
    let client = net.client().await;
    (net, client, file.ino())
}

async fn truncate(client: &Client<FakeNet>, ino: Ino, size: u64) {
    client.setattr(ino, None, SetAttrs { size: Some(size), ..SetAttrs::default() }, CALLER).await.unwrap();
}

/// Appends a byte, and returns the size that the file then has at the master.
async fn size_after_append(net: &FakeNet, client: &Client<FakeNet>, file: &FileHandle) -> u64 {
    assert_eq!(client.write(file, 0, pattern(1, 2), true).await, Ok(1));
    client.flush(file).await.unwrap();
    net.world().master.files[&file.ino()].attr.size
}

#[tokio::test(start_paused = true)]
async fn held_open_does_not_bring_back_the_size_from_before_a_truncation() {
    for size in [0, 100, 9000] {
        let (net, client, ino) = with_closed_file().await;
        net.fault(Op::Open, HELD);
        let (file, ()) = tokio::join!(client.open(ino, RW, false, CALLER), async {
            sleep(MOMENT).await;
            truncate(&client, ino, size).await;
        });
        assert_eq!(size_after_append(&net, &client, &file.unwrap()).await, size + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn truncation_by_path_reaches_a_file_that_was_opened_meanwhile() {
    for size in [0, 100, 9000] {
        let (net, client, ino) = with_closed_file().await;
        net.fault(Op::Setattr, Fault::Slow(2 * MOMENT));
        let (file, ()) = tokio::join!(client.open(ino, RW, false, CALLER), truncate(&client, ino, size));
        let file = file.unwrap();
        assert!(file.cached());
        assert_eq!(size_after_append(&net, &client, &file).await, size + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_truncation_is_applied() {
    let (net, client, ino) = with_closed_file().await;
    let file = client.open(ino, RW, false, CALLER).await.unwrap();
    net.fault(Op::Setattr, HELD);
    assert!(timeout(MOMENT, truncate(&client, ino, 100)).await.is_err());
    assert_eq!(size_after_append(&net, &client, &file).await, 101);
}

#[tokio::test(start_paused = true)]
async fn cancelled_open_with_truncation_is_applied() {
    let (net, client, ino) = with_closed_file().await;
    let file = client.open(ino, RW, false, CALLER).await.unwrap();
    assert_eq!(size_after_append(&net, &client, &file).await, 5001);
    net.fault(Op::Open, HELD);
    assert!(timeout(MOMENT, client.open(ino, RW, true, CALLER)).await.is_err());
    assert_eq!(size_after_append(&net, &client, &file).await, 1);
}

#[tokio::test(start_paused = true)]
async fn cancelled_open_is_released() {
    let (net, client, ino) = with_closed_file().await;
    net.fault(Op::Open, HELD);
    assert!(timeout(MOMENT, client.open(ino, RW, false, CALLER)).await.is_err());
    sleep(Duration::from_secs(2)).await;
    assert_eq!(net.world().master.releases, 1);
}

#[tokio::test(start_paused = true)]
async fn resume_returns_a_grant_whose_open_lost_its_reply() {
    let (net, client, ino) = with_closed_file().await;
    net.world().master.shared = true;
    let first = client.open(ino, RW, false, CALLER).await.unwrap();
    net.world().master.shared = false;
    net.world().master.files.get_mut(&ino).unwrap().attr.size = 7000;
    net.fault(Op::Open, Fault::LoseReply);
    net.fault(Op::Open, Fault::Slow(10 * MOMENT));
    let (second, ()) = tokio::join!(client.open(ino, RW, false, CALLER), async {
        sleep(5 * MOMENT).await;
        assert!(net.take_log().contains(&Op::ResumeSession));
        assert_eq!(client.cache_state(ino), CacheState::Shared);
        assert_eq!(net.world().master.returned_grants.len(), 1);
        assert_eq!(get(&client, &first, 0, 10_000).await.len(), 7000);
    });
    assert_eq!(get(&client, &second.unwrap(), 0, 10_000).await.len(), 7000);
}

#[tokio::test(start_paused = true)]
async fn held_write_location_is_not_cached_under_a_newer_grant() {
    let (net, other, ino) = with_closed_file().await;
    let (client, at) = (net.client().await, u64::from(CHUNK));
    net.world().master.shared = true;
    let theirs = other.open(ino, RW, false, CALLER).await.unwrap();
    put(&other, &theirs, at, &pattern(20, 1)).await;
    let file = client.open(ino, RW, false, CALLER).await.unwrap();
    net.fault(Op::MapWrite, HELD);
    let own = pattern(10, 3);
    let ((), granted) = tokio::join!(put(&client, &file, at, &own), async {
        sleep(MOMENT).await;
        // The other client's write goes to a new chunk, as after a snapshot. The old one stays readable.
        net.world().master.files.get_mut(&ino).unwrap().chunks.remove(&ChunkIndex(1));
        let again = other.open(ino, RW, false, CALLER).await.unwrap();
        put(&other, &again, at, &pattern(20, 2)).await;
        net.world().master.shared = false;
        client.open(ino, RW, false, CALLER).await.unwrap()
    });
    assert!(granted.cached());
    assert_eq!(get(&client, &granted, at, 20).await, [&own[..], &pattern(20, 2)[10..]].concat());
}

#[tokio::test(start_paused = true)]
async fn recall_is_applied_while_a_caller_is_not_polled() {
    let (net, client, ino) = with_closed_file().await;
    let mut open = Box::pin(client.open(ino, RW, false, CALLER));
    assert!(timeout(Duration::ZERO, &mut open).await.is_err());
    sleep(MOMENT).await;
    let grant = net.world().master.files[&ino].grant.unwrap().1.id;
    assert!(matches!(client.cache_state(ino), CacheState::Granted(_)));
    net.notify(&Recall { ino, grant });
    sleep(MOMENT).await;
    assert_eq!(net.world().master.returned_grants, [grant]);
    let file = open.await.unwrap();
    assert_eq!(
        (client.cache_state(ino), get(&client, &file, 0, 5000).await),
        (CacheState::Shared, pattern(5000, 1))
    );
}

#[tokio::test(start_paused = true)]
async fn read_beside_a_truncation_returns_no_zeros() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(1000, 1)).await;
    client.flush(&file).await.unwrap();
    net.fault(Op::Setattr, Fault::LateReply(Duration::from_secs(1)));
    let read = async {
        sleep(Duration::from_millis(100)).await;
        get(&client, &file, 0, 1000).await
    };
    let ((), read) = tokio::join!(truncate(&client, file.ino(), 10), read);
    assert_eq!(read, pattern(1000, 1)[..10]);
}
