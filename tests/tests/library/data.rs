//! File data across request and chunk boundaries, and coherence with a mount.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, UNIX_EPOCH};

use dfs_client::fs::OpenOptions;
use dfs_tests::cluster::Cluster;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

use crate::{MIB, connect, pattern};

const CHUNK: usize = 64 * MIB;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn io_across_request_and_chunk_boundaries_matches_a_local_file() {
    let cluster = Cluster::shared();
    let fs = connect(&cluster).await;
    for name in ["buffered", "shared"] {
        let mut file = fs.create_new(name).await.unwrap();
        let mut local = std::fs::File::create_new(cluster.local(name)).unwrap();
        // A reader on another client forces every write through to the replicas.
        let _reader = (name == "shared").then(|| std::fs::File::open(cluster.path(name)).unwrap());
        let spans = [
            (0, MIB - 1),
            (1, MIB),
            (MIB - 4, 8),
            (2, MIB + 1),
            (CHUNK - 1, 1),
            (CHUNK, 1),
            (CHUNK - MIB - 3, 3 * MIB),
        ];
        for (seed, (offset, len)) in (0..).zip(spans) {
            let (offset, data) = (offset as u64, pattern(len, seed));
            file.write_all_at(&pattern(len, !seed), offset + 2).await.unwrap();
            local.write_all_at(&pattern(len, !seed), offset + 2).unwrap();
            assert_eq!(
                file.seek(SeekFrom::Start(offset)).await.unwrap(),
                local.seek(SeekFrom::Start(offset)).unwrap()
            );
            file.write_all(&data).await.unwrap();
            local.write_all(&data).unwrap();
            let (mut got, mut expected) = (vec![0; len + 2], vec![0; len + 2]);
            file.read_exact_at(&mut got, offset).await.unwrap();
            local.read_exact_at(&mut expected, offset).unwrap();
            assert!(got == expected, "{name}: {len} bytes at {offset}");
            assert_eq!(file.stream_position().await.unwrap(), local.stream_position().unwrap());
        }
        for len in [CHUNK + 1, CHUNK - 1, CHUNK + 5] {
            file.set_len(len as u64).await.unwrap();
            local.set_len(len as u64).unwrap();
            assert_eq!(file.seek(SeekFrom::End(-9)).await.unwrap(), local.seek(SeekFrom::End(-9)).unwrap());
            let (mut got, mut expected) = (Vec::new(), Vec::new());
            file.read_to_end(&mut got).await.unwrap();
            local.read_to_end(&mut expected).unwrap();
            assert_eq!(got, expected);
        }
        for seek in [SeekFrom::Current(i64::MIN), SeekFrom::End(i64::MAX), SeekFrom::Start(u64::MAX)] {
            assert_eq!(file.seek(seek).await.unwrap_err().kind(), local.seek(seek).unwrap_err().kind());
        }
        assert_eq!(
            file.read_exact_at(&mut [0; 6], CHUNK as u64).await.unwrap_err().kind(),
            ErrorKind::UnexpectedEof
        );
        assert_eq!(file.read_at(&mut [0; 6], u64::MAX).await.unwrap_err().errno(), libc::EINVAL);
        assert_eq!(file.write_at(b"x", u64::MAX).await.unwrap_err().errno(), libc::EFBIG);
        file.close().await.unwrap();
        let expected = std::fs::read(cluster.local(name)).unwrap();
        assert!(
            fs.read(name).await.unwrap() == expected
                && std::fs::read(cluster.path(name)).unwrap() == expected
        );
    }

    let data = pattern(CHUNK + MIB + 7, 9);
    let mut file = fs.create("stream").await.unwrap();
    tokio::io::copy_buf(&mut &data[..], &mut file).await.unwrap();
    file.shutdown().await.unwrap();
    assert_eq!(
        file.read(&mut [0]).await.unwrap_err().to_string(),
        r#"cannot read "stream": bad file handle"#
    );
    let (mut file, mut got) = (fs.open("stream").await.unwrap(), Vec::new());
    file.read_to_end(&mut got).await.unwrap();
    assert!(got == data);
    assert!(file.write(b"x").await.is_err());
    assert_eq!(file.set_len(0).await.unwrap_err().errno(), libc::EINVAL);
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn library_and_mount_see_each_others_changes() {
    let cluster = Cluster::shared();
    let fs = connect(&cluster).await;
    let file = fs.create_new("f").await.unwrap();
    file.write_all_at(b"buffered", 0).await.unwrap();
    assert_eq!(std::fs::metadata(cluster.path("f")).unwrap().len(), 8);
    assert_eq!(std::fs::read(cluster.path("f")).unwrap(), b"buffered");
    let mounted = std::fs::File::options().read(true).write(true).open(cluster.path("f")).unwrap();
    for n in 1..50 {
        let (offset, mut byte) = (u64::from(n) * 10, [0]);
        mounted.write_all_at(&[n], offset).unwrap();
        assert_eq!(file.metadata().await.unwrap().len(), offset + 1);
        assert_eq!(file.read_bytes_at(9, offset).await.unwrap(), [n][..]);
        file.write_all_at(&[!n], offset).await.unwrap();
        mounted.read_exact_at(&mut byte, offset).unwrap();
        assert_eq!(byte, [!n]);
    }
    let time = UNIX_EPOCH + Duration::new(1_000_000, 5);
    file.set_modified(time).await.unwrap();
    let (ours, theirs) = (fs.metadata("f").await.unwrap(), mounted.metadata().unwrap());
    assert_eq!((ours.modified(), theirs.modified().unwrap(), ours.ino()), (time, time, theirs.ino()));
    std::fs::remove_file(cluster.path("f")).unwrap();
    assert_eq!(file.metadata().await.unwrap().nlink(), 0);
    assert_eq!(file.read_bytes_at(8, 0).await.unwrap(), b"buffered"[..]);

    fs.create_dir("d").await.unwrap();
    assert!(!fs.try_exists("d/a").await.unwrap() && !cluster.path("d/b").exists());
    std::fs::create_dir(cluster.path("d/a")).unwrap();
    fs.rename("d/a", "d/b").await.unwrap();
    fs.sync_dir("d").await.unwrap();
    assert!(cluster.path("d/b").is_dir() && !cluster.path("d/a").exists());

    let mut ours = OpenOptions::new().append(true).create(true).open(&fs, "log").await.unwrap();
    let mut theirs = std::fs::File::options().append(true).open(cluster.path("log")).unwrap();
    let appender = std::thread::spawn(move || (0..50).for_each(|_| theirs.write_all(b"mount\n").unwrap()));
    for _ in 0..50 {
        ours.write_all(b"library\n").await.unwrap();
    }
    appender.join().unwrap();
    ours.write_all(b"last\n").await.unwrap();
    assert_eq!(ours.stream_position().await.unwrap(), 705);
    let log = fs.read_to_string("log").await.unwrap();
    assert_eq!(["mount", "library"].map(|word| log.lines().filter(|line| *line == word).count()), [50, 50]);

    std::fs::File::create(cluster.path("current")).unwrap().write_all(b"whole").unwrap();
    let (next, current) = (cluster.path("next"), cluster.path("current"));
    let replacer = std::thread::spawn(move || {
        for _ in 0..100 {
            std::fs::File::create(&next).unwrap().write_all(b"whole").unwrap();
            std::fs::rename(&next, &current).unwrap();
        }
    });
    while !replacer.is_finished() {
        assert_eq!(fs.read("current").await.unwrap(), b"whole");
    }
    replacer.join().unwrap();
    fs.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_tasks_fill_list_and_remove_a_directory_of_several_pages() {
    let cluster = Cluster::shared();
    let fs = connect(&cluster).await;
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..10 {
        let fs = fs.clone();
        tasks.spawn(async move {
            fs.create_dir_all("a/b/c").await.unwrap();
            fs.create("a/contended").await.unwrap().close().await.unwrap();
            for n in 0..110 {
                fs.symlink("/a", format!("a/b/c/{task}-{n}")).await.unwrap();
            }
        });
    }
    tasks.join_all().await;
    let (mut dir, mut names) = (fs.read_dir("a/b/c").await.unwrap(), BTreeSet::new());
    loop {
        let entry = match crate::poll_once(dir.next_entry()).await {
            Some(entry) => entry,
            None => dir.next_entry().await,
        };
        let Some(entry) = entry.unwrap() else { break };
        assert!(names.insert(entry.file_name()));
    }
    assert_eq!(names.len(), 1100);
    fs.remove_dir_all("a/b").await.unwrap();
    assert!(!cluster.path("a/b").exists() && cluster.path("a/contended").exists());
    fs.close().await.unwrap();
}
