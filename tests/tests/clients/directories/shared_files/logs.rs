//! Files that stay open on several mounts: appenders take turns, and a reader that came before the writer costs it little. An ordinary
//! user makes the calls, under a quota and a default ACL.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::thread;

use dfs_tests::cluster::{MountProcess, sh};
use dfs_tests::real::clock::eventually;
use dfs_tests::real::threads::{self, USER};
use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_setfl};

use crate::directories::rig::{Rig, close};

const MOUNTS: usize = 3;

struct Team {
    mounts: [MountProcess; MOUNTS],
    rig: Rig,
}

impl Team {
    fn up() -> Team {
        let rig = Rig::up_without_grants(&[]);
        sh(
            &rig.cluster.mount(),
            &format!("install -d -o {USER} -g {USER} team; setfacl -m d:g:5000:rwx team"),
        );
        rig.dfs(&["quota", "set"], &rig.cluster.path("team"), &["--bytes", "1G"]);
        Team { mounts: ["a", "b", "c"].map(|name| rig.mount(name, "tcp")), rig }
    }

    fn path(&self, mount: usize, name: &str) -> PathBuf {
        self.mounts[mount].root().join("team").join(name)
    }

    fn appender(&self, mount: usize, name: &str) -> File {
        as_user(|| File::options().append(true).create(true).open(self.path(mount, name)).unwrap())
    }

    /// Returns the number of requests of these kinds during `work`.
    fn cost(&self, ops: &[&str], work: impl FnOnce() + Send) -> f64 {
        let count = || ops.iter().map(|op| self.rig.count(op)).sum::<f64>();
        let before = count();
        as_user(work);
        count() - before
    }
}

fn as_user<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| scope.spawn(|| (threads::become_user().unwrap(), work()).1).join().unwrap())
}

fn on_each(count: usize, work: impl Fn(usize) + Sync) {
    let work = &work;
    thread::scope(|scope| (0..count).for_each(|nth| _ = scope.spawn(move || work(nth))));
}

fn line(writer: usize, number: usize, len: usize) -> Vec<u8> {
    format!("{:.<1$}\n", format!("{writer} {number} "), len - 1).into_bytes()
}

/// Asserts that the log has the first `count` lines of each writer, whole and in order.
#[track_caller]
fn assert_lines(log: &[u8], writers: usize, count: usize, len: usize) {
    let mut next = vec![0; writers];
    for found in log.chunks(len) {
        let writer = usize::from(found[0].wrapping_sub(b'0'));
        assert!(
            writer < writers && found == line(writer, next[writer], len),
            "{} after {next:?}",
            found.escape_ascii()
        );
        next[writer] += 1;
    }
    assert_eq!(next, vec![count; writers]);
}

fn read_on(mut reader: &File, seen: &mut Vec<u8>) {
    let mut buffer = [0; 8192];
    while let read @ 1.. = reader.read(&mut buffer).unwrap() {
        seen.extend(&buffer[..read]);
    }
}

/// A line of 256 bytes or more could be the first part of a longer call.
fn appenders_buffer_in_turns(team: &Team, len: usize) {
    const BURST: usize = 2000;
    let (name, mut count) = (format!("log-{len}"), 0);
    let files: Vec<File> = (0..MOUNTS).map(|mount| team.appender(mount, &name)).collect();
    let mut burst = |lines: usize| {
        let numbers = count..count + lines;
        count += lines;
        let append = |nth: usize| {
            numbers.clone().for_each(|number| (&files[nth]).write_all(&line(nth, number, len)).unwrap())
        };
        (team.cost(&["commit", "set_lock", "open", "getattr"], || on_each(MOUNTS, append)), count)
    };
    // Under the lock, each line takes at least four of these requests.
    eventually("fewer requests than lines", || burst(BURST / 10).0 < (MOUNTS * BURST / 10) as f64);
    let (requests, count) = burst(BURST);
    println!("{requests} requests for {} lines of {len} bytes", MOUNTS * BURST);
    for file in &files {
        assert_eq!(file.metadata().unwrap().len(), (MOUNTS * count * len) as u64);
    }
    assert_lines(&fs::read(team.path(0, &name)).unwrap(), MOUNTS, count, len);
}

fn each_line_has_its_own_descriptor(team: &Team) {
    const WRITERS: usize = 2 * MOUNTS;
    const LINES: usize = 30;
    let append = |nth: usize| {
        for number in 0..LINES {
            let mut file =
                File::options().append(true).create(true).open(team.path(nth % MOUNTS, "reopened")).unwrap();
            file.write_all(&line(nth, number, 100)).unwrap();
            close(file).unwrap();
        }
    };
    as_user(|| on_each(WRITERS, append));
    assert_lines(&fs::read(team.path(0, "reopened")).unwrap(), WRITERS, LINES, 100);
}

/// Makes other calls through an appender while another mount has buffered a line.
fn other_calls_follow_the_buffered_lines(team: &Team) {
    let (files, mut expected) = ([0, 1].map(|mount| team.appender(mount, "mixed")), Vec::new());
    let append = |nth: usize, expected: &mut Vec<u8>| {
        let line = line(nth, expected.len(), 20);
        (&files[nth]).write_all(&line).unwrap();
        expected.extend(line);
        assert_eq!(files[1 - nth].metadata().unwrap().len(), expected.len() as u64);
    };
    for step in 0..6 {
        eventually("an append without a lock", || {
            team.cost(&["set_lock"], || [0, 1].into_iter().for_each(|nth| append(nth, &mut expected))) == 0.0
        });
        let end = expected.len();
        match step {
            0 => {
                fcntl_setfl(&files[0], OFlags::empty()).unwrap();
                files[0].write_all_at(b"!", end as u64 - 2).unwrap();
                fcntl_setfl(&files[0], OFlags::APPEND).unwrap();
                expected[end - 2] = b'!';
            }
            1 => {
                fallocate(
                    &files[0],
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                    end as u64 - 5,
                    2,
                )
                .unwrap();
                expected[end - 5..end - 3].fill(0);
            }
            2 => {
                (
                    fallocate(&files[0], FallocateFlags::empty(), end as u64, 7).unwrap(),
                    expected.extend([0; 7]),
                )
                    .1
            }
            3 => files[0].sync_all().unwrap(),
            4 => fs::rename(team.path(2, "mixed"), team.path(2, "mixed.1")).unwrap(),
            _ => {
                assert!(fs::read(team.path(2, "mixed.1")).unwrap() == expected);
                drop(File::create(team.path(2, "mixed.1")).unwrap());
                expected.clear();
            }
        }
        append(1, &mut expected);
    }
    assert!(fs::read(team.path(2, "mixed.1")).unwrap() == expected);
}

#[test]
fn appenders_on_several_mounts_take_turns() {
    let team = Team::up();
    [255, 256].into_iter().for_each(|len| appenders_buffer_in_turns(&team, len));
    each_line_has_its_own_descriptor(&team);
    other_calls_follow_the_buffered_lines(&team);
    team.rig.fsck();
}

#[test]
fn follower_that_came_first_lets_the_writers_buffer() {
    const BURST: usize = 200;
    let team = Team::up();
    for writers in [1, 2] {
        let name = format!("followed-{writers}");
        close(team.appender(0, &name)).unwrap();
        let (reader, mut seen, mut count) =
            (as_user(|| File::open(team.path(2, &name)).unwrap()), Vec::new(), 0);
        let files: Vec<File> = (0..writers).map(|mount| team.appender(mount, &name)).collect();
        let mut buffers = |lines: usize| {
            let append = |nth: usize| {
                (count..count + lines)
                    .for_each(|number| (&files[nth]).write_all(&line(nth, number, 100)).unwrap())
            };
            let commits = team.cost(&["commit"], || on_each(writers, append));
            count += lines;
            as_user(|| read_on(&reader, &mut seen));
            assert_lines(&seen, writers, count, 100);
            commits < lines as f64 / 4.0
        };
        eventually("the writers buffer", || buffers(BURST / 4));
        (0..20).for_each(|lines| _ = buffers(lines));
        eventually("the writers still buffer", || buffers(BURST));
    }
}

#[test]
fn reader_caches_again_once_another_mount_has_closed_the_file() {
    let (team, mut buffer) = (Team::up(), [0; 100]);
    as_user(|| fs::write(team.path(0, "data"), vec![0; 1 << 16]).unwrap());
    let reader = as_user(|| File::open(team.path(1, "data")).unwrap());
    for round in 1..=2 {
        as_user(|| {
            File::options()
                .write(true)
                .open(team.path(0, "data"))
                .unwrap()
                .write_all_at(&[round; 100], 0)
                .unwrap()
        });
        eventually("reads without requests", || {
            let read = || {
                (0..20).for_each(|_| {
                    assert!(reader.read_exact_at(&mut buffer, 0).is_ok() && buffer == [round; 100])
                })
            };
            team.cost(&["getattr", "map_read"], read) == 0.0
        });
    }
}
