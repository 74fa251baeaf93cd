//! A file that stays open on two mounts: its writer buffers again beside a follower or after a reader, and every read sees all
//! completed writes.

mod logs;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use dfs_tests::real::clock::eventually;

use super::rig::Rig;
use super::tree::pattern;

const BURST: usize = 200;

struct Log {
    file: File,
    written: Vec<u8>,
}

impl Log {
    fn create(path: &Path, appends: bool) -> Log {
        let file = File::options().create_new(true).write(true).append(appends).open(path).unwrap();
        let mut log = Log { file, written: Vec::new() };
        log.write(1);
        log
    }

    fn write(&mut self, lines: usize) {
        for _ in 0..lines {
            let line = pattern(self.written.len(), 100);
            self.file.write_all(&line).unwrap();
            self.written.extend(line);
        }
    }

    /// Writes a burst, and returns whether it was buffered. Without a grant, each line needs a commit.
    fn buffers(&mut self, rig: &Rig) -> bool {
        let before = rig.count("commit");
        self.write(BURST);
        rig.count("commit") - before < BURST as f64 / 10.0
    }

    /// Reads to the end of the file, which must have every completed write.
    #[track_caller]
    fn assert_seen(&self, mut reader: &File, seen: &mut Vec<u8>) {
        let mut buffer = [0; 8192];
        while let read @ 1.. = reader.read(&mut buffer).unwrap() {
            seen.extend(&buffer[..read]);
        }
        assert!(*seen == self.written, "read {} bytes of {}", seen.len(), self.written.len());
        assert_eq!(reader.metadata().unwrap().len(), seen.len() as u64);
    }
}

fn writer_buffers_again_after_a_reader(rig: &Rig, [ours, theirs]: &[&Path; 2], appends: bool) {
    let name = format!("read-once-{appends}");
    let mut log = Log::create(&ours.join(&name), appends);
    for _ in 0..2 {
        assert!(fs::read(theirs.join(&name)).unwrap() == log.written);
        eventually("the writer buffers again", || log.buffers(rig));
    }
}

fn reader_caches_again_after_a_writer(rig: &Rig, [ours, theirs]: &[&Path; 2]) {
    let mut log = Log::create(&ours.join("written-once"), false);
    let (reader, mut buffer) = (File::open(theirs.join("written-once")).unwrap(), [0; 100]);
    log.write(1);
    drop(log);
    eventually("the reader caches again", || {
        let before = rig.count("map_read");
        (0..20).for_each(|_| reader.read_exact_at(&mut buffer, 0).unwrap());
        rig.count("map_read") == before
    });
    File::options().write(true).open(ours.join("written-once")).unwrap().write_all_at(&[7; 100], 0).unwrap();
    reader.read_exact_at(&mut buffer, 0).unwrap();
    assert_eq!(buffer, [7; 100]);
}

/// Returns a log whose writer buffers, its follower, and the bytes that this has read.
fn followed(rig: &Rig, [ours, theirs]: &[&Path; 2], name: &str, appends: bool) -> (Log, File, Vec<u8>) {
    let mut log = Log::create(&ours.join(name), appends);
    let (reader, mut seen) = (File::open(theirs.join(name)).unwrap(), Vec::new());
    eventually("the writer buffers beside the follower", || {
        let buffers = log.buffers(rig);
        log.assert_seen(&reader, &mut seen);
        buffers
    });
    (log, reader, seen)
}

fn follower_sees_every_completed_write(rig: &Rig, mounts: &[&Path; 2], appends: bool) {
    let (mut log, reader, mut seen) = followed(rig, mounts, &format!("followed-{appends}"), appends);
    for lines in 0..30 {
        log.write(lines);
        log.assert_seen(&reader, &mut seen);
    }
    assert!(log.buffers(rig), "the reads have not recalled the grant");
    if !appends {
        log.file.write_all_at(b"changed", 3).unwrap();
        let mut buffer = [0; 7];
        reader.read_exact_at(&mut buffer, 3).unwrap();
        assert_eq!(&buffer, b"changed");
    }
}

#[test]
fn grants_follow_the_use_of_an_open_file() {
    let rig = Rig::up(&[]);
    let (writer, reader) = (rig.mount("writer", "tcp"), rig.cluster.mount());
    rig.dfs(&["quota", "set"], &reader, &["--bytes", "1G"]);
    let mounts = [writer.root(), &reader];
    for appends in [false, true] {
        writer_buffers_again_after_a_reader(&rig, &mounts, appends);
        follower_sees_every_completed_write(&rig, &mounts, appends);
    }
    reader_caches_again_after_a_writer(&rig, &mounts);

    let (mut log, follower, mut seen) = followed(&rig, &mounts, "failover", true);
    log.write(3);
    _ = rig.cluster.dev("kill", &[&rig.cluster.leader()]);
    log.assert_seen(&follower, &mut seen);
    log.write(3);
    log.assert_seen(&follower, &mut seen);
    rig.fsck();
}
