//! Two clients with one file open, and reads that the kernel serves from its cached pages and size without a request.

#![allow(clippy::disallowed_methods, reason = "programs write to a mount as they like")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

use dfs_tests::cluster::Cluster;
use dfs_tests::late::late;
use dfs_tests::real::{aio, mapping::Mapping};
use rustix::fs::{FallocateFlags, copy_file_range, fallocate, sendfile};

const PAGE: usize = 4096;
/// Longer than any file here.
const ALL: usize = 8 * PAGE;

fn open(path: &Path, flags: i32) -> File {
    OpenOptions::new().read(true).write(true).custom_flags(flags).open(path).unwrap()
}

fn map(file: &File) -> Mapping {
    Mapping::new(file, 0, ALL).unwrap()
}

fn by_sendfile(file: &File, _: &Path) -> Vec<u8> {
    let (mut out, into) = std::io::pipe().unwrap();
    let mut at = 0;
    while sendfile(&into, file, Some(&mut at), ALL).unwrap() > 0 {}
    drop(into);
    let mut bytes = Vec::new();
    out.read_to_end(&mut bytes).unwrap();
    bytes
}

fn by_copy(file: &File, scratch: &Path) -> Vec<u8> {
    let (into, mut at) = (File::create(scratch).unwrap(), 0);
    while copy_file_range(file, Some(&mut at), &into, None, ALL).unwrap() > 0 {}
    fs::read(scratch).unwrap()
}

/// Reads once with io_submit(2), as libaio does.
fn by_aio(file: &File, _: &Path) -> Vec<u8> {
    #[repr(align(4096))]
    struct Aligned([u8; ALL]);
    let mut bytes = Box::new(Aligned([0; ALL]));
    let len = aio::read(file.as_fd(), &mut bytes.0, 0).unwrap();
    bytes.0[..len].to_vec()
}

#[test]
fn sendfile_copy_and_aio_see_remote_writes() {
    type ReadMethod = fn(&File, &Path) -> Vec<u8>;
    type Change = fn(&File);
    let methods: [(&str, ReadMethod, i32); 3] =
        [("sendfile", by_sendfile, 0), ("copy", by_copy, 0), ("aio", by_aio, libc::O_DIRECT)];
    let changes: [(&str, Change); 8] = [
        ("over", |file| file.write_all_at(b"over", 10).unwrap()),
        ("over again", |file| file.write_all_at(b"again", 12).unwrap()),
        ("in the last page", |file| file.write_all_at(b"last", 5000).unwrap()),
        ("far behind", |file| file.write_all_at(b"far", 20_000).unwrap()),
        ("hole", |file| {
            fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 11).unwrap()
        }),
        ("shorter", |file| file.set_len(3000).unwrap()),
        ("longer", |file| file.set_len(9000).unwrap()),
        ("room", |file| fallocate(file, FallocateFlags::empty(), 0, 13_000).unwrap()),
    ];
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let (scratch, mut stale) = (cluster.path("scratch"), Vec::new());
    for (method, read, flags) in methods {
        for first in ["reader", "writer"] {
            let name = format!("{method}, {first} first");
            let paths = [cluster.path(&name), second.0.join(&name), cluster.local(&name)];
            paths[1..].iter().for_each(|path| fs::write(path, [b'-'; 5000]).unwrap());
            let early = (first == "reader").then(|| open(&paths[0], flags));
            let writers = [open(&paths[1], 0), open(&paths[2], 0)];
            let reader = early.unwrap_or_else(|| open(&paths[0], flags));
            assert_eq!(read(&reader, &scratch), [b'-'; 5000], "{name}");
            for (what, change) in changes {
                writers.iter().for_each(change);
                if read(&reader, &scratch) != fs::read(&paths[2]).unwrap() {
                    stale.push(format!("{name}: {what}"));
                }
            }
        }
    }
    assert!(stale.is_empty(), "{} stale: {stale:#?}", stale.len());
}

#[test]
fn mapping_shows_remote_writes() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    fs::write(cluster.path("f"), [0; ALL]).unwrap();
    let mapped = map(&open(&cluster.path("f"), 0));
    let writer = open(&second.0.join("f"), 0);
    for round in 1..=100 {
        for at in [7, PAGE + 200 * usize::from(round)] {
            writer.write_all_at(&[round], at as u64).unwrap();
            assert_eq!(mapped.get(at), round, "at {at}");
        }
    }
}

/// Each kernel assumes that its own append came first.
#[test]
fn both_kernels_know_the_size_after_simultaneous_appends() {
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    File::create_new(cluster.path("log")).unwrap();
    let logs = [cluster.path("log"), second.0.join("log")].map(|path| open(&path, libc::O_APPEND));
    for round in 1..=100 {
        thread::scope(|scope| {
            for mut log in &logs {
                scope.spawn(move || log.write_all(b"line\n").unwrap());
            }
        });
        for log in &logs {
            assert_eq!(by_sendfile(log, Path::new("")), b"line\n".repeat(2 * round), "round {round}");
        }
    }
}

/// Each writeback holds pages whose invalidation the other client's write waits for.
#[test]
fn timed_mapped_writes_on_two_clients_do_not_deadlock() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    fs::write(cluster.path("f"), [0; ALL]).unwrap();
    let files = [cluster.path("f"), second.0.join("f")].map(|path| open(&path, 0));
    thread::scope(|scope| {
        for (index, file) in files.iter().enumerate() {
            scope.spawn(move || {
                let mapped = map(file);
                for round in 1..=100 {
                    let began = Instant::now();
                    mapped.store(index * PAGE, &[round]);
                    mapped.sync().unwrap();
                    // The master stops waiting after 8 s.
                    assert!(began.elapsed() < Duration::from_secs(7), "round {round}");
                }
            });
        }
    });
    let bytes = fs::read(cluster.path("f")).unwrap();
    assert_eq!((bytes[0], bytes[PAGE]), (100, 100));
}

/// The kernel applies the size in the replies to these calls when the calling thread next runs, even if it has learned
/// a newer size since the request.
#[test]
fn attribute_change_does_not_hide_a_remote_extension() {
    const ROUNDS: usize = 150;
    type ConcurrentCall = fn(&Path, &File);
    let concurrent_calls: [(&str, ConcurrentCall); 3] = [
        ("chmod", |_, file| file.set_permissions(Permissions::from_mode(0o644)).unwrap()),
        ("utimes", |_, file| file.set_modified(UNIX_EPOCH).unwrap()),
        ("link", |path, _| {
            fs::hard_link(path, path.with_extension("link")).unwrap();
            fs::remove_file(path.with_extension("link")).unwrap();
        }),
    ];
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let short = concurrent_calls.map(|(name, concurrent_call)| {
        let path = cluster.path(name);
        fs::write(&path, "a").unwrap();
        let (reader, writer) = (open(&path, 0), open(&second.0.join(name), 0));
        let is_short = |end: &usize| {
            writer.write_all_at(b"b", *end as u64).unwrap();
            by_sendfile(&reader, &path).len() <= *end || reader.read_at(&mut [0], *end as u64).unwrap() == 0
        };
        thread::scope(|scope| {
            let rounds = scope.spawn(|| (1..=ROUNDS).filter(is_short).count());
            late(|| {
                while !rounds.is_finished() {
                    concurrent_call(&path, &reader);
                }
            });
            (name, rounds.join().unwrap())
        })
    });
    assert!(short.iter().all(|(_, short)| *short == 0), "of {ROUNDS} ended early: {short:?}");
}

/// Only a reply can reduce the kernel's cached size. The kernel discards that reply if any other update arrives while
/// it waits.
#[test]
fn remote_truncation_is_visible_despite_concurrent_reads_and_stats() {
    const ROUNDS: usize = 150;
    type ConcurrentCall = fn(&File);
    let concurrent_calls: [(&str, ConcurrentCall); 2] =
        [("read", |file| drop(file.read_at(&mut [0], PAGE as u64))), ("fstat", |file| drop(file.metadata()))];
    let cluster = Cluster::shared();
    let second = cluster.mount_again();
    let long = concurrent_calls.map(|(name, concurrent_call)| {
        let path = cluster.path(name);
        fs::write(&path, "a").unwrap();
        let (reader, writer) = (open(&path, 0), open(&second.0.join(name), 0));
        let is_long = |_: &usize| {
            writer.write_all_at(b"b", PAGE as u64).unwrap();
            assert_eq!(reader.read_at(&mut [0], PAGE as u64).unwrap(), 1);
            writer.set_len(PAGE as u64).unwrap();
            (&reader).seek(SeekFrom::End(0)).unwrap() != PAGE as u64
        };
        thread::scope(|scope| {
            let rounds = scope.spawn(|| (0..ROUNDS).filter(is_long).count());
            late(|| {
                while !rounds.is_finished() {
                    concurrent_call(&reader);
                }
            });
            (name, rounds.join().unwrap())
        })
    });
    assert!(long.iter().all(|(_, long)| *long == 0), "of {ROUNDS} had the old end: {long:?}");
}
