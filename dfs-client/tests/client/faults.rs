//! The results that applications see after faults.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Error, Patience, SetAttrs};
use dfs_proto::ids::{ChunkVersion, Ino, ServerNum};
use dfs_proto::meta::Access;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use tokio::task::JoinSet;

use crate::fake::{CALLER, CHUNK, FakeNet, Fault, pattern};
use crate::{RW, get, make, put};

#[tokio::test(start_paused = true)]
async fn write_with_a_lost_reply_takes_effect_once() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.fault(Op::Write, Fault::LoseReply);
    net.fault(Op::Write, Fault::LoseReply);
    put(&client, &file, 0, &pattern(500, 1)).await;
    client.flush(&file).await.unwrap();
    let world = net.world();
    assert_eq!((world.servers.applied, world.servers.repeated), (1, 2));
    assert!(world.log.contains(&Op::MapWrite) && world.log.contains(&Op::Suspect));
}

#[tokio::test(start_paused = true)]
async fn moved_servers_are_found_while_others_reply_at_their_addresses() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(500, 1)).await;
    client.flush(&file).await.unwrap();
    net.world().master.moved = true;
    let began = tokio::time::Instant::now();
    put(&client, &file, 0, &pattern(500, 2)).await;
    // The client keeps requesting the location, so the session is never idle enough for a keepalive.
    client.flush(&file).await.unwrap();
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn create_with_a_lost_reply_takes_effect_once() {
    let net = FakeNet::new();
    let client = net.client().await;
    net.take_log();
    net.fault(Op::Create, Fault::LoseReply);
    net.fault(Op::Create, Fault::LoseRequest);
    let made = client.create(Ino::ROOT, b"a", 0o600, RW, true, false, CALLER).await;
    assert!(made.is_ok(), "{made:?}");
    assert_eq!(net.world().master.files.len(), 1);
    let log = net.take_log();
    assert_eq!(log, [Op::Create, Op::ResumeSession, Op::ResumeSession, Op::Create]);
}

#[tokio::test(start_paused = true)]
async fn commit_overtaken_by_a_truncating_open_keeps_later_writes() {
    let net = FakeNet::new();
    let client = net.client().await;
    let a = make(&client, "a").await;
    put(&client, &a, 0, &pattern(9000, 1)).await;
    client.flush(&a).await.unwrap();
    // This commit carries an mtime and no size, so the open need not wait for it.
    put(&client, &a, 0, &pattern(10, 2)).await;
    net.fault(Op::Commit, Fault::Slow(Duration::from_millis(50)));
    net.fault(Op::Getattr, Fault::Slow(Duration::from_millis(50)));
    let (theirs, flushed) = (client.clone(), a.clone());
    let flush = tokio::spawn(async move { theirs.flush(&flushed).await });
    tokio::time::sleep(Duration::from_millis(10)).await;
    let b = client.open(a.ino(), RW, true, CALLER).await.unwrap();
    put(&client, &b, 0, &pattern(5000, 3)).await;
    client.flush(&b).await.unwrap();
    flush.await.unwrap().unwrap();
    let attr = net.world().master.files[&a.ino()].attr;
    assert_eq!((attr.size, attr.size_epoch.0), (5000, 1));
    assert_eq!(
        net.take_log().iter().filter(|op| **op == Op::Getattr).count(),
        1,
        "the commit was not overtaken"
    );
    assert_eq!(get(&client, &b, 0, 9000).await, pattern(5000, 3));
}

#[tokio::test(start_paused = true)]
async fn location_overtaken_by_a_truncation_is_not_used() {
    let net = FakeNet::new();
    let client = net.client().await;
    let a = make(&client, "a").await;
    put(&client, &a, 0, &pattern(9000, 1)).await;
    client.flush(&a).await.unwrap();
    net.fault(Op::Open, Fault::LateReply(Duration::from_millis(50)));
    let (theirs, ino) = (client.clone(), a.ino());
    let late = tokio::spawn(async move { theirs.open(ino, RW, false, CALLER).await.map(|_| ()) });
    tokio::time::sleep(Duration::from_millis(10)).await;
    let b = client.open(ino, RW, true, CALLER).await.unwrap();
    assert!(!late.is_finished(), "the open was not overtaken");
    late.await.unwrap().unwrap();
    put(&client, &b, 0, &pattern(5000, 3)).await;
    client.flush(&b).await.unwrap();
    assert_eq!(net.world().master.files[&ino].attr.size, 5000);
    assert_eq!(get(&client, &b, 0, 9000).await, pattern(5000, 3));
}

#[tokio::test(start_paused = true)]
async fn write_during_a_truncating_open_is_ordered_with_it() {
    let net = FakeNet::new();
    let maker = net.client().await;
    let ino = make(&maker, "a").await.ino();
    let client = net.client().await;
    net.fault(Op::Open, Fault::LateReply(Duration::from_millis(50)));
    let theirs = client.clone();
    let truncating = tokio::spawn(async move { theirs.open(ino, RW, true, CALLER).await });
    tokio::time::sleep(Duration::from_millis(10)).await;
    let a = client.open(ino, RW, false, CALLER).await.unwrap();
    // A full window, which is sent at once and stays in flight for long.
    net.fault(Op::Write, Fault::Slow(Duration::from_millis(100)));
    put(&client, &a, 0, &pattern(CHUNK as usize, 1)).await;
    assert!(!truncating.is_finished(), "the open was not overtaken");
    let b = truncating.await.unwrap().unwrap();
    put(&client, &b, 0, &pattern(5000, 3)).await;
    client.flush(&b).await.unwrap();
    client.flush(&a).await.unwrap();
    assert_eq!(net.world().master.files[&ino].attr.size, 5000);
    assert_eq!(get(&client, &b, 0, 9000).await, pattern(5000, 3));
}

#[tokio::test(start_paused = true)]
async fn transient_refusals_are_retried() {
    let net = FakeNet::new();
    let client = net.client().await;
    for status in [Status::Recalling, Status::Recovering, Status::NoServers, Status::Overloaded] {
        net.fault(Op::Create, Fault::Refuse(status));
    }
    let file = make(&client, "a").await;
    for status in [Status::Recovering, Status::NotServing, Status::Overloaded, Status::WrongChunkVersion] {
        net.fault(Op::Write, Fault::Refuse(status));
    }
    put(&client, &file, 0, &pattern(10, 1)).await;
    client.flush(&file).await.unwrap();
    net.fault(Op::Create, Fault::Refuse(Status::Exists));
    let refused = client.create(Ino::ROOT, b"b", 0, RW, true, false, CALLER).await;
    assert_eq!(refused.map(|_| ()), Err(Error::Exists));
}

#[tokio::test(start_paused = true)]
async fn lost_write_is_reported_once_by_every_handle() {
    let net = FakeNet::new();
    let client = net.client().await;
    let a = make(&client, "a").await;
    let b = client.open(a.ino(), RW, false, CALLER).await.unwrap();
    net.fault(Op::Write, Fault::Refuse(Status::NoSpace));
    net.fault(Op::MapWrite, Fault::Refuse(Status::NoSpace));
    put(&client, &a, 0, &pattern(10, 1)).await;
    assert_eq!(client.flush(&a).await, Err(Error::NoSpace), "the close of a copy of the descriptor");
    assert_eq!(client.fsync(&a, false).await, Err(Error::NoSpace));
    assert_eq!(client.fsync(&a, false).await, Ok(()));
    assert_eq!(client.flush(&a).await, Ok(()));
    assert_eq!(client.try_write(&b, 0, b"x", false), Some(Err(Error::NoSpace)));
    assert_eq!(client.try_write(&b, 0, b"x", false), Some(Ok(1)));
    let late = client.open(a.ino(), RW, false, CALLER).await.unwrap();
    assert_eq!(client.flush(&late).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn error_reported_by_the_last_close_is_not_passed_to_the_next_open() {
    let net = FakeNet::new();
    let client = net.client().await;
    let a = make(&client, "a").await;
    let ino = a.ino();
    net.fault(Op::Write, Fault::Refuse(Status::NoSpace));
    net.fault(Op::MapWrite, Fault::Refuse(Status::NoSpace));
    put(&client, &a, 0, &pattern(10, 1)).await;
    assert_eq!(client.flush(&a).await, Err(Error::NoSpace));
    let between = client.open(ino, RW, false, CALLER).await.unwrap();
    assert_eq!(
        client.fsync(&between, false).await,
        Err(Error::NoSpace),
        "that close may not have been the last"
    );
    client.release(between);
    client.release(a);
    let next = client.open(ino, RW, false, CALLER).await.unwrap();
    assert_eq!(client.fsync(&next, false).await, Ok(()));
    net.fault(Op::Write, Fault::Refuse(Status::NoSpace));
    net.fault(Op::MapWrite, Fault::Refuse(Status::NoSpace));
    put(&client, &next, 0, &pattern(10, 1)).await;
    assert_eq!(client.flush(&next).await, Err(Error::NoSpace));
    client.release(next);
    let last = client.open(ino, RW, false, CALLER).await.unwrap();
    assert_eq!(client.fsync(&last, false).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn fsync_waits_for_a_chunk_that_was_recovering_when_mapped() {
    let net = FakeNet::new();
    let writer = net.client().await;
    let file = make(&writer, "a").await;
    put(&writer, &file, 0, &pattern(5 * CHUNK as usize, 1)).await;
    writer.shutdown(Duration::from_secs(5)).await.unwrap();
    {
        let master = &mut net.world().master;
        master.unsynced = master.files[&file.ino()].chunks.clone().into_iter().collect();
        master.files.get_mut(&file.ino()).unwrap().grant = None;
        master.recovering = Some(ChunkIndex(4));
    }
    let client = net.client().await;
    let read = client.open(file.ino(), Access { read: true, write: false }, false, CALLER).await.unwrap();
    // The map for this read extends to the end of the file.
    get(&client, &read, u64::from(CHUNK) + 100, 10).await;
    assert!(net.world().master.recovering.is_some());
    assert_eq!(client.fsync(&read, false).await, Ok(()));
    assert_eq!(net.world().master.recovering, None);
}

#[tokio::test(start_paused = true)]
async fn fsync_by_a_reader_succeeds_after_the_writer_closes() {
    let net = FakeNet::new();
    net.world().master.shared = true;
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(10, 1)).await;
    let read = client.open(file.ino(), Access { read: true, write: false }, false, CALLER).await.unwrap();
    net.fault(Op::Sync, Fault::Refuse(Status::WrongChunkVersion));
    // As when the writer's close reaches the master first.
    net.fault(Op::MapWrite, Fault::Refuse(Status::BadHandle));
    net.take_log();
    assert_eq!(client.fsync(&read, false).await, Ok(()));
    let log = net.take_log();
    assert_eq!(log.iter().filter(|op| **op == Op::Sync).count(), 2, "{log:?}");
}

/// Returns the number of releases that the master received, and the files with writes in doubt.
fn reported(net: &FakeNet) -> (usize, Vec<Ino>) {
    let world = net.world();
    (world.master.releases, world.master.unsettled.clone())
}

#[tokio::test(start_paused = true)]
async fn abandoned_writes_are_reported_to_the_master() {
    let net = FakeNet::new();
    let soft = net.client_with(|config| config.patience = Patience::Soft(Duration::from_secs(7))).await.0;
    let fine = make(&soft, "fine").await;
    put(&soft, &fine, 0, &pattern(10, 1)).await;
    soft.flush(&fine).await.unwrap();
    let file = make(&soft, "a").await;
    let ino = file.ino();
    put(&soft, &file, 0, &pattern(10, 1)).await;
    for _ in 0..20 {
        net.fault(Op::Write, Fault::LateReply(Duration::from_secs(60)));
    }
    assert_eq!(soft.flush(&file).await, Err(Error::TimedOut));
    net.world().faults.clear();
    soft.release(fine);
    soft.release(file);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(reported(&net), (2, vec![ino]));
    // An abandoned write is reported only once.
    let again = soft.open(ino, RW, false, CALLER).await.unwrap();
    put(&soft, &again, 0, &pattern(10, 1)).await;
    soft.flush(&again).await.unwrap();
    soft.release(again);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(reported(&net), (3, vec![ino]));
}

#[tokio::test(start_paused = true)]
async fn soft_mounts_time_out_and_hard_mounts_wait() {
    let net = FakeNet::new();
    let soft = net.client_with(|config| config.patience = Patience::Soft(Duration::from_secs(7))).await.0;
    let hard = net.client().await;
    net.world().master_down = true;
    net.cut_links();
    let start = tokio::time::Instant::now();
    assert_eq!(soft.lookup(Ino::ROOT, b"x", CALLER).await.map(|_| ()), Err(Error::TimedOut));
    assert_eq!((tokio::time::Instant::now() - start).as_secs(), 7);
    let waiting = tokio::spawn(async move { hard.lookup(Ino::ROOT, b"x", CALLER).await.map(|_| ()) });
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert!(!waiting.is_finished());
    net.world().master_down = false;
    assert_eq!(waiting.await.unwrap(), Err(Error::NotFound));
}

#[tokio::test(start_paused = true)]
async fn stale_or_corrupt_reads_are_retried_on_another_replica() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let data = pattern(5000, 4);
    put(&client, &file, 0, &data).await;
    client.flush(&file).await.unwrap();
    // Advances the master's clock beyond the age of the stale server's stamps.
    tokio::time::sleep(Duration::from_secs(10)).await;
    net.world().servers.stale.insert(ServerNum(1), 6_500);
    net.world().servers.reads.clear();
    for _ in 0..8 {
        assert_eq!(get(&client, &file, 100, 300).await, data.slice(100..400));
        let again = client.open(file.ino(), RW, false, CALLER).await.unwrap();
        assert_eq!(get(&client, &again, 4000, 9000).await, data.slice(4000..));
    }
    assert!(net.world().servers.reads.contains_key(&ServerNum(1)), "the stale server was never asked");
    net.world().servers.stale.clear();
    net.fault(
        Op::Read,
        Fault::Spoil(|reply| {
            let mut bytes = reply.payload.parts().concat();
            bytes[7] ^= 1;
            reply.payload = Bytes::from(bytes).into();
        }),
    );
    for status in [Status::NotServing, Status::Redirect, Status::Corrupt, Status::Recovering] {
        net.fault(Op::Read, Fault::Refuse(status));
    }
    net.fault(Op::Read, Fault::Unreachable { dead: true });
    assert_eq!(get(&client, &file, 0, 5000).await, data);
}

#[tokio::test(start_paused = true)]
async fn read_redirected_to_a_dead_primary_reports_to_the_master() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 4)).await;
    client.flush(&file).await.unwrap();
    net.world().log.clear();
    // Whichever member is tried first, none serves the read until the master recovers the chunk.
    for _ in 0..50 {
        net.fault(Op::Read, Fault::Refuse(Status::Redirect));
        net.fault(Op::Read, Fault::Unreachable { dead: false });
    }
    assert_eq!(get(&client, &file, 0, 5000).await, pattern(5000, 4));
    let log = net.world().log.clone();
    let count = |ops: &[Op], of: Op| ops.iter().filter(|op| **op == of).count();
    let most = log.split(|op| *op == Op::MapRead).map(|round| count(round, Op::Read)).max();
    assert!(most <= Some(5), "{most:?} reads without a request to the master");
    assert!(count(&log, Op::Suspect) >= 10, "only a report makes the master recover the chunk");
}

#[tokio::test(start_paused = true)]
async fn read_served_by_another_member_reports_no_suspect() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 4)).await;
    client.flush(&file).await.unwrap();
    net.fault(Op::Read, Fault::LoseRequest);
    assert_eq!(get(&client, &file, 100, 10).await, pattern(5000, 4).slice(100..110));
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!net.world().log.contains(&Op::Suspect));
}

#[tokio::test(start_paused = true)]
async fn read_waiting_for_an_unresponsive_primary_reports_to_the_master() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 4)).await;
    client.flush(&file).await.unwrap();
    net.fault(Op::Read, Fault::Slow(Duration::from_secs(60)));
    (0..4).for_each(|_| net.fault(Op::Read, Fault::Refuse(Status::Redirect)));
    assert_eq!(get(&client, &file, 100, 10).await, pattern(5000, 4).slice(100..110));
    assert!(net.world().log.contains(&Op::Suspect));
}

#[tokio::test(start_paused = true)]
async fn outdated_chunk_version_refreshes_the_location() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 4)).await;
    client.flush(&file).await.unwrap();
    {
        let mut world = net.world();
        let world = &mut *world;
        for (chunk, version) in &mut world.master.versions {
            *version = ChunkVersion(2);
            world.servers.versions.insert(*chunk, ChunkVersion(2));
        }
    }
    assert_eq!(get(&client, &file, 0, 5000).await, pattern(5000, 4));
    put(&client, &file, 10, &pattern(10, 7)).await;
    client.fsync(&file, false).await.unwrap();
    assert_eq!(get(&client, &file, 10, 10).await, pattern(10, 7));
}

#[tokio::test(start_paused = true)]
async fn groups_are_sent_when_the_master_needs_them() {
    let net = FakeNet::new();
    let client = net.client().await;
    make(&client, "a").await;
    net.world().master.want_groups = true;
    net.take_log();
    assert!(client.lookup(Ino::ROOT, b"a", CALLER).await.is_ok());
    assert_eq!(net.take_log(), [Op::Lookup, Op::Lookup]);
}

#[tokio::test(start_paused = true)]
async fn shutdown_flushes_and_closes_the_session() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(10, 1)).await;
    net.take_log();
    client.shutdown(Duration::from_secs(5)).await.unwrap();
    assert_eq!(net.take_log(), [Op::Write, Op::Commit, Op::CloseSession]);
    assert_eq!(client.getattr(file.ino()).await, Err(Error::Io));
}

#[tokio::test(start_paused = true)]
async fn refused_probe_is_retried_after_a_delay() {
    let net = FakeNet::new();
    let client = net.client().await;
    for _ in 0..100_000 {
        net.fault(Op::KeepAlive, Fault::Refuse(Status::Overloaded));
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    let probes = net.world().log.iter().filter(|op| **op == Op::KeepAlive).count();
    assert!((10..100).contains(&probes), "{probes}");
    assert!(client.session_left().is_some(), "an overloaded master keeps its link");
}

#[tokio::test(start_paused = true)]
async fn buffered_writes_to_a_deleted_file_are_dropped() {
    let net = FakeNet::new();
    let client = net.client().await;
    let (open, closed) = (make(&client, "open").await, make(&client, "closed").await);
    for file in [&open, &closed] {
        put(&client, file, 0, &pattern(100, 1)).await;
    }
    net.world().master.files.clear();
    client.release(closed);
    net.take_log();
    tokio::time::sleep(Duration::from_secs(20)).await;
    let commits = net.take_log().iter().filter(|op| **op == Op::Commit).count();
    assert_eq!((commits, client.memory_used()), (2, 0));
    assert_eq!(client.fsync(&open, false).await, Err(Error::Io), "its data is lost");
    assert_eq!(client.fsync(&open, false).await, Ok(()));
}

/// Advances the chunks' versions, as a recovery without the unresponsive server does.
fn recover(net: &FakeNet) {
    let mut world = net.world();
    let world = &mut *world;
    for (chunk, version) in &mut world.master.versions {
        *version = ChunkVersion(version.0 + 1);
        world.servers.versions.insert(*chunk, *version);
    }
}

#[tokio::test(start_paused = true)]
async fn unresponsive_server_is_abandoned_once_the_chunk_moves() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 1)).await;
    client.fsync(&file, false).await.unwrap();
    for op in [Op::Write, Op::Sync] {
        put(&client, &file, 0, &pattern(5000, 2)).await;
        if op == Op::Sync {
            client.flush(&file).await.unwrap();
        }
        let applied = net.world().servers.applied;
        net.fault(op, Fault::Slow(Duration::from_secs(60)));
        let start = tokio::time::Instant::now();
        let synced = async { client.fsync(&file, false).await.unwrap() };
        let recovered = async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            // The client has polled the master throughout, and has reported no server.
            let log = net.take_log();
            assert!(log.iter().filter(|op| **op == Op::MapWrite).count() >= 4, "{log:?}");
            recover(&net);
        };
        tokio::join!(synced, recovered);
        let took = tokio::time::Instant::now() - start;
        assert!(took < Duration::from_secs(4), "{op:?}: {took:?}");
        let world = net.world();
        assert_eq!(world.servers.applied - applied, usize::from(op == Op::Write));
        assert!(!world.log.contains(&Op::Suspect));
    }
    assert_eq!(get(&client, &file, 0, 5000).await, pattern(5000, 2));
}

#[tokio::test(start_paused = true)]
async fn late_reply_from_a_slow_server_is_accepted() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.fault(Op::Write, Fault::Slow(Duration::from_secs(4)));
    put(&client, &file, 0, &pattern(500, 1)).await;
    client.flush(&file).await.unwrap();
    let world = net.world();
    assert_eq!((world.servers.applied, world.servers.repeated), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn read_does_not_wait_for_an_unresponsive_server() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 1)).await;
    client.flush(&file).await.unwrap();
    net.fault(Op::Read, Fault::Slow(Duration::from_secs(60)));
    let start = tokio::time::Instant::now();
    assert_eq!(get(&client, &file, 0, 5000).await, pattern(5000, 1));
    assert!(tokio::time::Instant::now() - start < Duration::from_millis(500));
    // If the second member redirects, the read waits for the first.
    net.fault(Op::Read, Fault::Slow(Duration::from_secs(1)));
    net.fault(Op::Read, Fault::Refuse(Status::Redirect));
    net.fault(Op::Read, Fault::Refuse(Status::Redirect));
    let again = client.open(file.ino(), RW, false, CALLER).await.unwrap();
    assert_eq!(get(&client, &again, 100, 300).await, pattern(5000, 1).slice(100..400));
}

#[tokio::test(start_paused = true)]
async fn change_waiting_for_a_dead_client_delays_no_other_request() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    client.flush(&file).await.unwrap();
    net.fault(Op::Setattr, Fault::LateReply(Duration::from_secs(4)));
    let waits = {
        let (client, ino) = (client.clone(), file.ino());
        let set = SetAttrs { mode: Some(0o600), ..SetAttrs::default() };
        tokio::spawn(async move { client.setattr(ino, None, set, CALLER).await })
    };
    tokio::time::sleep(Duration::from_millis(1)).await;
    let began = tokio::time::Instant::now();
    let mut opens = JoinSet::new();
    for _ in 0..2000 {
        let (client, ino) = (client.clone(), file.ino());
        opens.spawn(async move { client.release(client.open(ino, RW, false, CALLER).await.unwrap()) });
    }
    opens.join_all().await;
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    assert_eq!(waits.await.unwrap().unwrap().mode, 0o600);
}
