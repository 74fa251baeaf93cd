//! Features for servers besides atomic files: extended attributes, copies, locations, and many streams at once.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_client::fs::{Bytes, ConnectOptions, Filesystem, PublishOptions};
use dfs_tests::cluster::{Cluster, sh};
use libc::{E2BIG, EACCES, EBADF, EEXIST, EINVAL, ENODATA, EOPNOTSUPP, EPERM, ERANGE};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::{MIB, as_user, connect, errno, eventually, pattern, poll_once, staged};

async fn value_lengths(fs: &Filesystem, dir: &str, name: &str) -> BTreeMap<String, Option<usize>> {
    let (mut listing, mut found) = (fs.read_dir_with_xattr(dir, name).await.unwrap(), BTreeMap::new());
    while let Some(entry) = listing.next_entry().await.unwrap() {
        assert_eq!(
            found.insert(entry.file_name().into_string().unwrap(), entry.xattr().map(<[u8]>::len)),
            None
        );
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extended_attributes_and_access_follow_the_rules_of_a_mount() {
    let cluster = Cluster::shared();
    let (fs, mount) = (connect(&cluster).await, cluster.mount());
    let user = as_user(&fs, 1000);
    sh(
        &mount,
        "mkdir d big; cd d; touch public private none; chmod 600 private; setfattr -n user.a -v 1 public private",
    );
    fs.set_xattr("d/public", "trusted.a", b"22").await.unwrap();
    assert_eq!(user.xattr("d/public", "user.a").await.unwrap().unwrap(), b"1");
    assert_eq!(fs.xattr("d/public", "trusted.a").await.unwrap().unwrap(), b"22");
    assert_eq!(user.xattr("d/public", "trusted.a").await.unwrap(), None);
    assert_eq!(user.open("d/public").await.unwrap().xattr("trusted.a").await.unwrap(), None);
    assert_eq!(user.xattr("d/none", "user.a").await.unwrap(), None);
    let long = |len: usize| format!("user.{}", "n".repeat(len - 5));
    let results = [
        (errno(user.xattr("d/private", "user.a").await), EACCES),
        (errno(user.set_xattr("d/public", "user.a", b"").await), EACCES),
        (errno(user.remove_xattr("d/public", "trusted.a").await), EPERM),
        (errno(fs.remove_xattr("d/none", "user.a").await), ENODATA),
        (errno(fs.set_xattr("d/none", "dfs.flags", &[0x10, 0, 0, 0]).await), EOPNOTSUPP),
        (errno(fs.xattr("d/none", "user.").await), EINVAL),
        (errno(fs.set_xattr("d", &long(255), b"").await), 0),
        (errno(fs.remove_xattr("d", &long(255)).await), 0),
        (errno(fs.set_xattr("d", &long(256), b"").await), ERANGE),
        (errno(fs.set_xattr("d", "user.a", &vec![0; 65_537]).await), E2BIG),
        (errno(user.access("d/public", 4).await), 0),
        (errno(user.access("d/public", 6).await), EACCES),
        (errno(fs.access("d/public", 1).await), EACCES),
        (errno(fs.access("d/public", 8).await), EINVAL),
        (errno(user.set_times("d/public", None, Some(std::time::UNIX_EPOCH)).await), EPERM),
        (errno(fs.rename_noreplace("d/none", "d/public").await), EEXIST),
        (errno(fs.rename_noreplace("d/none", "d/other").await), 0),
    ];
    assert_eq!(results.map(|it| it.0), results.map(|it| it.1));

    let lengths = async |fs, name| Vec::from_iter(value_lengths(fs, "d", name).await.into_values());
    assert_eq!(lengths(&user, "user.a").await, [None, Some(1), Some(1)]);
    assert_eq!(lengths(&user, "trusted.a").await, [None; 3]);
    sh(&mount, "chmod 744 d");
    assert_eq!(lengths(&user, "user.a").await, [None; 3]);

    // More entries than one page has, and more bytes of values than one message has.
    sh(&cluster.path("big"), "touch $(seq 1200)");
    for n in 1..=140 {
        fs.set_xattr(format!("big/{n}"), "user.a", &vec![7; 65_536]).await.unwrap();
    }
    let expected = (1..=1200).map(|n| (n.to_string(), (n <= 140).then_some(65_536)));
    assert!(value_lengths(&fs, "big", "user.a").await == expected.collect());
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parts_are_copied_located_and_read_in_ranges() {
    const CHUNK: u64 = 2 << 20;
    let cluster = Cluster::up(&["--chunk-size", "2MiB"]);
    let (fs, data) = (connect(&cluster).await, pattern(5 * MIB + 1, 4));
    assert_eq!(fs.chunk_size(), CHUNK);
    let (part, len) = (fs.create_new("part").await.unwrap(), data.len() as u64);
    part.write_bytes_at(Bytes::from(data.clone()), 0).await.unwrap();
    let whole = fs.create_atomic("whole", 0o666).await.unwrap();
    assert_eq!(whole.copy_from(&part, 0, 0, len).await.unwrap(), len);
    assert_eq!(whole.copy_from(&part, 3, len, u64::MAX).await.unwrap(), len - 3);
    assert_eq!(whole.copy_from(&part, len, 0, 1).await.unwrap(), 0);
    assert_eq!(errno(part.copy_from(&part, 0, 1, 2).await), EINVAL);
    whole.publish(&PublishOptions::default()).await.unwrap();
    assert!(std::fs::read(cluster.path("whole")).unwrap() == [&data[..], &data[3..]].concat());

    part.set_len(4 * CHUNK - 1).await.unwrap();
    let chunks = async |offset, len| {
        let found = part.locations(offset, len).await.unwrap();
        assert!(found.iter().flat_map(|it| &it.replicas).all(|addr| cluster.server_addrs().contains(addr)));
        Vec::from_iter(found.iter().map(|it| (it.offset / CHUNK, it.len, it.replicas.len())))
    };
    assert_eq!(chunks(CHUNK - 1, 1).await, [(0, CHUNK, 2)]);
    assert_eq!(chunks(CHUNK - 1, 2).await, [(0, CHUNK, 2), (1, CHUNK, 2)]);
    assert_eq!(chunks(2 * CHUNK, u64::MAX).await, [(2, CHUNK, 2), (3, CHUNK - 1, 0)]);
    for (offset, len) in [(1, 0), (4 * CHUNK - 1, 1), (u64::MAX, u64::MAX)] {
        assert_eq!(chunks(offset, len).await, []);
    }

    drop((part, whole));
    let file = fs.open("whole").await.unwrap();
    assert_eq!(errno(file.copy_from(&file, 0, len, 1).await), EBADF);
    eventually("the buffers are empty", || fs.memory_used() == 0).await;
    file.limit_read_ahead(MIB as u64 + 10);
    assert!(file.read_bytes_at(MIB, 0).await.unwrap() == data[..MIB]);
    assert_eq!(fs.memory_used(), 10);
    assert!(file.read_bytes_at(MIB, MIB as u64).await.unwrap() == data[MIB..2 * MIB]);
    fs.close().await.unwrap();
}

/// The streams would need four times the cache if each took its full window.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_share_the_cache_and_cancelled_calls_stall_no_other_user() {
    const CACHE: usize = 16 * MIB;
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1"]);
    let fs = ConnectOptions::new().cache_size(CACHE).connect(&cluster.master_addrs()).await.unwrap();
    let data = Bytes::from(pattern(2 * MIB + 1, 5));
    let streams = (0..32).map(|n| {
        let (fs, data) = (fs.clone(), data.clone());
        async move {
            let file = fs.create_atomic(format!("f{n}"), 0o666).await.unwrap();
            file.write_bytes_at(data.clone(), 0).await.unwrap();
            // Threads check the budget and charge it in two steps.
            assert!(fs.memory_used() <= (CACHE + 2 * MIB) as u64);
            file.publish(&PublishOptions::default()).await.unwrap();
            assert!(fs.read(format!("f{n}")).await.unwrap() == data);
        }
    });
    streams.collect::<JoinSet<_>>().join_all().await;

    sh(&cluster.mount(), "chmod 777 .");
    let (alice, bob) = (as_user(&fs, 1000), as_user(&fs, 1001));
    let (upload, plain) =
        (staged(&alice, "upload", "data").await.unwrap(), bob.create("plain").await.unwrap());
    cluster.dev("pause", &["cs1"]);
    upload.write_all_at(b"more", 4).await.unwrap();
    plain.write_all_at(b"data", 0).await.unwrap();
    assert!(poll_once(upload.publish(&PublishOptions::default())).await.is_none());
    assert!(poll_once(plain.sync_all()).await.is_none());
    drop((upload, plain));
    // Both calls hang for as long as the server is paused.
    timeout(Duration::from_secs(20), alice.create_dir("d")).await.unwrap().unwrap();
    cluster.resume("cs1");
    fs.close().await.unwrap();
    assert_eq!(sh(&cluster.mount(), "test ! -e upload; cat plain"), "data");
}
