//! Caches the attributes of directories that this client changed, and which inodes are *bare*: without extended
//! attributes and without setuid or setgid bits. For other inodes, it caches a summary of their extended attributes.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{Attr, FileKind, Getattr};

use crate::cache::Caches;
use crate::deadline::Until;
use crate::inode::State;
use crate::lease::{CachedAttr, LeaseStamp, Marks};
use crate::net::Net;
use crate::permission::{Summary, is_setid, no_xattrs, summary_of};
use crate::rpc::{Refused, Reply, Rpc, Scope};

/// The most bare inodes in each of two generations, about 10 MiB in all. A listing of this many files needs no request
/// for any of them.
const BARE_MAX: usize = 128 << 10;

/// The most summaries in each of two generations. Those of leased directories are in their tables instead.
const SUMMARIES_MAX: usize = 2048;

/// The most directories with cached attributes.
const DIRS_MAX: usize = 16 << 10;

/// Returns whether the inode has nothing that a write could clear: no extended attribute and, for a file, no setuid or
/// setgid bit.
pub(crate) fn has_nothing_to_lose(attr: &Attr) -> bool {
    !attr.xattrs && !is_setid(attr)
}

/// What is known of an inode's privileges and extended attributes.
#[derive(Clone, Debug)]
pub(crate) struct KnownXattrs {
    pub(crate) summary: Summary,
    /// See [`is_setid`].
    pub(crate) is_setid: bool,
}

/// The cached directory attributes, and the inodes for which [`has_nothing_to_lose`] holds. That is checked before
/// every write.
#[derive(Debug, Default)]
pub(super) struct AttrCache {
    bare: Marks<LeaseStamp>,
    summaries: Marks<(KnownXattrs, LeaseStamp)>,
    /// The attributes of directories after a change by this client, with the log index of that change.
    dirs: BTreeMap<Ino, (CachedAttr, LogIndex)>,
    /// Replies up to this index may predate an invalidation, and are not cached.
    floor: LogIndex,
}

/// The lease of a bare inode, saved during a local change of another attribute.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bare {
    told: LeaseStamp,
    last_change: Option<u64>,
}

impl AttrCache {
    pub(super) fn note(&mut self, attr: &Attr, told: LeaseStamp) {
        if has_nothing_to_lose(attr) {
            self.bare.insert_within(BARE_MAX, attr.ino, told);
        } else {
            self.bare.remove(attr.ino);
        }
    }

    fn invalidate(&mut self, ino: Ino, seen: LogIndex) {
        self.bare.remove(ino);
        self.summaries.remove(ino);
        self.dirs.remove(&ino);
        // The master may still hold the reply to an earlier change.
        self.floor = self.floor.max(seen);
    }

    fn note_dir(&mut self, attr: Attr, told: LeaseStamp, index: LogIndex) {
        let old = self.dirs.get(&attr.ino).map_or(self.floor, |(_, index)| *index);
        if index <= old {
            return;
        }
        if self.dirs.len() >= DIRS_MAX {
            self.dirs.clear();
        }
        self.dirs.insert(attr.ino, (CachedAttr { attr, told }, index));
    }
}

impl<N: Net> Caches<N> {
    /// Fetches an inode's attributes, and passes them to `adopt` if it is in the table. Returns them with this client's buffered writes.
    pub(crate) async fn fetch_attr(
        self: &Arc<Self>,
        rpc: &Rpc<N>,
        (ino, scope): (Ino, Scope),
        until: Until,
        adopt: fn(&mut State, &Reply<Attr>),
    ) -> Result<CachedAttr, Refused> {
        let cache = Arc::clone(self);
        let step = move |mut reply: Reply<Attr>| {
            if cache.dirs.last_change(ino).is_some() {
                // The reply lacks a queued change.
                reply.told = LeaseStamp::default();
            }
            let Reply { body: attr, told, .. } = reply;
            cache.note_attr(&attr, told);
            if attr.kind == FileKind::Dir {
                cache.leases.lock().note_dir_lease(ino, told, cache.env.now());
            }
            let shown = cache.inodes.get(ino).map(|inode| {
                let mut state = inode.lock();
                adopt(&mut state, &reply);
                state.show(attr)
            });
            CachedAttr { attr: shown.unwrap_or(attr), told }
        };
        rpc.apply(&Getattr { ino }, scope, until, step).await
    }

    /// Records whether an inode is bare, for as long as `told` holds.
    pub(crate) fn note_attr(&self, attr: &Attr, told: LeaseStamp) {
        self.attrs.lock().note(attr, told);
    }

    /// Returns a directory's attributes as of this client's last change, while their lease holds.
    pub(crate) fn dir_attr(&self, ino: Ino) -> Option<CachedAttr> {
        let (seen, _) = *self.attrs.lock().dirs.get(&ino)?;
        (!self.trust(ino, seen.told).is_zero()).then_some(seen)
    }

    /// Returns the lease under which the inode is known to be bare, while it is valid.
    pub(crate) fn bare_lease(&self, ino: Ino) -> Option<LeaseStamp> {
        let told = {
            let attrs = self.attrs.lock();
            let dir = attrs.dirs.get(&ino).map(|(dir, _)| dir).filter(|dir| !dir.attr.xattrs);
            [attrs.bare.last(ino), dir.map(|dir| dir.told)]
        };
        let is_bare = |attr: &CachedAttr| has_nothing_to_lose(attr);
        let leased = || Some(self.dirs.permissions(ino)?.0).filter(is_bare).map(|attr| attr.told);
        told.into_iter().flatten().find(|told| !self.trust(ino, *told).is_zero()).or_else(leased)
    }

    /// Returns an inode's extended attributes, while a lease covers them.
    pub(crate) fn known_xattrs(&self, ino: Ino) -> Option<KnownXattrs> {
        if self.bare_lease(ino).is_some() {
            return Some(KnownXattrs { summary: no_xattrs(), is_setid: false });
        }
        let busy = self.leases.lock().permissions(ino, self.env.now());
        if let Some(summary) = busy.and_then(|dir| summary_of(&dir.attr, dir.summary.as_ref())) {
            return Some(KnownXattrs { summary, is_setid: false });
        }
        let cached = self.attrs.lock().summaries.last(ino);
        cached.filter(|(_, told)| !self.trust(ino, *told).is_zero()).map(|(known, _)| known).or_else(|| {
            let (attr, summary) = self.dirs.permissions(ino)?;
            Some(KnownXattrs { summary: summary?, is_setid: is_setid(&attr) })
        })
    }

    /// Caches a summary that is no older than these attributes, for as long as their lease holds.
    pub(crate) fn note_summary(&self, attr: &CachedAttr, summary: Summary) {
        let known = KnownXattrs { summary, is_setid: is_setid(attr) };
        self.attrs.lock().summaries.insert_within(SUMMARIES_MAX, attr.ino, (known, attr.told));
    }

    /// Saves the lease from [`Caches::bare_lease`] before a local change that leaves the inode bare.
    pub(crate) fn stays_bare(&self, ino: Ino, told: Option<LeaseStamp>) -> Option<Bare> {
        told.map(|told| Bare { told, last_change: self.leases.lock().last_change(ino) })
    }

    /// Works like [`Caches::changed_attrs`], but keeps the inode cached as bare. Copy tools change one attribute after
    /// another, and query the extended attributes in between.
    pub(crate) fn changed_but_bare(&self, ino: Ino, bare: Option<Bare>) {
        // Another local change may have added an extended attribute or a special bit.
        let bare = bare.filter(|bare| self.leases.lock().last_change(ino) == bare.last_change);
        self.changed_attrs(ino);
        if let Some(bare) = bare {
            let told = self.leases.lock().change(ino, bare.told, self.env.now());
            self.attrs.lock().bare.insert_within(BARE_MAX, ino, told);
        }
    }

    /// Caches the directory attributes in the reply to a name change. Returns their lease, if there are any. The change ends the
    /// leases from before it.
    pub(crate) fn note_dirs<T>(&self, reply: &Reply<T>) -> Option<LeaseStamp> {
        let dirs = reply.dirs.as_ref()?;
        let now = self.env.now();
        let mut lease = reply.told;
        for attr in dirs {
            lease = self.leases.lock().change_names(attr.ino, reply.told, now);
            self.attrs.lock().note_dir(*attr, lease, reply.index);
        }
        Some(lease)
    }

    /// Records a local change of the inode. Invalidates its cached attributes and the replies to earlier requests.
    pub(crate) fn changed_attrs(&self, ino: Ino) {
        self.leases.lock().change(ino, LeaseStamp::default(), self.env.now());
        self.invalidate_attrs(ino);
    }

    /// Records that this client has moved the inode, or has removed one of its names.
    pub(crate) fn changed_name_of(&self, ino: Ino) {
        self.dirs.drop_table(ino);
        self.changed_attrs(ino);
    }

    /// Drops the cached attributes of an inode.
    pub(crate) fn invalidate_attrs(&self, ino: Ino) {
        self.attrs.lock().invalidate(ino, self.session.log_seen().0);
        if let Some(inode) = self.inodes.get(ino) {
            inode.lock().attrs.drop_cached();
        }
    }

    /// Returns the lease of a new inode and its name, from the leases of the reply and of [`Caches::note_dirs`]. The reply may have
    /// waited for one client while another, or another task of this one, found the inode and changed it.
    pub(crate) fn lease_of_new(
        &self,
        attr: Attr,
        told: LeaseStamp,
        dirs_lease: Option<LeaseStamp>,
    ) -> CachedAttr {
        let is_changed = self.leases.lock().is_changed_since(attr.ino, told);
        // Without the directory's lease, the reply's stamp covers the inode but not its name.
        let told = dirs_lease.filter(|lease| !lease.has_no_lease()).unwrap_or(told);
        CachedAttr { attr, told: if is_changed { LeaseStamp::default() } else { told } }
    }
}
