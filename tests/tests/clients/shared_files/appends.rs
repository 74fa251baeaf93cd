//! Appends that FUSE does not mark as such, or splits into several requests.

use std::fs;
use std::io::IoSlice;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dfs_tests::real::{clock, mounts::is_kernel_at_least};
use dfs_tests::stop::SetOnDrop;
use rustix::io::{Errno, ReadWriteFlags, pwritev2, writev};

use super::{MIB, Team, as_user, on_both};

const NOAPPEND: ReadWriteFlags = ReadWriteFlags::from_bits_retain(libc::RWF_NOAPPEND.cast_unsigned());

/// Returns the number of runs of one byte whose length is not a multiple of that byte's record.
fn torn(log: &[u8], record: impl Fn(u8) -> usize) -> usize {
    log.chunk_by(|a, b| a == b).filter(|run| run.len() % record(run[0]) != 0).count()
}

#[test]
fn flags_of_a_call_override_those_of_its_descriptor() {
    let team = &Team::up();
    as_user(|| {
        // The first descriptor uses the page cache. It also appends once the other has closed.
        let (first, mut second) = (team.open(0, "log", 0), Some(team.open(1, "log", libc::O_WRONLY)));
        let mut expected = Vec::new();
        for (nth, len) in [10, 5000, 4096, 3, 9000, 1, 700, 8192].into_iter().cycle().take(40).enumerate() {
            let (record, file) =
                (vec![b'A' + u8::try_from(nth).unwrap(); len], second.as_ref().filter(|_| nth % 3 > 0));
            assert_eq!(
                pwritev2(file.unwrap_or(&first), &[IoSlice::new(&record)], 0, ReadWriteFlags::APPEND),
                Ok(len)
            );
            expected.extend(record);
            let mut found = vec![0; expected.len() + 1];
            let len = first.read_at(&mut found, 0).unwrap();
            assert!(found[..len] == expected, "after record {nth}");
            second.take_if(|_| nth == 31);
        }
        for (mount, at) in [(0, 1), (1, 2)] {
            let written =
                pwritev2(team.open(mount, "log", libc::O_APPEND), &[IoSlice::new(b"!")], at as u64, NOAPPEND);
            assert_eq!(written, if is_kernel_at_least(6, 9) { Ok(1) } else { Err(Errno::OPNOTSUPP) });
            expected[at] = if written.is_ok() { b'!' } else { b'A' };
        }
        assert!(fs::read(team.path(1, "log")).unwrap() == expected);
    });
}

#[test]
fn append_of_several_requests_stays_together() {
    let team = &Team::up();
    for (name, buffers, len, count) in
        [("vector", 257, 20, 30), ("large", 1, MIB + 1, 5), ("both", 1024, 3000, 2)]
    {
        as_user(|| {
            let files = [0, 1].map(|mount| team.open(mount, name, libc::O_WRONLY | libc::O_APPEND));
            on_both(|side| {
                let buffer = vec![b"ab"[side]; len];
                (0..count).for_each(|_| {
                    assert_eq!(writev(&files[side], &vec![IoSlice::new(&buffer); buffers]), Ok(buffers * len))
                });
            });
            let log = fs::read(team.path(0, name)).unwrap();
            assert_eq!((log.len(), torn(&log, |_| buffers * len)), (2 * count * buffers * len, 0), "{name}");
        });
    }
}

/// The first requests of such a call are buffered, without a lock.
#[test]
fn append_stays_together_when_another_mount_opens_the_file_meanwhile() {
    const BUFFERS: usize = 1000;
    let team = &Team::up();
    for name in ["0", "1", "2", "3", "4", "5"] {
        let (has_begun, is_done) = (AtomicBool::new(false), AtomicBool::new(false));
        as_user(|| {
            on_both(|side| {
                let _done = SetOnDrop(if side == 0 { &has_begun } else { &is_done });
                if side == 0 {
                    let file = team.open(0, name, libc::O_WRONLY | libc::O_APPEND);
                    while !is_done.load(Ordering::SeqCst) {
                        assert_eq!(writev(&file, &[IoSlice::new(b"a"); BUFFERS]), Ok(BUFFERS));
                        has_begun.store(true, Ordering::SeqCst);
                    }
                } else {
                    clock::eventually("the first append", || has_begun.load(Ordering::SeqCst));
                    let file = team.open(1, name, libc::O_WRONLY | libc::O_APPEND);
                    (0..5).for_each(|_| assert_eq!(rustix::io::write(&file, b"b"), Ok(1)));
                }
            });
            let log = fs::read(team.path(1, name)).unwrap();
            assert_eq!(
                (log.len() % BUFFERS, torn(&log, |byte| if byte == b'a' { BUFFERS } else { 1 })),
                (5, 0)
            );
        });
    }
}

/// The first descriptor uses the page cache, so its appends hold a page that the other mount's must drop.
#[test]
fn simultaneous_appends_by_flag_lose_nothing_and_do_not_deadlock() {
    const COUNT: usize = 150;
    let team = &Team::up();
    for (name, flags) in [("write-only", libc::O_WRONLY), ("read-write", 0)] {
        as_user(|| {
            drop(team.open(0, name, 0));
            let open = |mount| {
                fs::File::options().read(flags == 0).write(true).open(team.path(mount, name)).unwrap()
            };
            let (files, began) = ([0, 1].map(open), clock::now());
            on_both(|side| {
                let append = || {
                    pwritev2(&files[side], &[IoSlice::new(&[b"ab"[side]; 100])], 0, ReadWriteFlags::APPEND)
                };
                (0..COUNT).for_each(|_| assert_eq!(append(), Ok(100)));
            });
            assert!(clock::now() - began < Duration::from_secs(60), "{name}: each deadlock takes 2 s");
            let log = fs::read(team.path(1, name)).unwrap();
            assert_eq!((log.len(), torn(&log, |_| 100)), (2 * COUNT * 100, 0), "{name}");
        });
    }
}

#[test]
fn truncation_by_another_mount_removes_a_long_append_whole_or_not_at_all() {
    const BUFFERS: usize = 1024;
    let team = &Team::up();
    as_user(|| {
        let (log, rotator) = (team.open(0, "log", libc::O_WRONLY | libc::O_APPEND), team.open(1, "log", 0));
        for round in 0..15 {
            on_both(|side| match side {
                0 => assert_eq!(writev(&log, &[IoSlice::new(b"a"); BUFFERS]), Ok(BUFFERS)),
                _ => (std::thread::sleep(Duration::from_millis(round)), rotator.set_len(0).unwrap()).1,
            });
            assert_eq!(rotator.metadata().unwrap().len() % BUFFERS as u64, 0, "round {round}");
        }
    });
}
