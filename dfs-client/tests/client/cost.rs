//! The number of requests that each operation costs.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::{CacheState, SetAttrs};
use dfs_proto::acl::{ACCESS, Acl, DEFAULT, Named};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, Attr, FileKind, SetTime, SetxattrMode};
use dfs_proto::request::Op;
use dfs_proto::units::Timespec;

use crate::fake::{CALLER, CHUNK, FakeNet, Fault, File, pattern};
use crate::{RW, get, make, put};

#[tokio::test(start_paused = true)]
async fn small_file_costs_three_round_trips() {
    let net = FakeNet::new();
    let client = net.client().await;
    net.take_log();
    let file = make(&client, "a").await;
    assert_eq!(client.try_write(&file, 0, b"hello", false), Some(Ok(5)));
    assert_eq!(client.try_flush(&file), None);
    client.flush(&file).await.unwrap();
    assert_eq!(client.try_flush(&file), Some(Ok(())));
    client.release(file);
    assert_eq!(net.take_log(), [Op::Create, Op::Write, Op::Commit]);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(net.take_log(), [Op::Release]);
    assert_eq!(net.world().master.releases, 1);
}

#[tokio::test(start_paused = true)]
async fn setting_the_mtime_sends_data_before_the_close() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.take_log();
    put(&client, &file, 0, &pattern(10, 3)).await;
    let time = SetTime::At(Timespec { sec: 5, nsec: 6 });
    let set = SetAttrs { mtime: Some(time), ..SetAttrs::default() };
    client.setattr(file.ino(), Some(&file), set, CALLER).await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(net.take_log(), [Op::Write]);
    client.flush(&file).await.unwrap();
    assert_eq!(net.take_log(), [Op::Commit]);
}

#[tokio::test(start_paused = true)]
async fn deferred_setattr_returns_without_a_request() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let ino = file.ino();
    put(&client, &file, 0, &pattern(10, 3)).await;
    net.take_log();
    let time = Timespec { sec: 5, nsec: 6 };
    let set = SetAttrs { mtime: Some(SetTime::At(time)), ..SetAttrs::default() };
    let (attr, write) = client.try_setattr(ino, &set, CALLER).unwrap();
    assert_eq!(attr.mtime, time);
    let mode = Acl { owner: 7, users: Vec::new(), group: 5, groups: Vec::new(), mask: None, other: 5 };
    assert!(client.try_setxattr(ino, ACCESS, &mode.to_value(), CALLER));
    assert_eq!(net.take_log(), []);
    write.unwrap().await;
    assert_eq!(net.take_log(), [Op::Write]);
    client.flush(&file).await.unwrap();
    assert_eq!(net.take_log(), [Op::Commit]);
    client.release(file);
    assert!(client.try_setattr(ino, &set, CALLER).is_none(), "it is closed");
}

#[tokio::test(start_paused = true)]
async fn large_writes_are_sent_at_once_and_small_ones_batched() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    net.take_log();
    for i in 0..16u64 {
        put(&client, &file, i * 65_536, &pattern(65_536, 3)).await;
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    let writes = net.take_log().iter().filter(|op| **op == Op::Write).count();
    assert_eq!(writes, 16);
    for i in 0..100u64 {
        put(&client, &file, i * 600, &Bytes::from_static(b"xyz")).await;
    }
    client.flush(&file).await.unwrap();
    assert_eq!(net.take_log(), [Op::Write, Op::Commit]);
    assert_eq!(net.world().servers.ranges.last(), Some(&100));
    assert_eq!(&get(&client, &file, 599, 5).await[..2], &[pattern(65_536, 3)[599], b'x']);
}

#[tokio::test(start_paused = true)]
async fn sequential_read_is_prefetched() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let data = pattern(3 << 20, 9);
    put(&client, &file, 0, &data).await;
    client.flush(&file).await.unwrap();
    net.take_log();
    let mut inline = 0;
    for i in 0..96usize {
        let at = i * 32_768;
        let want = data.slice(at..at + 32_768);
        let offset = u64::try_from(at).unwrap();
        if let Some(bytes) = client.try_read(&file, offset, 32_768) {
            assert_eq!(bytes.unwrap(), want);
            inline += 1;
        } else {
            assert_eq!(get(&client, &file, offset, 32_768).await, want);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(inline > 80, "{inline} of 96 reads were answered at once");
    assert_eq!(client.try_read(&file, 3 << 20, 10), Some(Ok(Bytes::new())));
    let world = net.world();
    let reads: Vec<usize> = world.servers.reads.values().copied().collect();
    assert!(reads.len() == 2 && reads.iter().all(|n| *n > 5), "both replicas serve: {reads:?}");
    assert!(world.log.iter().filter(|op| **op == Op::Read).count() <= 56);
}

#[tokio::test(start_paused = true)]
async fn fsync_syncs_then_commits() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(100, 1)).await;
    net.take_log();
    client.fsync(&file, false).await.unwrap();
    assert_eq!(net.take_log(), [Op::Write, Op::Commit]);
    let last = net.world().master.commits.last().cloned().unwrap();
    assert!(last.durable && last.synced.len() == 1 && last.size_at_least == Some(100));
    client.fsync(&file, false).await.unwrap();
    assert_eq!(net.take_log(), []);
    // An overwrite of synced data needs no commit.
    put(&client, &file, 0, &pattern(50, 2)).await;
    client.fsync(&file, true).await.unwrap();
    assert_eq!(net.take_log(), [Op::Write]);
}

#[tokio::test(start_paused = true)]
async fn attributes_reflect_buffered_writes() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let before = client.getattr(file.ino()).await.unwrap();
    assert!(client.try_getattr(file.ino()).is_some());
    put(&client, &file, 0, &pattern(1000, 1)).await;
    assert_eq!(client.try_getattr(file.ino()), None, "the master must set the mtime");
    let attr = client.getattr(file.ino()).await.unwrap();
    assert_eq!(attr.size, 1000);
    assert!(attr.mtime > before.mtime);
    client.flush(&file).await.unwrap();
    assert_eq!(client.getattr(file.ino()).await.unwrap().mtime, attr.mtime, "a close changes no time");
    assert!(client.is_bare(file.ino()));
    let CacheState::Granted(left) = client.cache_state(file.ino()) else { panic!("no grant") };
    assert!(left > Duration::from_secs(20) && left < Duration::from_secs(28));
}

#[tokio::test(start_paused = true)]
async fn listings_come_in_pages() {
    let net = FakeNet::new();
    let client = net.client().await;
    for i in 0..2000 {
        let name = format!("{i:05}");
        let (_, file) = client
            .create(Ino::ROOT, name.as_bytes(), 0, Access { read: true, write: false }, true, false, CALLER)
            .await
            .unwrap();
        client.release(file);
    }
    net.take_log();
    let dir = client.opendir(Ino::ROOT);
    let (mut cookie, mut names, mut inline) = (0, Vec::new(), 0);
    loop {
        let page = match client.try_readdir(&dir, cookie) {
            Some(page) => {
                inline += 1;
                page
            }
            None => client.readdir(&dir, cookie).await.unwrap(),
        };
        cookie = page.entries.last().map_or(cookie, |entry| entry.cookie);
        names.extend(page.entries.into_iter().map(|entry| entry.name.into_vec()));
        if page.end {
            break;
        }
    }
    assert_eq!(names.len(), 2000);
    assert!(names.is_sorted());
    assert_eq!(inline, 6);
    tokio::time::sleep(Duration::from_millis(50)).await;
    let requests = net.take_log().iter().filter(|op| **op == Op::Readdir).count();
    assert_eq!(requests, 2, "a reader waits for the prefetch in flight");
}

#[tokio::test(start_paused = true)]
async fn fsync_covers_writes_of_other_clients() {
    let net = FakeNet::new();
    let writer = net.client().await;
    let file = make(&writer, "a").await;
    put(&writer, &file, 0, &pattern(2 * CHUNK as usize, 1)).await;
    writer.shutdown(Duration::from_secs(5)).await.unwrap();
    {
        let mut world = net.world();
        let chunks = world.master.files[&file.ino()].chunks.clone();
        assert_eq!(chunks.len(), 2);
        world.master.unsynced = chunks.into_iter().collect();
        world.master.shared = true;
    }
    let client = net.client().await;
    let read = client.open(file.ino(), Access { read: true, write: false }, false, CALLER).await.unwrap();
    net.take_log();
    client.fsync(&read, false).await.unwrap();
    let log = net.take_log();
    assert_eq!(log.iter().filter(|op| **op == Op::OpenChunks).count(), 2, "{log:?}");
    assert!(log.contains(&Op::Sync) && !log.contains(&Op::MapWrite), "{log:?}");
    // Without a write grant, each fsync must check for other clients' writes.
    client.fsync(&read, false).await.unwrap();
    assert!(net.take_log().contains(&Op::Sync));

    net.world().master.shared = false;
    let write = client.open(file.ino(), RW, false, CALLER).await.unwrap();
    net.take_log();
    client.fsync(&write, false).await.unwrap();
    assert!(net.take_log().contains(&Op::Sync));
    client.fsync(&write, false).await.unwrap();
    assert_eq!(net.take_log(), []);
    net.world().master.unsynced = Vec::new();
    put(&client, &write, 10, &pattern(1, 2)).await;
    client.fsync(&write, false).await.unwrap();
    assert!(!net.take_log().contains(&Op::OpenChunks));
}

/// Their chunks are finalized by then, and a write location would reopen them.
#[tokio::test(start_paused = true)]
async fn oldest_unsynced_files_are_synced_without_write_locations() {
    let net = FakeNet::new();
    let few = |config: &mut dfs_client::Config| (config.idle_grants, config.owed_files) = (1, 5);
    let client = net.client_with(few).await.0;
    let mut inos = Vec::new();
    for at in 0..20 {
        let file = make(&client, &format!("f{at:02}")).await;
        put(&client, &file, 0, &pattern(100, 1)).await;
        client.flush(&file).await.unwrap();
        inos.push(file.ino());
        client.release(file);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let log = net.take_log();
    let count = |op| log.iter().filter(|logged| **logged == op).count();
    assert_eq!((count(Op::MapRead), count(Op::Sync), count(Op::MapWrite)), (14, 14, 0));
    assert_eq!(count(Op::Commit), 20, "one per close");
    // An application that reopens a file can still sync its unsynced writes.
    for (ino, syncs) in [(inos[0], 0), (inos[17], 1)] {
        let file = client.open(ino, RW, false, CALLER).await.unwrap();
        client.fsync(&file, false).await.unwrap();
        assert_eq!(net.take_log().iter().filter(|op| **op == Op::Sync).count(), syncs);
    }
}

#[tokio::test(start_paused = true)]
async fn large_listing_caches_the_absence_of_xattrs_for_all_files() {
    const FILES: u64 = 40_000;
    let net = FakeNet::new();
    let client = net.client().await;
    for n in 0..FILES {
        let ino = Ino(1_000_000 + n);
        let mut world = net.world();
        world.master.names.insert(format!("{n:06}").into_bytes(), ino);
        let attr = Attr::new(ino, FileKind::File);
        let file = File { attr, chunks: Default::default(), grant: None, opens: 0 };
        world.master.files.insert(ino, file);
    }
    let dir = client.opendir(Ino::ROOT);
    let (mut cookie, mut end) = (0, false);
    while !end {
        let page = client.readdir(&dir, cookie).await.unwrap();
        (cookie, end) = (page.entries.last().map_or(cookie, |entry| entry.cookie), page.end);
    }
    assert!((0..FILES).all(|n| client.is_bare(Ino(1_000_000 + n))));
}

/// `cp -p` gives each copy its source's ACL, and removes the default ACL from directories. Almost all are equivalent to
/// a mode.
#[tokio::test(start_paused = true)]
async fn acl_equivalent_to_a_mode_costs_no_more_than_a_mode() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    let ino = file.ino();
    let mode = Acl { owner: 7, users: Vec::new(), group: 5, groups: Vec::new(), mask: None, other: 5 };
    net.take_log();
    let set = |acl: Acl| {
        let client = client.clone();
        async move { client.setxattr(ino, ACCESS, &acl.to_value(), SetxattrMode::Any, CALLER).await.unwrap() }
    };
    // On a newly created file, it is deferred like a mode.
    set(mode.clone()).await;
    client.removexattr(ino, DEFAULT, CALLER).await.unwrap();
    assert!(client.is_bare(ino));
    assert_eq!(net.take_log(), []);
    client.flush(&file).await.unwrap();
    assert_eq!(net.take_log(), [Op::Commit]);
    assert_eq!(client.getattr(ino).await.unwrap().mode, 0o755);
    client.release(file);
    tokio::time::sleep(Duration::from_millis(50)).await;
    net.take_log();
    // On a closed file it costs one request, and the inode stays bare.
    let times = SetAttrs { mtime: Some(SetTime::Now), ..SetAttrs::default() };
    client.setattr(ino, None, times, CALLER).await.unwrap();
    assert!(client.is_bare(ino));
    set(Acl { other: 0, ..mode.clone() }).await;
    client.removexattr(ino, DEFAULT, CALLER).await.unwrap();
    assert!(client.is_bare(ino));
    assert_eq!(net.take_log(), [Op::Setattr, Op::Setxattr]);
    // After an extended ACL, the inode is no longer bare.
    set(Acl { users: vec![Named { id: 5, rights: 4 }], mask: Some(4), ..mode.clone() }).await;
    assert!(!client.is_bare(ino));
    set(mode).await;
    assert!(!client.is_bare(ino));
    assert_eq!(net.take_log(), [Op::Setxattr, Op::Setxattr]);
    client.removexattr(ino, ACCESS, CALLER).await.unwrap();
    assert_eq!(net.take_log(), [Op::Removexattr]);
}

/// The file is dirty again whenever a reply arrives.
#[tokio::test(start_paused = true)]
async fn close_completes_despite_a_steady_writer() {
    const ROUND_TRIP: Duration = Duration::from_millis(10);
    for append in [false, true] {
        let net = FakeNet::new();
        let client = net.client().await;
        let file = make(&client, "log").await;
        (0..10_000).for_each(|_| net.fault(Op::Write, Fault::Slow(ROUND_TRIP)));
        let writer = async {
            loop {
                client.write(&file, 0, pattern(10, 1), append).await.unwrap();
                tokio::time::sleep(ROUND_TRIP / 10).await;
            }
        };
        let closes = async {
            for _ in 0..3 {
                tokio::time::sleep(ROUND_TRIP / 2).await;
                assert!(client.try_flush(&file).is_none(), "the writer goes on");
                tokio::time::timeout(3 * ROUND_TRIP, client.flush(&file)).await.unwrap().unwrap();
            }
        };
        tokio::select! { biased; () = writer => {} () = closes => {} }
    }
}
