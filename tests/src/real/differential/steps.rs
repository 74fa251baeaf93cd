//! The steps of a differential run. They are drawn from a seed, run in any directory, and return comparable results.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use dfs_sim_disk::Rng;
use rustix::fs::{CWD, FallocateFlags, RenameFlags, XattrFlags};

use super::bytes::{self, pattern};
use super::geometry::{Geometry, index};

/// The names that steps use. They are few, so that steps collide.
pub(super) const DIRS: [&str; 4] = ["", "d", "e", "d/f"];
const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// An operation on an open file.
#[derive(Clone, Copy, Debug)]
pub(super) enum OnFile {
    Read(u64, u64),
    Write(u64, u64, u8),
    Truncate(u64),
    Punch(u64, u64),
    Zero(u64, u64),
    Grow(u64, u64),
    Map(u64, u64),
    MapWrite(u64, u64, u8),
    /// Sequential reads: offset, total length, and length of one call.
    Stream(u64, u64, u64),
    /// Short writes at regular distances, then fdatasync.
    Scatter {
        at: u64,
        stride: u64,
        count: u64,
        salt: u8,
    },
    /// Reads all data of the file.
    Scan,
    Stat,
    Chmod(u32),
    Sync,
}

/// The mode in which a step opens its file.
#[derive(Clone, Copy, Debug)]
pub(super) enum OpenMode {
    Read,
    Write,
    Append,
    Create,
    CreateNew,
    Truncate,
}

/// An operation on paths.
#[derive(Clone, Debug)]
pub(super) enum Step {
    File(PathBuf, OpenMode, OnFile),
    /// Source, destination, their offsets, and the length.
    Copy(PathBuf, PathBuf, u64, u64, u64),
    MakeDir(PathBuf),
    RemoveDir(PathBuf),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf, u32),
    Link(PathBuf, PathBuf),
    Symlink(PathBuf, PathBuf),
    ReadLink(PathBuf),
    Stat(PathBuf),
    List(PathBuf),
    Chmod(PathBuf, u32),
    Chown(PathBuf, u32),
    Times(PathBuf, i64),
    SetAttribute(PathBuf, u8),
    RemoveAttribute(PathBuf),
    Attribute(PathBuf),
}

/// The result of a step.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum StepResult {
    Text(String),
    Read(Vec<u8>),
    /// The offset and checksum of each non-zero block.
    Blocks(BTreeSet<(u64, u32)>),
}

impl fmt::Debug for StepResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StepResult::Text(text) => f.write_str(text),
            StepResult::Read(bytes) => write!(f, "{} bytes", bytes.len()),
            StepResult::Blocks(blocks) => write!(f, "{} blocks", blocks.len()),
        }
    }
}

impl StepResult {
    /// Describes where two reads or scans differ.
    pub(super) fn describe_difference(&self, other: &StepResult) -> String {
        if let (StepResult::Blocks(here), StepResult::Blocks(there)) = (self, other) {
            let wrong: BTreeSet<u64> = here.symmetric_difference(there).map(|(at, _)| *at).collect();
            return format!(
                " ({} blocks differ, from {:?} to {:?})",
                wrong.len(),
                wrong.first(),
                wrong.last()
            );
        }
        let (StepResult::Read(here), StepResult::Read(there)) = (self, other) else { return String::new() };
        let wrong = |(a, b): &(&u8, &u8)| a != b;
        let pairs = || here.iter().zip(there);
        let Some(first) = pairs().position(|pair| wrong(&pair)) else { return String::new() };
        let count = pairs().filter(wrong).count();
        format!(" ({count} bytes differ, from byte {first}: {} and {})", here[first], there[first])
    }
}

pub(super) fn path(rng: &mut Rng) -> PathBuf {
    let dir = DIRS[index(rng, DIRS.len())];
    Path::new(dir).join(NAMES[index(rng, NAMES.len())])
}

fn mode(rng: &mut Rng) -> u32 {
    [0o600, 0o640, 0o644, 0o755, 0o711, 0o000][index(rng, 6)]
}

pub(super) fn on_file(rng: &mut Rng, geometry: &Geometry) -> OnFile {
    let (at, len) = (geometry.offset(rng), geometry.length(rng));
    match rng.below(23) {
        0..8 => OnFile::Read(at, len),
        8..14 => OnFile::Write(at, len, u8::try_from(1 + rng.below(255)).unwrap_or(1)),
        14 => OnFile::Truncate(at),
        15 => OnFile::Punch(at, len),
        16 => OnFile::Zero(at, len),
        17 => OnFile::Grow(at, len),
        18..20 => OnFile::Map(at, len),
        20 => OnFile::Stat,
        21 => OnFile::Chmod(mode(rng)),
        _ => OnFile::Sync,
    }
}

/// Draws a step. With `files`, namespace operations are rare.
pub(super) fn step(rng: &mut Rng, geometry: &Geometry, files: bool) -> Step {
    let (one, two) = (path(rng), path(rng));
    if files && rng.below(20) > 0 || rng.below(2) == 0 {
        let open_mode = [
            OpenMode::Read,
            OpenMode::Write,
            OpenMode::Write,
            OpenMode::Append,
            OpenMode::Create,
            OpenMode::Create,
            OpenMode::CreateNew,
        ];
        let open_mode =
            if rng.below(30) == 0 { OpenMode::Truncate } else { open_mode[index(rng, open_mode.len())] };
        return match rng.below(12) {
            0 => Step::Copy(one, two, geometry.offset(rng), geometry.offset(rng), 1 + rng.below(70_000)),
            _ => Step::File(one, open_mode, on_file(rng, geometry)),
        };
    }
    match rng.below(26) {
        0..2 => Step::MakeDir(PathBuf::from(DIRS[1 + index(rng, DIRS.len() - 1)])),
        2 => Step::RemoveDir(one),
        3..6 => Step::Unlink(one),
        6..9 => Step::Rename(one, two, 0),
        9 => Step::Rename(one, two, RenameFlags::NOREPLACE.bits()),
        10 => Step::Rename(one, two, RenameFlags::EXCHANGE.bits()),
        11..13 => Step::Link(one, two),
        13 => Step::Symlink(one, two),
        14 => Step::ReadLink(one),
        15..18 => Step::Stat(one),
        18 => Step::List(one),
        19 => Step::List(PathBuf::from(DIRS[index(rng, DIRS.len())])),
        20 => Step::Chmod(one, mode(rng)),
        21 => Step::Chown(one, u32::try_from(rng.below(3)).unwrap_or(0)),
        22 => Step::Times(one, i64::try_from(rng.below(2_000_000_000)).unwrap_or(0)),
        23 => Step::SetAttribute(one, u8::try_from(rng.below(200)).unwrap_or(0)),
        24 => Step::RemoveAttribute(one),
        _ => Step::Attribute(one),
    }
}

pub(super) fn text_result<T: fmt::Display>(result: io::Result<T>) -> StepResult {
    StepResult::Text(match result {
        Ok(value) => value.to_string(),
        Err(error) => format!("errno {}", error.raw_os_error().unwrap_or(0)),
    })
}

pub(super) fn done(result: io::Result<()>) -> StepResult {
    text_result(result.map(|()| "done"))
}

/// Formats the attributes that are the same on every filesystem.
fn stat(meta: &fs::Metadata) -> String {
    let kind = meta.file_type();
    let mut text = format!("{:o} {}:{}", meta.mode(), meta.uid(), meta.gid());
    if !kind.is_dir() {
        _ = write!(text, " {} links", meta.nlink());
    }
    if kind.is_file() || kind.is_symlink() {
        _ = write!(text, " {} bytes", meta.len());
    }
    text
}

fn read(result: io::Result<Vec<u8>>) -> StepResult {
    result.map_or_else(|error| done(Err(error)), StepResult::Read)
}

pub(super) fn do_on(file: &File, what: OnFile) -> StepResult {
    let allocate = |mode, at, len| done(rustix::fs::fallocate(file, mode, at, len).map_err(Into::into));
    match what {
        OnFile::Read(at, len) => read(bytes::read(file, at, len, len)),
        OnFile::Stream(at, len, call) => read(bytes::read(file, at, len, call)),
        OnFile::Write(at, len, byte) => done(file.write_all_at(&pattern(len, byte), at)),
        OnFile::Truncate(len) => done(file.set_len(len)),
        OnFile::Punch(at, len) => allocate(FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, len),
        OnFile::Zero(at, len) => allocate(FallocateFlags::ZERO_RANGE, at, len),
        OnFile::Grow(at, len) => allocate(FallocateFlags::empty(), at, len),
        OnFile::Map(at, len) => read(bytes::map(file, at, len, None)),
        OnFile::MapWrite(at, len, salt) => read(bytes::map(file, at, len, Some(salt))),
        OnFile::Scatter { at, stride, count, salt } => {
            let data = pattern(count * 8, salt);
            let written = (0..)
                .zip(data.chunks(8))
                .try_for_each(|(nth, part)| file.write_all_at(part, at + nth * stride));
            done(written.and_then(|()| file.sync_data()))
        }
        OnFile::Scan => bytes::scan(file).map_or_else(|error| done(Err(error)), StepResult::Blocks),
        OnFile::Stat => text_result(file.metadata().map(|meta| stat(&meta))),
        OnFile::Chmod(mode) => done(file.set_permissions(Permissions::from_mode(mode))),
        OnFile::Sync => done(file.sync_data()),
    }
}

pub(super) fn open(path: &Path, open_mode: OpenMode) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    match open_mode {
        OpenMode::Read => options.read(true),
        OpenMode::Write => options.read(true).write(true),
        OpenMode::Append => options.read(true).append(true),
        OpenMode::Create => options.read(true).write(true).create(true).truncate(false),
        OpenMode::CreateNew => options.read(true).write(true).create_new(true),
        OpenMode::Truncate => options.read(true).write(true).truncate(true),
    };
    options.open(path)
}

/// Runs a step below `root`.
pub(super) fn perform(root: &Path, step: &Step) -> StepResult {
    let at = |path: &PathBuf| root.join(path);
    match step {
        Step::File(path, open_mode, what) => match open(&at(path), *open_mode) {
            Ok(file) => do_on(&file, *what),
            Err(error) => done(Err(error)),
        },
        Step::Copy(from, to, from_at, to_at, len) => copy(&at(from), &at(to), [*from_at, *to_at], *len),
        Step::MakeDir(path) => done(fs::create_dir(at(path))),
        Step::RemoveDir(path) => done(fs::remove_dir(at(path))),
        Step::Unlink(path) => done(fs::remove_file(at(path))),
        Step::Rename(from, to, flags) => {
            let flags = RenameFlags::from_bits_retain(*flags);
            done(rustix::fs::renameat_with(CWD, at(from), CWD, at(to), flags).map_err(Into::into))
        }
        Step::Link(from, to) => done(fs::hard_link(at(from), at(to))),
        Step::Symlink(target, path) => done(symlink(target, at(path))),
        Step::ReadLink(path) => text_result(fs::read_link(at(path)).map(|to| to.display().to_string())),
        Step::Stat(path) => text_result(fs::symlink_metadata(at(path)).map(|meta| stat(&meta))),
        Step::List(path) => text_result(list(&at(path))),
        Step::Chmod(path, mode) => done(fs::set_permissions(at(path), Permissions::from_mode(*mode))),
        Step::Chown(path, owner) => done(chown(at(path), Some(*owner), Some(*owner))),
        Step::Times(path, seconds) => done(set_times(&at(path), *seconds)),
        Step::SetAttribute(path, byte) => {
            let value = vec![*byte; usize::from(*byte)];
            done(rustix::fs::setxattr(at(path), c"user.a", &value, XattrFlags::empty()).map_err(Into::into))
        }
        Step::RemoveAttribute(path) => done(rustix::fs::removexattr(at(path), c"user.a").map_err(Into::into)),
        Step::Attribute(path) => {
            let mut value = [0; 256];
            match rustix::fs::getxattr(at(path), c"user.a", &mut value) {
                Ok(len) => StepResult::Read(value[..len].to_vec()),
                Err(error) => done(Err(error.into())),
            }
        }
    }
}

fn copy(from: &Path, to: &Path, offsets: [u64; 2], len: u64) -> StepResult {
    text_result(
        open(from, OpenMode::Read)
            .and_then(|from| bytes::copy(&from, &open(to, OpenMode::Write)?, offsets, len)),
    )
}

fn set_times(path: &Path, seconds: i64) -> io::Result<()> {
    let time = rustix::fs::Timespec { tv_sec: seconds, tv_nsec: 1 };
    let times = rustix::fs::Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, rustix::fs::AtFlags::SYMLINK_NOFOLLOW)?)
}

fn list(path: &Path) -> io::Result<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path)? {
        names.push(String::from_utf8_lossy(entry?.file_name().as_bytes()).into_owned());
    }
    names.sort();
    Ok(names.join(" "))
}

/// Returns the steps that read a path's attributes, entries, xattr and data.
pub(super) fn inspections(path: &Path) -> [Step; 4] {
    let path = || path.to_owned();
    let all = OnFile::Scan;
    [Step::Stat(path()), Step::List(path()), Step::Attribute(path()), Step::File(path(), OpenMode::Read, all)]
}

/// Formats the attributes on which all mounts must agree, including times and the inode number.
pub(super) fn all_attributes(root: &Path, path: &Path) -> StepResult {
    text_result(fs::symlink_metadata(root.join(path)).map(|meta| {
        let times = [meta.mtime(), meta.mtime_nsec(), meta.ctime(), meta.ctime_nsec()];
        format!("inode {} {} times {times:?}", meta.ino(), stat(&meta))
    }))
}
