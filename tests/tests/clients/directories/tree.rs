//! A tree that is built in numbered steps, so that any client can check which steps it sees.

use std::fs::{self, Permissions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use dfs_tests::real::clock::eventually;
use dfs_tests::stop::SetOnDrop;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};

use super::rig::put;

/// The steps in each subdirectory.
const PER_DIR: usize = 8;
const SIZES: [usize; 7] = [1, 4095, 4096, 4097, 20_000, 100, 70_000];
const MODE: u32 = 0o640;
const MTIME: i64 = 1_000_000_000;
/// A background build slows down from this step on, so that a long fault costs little.
const FAST_STEPS: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    File,
    Symlink,
    /// Written under another name, given attributes, and renamed.
    Renamed,
    /// An empty file with attributes.
    Empty,
}

/// How much of a step a client sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Seen {
    Missing,
    Partial,
    Whole,
}

fn kind(step: usize) -> Kind {
    [Kind::File, Kind::Symlink, Kind::Renamed, Kind::Empty][step % 4]
}

/// Returns bytes that depend on the seed and on their offset.
pub(super) fn pattern(seed: usize, len: usize) -> Vec<u8> {
    let period: String = (0..29).map(|word| format!("{seed}:{word} ")).collect::<Vec<_>>().concat();
    let mut bytes = period.repeat(len / period.len() + 1).into_bytes();
    bytes.truncate(len);
    bytes
}

fn contents(step: usize) -> Vec<u8> {
    let len = SIZES[step % SIZES.len()];
    match kind(step) {
        Kind::Empty => Vec::new(),
        Kind::Symlink => format!("target{step}").into_bytes(),
        Kind::File | Kind::Renamed if step.is_multiple_of(3) => vec![0; len],
        Kind::File | Kind::Renamed => pattern(step, len),
    }
}

fn set_attributes(path: &Path) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(MODE))?;
    let time = Timespec { tv_sec: MTIME, tv_nsec: 0 };
    Ok(utimensat(CWD, path, &Timestamps { last_access: time, last_modification: time }, AtFlags::empty())?)
}

/// Returns how many of the `done` steps survive a client crash by default: those up to the last close or rename.
pub(super) fn durable(done: usize) -> usize {
    (0..done).rfind(|step| matches!(kind(*step), Kind::File | Kind::Renamed)).map_or(0, |step| step + 1)
}

/// One client's path to a tree.
#[derive(Clone, Debug)]
pub(super) struct Tree(pub(super) PathBuf);

impl Tree {
    pub(super) fn at(mount: &Path, name: &str) -> Tree {
        Tree(mount.join(name))
    }

    pub(super) fn path(&self, step: usize) -> PathBuf {
        self.0.join(format!("d{}/{step}", step / PER_DIR))
    }

    pub(super) fn add(&self, step: usize) -> io::Result<()> {
        let path = self.path(step);
        if step.is_multiple_of(PER_DIR) {
            fs::create_dir_all(path.parent().unwrap())?;
        }
        match kind(step) {
            Kind::File => put(&path, &contents(step)),
            Kind::Symlink => symlink(String::from_utf8(contents(step)).unwrap(), &path),
            Kind::Empty => put(&path, &[]).and_then(|()| set_attributes(&path)),
            Kind::Renamed => {
                let part = path.with_extension("part");
                put(&part, &contents(step))?;
                set_attributes(&part)?;
                fs::rename(part, path)
            }
        }
    }

    /// Undoes a step. The last step of a subdirectory also removes that.
    pub(super) fn remove(&self, step: usize) -> io::Result<()> {
        fs::remove_file(self.path(step))?;
        if step % PER_DIR == PER_DIR - 1 { fs::remove_dir(self.path(step).parent().unwrap()) } else { Ok(()) }
    }

    #[track_caller]
    pub(super) fn build(&self, steps: usize) {
        (0..steps).for_each(|step| self.add(step).unwrap());
    }

    /// Builds in the background until `during` has returned or a step fails. `during` gets a function that waits for more steps,
    /// and returns the number of completed ones. Returns their final number, and the result of the last step.
    pub(super) fn build_during(
        &self,
        during: impl FnOnce(&dyn Fn(usize) -> usize),
    ) -> (usize, io::Result<()>) {
        let (done, is_stopped) = (AtomicUsize::new(0), AtomicBool::new(false));
        let result = thread::scope(|scope| {
            let builder = scope.spawn(|| {
                (0..).take_while(|_| !is_stopped.load(SeqCst)).try_for_each(|step| {
                    thread::sleep(Duration::from_millis(if step < FAST_STEPS { 0 } else { 10 }));
                    self.add(step).map(|()| done.store(step + 1, SeqCst))
                })
            });
            let stop = SetOnDrop(&is_stopped);
            during(&|more| {
                let wanted = done.load(SeqCst) + more;
                eventually("more steps", || done.load(SeqCst) >= wanted || builder.is_finished());
                done.load(SeqCst)
            });
            drop(stop);
            builder.join().unwrap()
        });
        (done.into_inner(), result)
    }

    /// Inspects a step, and fails on a state that no prefix of its calls can leave.
    pub(super) fn seen(&self, step: usize) -> Seen {
        let (path, expected) = (self.path(step), contents(step));
        let read = || match kind(step) {
            Kind::Symlink => Ok(fs::read_link(&path)?.into_os_string().into_encoded_bytes()),
            Kind::File | Kind::Renamed | Kind::Empty => fs::read(&path),
        };
        let (meta, found) = match fs::symlink_metadata(&path).and_then(|meta| Ok((meta, read()?))) {
            Ok(both) => both,
            Err(error) if error.kind() == ErrorKind::NotFound => return Seen::Missing,
            Err(error) => panic!("{path:?}: {error}"),
        };
        assert!(expected.starts_with(&found), "{path:?} has wrong contents, of {} bytes", found.len());
        let has_attributes = (meta.mode() & 0o7777, meta.mtime()) == (MODE, MTIME);
        let is_whole = found == expected
            && meta.len() == expected.len() as u64
            && (has_attributes || matches!(kind(step), Kind::File | Kind::Symlink));
        assert!(
            is_whole || matches!(kind(step), Kind::File | Kind::Empty),
            "{path:?} is incomplete: {meta:?}"
        );
        if is_whole { Seen::Whole } else { Seen::Partial }
    }

    /// Checks that a tree at rest has at least `least` whole steps, at most one partial step, and none of the others up to `most`.
    #[track_caller]
    pub(super) fn assert_prefix(&self, least: usize, most: usize) {
        let seen: Vec<Seen> = (0..=most).map(|step| self.seen(step)).collect();
        let whole = seen.iter().take_while(|seen| **seen == Seen::Whole).count();
        let has_no_gap = seen.iter().skip(whole + 1).all(|seen| *seen == Seen::Missing);
        assert!(whole >= least && has_no_gap, "{self:?} must start with {least} whole steps: {seen:?}");
    }

    #[track_caller]
    pub(super) fn assert_whole(&self, steps: usize) {
        self.assert_prefix(steps, steps);
    }
}

/// Returns a line with the attributes and contents of an entry, or with the error of its lookup.
pub(super) fn describe(root: &Path, name: &Path) -> String {
    let path = root.join(name);
    let meta = match fs::symlink_metadata(&path) {
        Ok(meta) => meta,
        Err(error) => return format!("{name:?}: {error}"),
    };
    let mut contents = DefaultHasher::new();
    meta.is_file().then(|| fs::read(&path).unwrap()).hash(&mut contents);
    meta.is_symlink().then(|| fs::read_link(&path).unwrap()).hash(&mut contents);
    let numbers = (meta.ino(), meta.uid(), meta.gid(), meta.nlink(), meta.len());
    let times = [
        (meta.atime(), meta.atime_nsec()),
        (meta.mtime(), meta.mtime_nsec()),
        (meta.ctime(), meta.ctime_nsec()),
    ];
    format!("{name:?}: {:o} {numbers:?} {times:?} {:x}", meta.mode(), contents.finish())
}

/// Describes every entry of a tree.
pub(super) fn state(root: &Path) -> Vec<String> {
    let (mut lines, mut names) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(name) = names.pop() {
        lines.push(describe(root, &name));
        if root.join(&name).symlink_metadata().unwrap().is_dir() {
            names.extend(
                fs::read_dir(root.join(&name)).unwrap().map(|entry| name.join(entry.unwrap().file_name())),
            );
        }
    }
    lines.sort();
    lines
}

#[track_caller]
pub(super) fn assert_same(what: &str, one: &[String], other: &[String]) {
    let only =
        |a: &[String], b: &[String]| a.iter().filter(|line| !b.contains(line)).cloned().collect::<Vec<_>>();
    assert!(one == other, "{what}: {:#?} against {:#?}", only(one, other), only(other, one));
}
