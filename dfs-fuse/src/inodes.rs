//! Tracks the kernel's view of each inode: its lookup count, the attributes last reported, and its
//! [`CachedFile`]. Also tracks the inodes that this client changed recently.
//!
//! This table describes the kernel's cache, not the state of the filesystem. Every reply with attributes is recorded
//! here before it is sent, so the kernel never knows more than the table.

mod directories;
mod inherit;

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hasher};
use std::time::{Duration, Instant};

use dfs_client::{CachedAttr, LeaseStamp};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, Attr, FileKind};
use dfs_proto::profile::ProfiledMutex;
use dfs_proto::units::Timespec;

use crate::clock;
use crate::page_cache::CachedFile;
use crate::saved::{Record, Saved};

/// An upper bound on the time that the kernel caches attributes: a metadata lease plus a margin.
const KERNEL_TTL_MAX: Duration = Duration::from_secs(60);

/// The minimum time for which a change by this client is remembered.
pub(crate) const CHANGE_RETENTION: Duration = Duration::from_secs(2);

/// The inode table. Its one lock is held only for map operations. No lock but that of the saved records is taken under it.
#[derive(Debug)]
pub(crate) struct Inodes {
    state: ProfiledMutex<State>,
    /// `None` in tests.
    pub(crate) saved: Option<Saved>,
}

#[derive(Debug)]
struct State {
    /// Boxed, because a growing table has capacity for three times its entries and moves them all.
    known: HashMap<Ino, Box<KernelInode>, BuildHasherDefault<LocalityHasher>>,
    /// Inodes changed since `rotated`.
    changed: HashMap<Ino, Change>,
    /// Inodes changed in the preceding [`CHANGE_RETENTION`].
    changed_before: HashMap<Ino, Change>,
    rotated: Instant,
}

/// Keeps each run of eight inode numbers adjacent in the table, and scatters the runs. A listing visits consecutive
/// numbers, and would otherwise miss the CPU cache for each. Users cannot choose the numbers, so the hash needs no key.
#[derive(Default)]
struct LocalityHasher(u64);

impl Hasher for LocalityHasher {
    fn write(&mut self, _: &[u8]) {
        unreachable!("an inode number is one u64");
    }

    fn write_u64(&mut self, ino: u64) {
        // The table takes the bucket from the lowest bits, and distinguishes the entries there by the highest seven.
        let run = (ino >> 3).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32);
        self.0 = (run << 3) ^ (ino & 7) ^ (ino << 61);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// The last change of an inode by this client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Change {
    /// The cluster had the whole change at this time.
    Committed(Instant),
    /// The data or its mtime may still have been in flight.
    Uncommitted,
}

/// A hash of a directory and a name in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct NameHash(u32);

impl NameHash {
    #[allow(clippy::cast_possible_truncation, reason = "any bits of a hash will do")]
    pub(crate) fn of(dir: Ino, name: &[u8]) -> NameHash {
        NameHash(BuildHasherDefault::<DefaultHasher>::new().hash_one((dir, name)) as u32)
    }
}

/// The owner in the kernel's copy of an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Owner {
    #[default]
    Unreported,
    Is(u32),
    /// Replies have named different owners, and a check in the kernel may have used any of them.
    Ambiguous,
}

/// How many further names of one file are remembered. A rename from a forgotten name invalidates both names.
const MAX_LINKS: usize = 64;

#[derive(Debug, Default)]
struct KernelInode {
    lookups: u64,
    /// See [`Inodes::removed`].
    generation: u16,
    /// The name under which the inode was last reported to the kernel.
    name: NameHash,
    /// The other names under which a file with several links has been reported.
    links: Vec<NameHash>,
    /// When the file was last found under a name that another client had given it.
    moved: Option<Instant>,
    owner: Owner,
    /// Created with O_TMPFILE and not linked yet.
    unnamed: bool,
    /// Lets a successor restore `generation` and `unnamed`, unless they have their defaults.
    record: Option<Box<Record>>,
    /// The attributes last reported to the kernel, and when. A write invalidates the version, but not the mode or the owner.
    reported: Option<(Option<AttrVersion>, Instant)>,
    /// Differing attributes were reported in quick succession. Of concurrent replies the kernel keeps the one that it
    /// applies first, and this process cannot tell which that is.
    ambiguous: bool,
    file: CachedFile,
    dir: directories::CachedDir,
    /// The full attributes last reported, for inodes that applications can hold without the cluster's knowledge:
    /// directories, FIFOs, sockets and devices.
    last_attr: Option<Box<Attr>>,
}

/// The fields that distinguish versions of the attributes. Every change of an inode updates its ctime, and the kernel
/// validates its pages by size and mtime.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct AttrVersion {
    size: u64,
    mtime: Timespec,
    ctime: Timespec,
}

impl KernelInode {
    /// Returns whether the kernel has the inode, but not under this name.
    fn lacks_name(&self, name: NameHash) -> bool {
        self.lookups > 0 && ![name, NameHash::default()].contains(&self.name) && !self.links.contains(&name)
    }

    fn was_moved(&self) -> bool {
        self.moved.is_some_and(|at| clock::now().duration_since(at) < CHANGE_RETENTION)
    }

    fn record_reply(&mut self, attr: &Attr) {
        let (now, new) = (clock::now(), AttrVersion::from(attr));
        self.ambiguous |= self.reported.is_some_and(|(old, at)| {
            old.is_some_and(|old| old != new) && now.duration_since(at) < CHANGE_RETENTION
        });
        self.reported = Some((Some(new), now));
        self.file.reported(attr.size);
        let owner = Owner::Is(attr.uid);
        self.owner = if [Owner::Unreported, owner].contains(&self.owner) { owner } else { Owner::Ambiguous };
        if !matches!(attr.kind, FileKind::File | FileKind::Symlink) {
            self.dir.record_reply(self.last_attr.as_deref(), attr);
            self.last_attr = Some(Box::new(*attr));
        }
    }
}

impl From<&Attr> for AttrVersion {
    fn from(attr: &Attr) -> AttrVersion {
        AttrVersion { size: attr.size, mtime: attr.mtime, ctime: attr.ctime }
    }
}

impl Inodes {
    #[cfg(test)]
    pub(crate) fn new() -> Inodes {
        Inodes::saving_in(None)
    }

    pub(crate) fn saving_in(saved: Option<Saved>) -> Inodes {
        let (known, changed, changed_before) = Default::default();
        let state = State { known, changed, changed_before, rotated: clock::now() };
        Inodes { state: ProfiledMutex::new("inodes", state), saved }
    }

    /// Reads or updates an inode's entry. Returns `None` if the kernel does not know the inode.
    fn with_known<T>(&self, ino: Ino, with: impl FnOnce(&mut KernelInode) -> T) -> Option<T> {
        self.state.lock().known.get_mut(&ino).map(|known| with(known))
    }

    /// Records an entry reply, with which the kernel takes a reference and caches `attr`. Returns the inode's generation, and
    /// whether the name may be cached. After another client's rename it may not, so that an identical rename here must look it up.
    pub(crate) fn entry(&self, attr: &Attr, name: NameHash) -> (u64, bool) {
        let mut state = self.state.lock();
        let known = state.known.entry(attr.ino).or_default();
        // Old hard links are found all the time, but they leave the ctime alone.
        let is_same =
            |(version, _): (Option<AttrVersion>, _)| version.is_some_and(|it| it.ctime == attr.ctime);
        let is_dir = attr.kind == FileKind::Dir;
        // A directory counts too: the kernel discards this reply if it was only revalidating another inode's entry.
        if known.lacks_name(name) && (is_dir || attr.nlink == 1 || !known.reported.is_some_and(is_same)) {
            known.moved = Some(clock::now());
        } else if known.lookups == 0 && !known.file.is_open() {
            known.file.size.reaches(attr.size);
        }
        known.lookups += 1;
        let previous = std::mem::replace(&mut known.name, name);
        if attr.nlink <= 1 || is_dir {
            known.links = Vec::new();
        } else if known.lookups > 1 && previous != name {
            known.links.retain(|link| *link != name);
            if known.links.len() == MAX_LINKS {
                known.links.remove(0);
            }
            known.links.push(previous);
        }
        known.record_reply(attr);
        // A directory has only one entry in the kernel, so no old name stays beside the new one.
        (known.generation.into(), is_dir || !known.was_moved())
    }

    /// Records an entry reply whose attributes the kernel discards. Returns the generation, or `None` if the kernel lacks the inode.
    pub(crate) fn reference(&self, ino: Ino) -> Option<u64> {
        let mut state = self.state.lock();
        let known = state.known.get_mut(&ino)?;
        known.lookups += 1;
        Some(known.generation.into())
    }

    /// Records a link that this client has made, before its entry reply.
    pub(crate) fn linked(&self, ino: Ino, name: NameHash) {
        self.with_known(ino, |known| known.links.push(name));
    }

    /// Records that the inode lost a name through this mount.
    ///
    /// The kernel marks a removed directory as dead, and keeps it while a process is in it. If the directory comes back from
    /// the trash meanwhile, only a new generation makes the kernel replace the dead inode.
    pub(crate) fn removed(&self, ino: Ino) {
        if let Some(known) = self.state.lock().known.get_mut(&ino)
            && known.last_attr.as_ref().is_some_and(|attr| attr.kind == FileKind::Dir)
        {
            known.generation = known.generation.wrapping_add(1);
            self.save(ino, known);
        }
    }

    /// Records a rename. Returns false if the kernel may have another inode under the old name.
    pub(crate) fn moved(&self, ino: Ino, from: NameHash, to: NameHash) -> bool {
        let mut state = self.state.lock();
        let Some(known) = state.known.get_mut(&ino) else { return false };
        let previous = std::mem::replace(&mut known.name, to);
        // If another of the file's links has moved, the previous name still leads to the file.
        previous == from
            || known.links.iter_mut().find(|link| **link == from).map(|link| *link = previous).is_some()
    }

    /// Returns the name under which the inode was last reported to the kernel.
    pub(crate) fn name(&self, ino: Ino) -> Option<NameHash> {
        self.state.lock().known.get(&ino).map(|known| known.name)
    }

    /// Returns whether the kernel may still have the inode under a name from which another client has moved it to `name`.
    pub(crate) fn may_have_moved_to(&self, ino: Ino, name: NameHash) -> bool {
        self.state.lock().known.get(&ino).is_some_and(|known| known.lacks_name(name) || known.was_moved())
    }

    /// Returns whether the kernel's ownership checks have certainly used the owner in `attr`.
    pub(crate) fn knows_owner(&self, attr: &Attr) -> bool {
        self.state.lock().known.get(&attr.ino).is_some_and(|known| known.owner == Owner::Is(attr.uid))
    }

    /// Records the reply to a setattr, which the kernel always applies, under the lock that its checks take.
    pub(crate) fn attributes_set(&self, attr: &Attr) {
        if let Some(known) = self.state.lock().known.get_mut(&attr.ino) {
            known.owner = Owner::Unreported;
            known.record_reply(attr);
        }
    }

    /// Records whether the file was created with O_TMPFILE and still has no name.
    pub(crate) fn set_unnamed(&self, ino: Ino, unnamed: bool) {
        if let Some(known) = self.state.lock().known.get_mut(&ino) {
            known.unnamed = unnamed;
            self.save(ino, known);
        }
    }

    pub(crate) fn is_unnamed(&self, ino: Ino) -> bool {
        self.state.lock().known.get(&ino).is_some_and(|known| known.unnamed)
    }

    /// Records attributes before they are sent in a reply.
    pub(crate) fn attributes(&self, attr: &Attr) {
        self.with_known(attr.ino, |known| known.record_reply(attr));
    }

    /// Works like [`Inodes::attributes`] for a getattr, which proves that the kernel has the inode.
    pub(crate) fn attributes_requested(&self, attr: &Attr) {
        self.state.lock().held(attr.ino).record_reply(attr);
    }

    /// Records that the kernel's attributes are about to be invalidated, including replies that it has not applied yet.
    pub(crate) fn attrs_invalidated(&self, ino: Ino) {
        if let Some(known) = self.state.lock().known.get_mut(&ino) {
            (known.reported, known.ambiguous) = (None, false);
            known.file.attrs_invalidated();
        }
    }

    /// Records that open files may have changed while this client had no session. Their reopens get grants before the
    /// kernel's caches are invalidated, and that invalidation makes the kernel discard the reply to a concurrent getattr.
    pub(crate) fn session_opened(&self) {
        let mut state = self.state.lock();
        let open = state.known.values_mut().filter(|known| known.file.is_open());
        open.for_each(|known| known.file.callbacks_missed());
    }

    /// Reads or updates the [`CachedFile`]. Returns the default for an inode that the kernel does not know.
    pub(crate) fn cached_file<T: Default>(&self, ino: Ino, with: impl FnOnce(&mut CachedFile) -> T) -> T {
        self.with_known(ino, |known| with(&mut known.file)).unwrap_or_default()
    }

    /// Returns whether the kernel holds a reference to the inode.
    pub(crate) fn is_known(&self, ino: Ino) -> bool {
        self.state.lock().known.get(&ino).is_some_and(|known| known.lookups > 0)
    }

    /// Returns whether the kernel has a descriptor of the file.
    pub(crate) fn is_open(&self, ino: Ino) -> bool {
        self.state.lock().known.get(&ino).is_some_and(|known| known.file.is_open())
    }

    /// Returns the inodes whose attributes the kernel may have cached.
    pub(crate) fn recently_reported(&self) -> Vec<Ino> {
        let (state, now) = (self.state.lock(), clock::now());
        let is_recent = |known: &KernelInode| {
            known.ambiguous || known.reported.is_some_and(|(_, at)| now.duration_since(at) < KERNEL_TTL_MAX)
        };
        state.known.iter().filter(|(_, known)| is_recent(known)).map(|(ino, _)| *ino).collect()
    }

    /// Releases kernel references (FUSE FORGET).
    pub(crate) fn forget(&self, ino: Ino, lookups: u64) {
        let mut state = self.state.lock();
        if let Some(known) = state.known.get_mut(&ino) {
            known.lookups = known.lookups.saturating_sub(lookups);
            state.drop_if_unused(ino);
        }
    }

    /// Records an open before its reply is sent.
    pub(crate) fn opened(&self, ino: Ino, access: Access) {
        self.state.lock().known.entry(ino).or_default().file.opened(access);
    }

    /// Records that the kernel released a descriptor. See [`CachedFile::released`] for the result.
    pub(crate) fn released(&self, ino: Ino, access: Access) -> bool {
        let mut state = self.state.lock();
        let may_be_mapped = state.known.get_mut(&ino).is_some_and(|known| known.file.released(access));
        state.drop_if_unused(ino);
        may_be_mapped
    }

    /// Returns whether the kernel's cached attributes, if it has any, equal `fresh`. Pass `None` if the current
    /// attributes are unknown.
    pub(crate) fn kernel_attrs_match(&self, ino: Ino, fresh: Option<&Attr>) -> bool {
        let state = self.state.lock();
        let Some(known) = state.known.get(&ino) else { return true };
        let Some((Some(reported), _)) = known.reported else { return !known.ambiguous };
        !known.ambiguous && fresh.is_some_and(|attr| AttrVersion::from(attr) == reported)
    }

    /// Returns the attributes of an inode that has lost its last name but is still open or a working directory.
    pub(crate) fn unlinked_attr(&self, ino: Ino) -> Option<CachedAttr> {
        let last_attr = *self.state.lock().known.get(&ino)?.last_attr.as_deref()?;
        Some(CachedAttr { attr: Attr { nlink: 0, ..last_attr }, told: LeaseStamp::default() })
    }

    /// Records a change by this client, before its reply is sent.
    pub(crate) fn changed(&self, ino: Ino) {
        let mut state = self.state.lock();
        let uncommitted = state.change_of(ino) == Some(Change::Uncommitted);
        state.note(ino, if uncommitted { Change::Uncommitted } else { Change::Committed(clock::now()) });
    }

    /// Records that the cluster has all of this client's writes to the inode.
    pub(crate) fn committed(&self, ino: Ino) {
        self.state.lock().note(ino, Change::Committed(clock::now()));
    }

    /// Records that writes to the inode will be committed at an unknown later time.
    pub(crate) fn uncommitted(&self, ino: Ino) {
        self.state.lock().note(ino, Change::Uncommitted);
    }

    /// Records an uncommitted write that extends the kernel's size to at least `end`. The kernel itself invalidates the attributes that a
    /// write changes.
    pub(crate) fn written(&self, ino: Ino, end: u64) {
        let mut state = self.state.lock();
        state.note(ino, Change::Uncommitted);
        if let Some(known) = state.known.get_mut(&ino) {
            known.reported.iter_mut().for_each(|(version, _)| *version = None);
            known.file.touch(end);
            known.file.size.reaches(end);
        }
    }

    /// Returns whether attributes from a listing may be shown. The listing was requested at `requested`, less than
    /// [`CHANGE_RETENTION`] ago. They may not if this client has changed the inode since, or may hold uncommitted data
    /// for it.
    pub(crate) fn is_listing_valid(&self, ino: Ino, requested: Instant) -> bool {
        let mut state = self.state.lock();
        state.rotate();
        let known = match state.change_of(ino) {
            None => true,
            Some(Change::Committed(at)) => at < requested,
            Some(Change::Uncommitted) => false,
        };
        known && state.known.get(&ino).is_none_or(|known| !known.file.is_open())
    }
}

impl State {
    /// Returns the entry of an inode that the kernel has, although this process may not have looked it up: the root, or a
    /// predecessor's inode. The kernel returns all its references at once, so one stands for them.
    fn held(&mut self, ino: Ino) -> &mut KernelInode {
        let new = || Box::new(KernelInode { lookups: 1, ..KernelInode::default() });
        self.known.entry(ino).or_insert_with(new)
    }

    fn drop_if_unused(&mut self, ino: Ino) {
        if self.known.get(&ino).is_some_and(|known| known.lookups == 0 && !known.file.is_open()) {
            self.known.remove(&ino);
        }
    }

    fn note(&mut self, ino: Ino, change: Change) {
        self.rotate();
        self.changed.insert(ino, change);
    }

    /// Returns the inode's last change, if it is recent.
    fn change_of(&self, ino: Ino) -> Option<Change> {
        self.changed.get(&ino).or_else(|| self.changed_before.get(&ino)).copied()
    }

    /// Expires old changes. Each is kept for one to two times [`CHANGE_RETENTION`].
    fn rotate(&mut self) {
        let age = clock::now().duration_since(self.rotated);
        if age < CHANGE_RETENTION {
            return;
        }
        self.changed_before = std::mem::take(&mut self.changed);
        if age >= 2 * CHANGE_RETENTION {
            self.changed_before.clear();
        }
        self.rotated += age;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: Ino = Ino(7);
    const READ: Access = Access { read: true, write: false };

    fn attr(size: u64) -> Attr {
        let time = Timespec { sec: 1, nsec: 0 };
        Attr {
            mode: 0o644,
            size,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            ..Attr::new(INO, FileKind::File)
        }
    }

    #[test]
    fn inode_is_evicted_after_last_forget_and_release() {
        let inodes = Inodes::new();
        inodes.entry(&attr(1), NameHash::default());
        inodes.entry(&attr(1), NameHash::default());
        inodes.opened(INO, READ);
        inodes.forget(INO, 2);
        assert!(!inodes.kernel_attrs_match(INO, None));
        inodes.released(INO, READ);
        assert!(inodes.kernel_attrs_match(INO, None));
        assert!(inodes.state.lock().known.is_empty());
    }

    #[test]
    fn cached_attrs_are_compared_until_a_write_invalidates_them() {
        let inodes = Inodes::new();
        inodes.entry(&attr(1), NameHash::default());
        assert!(inodes.kernel_attrs_match(INO, Some(&attr(1))));
        assert!(!inodes.kernel_attrs_match(INO, Some(&attr(2))));
        inodes.written(INO, 1);
        assert!(inodes.kernel_attrs_match(INO, Some(&attr(2))));
    }

    #[test]
    fn differing_replies_make_cached_attrs_ambiguous() {
        let inodes = Inodes::new();
        inodes.entry(&attr(1), NameHash::default());
        inodes.attributes(&attr(1));
        assert!(inodes.kernel_attrs_match(INO, Some(&attr(1))));
        inodes.attributes(&attr(2));
        assert!(!inodes.kernel_attrs_match(INO, Some(&attr(2))));
        inodes.written(INO, 1);
        assert!(!inodes.kernel_attrs_match(INO, Some(&attr(2))));
        inodes.attrs_invalidated(INO);
        inodes.attributes(&attr(3));
        assert!(inodes.kernel_attrs_match(INO, Some(&attr(3))));
        inodes.state.lock().known.get_mut(&INO).unwrap().reported.as_mut().unwrap().1 -= CHANGE_RETENTION;
        inodes.attributes(&attr(4));
        assert!(inodes.kernel_attrs_match(INO, Some(&attr(4))));
    }

    #[test]
    fn name_is_suspect_after_a_foreign_rename_but_not_after_a_link() {
        let (inodes, [a, b, c, d]) =
            (Inodes::new(), [b"a", b"b", b"c", b"d"].map(|name| NameHash::of(Ino(1), name)));
        let linked = |sec| Attr { nlink: 3, ctime: Timespec { sec, nsec: 0 }, ..attr(1) };
        assert!(inodes.entry(&linked(1), a).1 && inodes.entry(&linked(1), b).1);
        inodes.linked(INO, c);
        assert!(inodes.entry(&linked(2), c).1);
        assert_eq!([a, b, c, d].map(|name| inodes.may_have_moved_to(INO, name)), [false, false, false, true]);
        assert!(!inodes.entry(&linked(3), d).1 && inodes.may_have_moved_to(INO, d));
    }

    #[test]
    fn local_changes_invalidate_listed_attrs() {
        let inodes = Inodes::new();
        let requested = clock::now();
        assert!(inodes.is_listing_valid(INO, requested));
        inodes.changed(INO);
        assert!(!inodes.is_listing_valid(INO, requested));
        let after = clock::now() + Duration::from_nanos(1);
        assert!(inodes.is_listing_valid(INO, after));
        inodes.written(INO, 1);
        assert!(!inodes.is_listing_valid(INO, after), "the bytes may not be committed");
        inodes.changed(INO);
        assert!(
            !inodes.is_listing_valid(INO, clock::now() + CHANGE_RETENTION),
            "another change does not commit them"
        );
        inodes.committed(INO);
        assert!(inodes.is_listing_valid(INO, clock::now() + CHANGE_RETENTION));
        inodes.written(INO, 1);
        inodes.state.lock().rotated -= CHANGE_RETENTION;
        assert!(!inodes.is_listing_valid(INO, after), "a change is kept at least this long");
        inodes.state.lock().rotated -= CHANGE_RETENTION;
        assert!(inodes.is_listing_valid(INO, requested));
        inodes.opened(INO, READ);
        assert!(!inodes.is_listing_valid(INO, requested));
    }
}
