//! Directory listings, name changes, and the sending of queued changes.
//!
//! Owns the list of directories with unsynced changes, and the recent activity of processes. May use `prefetch` and the
//! folders below it.

mod changes;
mod queued;
mod readdir;
mod removers;
mod sender;
mod unsynced_dirs;

use std::sync::Arc;

use dfs_proto::ids::{Ino, LogIndex};
use parking_lot::Mutex;

pub use self::readdir::{DirHandle, DirPage};

use self::removers::Removers;
use self::unsynced_dirs::DirChanges;
use crate::cache::Caches;
use crate::dirs::Dirs;
use crate::env::Env;
use crate::file::Files;
use crate::inode::InodeTable;
use crate::io::Io;
use crate::lease::Leases;
use crate::net::Net;
use crate::prefetch::Prefetch;
use crate::rpc::Rpc;
use crate::session::Session;

/// A file is remembered as synced until at least this many others were synced.
const FSYNCED_MAX: usize = 1 << 15;

/// The folders that this one uses, and its own state.
pub(crate) struct Namespace<N: Net> {
    env: Arc<Env<N>>,
    session: Arc<Session>,
    leases: Arc<Mutex<Leases>>,
    dirs: Arc<Dirs<N>>,
    inodes: Arc<InodeTable>,
    cache: Arc<Caches<N>>,
    rpc: Arc<Rpc<N>>,
    io: Arc<Io<N>>,
    files: Arc<Files<N>>,
    prefetch: Arc<Prefetch<N>>,

    dir_changes: Mutex<DirChanges>,
    /// The files that were synced lately, in two generations.
    fsynced: Mutex<[std::collections::BTreeSet<Ino>; 2]>,
    removers: Mutex<Removers>,
}

impl<N: Net> Namespace<N> {
    pub(crate) fn new(io: &Arc<Io<N>>, files: &Arc<Files<N>>, prefetch: &Arc<Prefetch<N>>) -> Arc<Self> {
        let Io { env, session, dirs, inodes, cache, rpc, .. } = &**io;
        Arc::new(Namespace {
            env: Arc::clone(env),
            session: Arc::clone(session),
            leases: Arc::clone(&dirs.leases),
            dirs: Arc::clone(dirs),
            inodes: Arc::clone(inodes),
            cache: Arc::clone(cache),
            rpc: Arc::clone(rpc),
            io: Arc::clone(io),
            files: Arc::clone(files),
            prefetch: Arc::clone(prefetch),
            dir_changes: Mutex::default(),
            fsynced: Mutex::default(),
            removers: Mutex::default(),
        })
    }

    /// Marks the directory changes after `durable` as lost.
    pub(crate) fn tail_lost(&self, durable: LogIndex) {
        let changed = self.dir_changes.lock().take_changed_after(durable);
        self.note_lost(changed);
        self.dirs.fail_queued();
    }

    /// Returns the directories whose last change may not be durable, and those with an unreported loss.
    pub(crate) fn save_changes(&self) -> (Vec<(Ino, LogIndex)>, Vec<Ino>) {
        let durable = self.session.log_seen().1;
        self.dir_changes.lock().save(durable)
    }

    /// Adopts a predecessor's [`Namespace::save_changes`].
    pub(crate) fn restore_changes(&self, changed: Vec<(Ino, LogIndex)>, lost: Vec<Ino>) {
        self.dir_changes.lock().restore(changed);
        self.note_lost(lost);
    }

    pub(crate) fn has_unsynced_changes(&self) -> bool {
        !self.save_changes().0.is_empty()
    }

    pub(crate) fn unreported_losses(&self) -> Vec<Ino> {
        self.save_changes().1
    }

    /// Makes the next fsync of each inode fail.
    fn note_lost(&self, inos: impl IntoIterator<Item = Ino>) {
        let mut changes = self.dir_changes.lock();
        for ino in inos.into_iter().filter(|ino| changes.lose(*ino)) {
            self.env.upcalls.change_at_risk(ino, true);
        }
    }

    /// Returns whether a change of the inode, or in it, was lost. It does so once per loss, to a caller that is still waiting.
    pub(crate) fn report_loss(&self, ino: Ino) -> bool {
        let mut changes = self.dir_changes.lock();
        let is_lost = self.env.upcalls.caller_waits() && changes.report(ino);
        if is_lost {
            self.env.upcalls.change_at_risk(ino, false);
        }
        is_lost
    }

    /// Records an fsync of a file. Its removal is then not queued, because it may be a commit.
    pub(crate) fn note_fsync(&self, ino: Ino) {
        let [newer, older] = &mut *self.fsynced.lock();
        if newer.insert(ino) && newer.len() >= FSYNCED_MAX {
            *older = std::mem::take(newer);
        }
    }

    fn was_fsynced(&self, ino: Ino) -> bool {
        self.fsynced.lock().iter().any(|files| files.contains(&ino))
    }

    /// Records that the log record at `index` changed the directory.
    pub(crate) fn dir_was_changed(&self, dir: Ino, index: LogIndex) {
        let durable = self.session.log_seen().1;
        if index > durable {
            self.dir_changes.lock().note(dir, index, durable);
        }
    }
}
