//! Readers of a log that grows or is truncated. The kernel's last page of a file has zeros after the end, and appends bypass that page.

#![allow(clippy::disallowed_methods, reason = "programs write to a mount as they like")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Write;
use std::num::NonZero;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock::now;
use dfs_tests::real::threads::{self, USER, become_user};
use rustix::fs::{Advice, fadvise};
use rustix::process::Signal;

const TAIL: u64 = 4096;

fn production() -> Cluster {
    let cluster = Cluster::shared_production();
    sh(&cluster.mount(), "mkdir -m 777 logs; setfacl -m d:u:2:rwx logs");
    _ = cluster.dfs(&["quota", "set", cluster.path("logs").to_str().unwrap(), "--bytes", "1G"]);
    cluster
}

/// Reads the end of the log as `tail` does.
fn check_tail(log: &File) {
    let (size, mut bytes) = (log.metadata().unwrap().len(), vec![0; 1 << 17]);
    let len = log.read_at(&mut bytes, size - TAIL).unwrap();
    let zeros = bytes[..len].iter().filter(|byte| **byte == 0).count();
    assert!(zeros == 0 && len as u64 >= TAIL, "{len} bytes with {zeros} zeros at size {size}");
}

/// The reply to a stat or a listing also tells the kernel the new size.
#[test]
fn readers_see_no_zeros_beside_appends_stats_and_listings() {
    let cluster = production();
    let second = cluster.mount_again();
    let pause = |round: usize| thread::sleep(Duration::from_micros(round as u64 * 37 % 400));
    for (name, mount, stays_open) in
        [("a", cluster.mount(), false), ("b", cluster.mount(), true), ("c", second.0.clone(), true)]
    {
        let (path, written) = (cluster.path("logs").join(name), mount.join("logs").join(name));
        fs::write(&path, [b'x'; 5000]).unwrap();
        let (log, until) = (stays_open.then(|| File::open(&path).unwrap()), now() + Duration::from_secs(2));
        let append = || {
            let mut log = OpenOptions::new().append(true).open(&written).unwrap();
            for len in [100, 1600, 4800].repeat(3) {
                log.write_all(&vec![b'x'; len]).unwrap();
                pause(len);
            }
        };
        let follow = || log.as_ref().map_or_else(|| check_tail(&File::open(&path).unwrap()), check_tail);
        let stat = || assert!(fs::metadata(&path).unwrap().len() >= 5000);
        let list = || assert!(fs::read_dir(cluster.path("logs")).unwrap().count() > 0);
        let calls: [&(dyn Fn() + Sync); 5] = [&append, &follow, &follow, &stat, &list];
        thread::scope(|scope| {
            for call in calls {
                scope.spawn(move || {
                    become_user().unwrap();
                    (0..).take_while(|_| now() < until).for_each(|round| (call(), pause(round)).0);
                });
            }
        });
    }
}

/// The kernel fills a page with zeros after a short read, and shows them unless it knows the new size by then.
#[test]
fn readers_see_no_zeros_beside_truncations_on_their_mount() {
    let cluster = production();
    let path = cluster.path("logs/rotated");
    let log = OpenOptions::new().append(true).create(true).open(&path).unwrap();
    let until = now() + Duration::from_secs(6);
    let rounds = || (0..).take_while(|round| *round < 30 || now() < until);
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                for _ in rounds() {
                    let mut bytes = vec![0; 1 << 17];
                    let len = File::open(&path).unwrap().read_at(&mut bytes, 0).unwrap();
                    assert_eq!(bytes[..len].iter().position(|byte| *byte == 0), None, "in {len} bytes");
                }
            });
        }
        for round in rounds() {
            (0..4).for_each(|_| (&log).write_all(&[b'x'; 5000]).unwrap());
            match round % 3 {
                0 => drop(File::create(&path).unwrap()),
                1 => log.set_len(0).unwrap(),
                // Inside a page, Linux itself shows zeros to a reader, also on ext4.
                _ => log.set_len(8192).unwrap(),
            }
        }
    });
}

/// A rate limit delays an append until the last page is cached. A read from a paused server then delays the invalidation.
#[test]
fn read_between_an_append_and_its_invalidation_has_no_zeros() {
    const LEN: usize = 4_005_000;
    let cluster = Arc::new(Cluster::up(&["--servers", "1", "--replicas", "1"]));
    fs::write(cluster.path("log"), vec![b'x'; LEN]).unwrap();
    _ = cluster.dfs(&["limit", "set", "--user", &USER.to_string(), "--bytes", "100kB/s"]);
    let second = cluster.mount_again();
    let (path, servers) = (second.0.join("log"), Arc::clone(&cluster));
    // A program that another test starts must not inherit a descriptor, whose close would wait for the server.
    let race = move || {
        let (log, other) = (
            OpenOptions::new().append(true).open(&path).unwrap(),
            File::create(path.with_extension("2")).unwrap(),
        );
        let first = File::open(&path).unwrap();
        let append = |mut file: &File, len| {
            become_user().unwrap();
            file.write_all(&vec![b'x'; len]).unwrap();
        };
        // Differing attributes make the client correct the kernel's size after the next open.
        (&log).write_all(b"x").unwrap();
        for mode in [0o666, 0o667] {
            log.set_permissions(Permissions::from_mode(mode)).unwrap();
            log.metadata().unwrap();
        }
        thread::scope(|scope| {
            scope.spawn(|| append(&other, 100_000)).join().unwrap();
            scope.spawn(|| append(&log, 100));
            thread::sleep(Duration::from_millis(200));
            check_tail(&first);
            let (second, mut bytes) = (File::open(&path).unwrap(), [0; 8192]);
            servers.send_signal("cs1", Signal::STOP);
            fadvise(&first, 0, NonZero::new(4096), Advice::WillNeed).unwrap();
            scope.spawn(|| {
                thread::sleep(Duration::from_secs(2));
                servers.resume("cs1");
            });
            thread::sleep(Duration::from_millis(1500));
            let len = second.read_at(&mut bytes, LEN as u64).unwrap();
            bytes[..len].to_vec()
        })
    };
    let appended = threads::spawn("race".into(), race).unwrap().join().unwrap();
    assert!(!appended.is_empty() && !appended.contains(&0), "{appended:?}");
}
