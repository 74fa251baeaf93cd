//! Reads that race a truncation or a hole punch on the same client.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Client, FileHandle, SetAttrs};
use dfs_proto::ids::SessionId;
use dfs_proto::meta::LocationsChanged;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::fake::{CALLER, CHUNK, FakeNet, Fault, pattern};
use crate::{RW, get, make, put};

const AT: u64 = CHUNK as u64 + 8192;

async fn after(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

async fn truncate_file(client: &Client<FakeNet>, file: &FileHandle, size: u64) {
    let set = SetAttrs { size: Some(size), ..SetAttrs::default() };
    client.setattr(file.ino(), Some(file), set, CALLER).await.unwrap();
}

/// Returns two reads of a range that `op` has zeroed on the servers, while its reply is delayed. The first read was
/// already in flight, and the second starts after it. The whole file is prefetched twice before the change is applied.
async fn read_under(op: Op, change: impl AsyncFnOnce(&Client<FakeNet>, &FileHandle)) -> [Bytes; 2] {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(2 * CHUNK as usize, 1)).await;
    client.flush(&file).await.unwrap();
    let [slow, next, ahead] = std::array::from_fn(|_| client.open(file.ino(), RW, false, CALLER));
    let (slow, next, ahead) = (slow.await.unwrap(), next.await.unwrap(), ahead.await.unwrap());
    net.fault(Op::Read, Fault::Slow(Duration::from_millis(200)));
    net.fault(op, Fault::Refuse(Status::Recovering));
    net.fault(op, Fault::Refuse(Status::Recovering));
    net.fault(op, Fault::LateReply(Duration::from_millis(500)));
    let reads = async {
        let first = get(&client, &slow, AT, 4096).await;
        [first, get(&client, &next, AT, 4096).await]
    };
    let fetch = async {
        after(1).await;
        get(&client, &ahead, 0, 4096).await;
        after(2).await;
        // The change was refused, and is about to be retried.
        get(&client, &ahead, 0, 4096).await;
    };
    let changed = async {
        after(2).await;
        change(&client, &file).await;
    };
    tokio::select! {
        biased;
        (reads, ()) = async { tokio::join!(reads, fetch) } => reads,
        () = async { changed.await; after(u64::MAX / 2).await } => panic!("the reads came too late"),
    }
}

#[tokio::test(start_paused = true)]
async fn prefetched_data_is_not_served_beside_a_truncation_or_a_punch() {
    let chunk = u64::from(CHUNK);
    let truncated =
        read_under(Op::Setattr, async |client, file| truncate_file(client, file, chunk + 100).await).await;
    let punched = read_under(Op::Write, async |client, file| {
        client.punch(file, chunk, chunk).await.unwrap();
    })
    .await;
    assert_eq!(truncated.map(|bytes| bytes.len()), [0, 0]);
    for bytes in punched {
        assert!(bytes.len() == 4096 && bytes.iter().all(|byte| *byte == 0), "{:?}", &bytes[..8]);
    }
}

#[tokio::test(start_paused = true)]
async fn truncated_chunk_is_served_neither_as_data_nor_as_a_hole() {
    let net = FakeNet::new();
    let maker = net.client().await;
    let ino = make(&maker, "a").await.ino();
    let theirs = maker.open(ino, RW, false, CALLER).await.unwrap();
    put(&maker, &theirs, 0, &pattern(4 * CHUNK as usize, 1)).await;
    maker.flush(&theirs).await.unwrap();
    let client = net.client().await;
    let file = client.open(ino, RW, false, CALLER).await.unwrap();
    net.fault(Op::MapRead, Fault::LateReply(Duration::from_millis(20)));
    net.fault(Op::Setattr, Fault::LateReply(Duration::from_millis(500)));
    let chunk = u64::from(CHUNK);
    let whole = async {
        // This read's map predates the truncation, also names the later chunks, and arrives late.
        get(&client, &file, chunk, 4096).await;
    };
    let reads = async {
        after(5).await;
        let first = get(&client, &file, 2 * chunk, 4096).await;
        after(30).await;
        [first, get(&client, &file, 2 * chunk, 4096).await]
    };
    let truncating = async {
        after(1).await;
        truncate_file(&client, &file, 100).await;
    };
    let ((), reads, ()) = tokio::join!(whole, reads, truncating);
    assert_eq!(reads.map(|bytes| bytes.len()), [0, 0]);
}

/// A map that was requested before this client wrote a chunk shows a hole there.
#[tokio::test(start_paused = true)]
async fn map_from_before_a_write_is_not_cached_as_a_hole() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let chunk = u64::from(CHUNK);
    put(&client, &file, 2 * chunk, &pattern(4096, 1)).await;
    net.fault(Op::MapRead, Fault::LateReply(Duration::from_millis(200)));
    let read = get(&client, &file, 0, 4096);
    let writing = async {
        after(5).await;
        client.flush(&file).await.unwrap();
        // The write's location is invalidated before the map arrives.
        let chunk = net.world().master.place(SessionId(99), file.ino(), ChunkIndex(2)).chunk();
        net.notify(&LocationsChanged { chunks: vec![chunk] });
        after(300).await;
        get(&client, &file, 2 * u64::from(CHUNK), 4096).await
    };
    let (_, back) = tokio::join!(read, writing);
    assert!(back == pattern(4096, 1), "{:?}", &back[..8]);
}

/// The committed size is 0, so the truncation does not change the size epoch.
#[tokio::test(start_paused = true)]
async fn read_returns_nothing_beyond_a_truncation_of_buffered_data() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, AT + 16384, &pattern(4096, 1)).await;
    net.fault(Op::MapRead, Fault::Slow(Duration::from_millis(200)));
    let read = get(&client, &file, AT, 4096);
    let truncating = async {
        after(5).await;
        truncate_file(&client, &file, 0).await;
        // Another client writes there and has not committed the size.
        let world = &mut *net.world();
        let place = world.master.place(SessionId(99), file.ino(), ChunkIndex(1));
        world.servers.chunks.insert(place.chunk(), pattern(CHUNK as usize, 2).to_vec());
    };
    let (read, ()) = tokio::join!(read, truncating);
    assert!(read.is_empty(), "{:?}", &read[..8]);
}

/// The truncation drops the data that the close found. A write that waited for the truncation follows, and no other
/// task sends it.
#[tokio::test(start_paused = true)]
async fn close_during_a_truncation_completes() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 1)).await;
    net.fault(Op::Setattr, Fault::Slow(Duration::from_millis(100)));
    let write = async {
        after(10).await;
        put(&client, &file, 0, &pattern(100, 2)).await;
    };
    let close = async {
        after(20).await;
        tokio::time::timeout(Duration::from_secs(60), client.flush(&file)).await.unwrap().unwrap();
    };
    tokio::join!(biased; truncate_file(&client, &file, 0), write, close);
}
