//! Caches the attributes of directories that this client changed, and which inodes are *bare*: without extended
//! attributes and without setuid or setgid bits.

use std::collections::BTreeMap;

use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{Attr, FileKind};

use crate::cache::Caches;
use crate::lease::{Marks, Told, ToldAttr};
use crate::mutex::lock;
use crate::net::Net;
use crate::rpc::Answer;

/// Most inodes in each of two generations that are remembered to be bare: a listing of so many files costs no question about any
/// of them. Some 10 MiB in all.
const BARE_MAX: usize = 128 << 10;

/// Most directories whose attributes are remembered.
const DIRS_MAX: usize = 16 << 10;

/// Whether there is nothing that a write takes away: an extended attribute, and of a file its setuid and setgid bits.
pub(crate) fn has_nothing_to_lose(attr: &Attr) -> bool {
    const SETUID_SETGID: u16 = 0o6000;
    !attr.xattrs && (attr.kind != FileKind::File || attr.mode & SETUID_SETGID == 0)
}

/// Which inodes are bare, of which [`has_nothing_to_lose`] is true: that is looked at before every write.
#[derive(Debug, Default)]
pub(super) struct AttrCache {
    bare: Marks<Told>,
    /// Directories as they were after a change of our own.
    dirs: BTreeMap<Ino, Dir>,
    /// Changes up to here may be newer than an answer that says less.
    floor: LogIndex,
}

/// A directory's attributes, and the change that they come from.
#[derive(Clone, Copy, Debug)]
struct Dir {
    seen: ToldAttr,
    index: LogIndex,
}

/// An inode is bare, and something else of it is being changed here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bare {
    told: Told,
    last_change: Option<u64>,
}

impl AttrCache {
    pub(super) fn note(&mut self, attr: &Attr, told: Told) {
        if !has_nothing_to_lose(attr) {
            self.bare.remove(attr.ino);
            return;
        }
        self.bare.insert_within(BARE_MAX, attr.ino, told);
    }

    fn forget(&mut self, ino: Ino, seen: LogIndex) {
        self.bare.remove(ino);
        self.dirs.remove(&ino);
        // An answer to an earlier change may be on its way.
        self.floor = self.floor.max(seen);
    }

    fn note_dir(&mut self, attr: Attr, told: Told, index: LogIndex) {
        let old = self.dirs.get(&attr.ino).map_or(self.floor, |dir| dir.index);
        if index <= old {
            return;
        }
        if self.dirs.len() >= DIRS_MAX {
            self.dirs.clear();
        }
        self.dirs.insert(attr.ino, Dir { seen: ToldAttr { attr, told }, index });
    }
}

impl<N: Net> Caches<N> {
    /// Records whether an inode is bare, for as long as `told` holds.
    pub(crate) fn note_attr(&self, attr: &Attr, told: Told) {
        lock(&self.attrs).note(attr, told);
    }

    /// Returns a directory's attributes as of this client's last change, while their lease holds.
    pub(crate) fn dir_attr(&self, ino: Ino) -> Option<ToldAttr> {
        let seen = lock(&self.attrs).dirs.get(&ino)?.seen;
        (!self.trust(ino, seen.told).is_zero()).then_some(seen)
    }

    /// What was promised with the word that the inode is bare, while that holds.
    pub(crate) fn told_bare(&self, ino: Ino) -> Option<Told> {
        let told = {
            let attrs = lock(&self.attrs);
            let dir = attrs.dirs.get(&ino).map(|dir| dir.seen).filter(|dir| !dir.attr.xattrs);
            [attrs.bare.last(ino), dir.map(|dir| dir.told)]
        };
        told.into_iter().flatten().find(|told| !self.trust(ino, *told).is_zero())
    }

    /// Something else of the inode is about to be changed here. `told`: of [`Caches::told_bare`].
    pub(crate) fn stays_bare(&self, ino: Ino, told: Option<Told>) -> Option<Bare> {
        told.map(|told| Bare { told, last_change: lock(&self.leases).last_change(ino) })
    }

    /// [`Caches::changed_attrs`], but that the inode is bare is as true as before: programs that copy files
    /// change one thing after the other, and ask for these in between.
    pub(crate) fn changed_but_bare(&self, ino: Ino, bare: Option<Bare>) {
        // Another change of ours may have given it one.
        let bare = bare.filter(|bare| lock(&self.leases).last_change(ino) == bare.last_change);
        self.changed_attrs(ino);
        if let Some(bare) = bare {
            let told = lock(&self.leases).change(ino, bare.told, self.env.now());
            lock(&self.attrs).bare.insert_within(BARE_MAX, ino, told);
        }
    }

    /// Caches the directory attributes in the reply to a name change. Returns their lease, if there are any. The change ends the
    /// leases from before it.
    pub(crate) fn note_dirs<T>(&self, answer: &Answer<T>) -> Option<Told> {
        let dirs = answer.dirs.as_ref()?;
        let now = self.env.now();
        let mut lease = answer.told;
        for attr in dirs {
            lease = lock(&self.leases).change(attr.ino, answer.told, now);
            lock(&self.attrs).note_dir(*attr, lease, answer.index);
        }
        Some(lease)
    }

    /// We have changed the inode: what is remembered of its attributes is old, and what was asked for before.
    pub(crate) fn changed_attrs(&self, ino: Ino) {
        lock(&self.leases).change(ino, Told::default(), self.env.now());
        self.forget_attrs(ino);
    }

    /// Drops the cached attributes of an inode.
    pub(super) fn forget_attrs(&self, ino: Ino) {
        lock(&self.attrs).forget(ino, self.session.log_seen().0);
        if let Some(inode) = self.inodes.get(ino) {
            inode.lock().attrs.invalidate();
        }
    }

    /// Returns the lease of a new inode and its name, from the leases of the reply and of [`Caches::note_dirs`]. The reply may have
    /// waited for one client while another found the inode and changed it.
    pub(crate) fn told_of_new(&self, attr: Attr, told: Told, dirs_told: Option<Told>) -> ToldAttr {
        let is_changed = lock(&self.leases).is_called_back(attr.ino, told);
        ToldAttr { attr, told: if is_changed { Told::default() } else { dirs_told.unwrap_or(told) } }
    }
}
