//! Pauses, chunks that a snapshot holds, and inodes in snapshots.

use std::future::pending;
use std::time::Duration;

use dfs_client::{CacheState, Client, Error, FileHandle, SetAttrs};
use dfs_proto::ids::{ChunkVersion, Ino};
use dfs_proto::meta::{Access, LocationsChanged};
use dfs_proto::protect::{PAUSE_LEASE_MS, Pause, Paused, Unpause};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use tokio::time::{Instant, sleep};

use crate::fake::{CALLER, FakeNet, Fault, pattern};
use crate::{RW, get, make, put};

const MOMENT: Duration = Duration::from_millis(50);
const FLUSHED: Paused = Paused { number: 1, flushed: true };

/// Returns a file with 5,000 bytes, which are buffered unless it is `shared`.
async fn written(shared: bool) -> (FakeNet, Client<FakeNet>, FileHandle) {
    let net = FakeNet::new();
    net.world().master.shared = shared;
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 1)).await;
    net.take_log();
    (net, client, file)
}

async fn pause(net: &FakeNet, ino: Ino) {
    net.notify(&Pause { number: 1, inos: vec![ino] });
    sleep(MOMENT).await;
}

fn committed_size(net: &FakeNet, file: &FileHandle) -> u64 {
    net.world().master.files[&file.ino()].attr.size
}

#[tokio::test(start_paused = true)]
async fn pause_flushes_and_blocks_only_its_files() {
    let (net, client, file) = written(false).await;
    let other = make(&client, "b").await;
    let chmod = SetAttrs { mode: Some(0o666), ..SetAttrs::default() };
    assert!(client.try_setattr(file.ino(), &chmod, CALLER).is_some());
    net.take_log();
    net.fault(Op::Write, Fault::Slow(3 * MOMENT / 2));
    pause(&net, file.ino()).await;
    pause(&net, file.ino()).await;
    assert_eq!(net.take_log(), [Op::Paused, Op::Write, Op::Commit, Op::Paused]);
    assert_eq!(net.world().master.protection.paused, [Paused { flushed: false, ..FLUSHED }, FLUSHED]);
    assert_eq!(net.world().master.files[&file.ino()].attr.mode, 0o666);
    assert!(matches!(client.cache_state(file.ino()), CacheState::Granted(_)));
    assert_eq!(client.try_write(&file, 0, b"x", false), None);
    assert_eq!(client.try_write(&other, 0, b"x", false), Some(Ok(1)));
    assert_eq!(get(&client, &file, 0, 5000).await, pattern(5000, 1));
}

#[tokio::test(start_paused = true)]
async fn pause_ends_with_unpause_the_link_or_its_lease() {
    type End = fn(&FakeNet);
    let lease = Duration::from_millis(PAUSE_LEASE_MS);
    let ends: [(End, Duration); 3] = [
        (|net| net.notify(&Unpause {}), Duration::ZERO),
        (FakeNet::cut_links, Duration::ZERO),
        (|_| (), lease),
    ];
    for (end, after) in ends {
        let (net, client, file) = written(false).await;
        let repeats = async {
            for _ in 0..8 {
                sleep(Duration::from_secs(1)).await;
                net.notify(&Pause { number: 1, inos: vec![file.ino()] });
            }
            let last = Instant::now();
            sleep(MOMENT).await;
            end(&net);
            last
        };
        let write = async {
            put(&client, &file, 0, &pattern(1, 2)).await;
            Instant::now()
        };
        pause(&net, file.ino()).await;
        let (last, returned) = tokio::join!(repeats, write);
        assert!(returned > last + after && returned < last + after + 8 * MOMENT, "{:?}", returned - last);
    }
}

#[tokio::test(start_paused = true)]
async fn pause_covers_a_file_whose_create_is_in_flight() {
    let net = FakeNet::new();
    let client = net.client().await;
    net.fault(Op::Create, Fault::LateReply(4 * MOMENT));
    let (file, ()) = tokio::join!(make(&client, "a"), async {
        sleep(MOMENT).await;
        let ino = net.world().master.names[&b"a"[..]];
        pause(&net, ino).await;
        assert_eq!(net.world().master.protection.paused, [FLUSHED]);
    });
    assert_eq!(client.try_write(&file, 0, b"x", false), None);
    let chmod = SetAttrs { mode: Some(0o666), ..SetAttrs::default() };
    assert!(client.try_setattr(file.ino(), &chmod, CALLER).is_none());
}

#[tokio::test(start_paused = true)]
async fn failed_flush_is_not_reported_as_done() {
    let (net, _client, file) = written(false).await;
    net.fault(Op::Commit, Fault::Refuse(Status::Io));
    pause(&net, file.ino()).await;
    pause(&net, file.ino()).await;
    assert_eq!(net.world().master.protection.paused, [Paused { flushed: false, ..FLUSHED }, FLUSHED]);
    assert_eq!(committed_size(&net, &file), 5000);
}

#[tokio::test(start_paused = true)]
async fn server_side_copy_commits_during_a_pause() {
    let (net, client, file) = written(false).await;
    pause(&net, file.ino()).await;
    assert_eq!(client.copy((&file, 0), (&file, 5000), 5000, &mut pending::<()>()).await, Ok(5000));
    assert_eq!(committed_size(&net, &file), 10_000);
}

#[tokio::test(start_paused = true)]
async fn delayed_truncating_open_does_not_block_the_flush() {
    let (net, client, file) = written(false).await;
    net.fault(Op::Open, Fault::Slow(10 * MOMENT));
    let (opened, ()) = tokio::join!(client.open(file.ino(), RW, true, CALLER), async {
        sleep(MOMENT).await;
        pause(&net, file.ino()).await;
        assert_eq!(net.world().master.protection.paused, [FLUSHED]);
    });
    assert_eq!(opened.unwrap().known_size(), 0);
}

#[tokio::test(start_paused = true)]
async fn write_with_a_lost_reply_is_not_applied_again_to_the_clone() {
    for punch in [false, true] {
        let (net, client, file) = written(true).await;
        net.fault(Op::Write, Fault::LoseReply);
        net.fault(Op::MapWrite, Fault::Slow(2 * MOMENT));
        let change = async {
            if punch {
                client.punch(&file, 0, 10).await.unwrap()
            } else {
                put(&client, &file, 0, &pattern(10, 2)).await
            }
        };
        tokio::join!(change, async {
            sleep(MOMENT).await;
            net.world().snapshot();
        });
        let servers = &net.world().servers;
        assert_eq!((servers.chunks.len(), servers.applied, servers.repeated), (2, 2, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn late_open_reply_does_not_bring_back_a_replaced_chunk() {
    let (net, client, file) = written(false).await;
    client.flush(&file).await.unwrap();
    net.world().snapshot();
    net.fault(Op::Open, Fault::LateReply(MOMENT));
    let (opened, ()) =
        tokio::join!(client.open(file.ino(), Access { read: true, write: false }, false, CALLER), async {
            sleep(MOMENT / 2).await;
            put(&client, &file, 0, &pattern(5000, 2)).await;
            client.flush(&file).await.unwrap();
        });
    assert_eq!(get(&client, &opened.unwrap(), 0, 5000).await, pattern(5000, 2));
    client.release(file);
    sleep(MOMENT).await;
    assert_eq!(net.world().master.unsettled, [], "the refused write is not in doubt");
}

#[tokio::test(start_paused = true)]
async fn fsync_of_a_held_chunk_copies_nothing_and_reports_a_loss() {
    for (is_replaced, is_lost) in [(false, false), (false, true), (true, false), (true, true)] {
        let (net, client, file) = written(false).await;
        client.flush(&file).await.unwrap();
        let chunk = net.world().master.files[&file.ino()].chunks[&ChunkIndex(0)];
        net.world().master.protection.lossy.insert(chunk, ChunkVersion(1 + u32::from(is_lost)));
        net.world().snapshot();
        net.notify(&LocationsChanged { chunks: vec![chunk] });
        sleep(MOMENT).await;
        if is_replaced {
            put(&client, &file, 0, &pattern(1, 2)).await;
        }
        assert_eq!(client.fsync(&file, false).await, if is_lost { Err(Error::Io) } else { Ok(()) });
        assert_eq!(client.fsync(&file, false).await, Ok(()));
        assert_eq!(net.world().servers.chunks.len(), 1 + usize::from(is_replaced));
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_inodes_refuse_changes_without_a_request() {
    let (net, client, _file) = written(true).await;
    let ino = Ino(1 << Ino::LIVE_BITS | 101);
    assert_eq!(client.open(ino, RW, false, CALLER).await.err(), Some(Error::ReadOnly));
    assert_eq!(client.setattr(ino, None, SetAttrs::default(), CALLER).await, Err(Error::ReadOnly));
    assert_eq!(client.removexattr(ino, b"user.a", CALLER).await, Err(Error::ReadOnly));
    assert_eq!(client.accessed(ino).await, Ok(()));
    assert_eq!(net.take_log(), []);
}
