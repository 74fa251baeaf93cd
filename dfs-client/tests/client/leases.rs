//! Metadata leases: callbacks for other clients' changes, and size queries for files that are written here.

use std::time::Duration;

use dfs_client::{Error, Patience};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{AskSize, Callback, Name, READDIR_MAX, TellSize};
use dfs_proto::request::Op;

use crate::fake::{CALLER, FakeNet, Fault, pattern};
use crate::{RW, make, put};

async fn let_tasks_run() {
    tokio::time::sleep(Duration::from_millis(50)).await;
}

#[tokio::test(start_paused = true)]
async fn callback_is_acknowledged_after_invalidation() {
    let net = FakeNet::new();
    let (client, kernel) = net.client_with(|_| ()).await;
    let file = make(&client, "a").await;
    client.flush(&file).await.unwrap();
    let (ino, told) = (file.ino(), client.getattr(file.ino()).await.unwrap());
    assert!(client.trust(ino, told.told) > Duration::from_secs(5));
    assert!(client.try_getattr(ino).is_some());
    net.take_log();
    let names = vec![(Ino::ROOT, Name::from(&b"b"[..]))];
    net.notify(&Callback { number: 3, inos: vec![ino], names, ..Callback::default() });
    let_tasks_run().await;
    assert_eq!((client.trust(ino, told.told), client.try_getattr(ino)), (Duration::ZERO, None));
    let changed = kernel.changed.lock().unwrap().clone();
    assert_eq!((changed.len(), &changed[0].inos[..]), (1, &[ino][..]));
    assert_eq!(changed[0].names, [(Ino::ROOT, b"b".to_vec())]);
    assert_eq!(net.take_log(), [Op::CalledBack]);
    assert_eq!(net.world().master.called_back, [3]);
}

#[tokio::test(start_paused = true)]
async fn caches_are_invalidated_before_a_resume() {
    let net = FakeNet::new();
    let (client, kernel) = net.client_with(|_| ()).await;
    let file = make(&client, "a").await;
    let told = client.getattr(file.ino()).await.unwrap();
    let before = *kernel.full_invalidations.lock().unwrap();
    net.take_log();
    net.cut_links();
    let_tasks_run().await;
    assert_eq!(*kernel.full_invalidations.lock().unwrap(), before + 1);
    assert_eq!(client.trust(file.ino(), told.told), Duration::ZERO);
    assert_eq!(net.take_log().first(), Some(&Op::ResumeSession));
}

/// The callback is not repeated, and another client's change waits for it.
#[tokio::test(start_paused = true)]
async fn callback_right_after_a_resume_reply_is_acknowledged() {
    let net = FakeNet::new();
    let client = net.client().await;
    let ino = make(&client, "a").await.ino();
    net.fault(Op::ResumeSession, Fault::LateReply(Duration::from_millis(50)));
    net.cut_links();
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert!(net.world().log.contains(&Op::ResumeSession) && client.session_left().is_none());
    net.notify(&Callback { number: 5, inos: vec![ino], ..Callback::default() });
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(net.world().master.called_back, [5]);
}

/// The reply waits for a third client while a second one changes the new directory.
#[tokio::test(start_paused = true)]
async fn callback_before_the_mkdir_reply_revokes_its_lease() {
    let net = FakeNet::new();
    let client = net.client().await;
    let quiet = client.mkdir(Ino::ROOT, b"c", 0o755, CALLER).await.unwrap();
    assert!(client.trust(quiet.ino, quiet.told) > Duration::from_secs(5));
    assert!(client.trust_name(Ino::ROOT, quiet.told) > Duration::from_secs(5));
    net.fault(Op::Mkdir, Fault::LateReply(Duration::from_millis(100)));
    let theirs = client.clone();
    let mkdir = tokio::spawn(async move { theirs.mkdir(Ino::ROOT, b"d", 0o755, CALLER).await.unwrap() });
    let_tasks_run().await;
    let dir = *net.world().master.dirs.last().unwrap();
    net.notify(&Callback { number: 1, inos: vec![dir], ..Callback::default() });
    assert_eq!(client.trust(dir, mkdir.await.unwrap().told), Duration::ZERO);
}

/// The master leases the attributes of the existing file, but not its directory.
#[tokio::test(start_paused = true)]
async fn create_of_an_existing_file_does_not_lease_its_name() {
    let net = FakeNet::new();
    let client = net.client().await;
    make(&client, "a").await;
    let (found, _file) = client.create(Ino::ROOT, b"a", 0o644, RW, false, false, CALLER).await.unwrap();
    assert_eq!(client.trust_name(Ino::ROOT, found.told), Duration::ZERO);
}

/// A client's own change causes no callback, and the kernel assumes that a failed change had no effect.
#[tokio::test(start_paused = true)]
async fn timed_out_change_invalidates_all_kernel_caches() {
    let net = FakeNet::new();
    let (client, kernel) =
        net.client_with(|config| config.patience = Patience::Soft(Duration::from_secs(1))).await;
    let before = *kernel.full_invalidations.lock().unwrap();
    net.fault(Op::Mkdir, Fault::LateReply(Duration::from_secs(60)));
    assert_eq!(client.mkdir(Ino::ROOT, b"d", 0o755, CALLER).await.err(), Some(Error::TimedOut));
    assert_eq!(*kernel.full_invalidations.lock().unwrap(), before + 1);
}

#[tokio::test(start_paused = true)]
async fn buffered_size_is_reported_to_another_client() {
    let net = FakeNet::new();
    let client = net.client().await;
    let file = make(&client, "a").await;
    put(&client, &file, 0, &pattern(5000, 1)).await;
    net.take_log();
    let ino = file.ino();
    net.notify(&AskSize { ino, number: 7, flush: None });
    let_tasks_run().await;
    assert_eq!(net.world().master.sizes, [TellSize { ino, number: 7, size: 5000, is_flushed: false }]);
    assert_eq!(net.take_log(), [Op::Commit, Op::TellSize], "the mtime is committed first, without data");
    // For a file that is not in the inode table, the master already has the size.
    net.notify(&AskSize { ino: Ino(999), number: 8, flush: None });
    let_tasks_run().await;
    assert_eq!(
        net.world().master.sizes[1],
        TellSize { ino: Ino(999), number: 8, size: 0, is_flushed: false }
    );
}

#[tokio::test(start_paused = true)]
async fn listing_continues_from_the_cache_while_other_names_change() {
    let net = FakeNet::new();
    let client = net.client().await;
    for n in 0..600 {
        client.release(make(&client, &format!("{n:03}")).await);
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let dir = client.opendir(Ino::ROOT);
    let first = client.readdir(&dir, 0).await.unwrap();
    let cookie = first.entries.last().unwrap().cookie;
    let second = client.try_readdir(&dir, cookie).unwrap();
    // Returns whether the second and third parts are cached, and whether the names are valid.
    let after = async |inos: &[Ino], dirs: &[Ino]| {
        let names = vec![(Ino::ROOT, Name::from(&b"other"[..]))];
        net.notify(&Callback { inos: inos.to_vec(), names, dirs: dirs.to_vec(), ..Callback::default() });
        let_tasks_run().await;
        let cookies = [cookie, second.entries.last().unwrap().cookie];
        let is_valid = !client.trust_listed(Ino::ROOT, first.told).is_zero();
        (cookies.map(|cookie| client.try_readdir(&dir, cookie).is_some()), is_valid)
    };
    assert_eq!(after(&[], &[]).await, ([true, true], true));
    assert_eq!(client.trust(Ino::ROOT, first.told), Duration::ZERO, "the listing is no longer complete");
    assert_eq!(after(&[second.entries[9].ino], &[]).await, ([false, true], true));
    assert_eq!(after(&[], &[Ino::ROOT]).await, ([false, false], false));
}

#[tokio::test(start_paused = true)]
async fn rewound_listing_discards_an_earlier_prefetched_page() {
    let net = FakeNet::new();
    let client = net.client().await;
    for n in 0..=READDIR_MAX {
        client.release(make(&client, &format!("{n:04}")).await);
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    let dir = client.opendir(Ino::ROOT);
    let cookie = client.readdir(&dir, 0).await.unwrap().entries.last().unwrap().cookie;
    net.fault(Op::Readdir, Fault::LateReply(Duration::from_millis(80)));
    client.try_readdir(&dir, cookie).unwrap();
    let_tasks_run().await;
    client.readdir(&dir, 0).await.unwrap();
    let_tasks_run().await;
    assert!(client.try_readdir(&dir, READDIR_MAX.into()).is_none());
}

#[tokio::test(start_paused = true)]
async fn listing_shows_a_file_from_a_timed_out_create() {
    let net = FakeNet::new();
    let client = net.client_with(|config| config.patience = Patience::Soft(Duration::from_secs(1))).await.0;
    let count = async || client.readdir(&client.opendir(Ino::ROOT), 0).await.unwrap().entries.len();
    assert_eq!(count().await, 0);
    net.fault(Op::Create, Fault::LateReply(Duration::from_secs(60)));
    assert_eq!(
        client.create(Ino::ROOT, b"a", 0o644, RW, true, false, CALLER).await.err(),
        Some(Error::TimedOut)
    );
    assert_eq!(count().await, 1);
}
