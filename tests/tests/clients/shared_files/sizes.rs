//! The size that the kernel has cached, after another mount has changed the file's.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dfs_tests::cluster::sh;
use dfs_tests::real::{aio, clock};
use dfs_tests::stop::SetOnDrop;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::{MIB, PAGE, Team, as_user, on_both};

#[test]
fn failed_asynchronous_write_removes_nothing() {
    let team = &Team::up();
    let dir = team.path(0, "small");
    as_user(|| fs::create_dir(&dir).unwrap());
    _ = team.cluster.dfs(&["quota", "set", dir.to_str().unwrap(), "--bytes", "64K"]);
    as_user(|| {
        let mut log = team.open(0, "small/log", libc::O_WRONLY | libc::O_APPEND);
        let direct = team.open(1, "small/log", libc::O_WRONLY | libc::O_DIRECT);
        let size = || fs::metadata(team.path(0, "small/log")).unwrap().len();
        log.write_all(&[1; PAGE]).unwrap();
        assert_eq!(
            (aio::write(direct.as_fd(), &vec![2; MIB / 2], 8 << 20), size()),
            (Err(Errno::DQUOT), 4096)
        );
        log.write_all(&[1; PAGE]).unwrap();
        assert_eq!((aio::write_unreadable(direct.as_fd(), 8 << 20), size()), (Err(Errno::FAULT), 8192));
        // The kernel's size is still behind when the file is no longer shared.
        log.write_all(&[1; PAGE]).unwrap();
        drop(log);
        assert_eq!(
            (aio::write(direct.as_fd(), &vec![2; MIB / 2], 8 << 20), size()),
            (Err(Errno::DQUOT), 12_288)
        );
        // An application's own truncation after a failure takes effect.
        assert!(direct.write_at(&vec![2; MIB / 2], 8 << 20).is_err());
        direct.set_len(0).unwrap();
        assert_eq!(size(), 0);
    });
}

/// Grows and truncates a file through `writer`, beside a loop of `noise`. Returns how often `end` then found another size.
fn wrong_ends(writer: &File, end: impl Fn(usize) -> u64 + Sync, noise: impl Fn() + Sync) -> usize {
    let (is_done, wrong) = (AtomicBool::new(false), std::sync::OnceLock::new());
    on_both(|side| {
        let _done = SetOnDrop(&is_done);
        while side == 0 && !is_done.load(Ordering::SeqCst) {
            noise();
        }
        let is_wrong = |round: &usize| {
            writer.write_all_at(&[1; 9000], 0).unwrap();
            let grown = end(*round);
            writer.set_len(100).unwrap();
            (grown, end(*round)) != (9000, 100)
        };
        if side == 1 {
            wrong.set((0..40).filter(is_wrong).count()).unwrap();
        }
    });
    wrong.into_inner().unwrap()
}

fn read_or_seek(file: &File, round: usize) -> u64 {
    if round.is_multiple_of(2) {
        file.read_at(&mut [0; 10_000], 0).unwrap() as u64
    } else {
        seek(file, SeekFrom::End(0)).unwrap()
    }
}

/// The kernel discards a reply with the new size if any other call on the file overlaps it.
#[test]
fn read_and_seek_end_where_another_mount_has_truncated() {
    type Noise = fn(&File);
    let team = &Team::up();
    let noises: [(&str, Noise); 6] = [
        ("read", |file| drop(file.read_at(&mut [0], PAGE as u64))),
        ("fstat", |file| drop(file.metadata())),
        ("open", |file| drop(File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(file))))),
        ("fallocate", |file| fallocate(file, FallocateFlags::empty(), 0, 10).unwrap()),
        ("write", |file| file.write_all_at(b"x", 0).unwrap()),
        ("chmod", |file| rustix::fs::fchmod(file, 0o644.into()).unwrap()),
    ];
    let wrong = noises.map(|(name, noise)| {
        as_user(|| {
            let (reader, writer) = (team.open(0, name, 0), team.open(1, name, 0));
            (name, wrong_ends(&writer, |round| read_or_seek(&reader, round), || noise(&reader)))
        })
    });
    assert!(wrong.iter().all(|(_, wrong)| *wrong == 0), "{wrong:?}");
}

/// These calls hold the inode's lock while they wait for the page of a read, which waits for the new size.
#[test]
fn truncation_does_not_deadlock_a_read_with_another_call() {
    /// Three times the wait that would end a deadlock.
    const DEADLOCK: Duration = Duration::from_secs(6);
    let team = &Team::up();
    as_user(|| {
        let [reader, direct, writer] =
            [(0, 0), (0, libc::O_DIRECT), (1, 0)].map(|(mount, flags)| team.open(mount, "file", flags));
        let calls: [&(dyn Fn() + Sync); 4] = [
            &|| _ = seek(&reader, SeekFrom::End(0)).unwrap(),
            &|| reader.write_all_at(b"x", 0).unwrap(),
            &|| direct.write_all_at(b"x", 0).unwrap(),
            &|| rustix::fs::fchmod(&reader, 0o644.into()).unwrap(),
        ];
        let timed_read = || {
            let began = clock::now();
            read_or_seek(&reader, 0);
            assert!(clock::now() - began < DEADLOCK);
        };
        for call in calls {
            let both = || on_both(|side| if side == 0 { call() } else { timed_read() });
            assert_eq!(wrong_ends(&writer, |_| writer.metadata().unwrap().len(), both), 0);
        }
    });
}

#[test]
fn truncation_reaches_a_read_only_mount_and_a_descriptor_that_only_writes() {
    let team = &Team::up();
    let read_only = team.cluster.mount_again_with("ro");
    as_user(|| {
        let path = read_only.0.join("team/read");
        drop(team.open(1, "read", 0));
        let (reader, writer) = (File::open(&path).unwrap(), team.open(1, "read", 0));
        assert_eq!(wrong_ends(&writer, |round| read_or_seek(&reader, round), || drop(File::open(&path))), 0);
        let (seeker, writer) = (team.open(0, "sought", libc::O_WRONLY), team.open(1, "sought", 0));
        let noise = || drop(fs::metadata(team.path(0, "sought")));
        assert_eq!(wrong_ends(&writer, |_| seek(&seeker, SeekFrom::End(0)).unwrap(), noise), 0);
    });
}

/// The client lowers the kernel's size by a `chown` of its own.
#[test]
fn lowering_the_size_changes_no_attribute() {
    let team = &Team::up();
    let (reader, writer) = (team.open(0, "file", 0), team.open(1, "file", 0));
    writer.write_all_at(&[1; 9000], 0).unwrap();
    sh(&team.path(1, ""), "chmod 6755 file");
    assert_eq!(read_or_seek(&reader, 0), 9000);
    writer.set_len(100).unwrap();
    let attr = reader.metadata().unwrap();
    assert_eq!((attr.len(), attr.mode() & 0o7777), (100, 0o6755));
    assert_eq!((attr.ctime(), attr.ctime_nsec()), (attr.mtime(), attr.mtime_nsec()));
    let reserved = team.cluster.path(&format!("{:0256}", attr.ino()));
    assert_eq!(fs::metadata(reserved).unwrap_err().raw_os_error(), Some(libc::ENAMETOOLONG));
}
