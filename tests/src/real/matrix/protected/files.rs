//! Creates, changes and reads sample files on a mount.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use rustix::fs::{Advice, FallocateFlags, copy_file_range, fadvise, fallocate};

use super::Dir;
use crate::model::Actor;
use crate::model::sample::{Change, SOURCE};
use crate::real::threads;
use crate::real::work::{Kind, Shared, close};

/// Returns the paths of a directory's samples, from the root of the filesystem.
pub(super) fn paths(dir: &Dir) -> impl Iterator<Item = PathBuf> {
    dir.samples.iter().map(|sample| dir.path.join(&sample.name))
}

pub(super) fn create(mount: &Path, dir: &Dir) -> anyhow::Result<()> {
    std::fs::create_dir(mount.join(&dir.path))?;
    for (sample, path) in dir.samples.iter().zip(paths(dir)) {
        let file = File::create_new(mount.join(path))?;
        file.write_all_at(&sample.bytes, sample.base)?;
        close(file)?;
    }
    Ok(())
}

/// Applies a change and syncs it, as one timed call.
pub(super) fn change(shared: &Shared, actor: Actor, path: &Path, change: &Change) -> anyhow::Result<()> {
    let what = format!("changes {}", path.display());
    let apply = || {
        let file = File::options().write(true).open(path)?;
        match change {
            Change::Write { offset, bytes } => file.write_all_at(bytes, *offset)?,
            Change::Truncate { size } => file.set_len(*size)?,
            Change::Punch { offset, len } => {
                fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, *offset, *len)?;
            }
            Change::Copy { offset, len } => {
                copy(&File::open(path.with_file_name(SOURCE))?, &file, *offset, *len)?
            }
        }
        file.sync_all()?;
        close(file)
    };
    shared.call(actor, Kind::Write, what.clone(), apply).context(what)
}

fn copy(source: &File, target: &File, mut to: u64, len: u64) -> io::Result<()> {
    let mut from = 0;
    while from < len {
        let left = usize::try_from(len - from).unwrap_or(usize::MAX);
        if copy_file_range(source, Some(&mut from), target, Some(&mut to), left)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

/// Writes a new file until the quota refuses it, which must happen near the limit. Then removes the file.
pub(super) fn exceed_quota(path: &Path, limit: u64) -> anyhow::Result<()> {
    const PIECE: u64 = 256 << 10;
    threads::become_user()?;
    let (mut file, piece) = (File::create_new(path)?, vec![1; usize::try_from(PIECE)?]);
    let refusal =
        (0..2 * limit / PIECE).find_map(|count| Some((count * PIECE, file.write_all(&piece).err()?)));
    let (written, error) = refusal.context("twice the quota was accepted")?;
    ensure!(error.kind() == io::ErrorKind::QuotaExceeded, "after {written} bytes: {error}");
    ensure!(written > limit / 2, "EDQUOT after only {written} of {limit} bytes");
    close(file)?;
    Ok(std::fs::remove_file(path)?)
}

pub(super) fn check(mount: &Path, dir: &Dir) -> anyhow::Result<()> {
    for (sample, path) in dir.samples.iter().zip(paths(dir)) {
        let read = || {
            let (mut file, mut found) = (File::open(mount.join(&path))?, Vec::new());
            fadvise(&file, 0, None, Advice::DontNeed)?;
            file.seek(SeekFrom::Start(sample.base))?;
            file.read_to_end(&mut found)?;
            sample.check(&found)
        };
        read().with_context(|| path.display().to_string())?;
    }
    Ok(())
}
