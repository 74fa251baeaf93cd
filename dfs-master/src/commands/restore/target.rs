//! Writes the restored directory.
//!
//! A marker file exists from the first write until `cluster.json` is stored. An interrupted restore is recognized by it,
//! and can be repeated into the same directory.

use std::path::Path;

use anyhow::Context;
use dfs_auth::{Authority, MasterFiles};
use dfs_daemon::notify::Startup;
use dfs_disk::read_only::ReadOnly;
use dfs_disk::real::RealDisk;
use dfs_disk::{Disk, Open};
use dfs_master::wal::{self, Options, files};

use super::{Found, verify};
use crate::commands::rebuild::check_empty;
use crate::commands::{backup, force_new, secure};
use crate::driver::start::{self, read_from};

const MARKER: &str = "restore-incomplete";

/// Checks that `dir` is missing, empty, or left by an interrupted restore.
pub(super) fn check(dir: &Path) -> anyhow::Result<()> {
    if dir.join(MARKER).is_file() && !dir.join(wal::IDENTITY).exists() { Ok(()) } else { check_empty(dir) }
}

/// Restores `source` into `dir`, with its CA if there is one. Returns whether it was detached from a group.
pub(super) fn write(dir: &Path, source: &Found, authority: Option<&Authority>) -> anyhow::Result<bool> {
    const UNVERIFIED: &str = "the restored metadata failed verification";
    let identity = source.identity();
    std::fs::create_dir_all(dir)?;
    let disk = RealDisk::new(dir)?;
    disk.open(MARKER, Open::OrNew)?;
    disk.sync_dir("")?;
    wal::prepare(&disk)?;
    backup::clear(&disk)?;
    if disk.exists(MasterFiles::DIR)? {
        std::fs::remove_dir_all(dir.join(MasterFiles::DIR))?;
    }
    files::restore_files(&ReadOnly(RealDisk::new(&source.dir)?), &disk, &identity)?;
    if source.server.is_some() {
        // This removes a torn piece from the new directory.
        files::recover_mirror(&disk, identity).context(UNVERIFIED)?;
    }
    let recover = || wal::recover_as(&ReadOnly(disk.clone()), identity, Options::default());
    let (logged, _) = verify(recover()?, source.last().unwrap_or_default().index).context(UNVERIFIED)?;
    let is_detached = force_new::detach(&disk, read_from(recover()?, &Startup::silent())?)?;
    if is_detached {
        let log = recover()?;
        let checkpoint = log.base().index;
        verify(log, checkpoint).context(UNVERIFIED)?;
    }
    if let Some(authority) = authority {
        secure::provision(dir, authority, secure::options())?;
    }
    // An open cluster that was on loopback must not reappear on the network.
    if authority.is_none() && logged.authority.is_none() && logged.is_on_loopback {
        start::confine(&disk, start::LOOPBACK)?;
    }
    identity.store(&disk)?;
    disk.remove(MARKER)?;
    Ok(is_detached)
}
