//! Prefetching: speculative opens, reads and listings.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Caller, Client, Error, Seek};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, Callback, DirEntry, FileKind, Name};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use tokio::time::Instant;

use crate::fake::{CALLER, FakeNet, Fault, pattern};
use crate::{get, make, put};

/// Writes and closes a file in the root directory.
async fn written(client: &Client<FakeNet>, name: &str, bytes: &Bytes) -> Ino {
    let file = make(client, name).await;
    put(client, &file, 0, bytes).await;
    client.flush(&file).await.unwrap();
    let ino = file.ino();
    client.release(file);
    ino
}

/// Writes files of 100 bytes in the root directory, and lists it.
async fn listed(client: &Client<FakeNet>, count: u8) -> Vec<Ino> {
    let mut inos = Vec::new();
    for at in 0..count {
        inos.push(written(client, &format!("f{at:02}"), &pattern(100, at)).await);
    }
    client.readdir(&client.opendir(Ino::ROOT), 0).await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    inos
}

const READ: Access = Access { read: true, write: false };

#[tokio::test(start_paused = true)]
async fn files_of_a_listing_are_opened_and_read_ahead() {
    let net = FakeNet::new();
    let client = net.client().await;
    let inos = listed(&client, 30).await;
    for (at, ino) in (0..).zip(&inos) {
        let began = Instant::now();
        let file = client.open(*ino, READ, false, CALLER).await.unwrap();
        if at >= 2 {
            assert_eq!(began.elapsed(), Duration::ZERO, "file {at}");
            assert_eq!(client.try_read(&file, 0, 4096), Some(Ok(pattern(100, at))), "file {at}");
        } else {
            assert_eq!(get(&client, &file, 0, 4096).await, pattern(100, at));
        }
        client.release(file);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The close of a file that was read is deferred until its metadata lease ends.
    tokio::time::sleep(Duration::from_secs(9)).await;
    let opens = requests(&net, Op::Open);
    assert_eq!((opens, net.world().master.releases), (30, 60), "each once, and none is left open");
}

#[tokio::test(start_paused = true)]
async fn prefetched_open_is_closed_if_unused_and_repeated_if_changed() {
    let net = FakeNet::new();
    let client = net.client().await;
    let inos = listed(&client, 10).await;
    for ino in &inos[..2] {
        client.release(client.open(*ino, READ, false, CALLER).await.unwrap());
    }
    tokio::time::sleep(Duration::from_millis(10)).await;
    net.take_log();
    // Another client has changed the file's permissions.
    net.notify(&Callback { number: 1, inos: vec![inos[2]], ..Callback::default() });
    tokio::time::sleep(Duration::from_millis(10)).await;
    client.release(client.open(inos[2], READ, false, CALLER).await.unwrap());
    assert_eq!(net.take_log().iter().filter(|op| **op == Op::Open).count(), 1 + 4, "and the next");
    // An open that was prefetched for one user does not serve another.
    let other = Caller { uid: 7, gid: 7, pid: 9 };
    let began = Instant::now();
    client.release(client.open(inos[3], READ, false, other).await.unwrap());
    assert!(began.elapsed() > Duration::ZERO);
    // The close of a file that was read is deferred until its metadata lease ends.
    tokio::time::sleep(Duration::from_secs(9)).await;
    let world = net.world();
    let opens: usize = world.master.files.values().map(|file| file.opens).sum();
    assert_eq!(world.master.releases, opens, "all are closed");
    assert_eq!(client.memory_used(), 0);
}

const TREE: Ino = Ino(1 << 40);

/// Fills [`TREE`] with 50 directories of two subdirectories each, and five files in every one. Returns them in walk
/// order.
async fn tree(net: &FakeNet, client: &Client<FakeNet>) -> Vec<(Ino, Vec<Ino>)> {
    let entry = |kind| {
        move |ino: Ino| DirEntry { name: Name::from(ino.to_string()), ino, kind, cookie: ino.0, attr: None }
    };
    let dir = |nth: u64| Ino(TREE.0 + 1 + nth);
    net.world()
        .master
        .listings
        .insert(TREE, (0..150).step_by(3).map(dir).map(entry(FileKind::Dir)).collect());
    let mut tree = Vec::new();
    for nth in 0..150 {
        let mut files = Vec::new();
        for at in 0..5 {
            files.push(written(client, &format!("{nth}.{at}"), &pattern(100, at)).await);
        }
        let below = (nth + 1..nth + 3).filter(|_| nth % 3 == 0).map(dir).map(entry(FileKind::Dir));
        let entries = files.iter().copied().map(entry(FileKind::File)).chain(below).collect();
        net.world().master.listings.insert(dir(nth), entries);
        tree.push((dir(nth), files));
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    client.readdir(&client.opendir(TREE), 0).await.unwrap();
    net.take_log();
    tree
}

/// Lists each directory and reads its files, with a pause after each file. Returns the time spent waiting for the
/// cluster.
async fn read_all(client: &Client<FakeNet>, dirs: &[(Ino, Vec<Ino>)], pause: Duration) -> Duration {
    let mut waited = Duration::ZERO;
    for (dir, files) in dirs {
        let mut began = Instant::now();
        client.readdir(&client.opendir(*dir), 0).await.unwrap();
        for (at, ino) in (0..).zip(files) {
            let file = client.open(*ino, READ, false, CALLER).await.unwrap();
            assert_eq!(get(client, &file, 0, 4096).await, pattern(100, at));
            client.release(file);
            waited += began.elapsed();
            tokio::time::sleep(pause).await;
            began = Instant::now();
        }
    }
    waited
}

fn requests(net: &FakeNet, op: Op) -> usize {
    net.world().log.iter().filter(|logged| **logged == op).count()
}

#[tokio::test(start_paused = true)]
async fn fast_tree_walk_never_waits_at_a_directory() {
    let net = FakeNet::new();
    let client = net.client().await;
    let (tree, pause) = (tree(&net, &client).await, Duration::from_millis(1));
    assert!(read_all(&client, &tree[..70], pause).await > Duration::ZERO);
    assert_eq!(read_all(&client, &tree[70..120], pause).await, Duration::ZERO);
    // The walk stops here. The close of a file that was read is deferred until its metadata lease ends.
    tokio::time::sleep(Duration::from_secs(9)).await;
    let (opens, lists) = (requests(&net, Op::Open), requests(&net, Op::Readdir));
    assert!(
        (5 * 120..=5 * 132).contains(&opens) && lists <= 140,
        "each once, and some ahead: {opens}, {lists}"
    );
    let world = net.world();
    let opened: usize = world.master.files.values().map(|file| file.opens).sum();
    assert_eq!((world.master.releases, client.memory_used()), (opened, 0), "all are closed");
}

#[tokio::test(start_paused = true)]
async fn prefetched_file_of_a_later_directory_is_reopened_if_changed() {
    let net = FakeNet::new();
    let client = net.client().await;
    let tree = tree(&net, &client).await;
    read_all(&client, &tree[..70], Duration::from_millis(1)).await;
    let ino = tree[71].1[0];
    let opens = || net.world().master.files[&ino].opens;
    assert_eq!(opens(), 2, "one create and one prefetch");
    net.notify(&Callback { number: 1, inos: vec![ino], ..Callback::default() });
    read_all(&client, &tree[70..72], Duration::from_millis(1)).await;
    assert_eq!(opens(), 3);
}

#[tokio::test(start_paused = true)]
async fn repeated_listings_keep_no_prefetched_file_open() {
    let net = FakeNet::new();
    let client = net.client().await;
    let inos = listed(&client, 12).await;
    for ino in &inos[..6] {
        client.release(client.open(*ino, READ, false, CALLER).await.unwrap());
    }
    for _ in 0..60 {
        client.readdir(&client.opendir(Ino::ROOT), 0).await.unwrap();
        client.release(client.open(inos[0], READ, false, CALLER).await.unwrap());
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let world = net.world();
    let opened: usize = world.master.files.values().map(|file| file.opens).sum();
    assert!(opened - world.master.releases <= 1, "only the file being read stays open");
}

#[tokio::test(start_paused = true)]
async fn slow_tree_walk_wastes_no_opens() {
    let net = FakeNet::new();
    let client = net.client().await;
    let tree = tree(&net, &client).await;
    read_all(&client, &tree[..120], Duration::from_millis(100)).await;
    assert_eq!(requests(&net, Op::Open), 5 * 120);
}

#[tokio::test(start_paused = true)]
async fn seek_in_a_prefetched_dense_file_needs_no_request() {
    let net = FakeNet::new();
    let client = net.client().await;
    let with_zeros: Bytes = [pattern(4096, 1), vec![0; 4096].into(), pattern(9, 1)].concat().into();
    let (whole, doubtful) =
        (written(&client, "g", &pattern(9000, 1)).await, written(&client, "h", &with_zeros).await);
    for ino in listed(&client, 2).await {
        client.release(client.open(ino, READ, false, CALLER).await.unwrap());
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    let whole = client.open(whole, READ, false, CALLER).await.unwrap();
    let doubtful = client.open(doubtful, READ, false, CALLER).await.unwrap();
    net.take_log();
    assert_eq!(client.seek(&whole, 5000, Seek::Hole).await, Ok(Some(9000)));
    assert_eq!(client.seek(&whole, 5000, Seek::Data).await, Ok(Some(5000)));
    assert_eq!(client.seek(&doubtful, 8192, Seek::Hole).await, Ok(Some(8201)));
    assert_eq!(net.take_log(), []);
    assert_eq!(client.seek(&whole, 9000, Seek::Hole).await, Ok(None));
    net.take_log();
    // The tests with real servers cover their replies.
    net.fault(Op::MapRead, Fault::Refuse(Status::Io));
    assert_eq!(client.seek(&doubtful, 8191, Seek::Hole).await, Err(Error::Io), "zeros may be a hole");
    // The master is unresponsive for longer than the lease.
    (0..100).for_each(|_| net.fault(Op::KeepAlive, Fault::Slow(Duration::from_secs(600))));
    tokio::time::advance(Duration::from_secs(300)).await;
    net.fault(Op::MapRead, Fault::Refuse(Status::Io));
    assert!(client.seek(&whole, 5000, Seek::Hole).await.is_err(), "another client may have punched a hole");
}
