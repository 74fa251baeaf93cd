//! Answers lookups, listings, stats and opens from the tables, and fills them from the master's replies.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use dfs_proto::ids::{ContentId, Ino};
use dfs_proto::meta::{ChunkPlace, DirEntry, DirView, LEASED_FILE_MAX, LeaseDir, Listing, Name, READDIR_MAX};
use dfs_proto::units::Micros;

use super::tables::{Node, Slot, Table, Tables};
use super::{Dirs, State, is_plain_name};
use crate::config::Caller;
use crate::lease::{CachedAttr, Found, LeaseStamp};
use crate::net::Net;
use crate::permission::{READ, SEARCH, Summary, surely_permits};

/// The entries that come with a directory's first, second and later lookups. A path to one file then costs no listing.
const WITH_LOOKUP: [u32; 3] = [0, 32, 256];
/// The tables take locations from listings for this long after an open.
const LOCATIONS_FOR_MS: u64 = 1000;
/// From this many cold opens in a directory on, each prefetches a few small siblings. That bounds the data that is fetched in vain.
const SIBLINGS_AFTER: u32 = 16;
const SIBLINGS_PER_OPEN: usize = 4;
const SIBLING_BYTES: u64 = 64 << 10;
/// In a larger directory, a prefetched file would expire before its turn.
const SIBLINGS_MAX: usize = 2048;

/// A request in flight whose reply is merged into the tables.
pub(crate) struct Fetch<N: Net> {
    dirs: Arc<Dirs<N>>,
    pub(super) since: u64,
}

/// A file that may be opened without a request.
#[derive(Debug)]
pub(crate) struct LeasedFile {
    pub(crate) attr: CachedAttr,
    pub(crate) dir: Ino,
    pub(crate) first: Option<Box<ChunkPlace>>,
    /// The content ID of the first chunk.
    pub(crate) content: Option<ContentId>,
    /// Whether the kernel's pages of the file are valid.
    pub(crate) in_kernel: Arc<AtomicBool>,
}

impl<N: Net> Drop for Fetch<N> {
    fn drop(&mut self) {
        self.dirs.state.lock().tables.end_fetch();
    }
}

impl<N: Net> Fetch<N> {
    /// Merges the reply to a request that looked up `name` and listed from `cookie`.
    pub(crate) fn merge(&self, view: &DirView, (name, cookie): (Option<&Name>, u64), sent: Micros) {
        let Some(renewal) = view.renewal else { return };
        self.dirs.renewed(renewal, sent);
        let (mut state, dir) = (self.dirs.state.lock(), view.attr.ino);
        // `ls -l` asks for the ACL of each entry that it has listed.
        let is_needed = name.is_some()
            || view.children.iter().any(|child| child.summary.is_some())
            || state.grants.is_wanted(dir);
        state.tables.merge(view, (name, cookie), self.since, is_needed);
        state.tables.dirs.entry(dir).and_modify(|table| table.filled = sent);
        if !state.is_opening(sent) {
            // Only the content IDs were wanted, and a location would double its node's memory.
            for child in view.children.iter().filter(|child| child.first.is_some()) {
                state.tables.nodes.entry(child.entry.ino).and_modify(|node| node.first = None);
            }
        }
    }

    /// Returns whether the reply may lack a queued change of the inode.
    pub(crate) fn may_lack_change(&self, ino: Ino) -> bool {
        let state = self.dirs.state.lock();
        state.queue.last_change(ino).is_some() || state.tables.has_changed(ino, self.since)
    }
}

impl<N: Net> Dirs<N> {
    pub(crate) fn begin_fetch(self: &Arc<Self>) -> Arc<Fetch<N>> {
        Arc::new(Fetch { dirs: Arc::clone(self), since: self.state.lock().tables.begin_fetch() })
    }

    /// Builds the request for a lookup of `name`, or without one for a listing from `cookie`.
    pub(crate) fn request(&self, dir: Ino, name: Option<Name>, cookie: u64) -> LeaseDir {
        let state = self.state.lock();
        let (cookie, max) = match (&name, state.tables.dirs.get(&dir)) {
            (None, _) => (cookie, READDIR_MAX),
            (Some(_), Some(table)) if !table.is_complete && state.tables.may_grow(dir) => {
                (table.pass.0, WITH_LOOKUP[(table.misses as usize).min(WITH_LOOKUP.len() - 1)])
            }
            (Some(_), _) => (0, 0),
        };
        // Without a file's content ID, even a hit in the data cache needs a request.
        let with_locations = self.env.data_cache.get().is_some() || state.is_opening(self.env.now());
        LeaseDir { dir, name, creds: Default::default(), cookie, max, with_locations }
    }

    /// Returns the lease of an answer from the table of `dir`, unless little is left of the last renewal.
    pub(super) fn lease(&self, state: &mut State, dir: Ino) -> Option<LeaseStamp> {
        let (now, mut leases) = (self.env.now(), self.leases.lock());
        if state.is_expiring(now, leases.life().as_micros() / 4) {
            return None;
        }
        state.tables.dirs.get_mut(&dir)?.used = now;
        state.used = now;
        Some(leases.stamp_until(state.renewed_until))
    }

    /// Returns whether a call in this directory needs a renewal and no other request.
    pub(crate) fn needs_renewal(&self, dir: Ino) -> bool {
        self.lock().is_some_and(|state| {
            let quarter = self.leases.lock().life().as_micros() / 4;
            state.tables.dirs.contains_key(&dir) && state.is_expiring(self.env.now(), quarter)
        })
    }

    /// Returns whether to renew in the background: the tables were used since the last renewal, or `are_needed`.
    pub(crate) fn is_renewal_due(&self, are_needed: bool) -> bool {
        self.lock().is_some_and(|state| {
            let life = self.leases.lock().life().as_micros();
            let is_used = u128::from(state.used.0) + life > u128::from(state.renewed_until.0);
            (is_used || are_needed)
                && !state.tables.dirs.is_empty()
                && state.is_expiring(self.env.now(), life * 2 / 3)
        })
    }

    /// Looks up a name. Without a `caller`, only a kernel's permission check counts.
    pub(crate) fn find(&self, dir: Ino, name: &[u8], caller: Option<Caller>) -> Option<Found> {
        let mut state = self.lock().filter(|_| is_plain_name(name))?;
        let table = state.tables.dirs.get(&dir)?;
        let may_search =
            |(attr, caller)| surely_permits(&attr, table.xattrs.as_ref(), self.env.mapped(caller), SEARCH);
        if !self.env.is_kernel_checked() && !table.attr.zip(caller).is_some_and(may_search) {
            return None;
        }
        match table.slot(&Name::from(name)) {
            Slot::Unknown(_) => None,
            Slot::Absent => self.lease(&mut state, dir).map(Found::Nothing),
            Slot::Present { ino, .. } => {
                let (attr, covered_by) = state.tables.attr(ino)?;
                self.lease(&mut state, covered_by)?;
                Some(Found::Inode(CachedAttr { attr, told: self.lease(&mut state, dir)? }))
            }
        }
    }

    pub(crate) fn attr(&self, ino: Ino) -> Option<CachedAttr> {
        let mut state = self.lock()?;
        let (attr, covered_by) = state.tables.attr(ino)?;
        Some(CachedAttr { attr, told: self.lease(&mut state, covered_by)? })
    }

    /// Works like [`Dirs::attr`], but the size and times may lack this client's writes. Also returns the extended
    /// attributes, if they are known.
    pub(crate) fn permissions(&self, ino: Ino) -> Option<(CachedAttr, Option<Summary>)> {
        let mut state = self.lock()?;
        let of_node = || state.tables.nodes.get(&ino).map(|node| (node.attr, node.dir));
        let (attr, covered_by) = state.tables.attr(ino).or_else(of_node)?;
        let attr = CachedAttr { attr, told: self.lease(&mut state, covered_by)? };
        // A directory's own table and its parent's have separate leases, but one renewal.
        Some((attr, state.tables.summary(ino)))
    }

    /// Lists the entries after `cookie`, if all of them and their attributes are known.
    pub(crate) fn list(&self, dir: Ino, cookie: u64) -> Option<(Listing, LeaseStamp)> {
        let mut state = self.lock()?;
        // Each page costs a pass over the table.
        let table = state.tables.dirs.get(&dir).filter(|table| table.is_complete && !table.is_large())?;
        let mut after = Vec::new();
        for (name, slot) in &table.names {
            match *slot {
                Slot::Present { cookie: 0, .. } | Slot::Unknown(_) => return None,
                Slot::Present { ino, cookie: at, .. } if at > cookie => after.push((at, name, ino)),
                Slot::Present { .. } | Slot::Absent => {}
            }
        }
        after.sort_unstable_by_key(|(at, ..)| *at);
        let end = after.len() <= READDIR_MAX as usize;
        let (mut entries, mut covering) = (Vec::new(), Vec::new());
        for (cookie, name, ino) in after.into_iter().take(READDIR_MAX as usize) {
            let (attr, covered_by) = state.tables.attr(ino)?;
            covering.extend(Some(covered_by).filter(|other| *other != dir));
            entries.push(DirEntry { name: name.clone(), ino, kind: attr.kind, cookie, attr: Some(attr) });
        }
        let listing = Listing { parent: table.parent, entries, end };
        covering.into_iter().try_for_each(|other| self.lease(&mut state, other).map(drop))?;
        Some((listing, self.lease(&mut state, dir)?))
    }

    /// Returns a file that the caller may read, and whose data no other client can change without a callback.
    pub(crate) fn open(&self, ino: Ino, caller: Caller) -> Option<LeasedFile> {
        let mut state = self.lock()?;
        state.opened = self.env.now();
        let is_readable = |Node { attr, xattrs, .. }: &Node| {
            attr.size <= LEASED_FILE_MAX
                && (self.env.is_kernel_checked() || surely_permits(attr, xattrs.as_ref(), caller, READ))
        };
        let dir = state.tables.nodes.get(&ino).filter(|node| node.has_stable_data && is_readable(node))?.dir;
        let told = self.lease(&mut state, dir)?;
        let node = state.tables.nodes.get_mut(&ino)?;
        let in_kernel = Arc::clone(node.in_kernel.get_or_insert_default());
        let content = node.content.filter(|_| self.env.data_cache.get().is_some());
        // The data cache serves later opens, and the location would double the node's memory.
        let first = if content.is_some() { node.first.take() } else { node.first.clone() };
        Some(LeasedFile { attr: CachedAttr { attr: node.attr, told }, dir, first, content, in_kernel })
    }

    /// Keeps the content ID that an open has learned, if the file is unchanged since [`Dirs::open`] returned `in_kernel`.
    pub(crate) fn note_content(&self, ino: Ino, in_kernel: &Arc<AtomicBool>, content: ContentId) {
        let Some(mut state) = self.lock() else { return };
        let is_same =
            |node: &&mut Node| node.in_kernel.as_ref().is_some_and(|own| Arc::ptr_eq(own, in_kernel));
        if let Some(node) = state.tables.nodes.get_mut(&ino).filter(is_same) {
            node.content = Some(content);
        }
    }

    /// Counts an open that was not prefetched. Returns a few unread siblings of the file, once an application seems to read most of
    /// the directory in an order of its own.
    pub(crate) fn unread_siblings(&self, ino: Ino) -> Vec<Ino> {
        let Some(mut state) = self.lock() else { return Vec::new() };
        let Tables { dirs, nodes, .. } = &mut state.tables;
        let is_unread =
            |node: &&Node| node.has_stable_data && node.in_kernel.is_none() && node.first.is_some();
        let table = nodes.get(&ino).filter(is_unread).and_then(|node| dirs.get_mut(&node.dir));
        let Some(Table { names, cold_opens: (count, last), .. }) = table.filter(|table| table.is_complete)
        else {
            return Vec::new();
        };
        *count = count.saturating_add(1);
        if *count < SIBLINGS_AFTER || names.len() > SIBLINGS_MAX {
            return Vec::new();
        }
        let after = last.clone();
        let unread = |(name, slot): (&Name, &Slot)| {
            let Slot::Present { ino: other, .. } = *slot else { return None };
            *last = name.clone();
            let node = nodes.get(&other).filter(is_unread)?;
            (other != ino && node.attr.size <= SIBLING_BYTES).then_some(other)
        };
        let following = names.range((Bound::Excluded(after), Bound::Unbounded));
        following.filter_map(unread).take(SIBLINGS_PER_OPEN).collect()
    }

    /// Returns the inode that has a name, or `None` if that is unknown. With `is_victim`, it can no longer be opened locally.
    pub(crate) fn named(&self, dir: Ino, name: &[u8], is_victim: bool) -> Option<Option<Ino>> {
        let mut state = self.lock()?;
        match state.tables.dirs.get(&dir)?.slot(&Name::from(name)) {
            Slot::Unknown(_) => None,
            Slot::Absent => Some(None),
            Slot::Present { ino, .. } => {
                if let Some(node) = state.tables.nodes.get_mut(&ino).filter(|_| is_victim) {
                    node.has_stable_data = false;
                }
                Some(Some(ino))
            }
        }
    }
}

impl State {
    fn is_opening(&self, at: Micros) -> bool {
        self.opened != Micros(0) && at.ms_since(self.opened) < LOCATIONS_FOR_MS
    }

    fn is_expiring(&self, now: Micros, within_us: u128) -> bool {
        u128::from(self.renewed_until.0.saturating_sub(now.0)) <= within_us
    }
}
