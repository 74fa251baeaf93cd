//! Opens small files for reading under their directory's lease, without a request.
//!
//! Such a handle reads through an inode of its own, outside the table. It is *registered*, which is a reopen at the master, before
//! anything else uses it, before the file can change or lose its name, and after two seconds.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::{GrantId, Handle, Ino, LogIndex};
use dfs_proto::meta::{Access, Attr, Grant, GrantKind};
use dfs_proto::units::{ChunkIndex, Micros};

use crate::config::Caller;
use crate::deadline::Until;
use crate::dirs::LeasedFile;
use crate::error::Result;
use crate::file::Files;
use crate::inode::{FileHandle, Inode, Leased, Mapped, Pages, Phase};
use crate::lease::{CachedAttr, LeaseStamp};
use crate::net::Net;

const READ: Access = Access { read: true, write: false };
/// A handle is registered at this age. Until then the client renews its directory leases for it.
const REGISTER_AFTER_MS: u64 = 2_000;

#[derive(Debug)]
pub(super) struct Entry {
    file: FileHandle,
    dir: Ino,
    since: Micros,
}

impl Entry {
    fn is_unregistered(&self) -> bool {
        matches!(self.file.binding().phase, Phase::Leased | Phase::Reopening)
    }
}

/// The handles that are not registered yet. Locked before the directories.
#[derive(Debug, Default)]
pub(super) struct LeasedOpens {
    pub(super) handles: BTreeMap<(Ino, Handle), Entry>,
    /// The directory of each [`NameChange`].
    changing: Vec<Ino>,
}

/// Keeps a directory's files from being opened without a request, until one of its names has been moved or removed.
#[must_use]
pub(crate) struct NameChange<'a, N: Net>(&'a Files<N>, Ino);

impl<N: Net> Drop for NameChange<'_, N> {
    fn drop(&mut self) {
        let changing = &mut self.0.leased.lock().changing;
        if let Some(at) = changing.iter().position(|dir| *dir == self.1) {
            changing.swap_remove(at);
        }
    }
}

/// Returns whether no write or truncation lies between the two attributes.
pub(super) fn has_same_data(a: &Attr, b: &Attr) -> bool {
    (a.size, a.mtime, a.ctime, a.size_epoch) == (b.size, b.mtime, b.ctime, b.size_epoch)
}

impl<N: Net> Files<N> {
    /// Opens a file for reading if its directory's lease allows that. `caller` is mapped.
    pub(crate) fn open_leased(&self, ino: Ino, caller: Caller) -> Option<(FileHandle, CachedAttr)> {
        let (may_change, own_place) = self.inodes.get(ino).map_or((false, None), |inode| {
            let state = inode.lock();
            let place = state.locations().get(ChunkIndex(0)).filter(|_| state.may_cache()).cloned();
            (state.is_written() || state.ops.any_in_doubt(), place)
        });
        // Held throughout, so that a callback or removal that follows the check finds the handle.
        let mut leased = self.leased.lock();
        let LeasedFile { mut attr, dir, first, mut content, mut in_kernel } =
            self.dirs.open(ino, caller).filter(|file| !leased.changing.contains(&file.dir))?;
        if may_change {
            // The first read registers the handle. Many programs open a new file only to set its attributes.
            (attr.told, content, in_kernel) = (LeaseStamp::default(), None, Arc::default());
        }
        let inode = Arc::new(Inode::new(ino, self.session.incarnation(), self.session.facts().chunk_size));
        let (mut state, id) = (inode.lock(), self.session.handle());
        state.take_grant(Grant { id: GrantId(0), kind: GrantKind::Read }, &attr, LogIndex(0));
        let is_readable = |known: &Mapped| matches!(known, Mapped::Place(place) if place.capability.rights.read && !place.new);
        if let Some(place) = first.map(|place| Mapped::Place(place.into())).or(own_place.filter(is_readable))
        {
            state.locations_mut().cache(ChunkIndex(0), place);
        }
        state.locations_mut().set_content(ChunkIndex(0), content);
        let lease = Some(Box::new(Leased { attr, in_kernel }));
        let file = FileHandle::build(&inode, &mut state, &attr, (id, id, READ), Pages::Kept, lease);
        leased.handles.insert((ino, id), Entry { file: file.clone(), dir, since: self.env.now() });
        Some((file, attr))
    }

    /// Starts to register a handle whose lease no longer guarantees its data. Returns whether it did.
    pub(crate) fn check_lease(self: &Arc<Self>, file: &FileHandle) -> bool {
        let has_ended =
            file.lease().is_some_and(|attr| self.cache.trust_unwritten(attr.ino, attr.told).is_zero());
        if has_ended {
            self.register(file);
        }
        has_ended
    }

    /// Starts to register a handle, if it needs that. Calls on it then wait as for a reopen.
    pub(crate) fn register(self: &Arc<Self>, file: &FileHandle) {
        let Some(open) = file.begin_registration() else { return };
        self.end_private(&open.inode);
        self.env.spawn(Arc::clone(self).reopen(file.clone()));
    }

    fn end_private(&self, inode: &Inode) {
        self.env.memory.free(inode.lock().end_session(Micros(0)));
    }

    fn leased_where(&self, selects: impl Fn(&Entry) -> bool) -> Vec<FileHandle> {
        let leased = self.leased.lock();
        leased.handles.values().filter(|entry| selects(entry)).map(|entry| entry.file.clone()).collect()
    }

    /// Handles a callback. Returns the files whose pages the kernel must drop before it is acknowledged.
    pub(crate) fn leases_called_back(self: &Arc<Self>, inos: &[Ino], ended: &[Ino]) -> Vec<Ino> {
        let files = self.leased_where(|entry| ended.contains(&entry.dir) || inos.contains(&entry.file.ino()));
        files.iter().for_each(|file| self.register(file));
        let mut changed: Vec<Ino> =
            files.iter().map(FileHandle::ino).filter(|ino| inos.contains(ino)).collect();
        changed.dedup();
        changed
    }

    /// Registers the handles of the file that has this name, which is about to be moved or, if it `is_victim`, removed.
    /// The result must outlive that change: the master keeps no file for the leases of the client that removes it.
    pub(crate) async fn register_named(
        self: &Arc<Self>,
        (dir, name): (Ino, &[u8]),
        is_victim: bool,
        until: Until,
    ) -> Result<NameChange<'_, N>> {
        self.leased.lock().changing.push(dir);
        let change = NameChange(self, dir);
        let named = self.dirs.named(dir, name, is_victim);
        for file in
            self.leased_where(|entry| named.map_or(entry.dir == dir, |ino| ino == Some(entry.file.ino())))
        {
            self.register(&file);
            Box::pin(self.ensure_open(&file, until)).await?;
        }
        Ok(change)
    }

    /// Handles the release of a handle that was opened under a lease. `is_registered` is false if it never was.
    pub(super) fn release_leased(&self, file: &FileHandle, inode: &Inode, is_registered: bool) {
        self.leased.lock().handles.remove(&(file.ino(), file.0.first_id));
        self.release_loose(file.ino(), file.0.first_id);
        if !is_registered {
            let content = inode.lock().content(ChunkIndex(0));
            if let Some((content, leased)) = content.zip(file.0.leased.as_deref()) {
                self.dirs.note_content(file.ino(), &leased.in_kernel, content);
            }
            self.end_private(inode);
        }
    }

    /// Registers the handles that are due. Returns whether any still depends on a lease.
    pub(crate) fn sweep_leased(self: &Arc<Self>) -> bool {
        let now = self.env.now();
        for file in self.leased_where(|entry| now.ms_since(entry.since) >= REGISTER_AFTER_MS) {
            self.register(&file);
        }
        let mut leased = self.leased.lock();
        let done = leased.handles.extract_if(.., |_, entry| !entry.is_unregistered());
        done.for_each(|((ino, id), _)| self.release_loose(ino, id));
        !leased.handles.is_empty()
    }

    /// Returns whether a handle depends on a lease, or is being registered.
    pub(super) fn has_unregistered(&self) -> bool {
        !self.leased_where(Entry::is_unregistered).is_empty()
    }

    /// Returns whether the master must still keep removed files of this directory for a handle.
    pub(crate) fn has_unregistered_in(&self, dir: Ino) -> bool {
        !self.leased_where(|entry| entry.dir == dir && entry.is_unregistered()).is_empty()
    }

    /// Registers all handles, because the master can no longer call back.
    pub(crate) fn register_all(self: &Arc<Self>) {
        self.leased_where(|_| true).iter().for_each(|file| self.register(file));
    }
}
