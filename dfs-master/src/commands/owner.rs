//! Keeps a data directory usable by its owner, such as the packaged master's user, when root writes to it.

use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::path::Path;

use anyhow::Context;
use dfs_master::wal::{self, checkpoint, member};
use rustix::fs::{Dir, FileType, Gid, Mode, OFlags, Stat, Uid};
use rustix::io::{Errno, Result};

/// The entries that commands create. The `security` folder takes its owner when it is written.
const ENTRIES: [&str; 5] = [dfs_disk::LOCK_FILE, wal::DIR, checkpoint::DIR, member::PATH, wal::IDENTITY];

/// Runs `write`, and gives the files that root has created in `data` to the directory's owner, also after a failure.
pub(super) fn preserve<T>(data: &Path, write: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let written = write();
    let given = give_all(data);
    let value = written?;
    given.with_context(|| {
        format!("cannot give the files in {} to the directory's owner; use `chown -R`", data.display())
    })?;
    Ok(value)
}

fn give_all(data: &Path) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let dir = rustix::fs::open(data, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let owner = rustix::fs::fstat(&dir)?;
    if owner.st_uid == 0 {
        return Ok(());
    }
    for name in ENTRIES {
        let Some(folder) = give(&dir, name, &owner)? else { continue };
        for entry in Dir::read_from(&folder)? {
            let entry = entry?;
            if !is_dot(entry.file_name()) {
                give(&folder, entry.file_name(), &owner)?;
            }
        }
    }
    Ok(())
}

fn is_dot(name: &CStr) -> bool {
    name == c"." || name == c".."
}

/// Changes the owner of one entry, and returns it if it is a directory. Links are skipped, because the directory's owner
/// could point them at any of root's files.
fn give(dir: &OwnedFd, name: impl rustix::path::Arg, owner: &Stat) -> Result<Option<OwnedFd>> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match rustix::fs::openat(dir, name, flags, Mode::empty()) {
        Err(Errno::NOENT | Errno::LOOP) => return Ok(None),
        other => other?,
    };
    let stat = rustix::fs::fstat(&file)?;
    let is_dir = FileType::from_raw_mode(stat.st_mode).is_dir();
    if stat.st_uid == 0 && (is_dir || stat.st_nlink == 1) {
        rustix::fs::fchown(&file, Some(Uid::from_raw(owner.st_uid)), Some(Gid::from_raw(owner.st_gid)))?;
    }
    Ok(is_dir.then_some(file))
}
