//! The cached entries of leased directories.
//!
//! The master sends no callback for a client's own changes, so each of them is applied here or makes its part unknown. A reply is
//! merged only where nothing has changed since its request.
//!
//! Invariant: a node exists only while the table of its directory has a name for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use dfs_proto::ids::{ContentId, Ino};
use dfs_proto::meta::{
    Attr, Child, ChunkPlace, Cover, DIR_LEASES_MAX, DirView, FileKind, Name, READDIR_MAX, XattrSummary,
};
use dfs_proto::units::Micros;

use crate::permission::{Summary, summary_of};

/// The names that the tables may always hold, about 64 MiB. See [`Tables::extra_names`].
const BASE_NAMES: usize = 128 << 10;
/// The memory of one name with its inode.
pub(crate) const NAME_BYTES: u64 = 500;
/// A table with this many names takes no more from a mere listing. Lookups and changes can make it *large*.
const LISTED_MAX: usize = 20 << 10;
/// The interval between two searches for idle tables.
const SWEEP_MS: u64 = 1000;
/// The recent summaries with which a new one can share its memory.
const RECENT_SUMMARIES: usize = 8;
/// The most inodes whose changes are tracked for the requests in flight. Beyond that, their replies are not merged.
const MARKS_MAX: usize = 16 << 10;
/// How long after its last use a table may still have a file that is open without the master's knowledge.
const OPEN_UNREGISTERED: Duration = Duration::from_secs(3);

/// What is known of one name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Slot {
    /// The cookie is 0 until a listing has shown the entry.
    Present {
        ino: Ino,
        kind: FileKind,
        cookie: u64,
    },
    Absent,
    /// A request changed it at this tick of [`Tables::clock`].
    Unknown(u64),
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) names: BTreeMap<Name, Slot>,
    /// A name that is not in `names` does not exist.
    pub(super) is_complete: bool,
    /// The cookie that the current pass over the directory has reached, and the tick at which it began.
    pub(super) pass: (u64, u64),
    pub(super) parent: Ino,
    pub(super) attr: Option<Attr>,
    /// Counts only if `attr` says that the directory has extended attributes.
    pub(super) xattrs: Option<Summary>,
    /// The lookups that needed a request.
    pub(super) misses: u32,
    /// The opens of its files that were not prefetched, and the last name that was.
    pub(super) cold_opens: (u32, Name),
    pub(super) used: Micros,
    /// When the last reply was merged.
    pub(super) filled: Micros,
}

/// An inode that its directory's lease covers.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) dir: Ino,
    pub(super) attr: Attr,
    /// As in [`Table::xattrs`].
    pub(super) xattrs: Option<Summary>,
    /// Otherwise this client has written the file since, and its size and times are unknown.
    pub(super) is_current: bool,
    pub(super) has_stable_data: bool,
    /// The tick at which no other client cached the attributes, or 0. That stays true under a grant from before.
    pub(super) exclusive_at: u64,
    pub(super) first: Option<Box<ChunkPlace>>,
    /// The content ID of the first chunk. Counts only with stable data.
    pub(super) content: Option<ContentId>,
    /// Whether the kernel's pages of the file are from the time of this node.
    pub(super) in_kernel: Option<Arc<AtomicBool>>,
}

/// The requests in flight that change one inode.
#[derive(Debug, Default)]
struct Busy {
    count: usize,
    has_overlapped: bool,
}

#[derive(Debug, Default)]
pub(super) struct Tables {
    pub(super) dirs: BTreeMap<Ino, Table>,
    pub(super) nodes: BTreeMap<Ino, Node>,
    names: usize,
    large: BTreeSet<Ino>,
    /// The names that tables in use may add to [`BASE_NAMES`]. Large tables together may hold only as many.
    pub(super) extra_names: usize,
    next_sweep: Micros,
    recent: VecDeque<Summary>,
    /// The last use of any table that was dropped.
    dropped_used: Micros,
    /// Counts changes and requests.
    clock: u64,
    /// The requests in flight whose replies will be merged.
    fetches: usize,
    /// The tick of each inode's last change during those requests.
    marks: BTreeMap<Ino, u64>,
    /// Every inode counts as changed at this tick.
    floor: u64,
    busy: BTreeMap<Ino, Busy>,
}

impl Table {
    pub(super) fn is_large(&self) -> bool {
        self.names.len() > LISTED_MAX + READDIR_MAX as usize
    }

    pub(super) fn slot(&self, name: &Name) -> Slot {
        let unlisted = if self.is_complete { Slot::Absent } else { Slot::Unknown(0) };
        self.names.get(name).copied().unwrap_or(unlisted)
    }
}

impl Tables {
    pub(super) fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(super) fn begin_fetch(&mut self) -> u64 {
        self.fetches += 1;
        self.tick()
    }

    pub(super) fn end_fetch(&mut self) {
        self.fetches -= 1;
        if self.fetches == 0 {
            self.marks.clear();
        }
    }

    /// Keeps the replies in flight from overwriting what is known of the inode.
    pub(super) fn mark(&mut self, ino: Ino) {
        let now = self.tick();
        if self.marks.len() >= MARKS_MAX {
            (self.marks, self.floor) = (BTreeMap::new(), now);
        } else if self.fetches > 0 {
            self.marks.insert(ino, now);
        }
    }

    /// Returns whether the inode may have changed since a fetch began.
    pub(super) fn has_changed(&self, ino: Ino, since: u64) -> bool {
        self.floor > since || self.marks.get(&ino).is_some_and(|mark| *mark > since) || self.is_busy(ino)
    }

    pub(super) fn is_busy(&self, ino: Ino) -> bool {
        self.busy.contains_key(&ino)
    }

    pub(super) fn begin_request(&mut self, ino: Ino) {
        let busy = self.busy.entry(ino).or_default();
        busy.count += 1;
        busy.has_overlapped |= busy.count > 1;
    }

    /// Ends a request that changes the inode. Returns whether it was the only one all along.
    pub(super) fn end_request(&mut self, ino: Ino) -> bool {
        self.mark(ino);
        let Some(busy) = self.busy.get_mut(&ino) else { return false };
        busy.count -= 1;
        busy.count == 0 && self.busy.remove(&ino).is_some_and(|busy| !busy.has_overlapped)
    }

    /// Records that the inode's size and times are unknown.
    pub(super) fn outdate(&mut self, ino: Ino) {
        self.mark(ino);
        if let Some(node) = self.nodes.get_mut(&ino) {
            (node.is_current, node.has_stable_data) = (false, false);
        }
        if let Some(table) = self.dirs.get_mut(&ino) {
            table.attr = None;
        }
    }

    /// Records that all attributes of the inode are unknown.
    pub(super) fn forget(&mut self, ino: Ino) {
        self.outdate(ino);
        self.nodes.remove(&ino);
        self.dirs.entry(ino).and_modify(|table| table.xattrs = None);
    }

    /// Records that a request changes a name, and with it the directory and the inode that has the name.
    pub(super) fn forget_name(&mut self, dir: Ino, name: &Name) {
        self.outdate(dir);
        if let Some(Slot::Present { ino, .. }) = self.dirs.get(&dir).map(|table| table.slot(name)) {
            self.forget(ino);
        }
        self.set(dir, name, Slot::Unknown(self.clock));
    }

    /// Replaces a name's slot, and drops the node of the inode that had the name.
    pub(super) fn set(&mut self, dir: Ino, name: &Name, slot: Slot) {
        let Some(table) = self.dirs.get_mut(&dir) else { return };
        let before = table.names.len();
        let old = if slot == Slot::Absent && table.is_complete {
            table.names.remove(name)
        } else {
            table.names.insert(name.clone(), slot)
        };
        self.names = self.names + table.names.len() - before;
        if table.is_large() {
            self.large.insert(dir);
        }
        if let Some(Slot::Present { ino: old, .. }) = old
            && !matches!(slot, Slot::Present { ino, .. } if ino == old)
        {
            self.nodes.remove(&old);
        }
    }

    pub(super) fn drop_table(&mut self, dir: Ino) {
        self.mark(dir);
        let Some(table) = self.dirs.remove(&dir) else { return };
        self.names -= table.names.len();
        self.large.remove(&dir);
        self.dropped_used = self.dropped_used.max(table.used);
        for slot in table.names.values() {
            if let Slot::Present { ino, .. } = slot {
                self.nodes.remove(ino);
            }
        }
    }

    pub(super) fn clear(&mut self) {
        self.dropped_used = self.dirs.values().map(|table| table.used).fold(self.dropped_used, Micros::max);
        (self.dirs, self.nodes, self.names) = (BTreeMap::new(), BTreeMap::new(), 0);
        self.large.clear();
        self.floor = self.tick();
    }

    /// Drops the least recently used tables while they are too many or too large.
    pub(super) fn trim(&mut self) {
        while self.names > BASE_NAMES + self.extra_names || self.dirs.len() > DIR_LEASES_MAX {
            let by_use = self.by_use();
            by_use.iter().take(by_use.len().div_ceil(4)).for_each(|(_, dir)| self.drop_table(*dir));
        }
    }

    /// Returns each table's last use, the oldest first.
    fn by_use(&self) -> Vec<(Micros, Ino)> {
        let mut by_use: Vec<_> =
            self.dirs.iter().map(|(dir, table)| (table.used.max(table.filled), *dir)).collect();
        by_use.sort_unstable();
        by_use
    }

    fn large_names(&self) -> usize {
        self.large.iter().filter_map(|dir| self.dirs.get(dir)).map(|table| table.names.len()).sum()
    }

    /// Returns whether lookups and changes may add further entries to the directory's table.
    pub(super) fn may_grow(&self, dir: Ino) -> bool {
        self.dirs.get(&dir).is_none_or(|table| table.names.len() < LISTED_MAX)
            || self.large_names() < self.extra_names
    }

    /// Drops tables that were not used for `idle_ms`: the large ones, and others down to [`BASE_NAMES`].
    pub(super) fn drop_idle(&mut self, now: Micros, idle_ms: u64) {
        if now < self.next_sweep || (self.large.is_empty() && self.names <= BASE_NAMES) {
            return;
        }
        self.next_sweep = now.plus_ms(SWEEP_MS);
        for (_, dir) in self.by_use().into_iter().take_while(|(used, _)| now.ms_since(*used) >= idle_ms) {
            if self.names > BASE_NAMES || self.large.contains(&dir) {
                self.drop_table(dir);
            }
        }
    }

    /// Returns a shared copy of the summary.
    pub(super) fn share(&mut self, summary: &XattrSummary) -> Summary {
        if let Some(same) = self.recent.iter().find(|recent| ***recent == *summary) {
            return Arc::clone(same);
        }
        let shared = Arc::new(summary.clone());
        self.recent.truncate(RECENT_SUMMARIES - 1);
        self.recent.push_front(Arc::clone(&shared));
        shared
    }

    /// Returns whether everything that was served from the directory's table has expired.
    pub(super) fn is_unused(&self, dir: Ino, now: Micros, life: Duration) -> bool {
        let used = self.dirs.get(&dir).map_or(Micros(0), |table| table.used).max(self.dropped_used);
        used == Micros(0) || Duration::from_micros(now.0.saturating_sub(used.0)) > life.max(OPEN_UNREGISTERED)
    }

    /// Merges the reply to a fetch that began at `since`, looked up `name` and listed from `cookie`. `is_needed`: the entries serve
    /// lookups or changes, and not just one listing.
    pub(super) fn merge(
        &mut self,
        view: &DirView,
        (name, cookie): (Option<&Name>, u64),
        since: u64,
        is_needed: bool,
    ) {
        let dir = view.attr.ino;
        if self.has_changed(dir, since) {
            return;
        }
        let summaries: Vec<Summary> = view.summaries.iter().map(|summary| self.share(summary)).collect();
        let summary = |position: Option<u16>| summaries.get(usize::from(position?)).cloned();
        let table = self.dirs.entry(dir).or_default();
        (table.attr, table.xattrs, table.parent) = (Some(view.attr), summary(view.summary), view.parent);
        table.misses += u32::from(name.is_some());
        if table.names.len() < LISTED_MAX || (is_needed && (table.is_complete || self.may_grow(dir))) {
            for child in &view.children {
                self.merge_child(dir, child, summary(child.summary), since);
            }
            self.advance(view, cookie, since);
        }
        match (name, &view.found) {
            (_, Some(child)) => self.merge_child(dir, child, summary(child.summary), since),
            (Some(name), None) => self.set(dir, name, Slot::Absent),
            (None, None) => {}
        }
        self.trim();
    }

    /// Continues the pass over a directory. One that reaches the end has seen every name that has not changed during it.
    fn advance(&mut self, view: &DirView, cookie: u64, since: u64) {
        let Some(table) = self.dirs.get_mut(&view.attr.ino) else { return };
        if view.children.is_empty() && !view.end {
            return;
        }
        if cookie == 0 && (table.is_complete || table.pass.0 == 0) {
            table.pass = (0, since);
        }
        if cookie > table.pass.0 {
            return;
        }
        table.pass.0 = view.children.last().map_or(cookie, |child| child.entry.cookie).max(table.pass.0);
        if view.end {
            let (before, began) = (table.names.len(), table.pass.1);
            table.names.retain(|_, slot| match slot {
                Slot::Present { .. } => true,
                Slot::Absent => false,
                Slot::Unknown(changed) => *changed > began,
            });
            table.is_complete = true;
            self.names -= before - table.names.len();
        }
    }

    fn merge_child(
        &mut self,
        dir: Ino,
        Child { entry, cover, first, .. }: &Child,
        xattrs: Option<Summary>,
        since: u64,
    ) {
        let (ino, kind) = (entry.ino, entry.kind);
        let cookie = match self.dirs.get(&dir).map(|table| table.slot(&entry.name)) {
            Some(Slot::Present { cookie, .. }) if entry.cookie == 0 => cookie,
            Some(_) | None => entry.cookie,
        };
        self.set(dir, &entry.name, Slot::Present { ino, kind, cookie });
        if self.has_changed(ino, since) {
            return;
        }
        let old = self.nodes.remove(&ino).filter(|old| old.has_stable_data);
        let Some(attr) = entry.attr.filter(|_| cover.has(Cover::ATTRIBUTES)) else { return };
        let (old_first, old_content, in_kernel) =
            old.map_or((None, None, None), |old| (old.first, old.content, old.in_kernel));
        let node = Node {
            dir,
            attr,
            xattrs,
            is_current: true,
            has_stable_data: cover.has(Cover::DATA),
            exclusive_at: if cover.has(Cover::EXCLUSIVE) { since } else { 0 },
            first: first.clone().map(Box::new).or(old_first),
            content: first.as_ref().map_or(old_content, |first| first.content),
            in_kernel,
        };
        self.nodes.insert(ino, node);
    }

    /// Returns an inode's extended attributes, if they are known.
    pub(super) fn summary(&self, ino: Ino) -> Option<Summary> {
        let of_dir =
            self.dirs.get(&ino).and_then(|table| summary_of(table.attr.as_ref()?, table.xattrs.as_ref()));
        of_dir.or_else(|| self.nodes.get(&ino).and_then(|node| summary_of(&node.attr, node.xattrs.as_ref())))
    }

    /// Returns an inode's attributes, with the directory whose lease covers them.
    pub(super) fn attr(&self, ino: Ino) -> Option<(Attr, Ino)> {
        let of_dir = self.dirs.get(&ino).and_then(|table| Some((table.attr?, ino)));
        of_dir
            .or_else(|| self.nodes.get(&ino).filter(|node| node.is_current).map(|node| (node.attr, node.dir)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PER_DIR: usize = 1024;

    #[test]
    fn names_beyond_the_base_need_extra_memory_and_recent_use() {
        let mut tables = Tables { extra_names: 4 * PER_DIR, ..Tables::default() };
        let add_dir = |tables: &mut Tables, dir: u64| {
            tables.dirs.insert(Ino(dir), Table { used: Micros(dir * 1_000), ..Table::default() });
            (0..PER_DIR)
                .for_each(|name| tables.set(Ino(dir), &Name::from(&name.to_le_bytes()[..]), Slot::Absent));
            tables.trim();
        };
        (1..=132).for_each(|dir| add_dir(&mut tables, dir));
        assert_eq!(tables.names, BASE_NAMES + 4 * PER_DIR);
        tables.drop_idle(Micros(12_000), 10);
        assert_eq!((tables.dirs.len(), tables.dirs.keys().next()), (130, Some(&Ino(3))));
        tables.drop_idle(Micros(9_000_000), 10);
        assert_eq!(tables.names, BASE_NAMES);
        (133..=137).for_each(|dir| add_dir(&mut tables, dir));
        assert!(tables.names < BASE_NAMES && tables.dirs.contains_key(&Ino(137)));
    }
}
