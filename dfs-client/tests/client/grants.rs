//! Recalls, writes without a grant, and their ordering.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::{CacheState, Error, Patience, SetAttrs};
use dfs_proto::ids::{GrantId, Ino};
use dfs_proto::meta::{Access, GrantKind, Recall, SetTime};
use dfs_proto::protect::QuotaNotice;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Timespec};

use crate::fake::{CALLER, CHUNK, FakeNet, Fault, pattern};
use crate::{RW, get, make, put};

fn grant_of(net: &FakeNet, file: &dfs_client::FileHandle) -> GrantId {
    net.world().master.files[&file.ino()].grant.unwrap().1.id
}

/// Recalls the file's grant from the newest client once its request has arrived, and waits for the return.
async fn recall_soon(net: &FakeNet, file: &dfs_client::FileHandle) {
    tokio::time::sleep(Duration::from_millis(100)).await;
    let grant = grant_of(net, file);
    net.notify(&Recall { ino: file.ino(), grant });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(net.world().master.returned_grants, [grant]);
}

#[tokio::test(start_paused = true)]
async fn recall_writes_commits_and_invalidates_before_the_return() {
    let net = FakeNet::new();
    let (client, kernel) = net.client_with(|_| ()).await;
    let file = make(&client, "a").await;
    assert!(file.cached() && !file.keeps_pages());
    put(&client, &file, 0, &pattern(5000, 1)).await;
    net.take_log();
    let recall = Recall { ino: file.ino(), grant: grant_of(&net, &file) };
    net.notify(&recall);
    net.notify(&recall);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(kernel.invalidated.lock().unwrap().clone(), [(file.ino(), 2)]);
    assert_eq!(net.take_log(), [Op::Write, Op::Commit, Op::GrantBack]);
    assert_eq!(client.cache_state(file.ino()), CacheState::Shared);
    // From here on, all I/O bypasses the cache.
    assert_eq!(client.try_write(&file, 0, b"x", false), None);
    put(&client, &file, 4999, &pattern(2, 9)).await;
    let log = net.take_log();
    assert_eq!(log[log.len() - 2..], [Op::Write, Op::Commit]);
    assert_eq!(net.world().master.files[&file.ino()].attr.size, 5001);
    assert_eq!(get(&client, &file, 4990, 100).await.len(), 11);
    assert_eq!(net.take_log(), [Op::MapRead, Op::Read]);
}

#[tokio::test(start_paused = true)]
async fn recall_completes_after_another_open_got_no_grant() {
    let net = FakeNet::new();
    let maker = net.client().await;
    let made = make(&maker, "a").await;
    let ino = made.ino();
    net.world().master.files.get_mut(&ino).unwrap().grant = None;
    let (client, kernel) = net.client_with(|_| ()).await;
    let ro = Access { read: true, write: false };
    let file = client.open(ino, ro, false, CALLER).await.unwrap();
    let grant = grant_of(&net, &file);
    // The master replies without a grant during a recall.
    net.world().master.shared = true;
    let second = client.open(ino, ro, false, CALLER).await.unwrap();
    assert!(file.cached() && !second.cached());
    // A third open waits for that recall.
    net.fault(Op::Open, Fault::Slow(Duration::from_secs(5)));
    let (theirs, began) = (client.clone(), tokio::time::Instant::now());
    let third = tokio::spawn(async move { theirs.open(ino, RW, true, CALLER).await.map(|_| ()) });
    tokio::time::sleep(Duration::from_millis(100)).await;
    net.notify(&Recall { ino, grant });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!third.is_finished() && began.elapsed() < Duration::from_secs(1));
    assert_eq!(net.world().master.returned_grants, [grant; 2], "the second open has returned it too");
    assert_eq!(kernel.invalidated.lock().unwrap().first().map(|(ino, _)| *ino), Some(ino));
    third.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn resume_does_not_restore_a_grant_being_returned() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 1)).await;
    // The return is lost with its connection, so the master still considers the grant held.
    net.fault(Op::GrantBack, Fault::LoseRequest);
    let grant = grant_of(&net, &file);
    net.notify(&Recall { ino: file.ino(), grant });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(net.take_log().contains(&Op::ResumeSession));
    assert_eq!(net.world().master.returned_grants, [grant]);
    assert_eq!(client.cache_state(file.ino()), CacheState::Shared);
}

#[tokio::test(start_paused = true)]
async fn recall_of_an_unheld_grant_is_acknowledged() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.notify(&Recall { ino: file.ino(), grant: GrantId(7) });
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(net.world().master.returned_grants, [GrantId(7)]);
    assert!(matches!(client.cache_state(file.ino()), CacheState::Granted(_)));
}

/// The open's reply is late, and another client waits for the grant in it. If the recall waited for the reply, two
/// clients could deadlock.
#[tokio::test(start_paused = true)]
async fn recall_does_not_wait_for_an_open() {
    for by_name in [false, true] {
        let net = FakeNet::new();
        let maker = net.client().await;
        let made = make(&maker, "a").await;
        let ino = made.ino();
        net.world().master.files.get_mut(&ino).unwrap().grant = None;
        let client = net.client().await;
        net.fault(if by_name { Op::Create } else { Op::Open }, Fault::LateReply(Duration::from_secs(5)));
        let theirs = client.clone();
        let opening = tokio::spawn(async move {
            if by_name {
                theirs.create(Ino::ROOT, b"a", 0o644, RW, false, false, CALLER).await.map(|(_, file)| file)
            } else {
                theirs.open(ino, RW, false, CALLER).await
            }
        });
        tokio::time::sleep(Duration::from_millis(100)).await;
        let grant = grant_of(&net, &made);
        net.notify(&Recall { ino, grant });
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(!opening.is_finished());
        assert_eq!(net.world().master.returned_grants, [grant]);
        let file = opening.await.unwrap().unwrap();
        assert!(!file.cached(), "the grant was returned before it arrived");
        // The next open may get a new grant.
        assert!(client.open(ino, RW, false, CALLER).await.unwrap().cached());
    }
}

#[tokio::test(start_paused = true)]
async fn late_chunk_map_is_not_cached_under_a_newer_grant() {
    let (net, at) = (FakeNet::new(), u64::from(CHUNK));
    let (writer, reader) = (net.client().await, net.client().await);
    net.world().master.shared = true;
    let written = make(&writer, "a").await;
    let (ino, ro) = (written.ino(), Access { read: true, write: false });
    put(&writer, &written, 2 * at, &pattern(10, 1)).await;
    // Without a first chunk, the reply to an open has no location, which would also void the map.
    net.world().master.files.get_mut(&ino).unwrap().chunks.remove(&ChunkIndex(0));
    net.world().master.shared = false;
    let file = reader.open(ino, ro, false, CALLER).await.unwrap();
    // This map shows a hole in place of the second chunk.
    net.fault(Op::MapRead, Fault::LateReply(Duration::from_secs(1)));
    let (_, reopened) = tokio::join!(get(&reader, &file, at, 10), async {
        recall_soon(&net, &file).await;
        put(&writer, &written, at, &pattern(10, 2)).await;
        reader.open(ino, ro, false, CALLER).await.unwrap()
    });
    assert!(reopened.cached());
    assert_eq!(get(&reader, &reopened, at, 10).await, pattern(10, 2));
}

#[tokio::test(start_paused = true)]
async fn location_from_a_late_open_is_not_cached_under_a_newer_grant() {
    let net = FakeNet::new();
    let (writer, reader) = (net.client().await, net.client().await);
    net.world().master.shared = true;
    let written = make(&writer, "a").await;
    let (ino, ro) = (written.ino(), Access { read: true, write: false });
    put(&writer, &written, 0, &pattern(10, 1)).await;
    net.world().master.shared = false;
    net.fault(Op::Open, Fault::LateReply(Duration::from_secs(1)));
    let (late, reopened) = tokio::join!(reader.open(ino, ro, false, CALLER), async {
        recall_soon(&net, &written).await;
        // The write goes to another chunk, as after a snapshot. The old one stays readable.
        net.world().master.files.get_mut(&ino).unwrap().chunks.remove(&ChunkIndex(0));
        net.world().master.shared = true;
        let copied = writer.open(ino, RW, false, CALLER).await.unwrap();
        put(&writer, &copied, 0, &pattern(10, 2)).await;
        net.world().master.shared = false;
        reader.open(ino, ro, false, CALLER).await.unwrap()
    });
    assert!(reopened.cached());
    assert_eq!(get(&reader, &late.unwrap(), 0, 10).await, pattern(10, 2));
}

#[tokio::test(start_paused = true)]
async fn offered_grant_is_void_if_its_recall_arrives_first() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let ino = file.ino();
    net.notify(&Recall { ino, grant: grant_of(&net, &file) });
    tokio::time::sleep(Duration::from_millis(100)).await;
    let offer = QuotaNotice { offers: vec![ino], ..QuotaNotice::default() };
    net.fault(Op::Open, Fault::LateReply(Duration::from_secs(1)));
    net.notify(&offer);
    tokio::time::sleep(Duration::from_millis(100)).await;
    net.notify(&Recall { ino, grant: grant_of(&net, &file) });
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(client.cache_state(ino), CacheState::Shared);
    net.notify(&offer);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(matches!(client.cache_state(ino), CacheState::Granted(_)));
}

/// The eviction of the idle inode returns an older grant.
#[tokio::test(start_paused = true)]
async fn returned_grant_stays_void_after_the_inode_is_evicted() {
    let net = FakeNet::new();
    let client = net.client_with(|config| config.idle_grants = 1).await.0;
    let first = make(&client, "a").await;
    let ino = first.ino();
    client.release(first);
    net.world().master.files.get_mut(&ino).unwrap().grant = None;
    net.fault(Op::Open, Fault::LateReply(Duration::from_secs(5)));
    let theirs = client.clone();
    let opening = tokio::spawn(async move { theirs.open(ino, RW, false, CALLER).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    let grant = net.world().master.files[&ino].grant.unwrap().1.id;
    net.notify(&Recall { ino, grant });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(net.world().master.returned_grants, [grant]);
    // Too many inodes are idle now, so the oldest is evicted.
    client.release(make(&client, "b").await);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(client.cache_state(ino), CacheState::Unopened);
    assert!(!opening.await.unwrap().unwrap().cached());
}

#[tokio::test(start_paused = true)]
async fn appends_without_a_grant_use_the_committed_size() {
    let net = FakeNet::new();
    let client = net.client().await;
    net.world().master.shared = true;
    let file = make(&client, "a").await;
    assert!(!file.cached());
    let two = [Bytes::from_static(b"one."), Bytes::from_static(b"two.")];
    let (a, b) = tokio::join!(
        client.write(&file, 0, two[0].clone(), true),
        client.write(&file, 0, two[1].clone(), true)
    );
    assert_eq!((a, b), (Ok(4), Ok(4)));
    assert_eq!(get(&client, &file, 0, 100).await.len(), 8);
}

#[tokio::test(start_paused = true)]
async fn write_succeeds_after_a_truncation_by_another_client() {
    let net = FakeNet::new();
    let client = net.client().await;
    net.world().master.shared = true;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(70_000, 2)).await;
    net.world().master.truncate_file(file.ino(), 0);
    put(&client, &file, 10, &pattern(10, 3)).await;
    let bytes = get(&client, &file, 0, 100).await;
    assert_eq!(bytes, Bytes::from([vec![0; 10], pattern(10, 3).to_vec()].concat()));
}

#[tokio::test(start_paused = true)]
async fn first_reply_after_a_truncation_invalidates_older_locations() {
    let net = FakeNet::new();
    let client = net.client().await;
    net.world().master.shared = true;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 2)).await;
    net.world().master.truncate_file(file.ino(), 0);
    client.fsync(&file, false).await.unwrap();
    net.take_log();
    put(&client, &file, 0, &pattern(10, 3)).await;
    assert_eq!(net.take_log(), [Op::MapWrite, Op::Write, Op::Commit]);
    assert_eq!(get(&client, &file, 0, 100).await, pattern(10, 3));
}

/// A write is on all replicas and its commit is delayed. Another client overwrites it and truncates the file beyond
/// both writes. Then this client gets the write grant.
#[tokio::test(start_paused = true)]
async fn stored_write_through_is_not_buffered_again_under_a_new_grant() {
    let net = FakeNet::new();
    let client = net.client().await;
    net.world().master.shared = true;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(50_000, 1)).await;
    net.fault(Op::Commit, Fault::Slow(Duration::from_millis(100)));
    let theirs = pattern(4096, 9);
    let others = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        {
            let mut world = net.world();
            let chunk = world.master.files[&file.ino()].chunks[&ChunkIndex(0)];
            let bytes = world.servers.chunks.get_mut(&chunk).unwrap();
            assert_eq!(bytes[8192..12288], pattern(4096, 2), "the write is not on the replicas yet");
            bytes[8192..12288].copy_from_slice(&theirs);
            world.master.truncate_file(file.ino(), 40_000);
            world.master.shared = false;
        }
        client.open(file.ino(), RW, false, CALLER).await.unwrap()
    };
    let write = async {
        put(&client, &file, 8192, &pattern(4096, 2)).await;
    };
    let (granted, ()) = tokio::join!(others, write);
    assert!(granted.cached());
    client.flush(&granted).await.unwrap();
    assert!(get(&client, &granted, 8192, 4096).await == theirs, "the write came back");
    assert_eq!(net.world().master.files[&file.ino()].attr.size, 40_000);
}

/// The master loses the chunk's record before an application writes to it.
#[tokio::test(start_paused = true)]
async fn write_to_a_chunk_that_the_master_lost_is_repeated() {
    let net = FakeNet::new();
    let client = net.client().await;
    net.world().master.shared = true;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 1)).await;
    {
        let mut world = net.world();
        let lost = world.master.files.get_mut(&file.ino()).unwrap();
        lost.chunks.clear();
        lost.attr.size = 0;
        world.master.tail_lost = true;
    }
    net.take_log();
    net.fault(Op::Commit, Fault::LoseRequest);
    put(&client, &file, 0, &pattern(6000, 2)).await;
    let log = net.take_log();
    assert_eq!(log.first(), Some(&Op::Write), "the location was not cached");
    assert!(log.contains(&Op::ResumeSession), "{log:?}");
    assert!(get(&client, &file, 0, 9000).await == pattern(6000, 2), "the data was lost");
}

/// Data that could not be flushed before the grant was returned is lost, and is not written later.
#[tokio::test(start_paused = true)]
async fn nothing_is_written_after_the_grant_is_returned() {
    let net = FakeNet::new();
    let soft = |config: &mut dfs_client::Config| config.patience = Patience::Soft(Duration::from_secs(7));
    let client = net.client_with(soft).await.0;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 1)).await;
    client.flush(&file).await.unwrap();
    for _ in 0..10_000 {
        net.fault(Op::Write, Fault::Refuse(Status::Recovering));
    }
    put(&client, &file, 0, &pattern(5000, 2)).await;
    let flush = async { client.flush(&file).await };
    let rest = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        // Sent after the write in flight has failed, with its own deadline.
        put(&client, &file, 0, &pattern(5000, 3)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        net.notify(&Recall { ino: file.ino(), grant: grant_of(&net, &file) });
        let returned = || net.world().master.returned_grants.len();
        while returned() == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        net.world().faults.clear();
        tokio::time::sleep(Duration::from_secs(20)).await;
    };
    let (flushed, ()) = tokio::join!(flush, rest);
    assert_eq!(flushed, Err(Error::TimedOut));
    assert_eq!(net.world().servers.applied, 1, "a write came after the grant");
    assert_eq!(client.fsync(&file, false).await, Err(Error::Io), "the second write is lost as well");
    assert_eq!(client.fsync(&file, false).await, Ok(()));
    assert!(get(&client, &file, 0, 9000).await == pattern(5000, 1));
    assert_eq!(client.memory_used(), 0);
}

#[tokio::test(start_paused = true)]
async fn explicit_mtime_survives_the_flush() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(10, 3)).await;
    let time = Timespec { sec: 5, nsec: 6 };
    let set = SetAttrs { mtime: Some(SetTime::At(time)), ..SetAttrs::default() };
    client.setattr(file.ino(), Some(&file), set, CALLER).await.unwrap();
    client.flush(&file).await.unwrap();
    let attr = client.getattr(file.ino()).await.unwrap();
    assert_eq!((attr.mtime, attr.size), (time, 10));
}

#[tokio::test(start_paused = true)]
async fn setattr_on_a_new_file_is_sent_with_its_first_commit() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(10, 3)).await;
    let time = Timespec { sec: 5, nsec: 6 };
    let set = |set| client.setattr(file.ino(), None, set, CALLER);
    let requests = || {
        let world = net.world();
        (world.master.setattrs, world.master.commits.len())
    };
    set(SetAttrs { mtime: Some(SetTime::At(time)), ..SetAttrs::default() }).await.unwrap();
    let wider = SetAttrs { mode: Some(0o755), ..SetAttrs::default() };
    let shown = set(wider).await.unwrap();
    assert_eq!((shown.mode, shown.mtime, shown.size), (0o755, time, 10));
    assert_eq!(requests(), (0, 0));
    client.flush(&file).await.unwrap();
    assert_eq!(requests(), (0, 1));
    let attr = client.getattr(file.ino()).await.unwrap();
    assert_eq!((attr.mode, attr.mtime, attr.size), (0o755, time, 10));
    // After the close, changes go to the master at once.
    set(wider).await.unwrap();
    assert_eq!(requests(), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn narrower_mode_is_not_deferred() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let narrower = SetAttrs { mode: Some(0o600), ..SetAttrs::default() };
    client.setattr(file.ino(), None, narrower, CALLER).await.unwrap();
    assert_eq!(net.world().master.setattrs, 1);
}

#[tokio::test(start_paused = true)]
async fn grants_of_closed_files_are_kept_up_to_a_bound() {
    let net = FakeNet::new();
    let client = net.client_with(|config| config.idle_grants = 2).await.0;
    let mut files = Vec::new();
    for name in ["a", "b", "c"] {
        let file = make(&client, name).await;
        put(&client, &file, 0, &pattern(10, 3)).await;
        client.flush(&file).await.unwrap();
        file.reaches_kernel();
        files.push(file);
    }
    let inos: Vec<_> = files.iter().map(|file| file.ino()).collect();
    for file in files {
        client.release(file);
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(net.world().master.returned_grants.len(), 1);
    let read = Access { read: true, write: false };
    let first = client.open(inos[0], read, false, CALLER).await.unwrap();
    let third = client.open(inos[2], read, false, CALLER).await.unwrap();
    assert!(!first.keeps_pages() && third.keeps_pages());
    assert_eq!(get(&client, &first, 0, 100).await, pattern(10, 3));
}

#[tokio::test(start_paused = true)]
async fn pages_are_kept_only_after_the_kernel_saw_an_open_under_this_grant() {
    let net = FakeNet::new();
    let client = net.client().await;
    let ino = make(&client, "a").await.ino();
    let read = Access { read: true, write: false };
    // Like a prefetched open that is never used, or the open of a killed process.
    client.release(client.open(ino, read, false, CALLER).await.unwrap());
    let file = client.open(ino, read, false, CALLER).await.unwrap();
    assert!(!file.keeps_pages());
    file.reaches_kernel();
    assert!(client.open(ino, read, false, CALLER).await.unwrap().keeps_pages());
}

#[tokio::test(start_paused = true)]
async fn buffered_data_is_flushed_when_the_master_loses_the_grant() {
    let net = FakeNet::new();
    let (client, kernel) = net.client_with(|_| ()).await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(10, 3)).await;
    net.world().master.files.get_mut(&file.ino()).unwrap().grant = None;
    net.cut_links();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(client.cache_state(file.ino()), CacheState::Shared);
    assert_eq!(kernel.invalidated.lock().unwrap().len(), 1);
    assert_eq!(net.world().master.files[&file.ino()].attr.size, 10);
    assert_eq!(client.flush(&file).await, Ok(()));
    let again = client.open(file.ino(), RW, false, CALLER).await.unwrap();
    assert!(again.cached());
    assert_eq!(net.world().master.files[&file.ino()].grant.unwrap().1.kind, GrantKind::Write);
}

#[tokio::test(start_paused = true)]
async fn idle_session_is_kept_alive_and_an_open_writer_commits() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(10, 3)).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(net.world().master.files[&file.ino()].attr.size, 10);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(net.world().log.iter().filter(|op| **op == Op::KeepAlive).count() >= 11);
    assert!(matches!(client.cache_state(file.ino()), CacheState::Granted(_)));
}

#[tokio::test(start_paused = true)]
async fn write_after_a_truncation_is_committed_even_below_the_old_size() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let chunk = u64::from(crate::fake::CHUNK);
    put(&client, &file, 2 * chunk, &pattern(100, 1)).await;
    client.flush(&file).await.unwrap();
    // Simulates a truncating open by this client whose reply is still in flight.
    net.world().master.truncate_file(file.ino(), 0);
    put(&client, &file, chunk, &pattern(100, 2)).await;
    client.flush(&file).await.unwrap();
    assert_eq!(net.world().master.files[&file.ino()].attr.size, chunk + 100);
}

#[tokio::test(start_paused = true)]
async fn pending_data_is_rejected_once_the_grant_is_gone() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 4)).await;
    client.flush(&file).await.unwrap();
    let pending = Fault::Spoil(|reply| {
        reply.words.word3 = 1;
        (reply.meta, reply.payload) = (Default::default(), Default::default());
    });
    net.fault(Op::Read, pending.clone());
    assert_eq!(get(&client, &file, 100, 10).await, [0; 10][..], "pending data is valid under the grant");
    net.fault(Op::Read, pending);
    let grant = grant_of(&net, &file);
    let recall = async { net.notify(&Recall { ino: file.ino(), grant }) };
    let (read, ()) = tokio::join!(biased; get(&client, &file, 4000, 10), recall);
    assert_eq!(read, pattern(5000, 4).slice(4000..4010));
}

#[tokio::test(start_paused = true)]
async fn appender_keeps_a_recalled_grant_only_while_it_appends_and_not_for_long() {
    for (pause_ms, kept_ms) in [(3, 19..=25), (8, 4..=16)] {
        let net = FakeNet::new();
        let client = net.client().await;
        let (_, file) = client
            .create_to_append(dfs_proto::ids::Ino::ROOT, b"log", 0o644, (true, false), CALLER)
            .await
            .unwrap();
        net.notify(&Recall { ino: file.ino(), grant: grant_of(&net, &file) });
        let recalled = tokio::time::Instant::now();
        while client.try_write(&file, 0, b"line", true) == Some(Ok(4)) {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        assert!(kept_ms.contains(&recalled.elapsed().as_millis()), "{:?}", recalled.elapsed());
    }
}
