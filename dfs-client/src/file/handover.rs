//! Saves the open files for a successor, and restores them there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Attr, FileKind};
use dfs_proto::units::Micros;

use crate::error::Error;
use crate::file::Files;
use crate::handover::{SavedHandle, SavedInode, SavedPhase};
use crate::inode::{FileHandle, Inode, Pages, Phase, State};
use crate::net::Net;

impl<N: Net> Files<N> {
    /// Returns whether the master may hold a handle for this client that has not arrived, or lacks one that it needs.
    pub(crate) fn is_opening(&self) -> bool {
        let suspended = self.suspended.lock().all();
        let has_reopens = suspended.iter().any(|file| file.binding().phase == Phase::Reopening);
        has_reopens || self.has_unregistered() || self.is_staging() || !self.offers.lock().is_empty()
    }

    /// Saves these handles and their inodes. The resume closes the session's other handles, and returns its other grants.
    pub(crate) fn save(&self, files: &[FileHandle]) -> (Vec<SavedInode>, Vec<SavedHandle>) {
        let handles: Vec<SavedHandle> = files.iter().map(FileHandle::save).collect();
        let is_open = |handle: &&SavedHandle| matches!(handle.phase, SavedPhase::Open(_));
        let open: BTreeSet<Ino> = handles.iter().filter(is_open).map(|handle| handle.ino).collect();
        let mut inodes = Vec::with_capacity(open.len());
        for inode in self.inodes.all() {
            let state = inode.lock();
            self.session.raise_op_floor(state.ops.used());
            inodes.extend(open.contains(&inode.ino).then(|| state.save(inode.ino)));
        }
        (inodes, handles)
    }

    /// Restores the saved files in a new client. The session and the unsynced state must have been restored.
    pub(crate) fn restore(&self, inodes: Vec<SavedInode>, handles: Vec<SavedHandle>) -> Vec<FileHandle> {
        let (incarnation, chunk) = (self.session.incarnation(), self.session.facts().chunk_size);
        let (mut live, new_inode) = (BTreeMap::new(), |ino| Arc::new(Inode::new(ino, incarnation, chunk)));
        for saved in inodes {
            let inode =
                Arc::clone(self.inodes.lock().entry(saved.ino).or_insert_with(|| new_inode(saved.ino)));
            let mut state = inode.lock();
            state.restore(&saved);
            self.io.restore_unsynced(saved.ino, &mut state);
            drop(state);
            live.insert(saved.ino, inode);
        }
        let restore = |saved: SavedHandle| match (saved.phase, live.get(&saved.ino)) {
            (SavedPhase::Open(id), Some(inode)) => self.restore_open(&saved, id, inode),
            _ => self.restore_sessionless(&saved, &new_inode(saved.ino)),
        };
        handles.into_iter().map(restore).collect()
    }

    fn restore_open(&self, saved: &SavedHandle, id: Handle, inode: &Arc<Inode>) -> FileHandle {
        let mut state = inode.lock();
        _ = state.handles.insert(id, saved.access);
        if saved.follows {
            state.handles.note_follower(id);
        }
        let file = self.restore_handle(saved, id, inode, &mut state);
        for owner in &saved.lockers.0 {
            state.locks.attach(id, *owner);
            if let Some(quota) = file.0.lock_quota.get() {
                state.locks.charge(*owner, quota.restore());
            }
        }
        file
    }

    /// Restores a handle as the end of its session would have left it.
    fn restore_sessionless(&self, saved: &SavedHandle, inode: &Arc<Inode>) -> FileHandle {
        let mut state = inode.lock();
        let file = self.restore_handle(saved, saved.first_id, inode, &mut state);
        state.handles.unbind(saved.first_id);
        self.env.memory.free(state.end_session(Micros(0)));
        drop(state);
        if saved.phase == SavedPhase::Failed {
            file.binding().phase = Phase::Failed;
        } else {
            file.binding().phase = Phase::Suspended(None);
            self.suspended.lock().insert(&file);
        }
        file
    }

    fn restore_handle(
        &self,
        saved: &SavedHandle,
        id: Handle,
        inode: &Arc<Inode>,
        state: &mut State,
    ) -> FileHandle {
        let attr = Attr { btime: saved.btime, ..Attr::new(saved.ino, FileKind::File) };
        let pages = if saved.cached { Pages::Fresh } else { Pages::Uncached };
        let file = FileHandle::build(inode, state, &attr, (saved.first_id, id, saved.access), pages, None);
        if let Some(status) = saved.error {
            file.open().seen.lock().inherited = Some(Error::from_status(status));
        }
        if let Some(uid) = saved.lockers.1 {
            file.0.lock_quota.get_or_init(|| self.locks.quotas.of(uid));
        }
        file
    }

    /// Records that a handle has reported an error. If it has failed, that is the loss of its writes, which later opens need not report.
    pub(crate) fn note_loss_reported(&self, handle: &FileHandle) {
        if !handle.is_stale() {
            return;
        }
        let ino = handle.ino();
        self.io.forget_loss(ino);
        self.inodes.get(ino).iter().for_each(|inode| inode.lock().errors.note_reported_elsewhere());
    }
}
