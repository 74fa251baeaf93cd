//! Completes changes locally: applies each to the tables as the master will, and queues it.
//!
//! Only a change that the master is certain to allow is queued. Every function returns `None`, and changes nothing, for any
//! other. Its caller then sends a request, which also finds the right error.

use dfs_proto::ids::{ChunkId, Ino, SizeEpoch};
use dfs_proto::meta::{
    Attr, Change, Creds, FileKind, GrantTerms, Name, QUEUED_TARGET_MAX, QueuedChange, Removed, RenameMode,
    Renamed, SetTime,
};
use dfs_proto::note::{FileNote, NotedGoals};
use dfs_proto::planted;
use dfs_proto::protect::{RemoveName, SNAPSHOTS_DIR};
use dfs_proto::units::{BLOCK_SIZE, NAME_MAX, Timespec};

use super::grants::Held;
use super::queue::{Entry, Ticket, Verdict};
use super::tables::{Node, Slot, Table};
use super::{Dirs, State};
use crate::config::{Caller, SetAttrs};
use crate::lease::ToldAttr;
use crate::net::Net;
use crate::permission::{SEARCH, SPECIAL, WRITE, surely_permits};

const SETGID: u16 = 0o2000;
const STICKY: u16 = 0o1000;

/// A file, directory or symlink to create.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewEntry<'a> {
    pub(crate) parent: Ino,
    pub(crate) name: &'a [u8],
    pub(crate) kind: FileKind,
    /// With the umask applied.
    pub(crate) mode: u16,
    pub(crate) target: Option<&'a [u8]>,
    pub(crate) caller: Caller,
}

/// The commit of a file's writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueuedSize {
    pub(crate) ino: Ino,
    pub(crate) epoch: SizeEpoch,
    pub(crate) size: Option<u64>,
    pub(crate) sets_mtime: bool,
    /// The data is still in flight, so the commit waits for [`Dirs::decide`].
    pub(crate) awaits_data: bool,
    /// The chunk and digest of a pending size that precedes the commit.
    pub(crate) pending: Option<(ChunkId, u128)>,
}

/// Returns whether an entry can have this name, and the name has no other meaning.
pub(crate) fn is_plain_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b".." | SNAPSHOTS_DIR)
        && name.len() <= NAME_MAX
        && !name.iter().any(|byte| b"/\0".contains(byte))
}

/// Returns the back-reference of a new entry from that of its directory.
fn note_in(dir: Option<&FileNote>, name: &[u8]) -> Option<FileNote> {
    let dir = dir?;
    let separator = if dir.path.is_empty() { &b""[..] } else { b"/" };
    let note = FileNote::new(&[&dir.path[..], separator, name].concat(), 0, SizeEpoch(0), dir.chunk_size);
    Some(FileNote { goals: NotedGoals { file: dir.goals.file, dir: dir.goals.file }, ..note })
}

/// Returns whether the master is certain to allow the change, and to change no other attribute but the ctime.
fn surely_sets(attr: &Attr, set: &SetAttrs, caller: Caller) -> bool {
    let is_valid = |time: Option<SetTime>| !matches!(time, Some(SetTime::At(at)) if at.nsec >= 1_000_000_000);
    let may_own = |id: Option<u32>, allowed: [u32; 2]| {
        id.is_none_or(|id| id != u32::MAX && (caller.uid == 0 || allowed.contains(&id)))
    };
    (caller.uid == 0 || caller.uid == attr.uid)
        && *set != SetAttrs::default()
        && set.size.is_none()
        && !attr.xattrs
        && (attr.kind == FileKind::Dir || attr.mode & SPECIAL == 0)
        && set.mode.is_none_or(|mode| mode & !0o777 == 0 && attr.kind != FileKind::Symlink)
        && may_own(set.uid, [attr.uid; 2])
        && may_own(set.gid, [attr.gid, caller.gid])
        && is_valid(set.atime)
        && is_valid(set.mtime)
}

/// The time and the mapped caller of a change.
#[derive(Clone, Copy)]
struct Stamp {
    at: Timespec,
    by: Caller,
}

impl State {
    /// Returns the node of an inode other than a directory, if the grant on its directory lets this client change it.
    fn exclusive(&self, ino: Ino) -> Option<&Node> {
        let node = self
            .tables
            .nodes
            .get(&ino)
            .filter(|node| node.attr.kind != FileKind::Dir && !node.attr.xattrs)?;
        (node.exclusive_at >= self.grants.held.get(&node.dir)?.since).then_some(node)
    }

    fn terms(&self, dir: Ino) -> Option<&GrantTerms> {
        self.grants.held.get(&dir).map(|held| &held.terms)
    }

    fn slot(&self, dir: Ino, name: &Name) -> Option<Slot> {
        Some(self.tables.dirs.get(&dir)?.slot(name)).filter(|_| is_plain_name(name))
    }

    /// Applies `change` to a granted directory's attributes. Its parent's copy is outdated from now on.
    fn update_dir(&mut self, dir: Ino, change: impl FnOnce(&mut Attr)) {
        self.tables.nodes.remove(&dir);
        if let Some(attr) = self.tables.dirs.get_mut(&dir).and_then(|table| table.attr.as_mut()) {
            change(attr);
        }
    }

    /// Changes a name, and its directory's times and link count.
    fn set_name(&mut self, (dir, name): (Ino, &Name), slot: Slot, subdirs: i32, at: Timespec) {
        self.tables.set(dir, name, slot);
        self.update_dir(dir, |attr| {
            (attr.mtime, attr.ctime, attr.nlink) = (at, at, attr.nlink.saturating_add_signed(subdirs))
        });
    }
}

impl<N: Net> Dirs<N> {
    /// Returns the attributes of a directory in which changes may be queued.
    pub(super) fn granted(&self, state: &mut State, dir: Ino) -> Option<Attr> {
        state.grants.held.get(&dir)?;
        let attr = state.tables.dirs.get(&dir)?.attr?;
        self.lease(state, dir).map(|_| attr)
    }

    /// Returns the attributes of a granted directory whose names the caller may change.
    fn writable(&self, state: &mut State, dir: Ino, by: Caller) -> Option<Attr> {
        // Extended attributes include ACLs and flags.
        let attr = self.granted(state, dir).filter(|attr| !attr.xattrs && attr.mode & STICKY == 0)?;
        (self.env.is_kernel_checked() || surely_permits(&attr, by, WRITE | SEARCH)).then_some(attr)
    }

    fn stamp(&self, state: &mut State, caller: Caller) -> Option<Stamp> {
        let now = self.env.now();
        let at = state
            .wall
            .stamp(now)
            .filter(|_| state.queue.admits(now) && !state.queue.has_unreported_loss())?;
        Some(Stamp { at, by: self.env.mapped(caller) })
    }

    /// Builds the entry for a change, and ends the leases from before it.
    fn entry(
        &self,
        state: &mut State,
        change: Change,
        Stamp { at, by }: Stamp,
        dirs: Vec<Ino>,
        inos: Vec<Ino>,
    ) -> Entry {
        let (now, mut leases) = (self.env.now(), self.leases.lock());
        let changes_names =
            matches!(change, Change::Create { .. } | Change::Remove { .. } | Change::Rename { .. });
        for ino in inos.iter().chain(dirs.iter().filter(|_| changes_names)) {
            leases.change(*ino, Default::default(), now);
        }
        for dir in &dirs {
            state.grants.held.entry(*dir).and_modify(|held| held.used = now);
        }
        let groups = (changes_names && self.env.is_kernel_checked()).then(|| vec![Creds::KERNEL_CHECKED]);
        let change = QueuedChange { change, at, creds: Creds { uid: by.uid, gid: by.gid, groups } };
        Entry { change, dirs, inos, is_visible: true, queued: now, verdict: Some(Verdict::Written) }
    }

    fn enqueue(
        &self,
        state: &mut State,
        change: Change,
        stamp: Stamp,
        dirs: Vec<Ino>,
        inos: Vec<Ino>,
    ) -> Ticket {
        let entry = self.entry(state, change, stamp, dirs, inos);
        self.push(state, entry)
    }

    /// Returns the directory whose grant a change of this inode needs, and whether that is its parent.
    pub(crate) fn dir_of(&self, ino: Ino) -> Option<(Ino, bool)> {
        let state = self.lock()?;
        let parent = state
            .tables
            .nodes
            .get(&ino)
            .filter(|node| node.attr.kind != FileKind::Dir)
            .map(|node| (node.dir, true));
        parent.or(state.tables.dirs.contains_key(&ino).then_some((ino, false)))
    }

    /// Returns the class of the staged inode with which the entry could be created now.
    pub(crate) fn class_for(&self, new: &NewEntry<'_>) -> Option<(u32, u8)> {
        self.check_create(&mut self.state.lock(), new).map(|(_, terms)| terms.class)
    }

    fn check_create(&self, state: &mut State, new: &NewEntry<'_>) -> Option<(Attr, GrantTerms)> {
        let dir = self.writable(state, new.parent, self.env.mapped(new.caller))?;
        let terms = state.terms(new.parent).filter(|terms| terms.may_grow)?;
        let is_allowed = state.slot(new.parent, &Name::from(new.name))? == Slot::Absent
            && new.mode & !0o777 == 0
            && (new.kind != FileKind::Dir || terms.depth_left > 0)
            && new
                .target
                .is_none_or(|target| (1..=QUEUED_TARGET_MAX).contains(&target.len()) && !target.contains(&0));
        is_allowed.then(|| (dir, terms.clone()))
    }

    /// Creates an entry under the number of an inode that was staged in `incarnation`. Returns its attributes and back-reference.
    pub(crate) fn create(
        &self,
        new: &NewEntry<'_>,
        (ino, class, incarnation): (Ino, (u32, u8), u64),
    ) -> Option<(ToldAttr, Option<FileNote>)> {
        let state = &mut *self.state.lock();
        let (dir, terms) = self.check_create(state, new)?;
        let is_usable = terms.class == class && self.session.incarnation() == incarnation;
        let stamp @ Stamp { at, by } = self.stamp(state, new.caller).filter(|_| is_usable)?;
        let NewEntry { parent, kind, mode, .. } = *new;
        let (name, target, is_dir) =
            (Name::from(new.name), new.target.map(Name::from), kind == FileKind::Dir);
        let inherits_group = dir.mode & SETGID != 0;
        let mut attr = Attr {
            mode,
            uid: by.uid,
            gid: if inherits_group { dir.gid } else { by.gid },
            size: new.target.map_or(0, |target| target.len() as u64),
            atime: at,
            mtime: at,
            ctime: at,
            btime: at,
            ..Attr::new(ino, kind)
        };
        state.set_name((parent, &name), Slot::Present { ino, kind, cookie: 0 }, is_dir.into(), at);
        let change = Change::Create { ino, parent, name, kind, mode, target };
        self.enqueue(state, change, stamp, vec![parent], vec![ino]);
        let (since, note) = (state.tables.tick(), note_in(terms.note.as_ref(), new.name));
        if is_dir {
            // All directories have the same size.
            attr =
                Attr { mode: mode | dir.mode & SETGID, nlink: 2, size: dir.size, blocks: dir.blocks, ..attr };
            state
                .tables
                .dirs
                .insert(ino, Table { is_complete: true, parent, attr: Some(attr), ..Table::default() });
            let terms = GrantTerms {
                depth_left: terms.depth_left - 1,
                is_removable: true,
                note: note.clone(),
                ..terms
            };
            self.hold(state, ino, Held { terms, since, used: self.env.now(), has_led: false });
            self.lease(state, ino);
        } else {
            let has_stable_data = kind == FileKind::File;
            let node = Node {
                dir: parent,
                attr,
                is_current: true,
                has_stable_data,
                exclusive_at: since,
                first: None,
                in_kernel: None,
            };
            state.tables.nodes.insert(ino, node);
        }
        let told = self.lease(state, parent).unwrap_or_default();
        state.tables.trim();
        Some((ToldAttr { attr, told }, note))
    }

    /// Removes the name of `victim`. `is_open` says whether this client has it open.
    pub(crate) fn remove<const IS_DIR: bool>(
        &self,
        request: &RemoveName<IS_DIR>,
        (victim, is_open): (Ino, bool),
        caller: Caller,
    ) -> Option<Removed> {
        let state = &mut *self.state.lock();
        let RemoveName { parent, name, remover, has_listed, open, .. } = request.clone();
        let stamp = self.stamp(state, caller)?;
        self.writable(state, parent, stamp.by)?;
        matches!(state.slot(parent, &name)?, Slot::Present { ino, .. } if ino == victim).then_some(())?;
        if IS_DIR {
            self.granted(state, victim).filter(|attr| !attr.xattrs)?;
            state.terms(victim).filter(|terms| terms.is_removable)?;
            state.tables.dirs.get(&victim).filter(|table| table.is_complete && table.names.is_empty())?;
            state.grants.end(victim);
            state.grants.last_rmdir = Some(self.env.now());
            state.tables.drop_table(victim);
        } else {
            // An open file keeps counting against quotas, which the master may have to check.
            state
                .exclusive(victim)
                .filter(|_| !is_open || state.terms(parent).is_some_and(|terms| terms.may_grow))?;
        }
        state.set_name((parent, &name), Slot::Absent, -i32::from(IS_DIR), stamp.at);
        let change = Change::Remove { parent, name, is_dir: IS_DIR, remover, has_listed, open };
        self.enqueue(state, change, stamp, vec![parent], vec![victim]);
        Some(Removed { ino: victim, nlink: 0 })
    }

    /// Renames anything but a directory. `victim` is the inode under the new name, with whether this client has it open.
    pub(crate) fn rename(
        &self,
        (parent, name): (Ino, &[u8]),
        (new_parent, new_name): (Ino, &[u8]),
        mode: RenameMode,
        victim: Option<(Ino, bool)>,
        caller: Caller,
    ) -> Option<(Renamed, Ticket)> {
        let state = &mut *self.state.lock();
        let (name, new_name) = (Name::from(name), Name::from(new_name));
        let stamp = self.stamp(state, caller)?;
        self.writable(state, parent, stamp.by).and(self.writable(state, new_parent, stamp.by))?;
        let (from, to) = (state.terms(parent)?, state.terms(new_parent)?);
        let may_grow = from.may_grow && to.may_grow;
        let Slot::Present { ino, kind, .. } = state.slot(parent, &name)? else { return None };
        let is_free = match (state.slot(new_parent, &new_name)?, victim, mode) {
            (Slot::Absent, None, RenameMode::Replace | RenameMode::NoReplace) => true,
            (Slot::Present { ino: old, .. }, Some((victim, is_open)), RenameMode::Replace) => {
                old == victim && old != ino && state.exclusive(old).is_some() && (may_grow || !is_open)
            }
            _ => false,
        };
        let may_move = parent == new_parent || (may_grow && from.class.0 == to.class.0);
        state.exclusive(ino).filter(|_| is_free && may_move)?;
        let node = state.tables.nodes.remove(&ino)?;
        state.set_name((parent, &name), Slot::Absent, 0, stamp.at);
        state.set_name((new_parent, &new_name), Slot::Present { ino, kind, cookie: 0 }, 0, stamp.at);
        let (attr, exclusive_at) = (Attr { ctime: stamp.at, ..node.attr }, state.tables.tick());
        state.tables.nodes.insert(ino, Node { dir: new_parent, attr, exclusive_at, ..node });
        let replaced = victim.map(|(ino, _)| Removed { ino, nlink: 0 });
        let inos = [ino].into_iter().chain(replaced.map(|old| old.ino)).collect();
        let change = Change::Rename { parent, name, new_parent, new_name, mode };
        Some((Renamed { ino, replaced }, self.enqueue(state, change, stamp, vec![parent, new_parent], inos)))
    }

    /// Changes attributes other than the size, and returns the new ones.
    pub(crate) fn setattr(&self, ino: Ino, set: &SetAttrs, caller: Caller) -> Option<Attr> {
        let state = &mut *self.lock()?;
        let of_file = state.exclusive(ino).filter(|node| node.is_current).map(|node| (node.dir, node.attr));
        let dir = of_file.map_or(ino, |(dir, _)| dir);
        let of_dir = self.granted(state, dir)?;
        let (old, stamp) = (of_file.map_or(of_dir, |(_, attr)| attr), self.stamp(state, caller)?);
        let time = |time| if let SetTime::At(at) = time { at } else { stamp.at };
        let (SetAttrs { mode, uid, gid, .. }, atime, mtime) =
            (*set, set.atime.map(time), set.mtime.map(time));
        let attr = Attr {
            mode: mode.unwrap_or(old.mode),
            uid: uid.unwrap_or(old.uid),
            gid: gid.unwrap_or(old.gid),
            atime: atime.unwrap_or(old.atime),
            mtime: mtime.unwrap_or(old.mtime),
            ctime: stamp.at,
            ..old
        };
        let keeps_owner = (attr.uid, attr.gid) == (old.uid, old.gid);
        state
            .terms(dir)
            .filter(|terms| (keeps_owner || terms.may_grow) && surely_sets(&old, set, stamp.by))?;
        match state.tables.nodes.get_mut(&ino).filter(|_| dir != ino) {
            // An explicit mtime can replace the commit of writes, which may have moved the chunk.
            Some(node) => (node.attr, node.first) = (attr, None),
            None => state.update_dir(dir, |own| *own = attr),
        }
        self.enqueue(
            state,
            Change::Setattr { ino, mode, uid, gid, atime, mtime },
            stamp,
            vec![dir],
            vec![ino],
        );
        Some(attr)
    }

    /// Commits a file's writes. Returns the change for which a close must wait, and the commit.
    pub(crate) fn commit(&self, commit: QueuedSize) -> Option<(Ticket, Ticket)> {
        let QueuedSize { ino, epoch, size, sets_mtime, awaits_data, pending } = commit;
        let state = &mut *self.lock()?;
        let (dir, old) =
            state.exclusive(ino).filter(|node| node.is_current).map(|node| (node.dir, node.attr))?;
        self.granted(state, dir)?;
        let stamp = self.stamp(state, Caller::default())?;
        // The master decides how a write treats an mtime in the future.
        state.terms(dir).filter(|terms| {
            terms.may_grow && old.size_epoch == epoch && (!sets_mtime || stamp.at > old.mtime)
        })?;
        let blocks = |size: u64| size.next_multiple_of(BLOCK_SIZE.into()) / 512;
        let node = state.tables.nodes.get_mut(&ino)?;
        node.attr.size = old.size.max(size.unwrap_or(0));
        (node.attr.blocks, node.first) = (blocks(node.attr.size), None);
        if sets_mtime {
            (node.attr.mtime, node.attr.ctime) = (stamp.at, stamp.at);
        }
        // Only the master knows which chunks of a larger or sparse file exist.
        if old.blocks != blocks(old.size) || self.session.facts().chunk_size.chunks_for(node.attr.size) > 1 {
            state.tables.outdate(ino);
        }
        let change =
            |size_at_least, sets_mtime| Change::Commit { ino, size_epoch: epoch, size_at_least, sets_mtime };
        let expected = pending.zip(size).map(|((chunk, digest), size)| {
            if sets_mtime {
                self.enqueue(state, change(None, true), stamp, vec![dir], vec![ino]);
            }
            let digest =
                [digest >> 64, digest].map(|half| u64::try_from(half & u128::from(u64::MAX)).unwrap_or(0));
            self.enqueue(state, Change::Expect { ino, chunk, size, digest }, stamp, vec![dir], vec![ino])
        });
        let mut entry =
            self.entry(state, change(size, sets_mtime && expected.is_none()), stamp, vec![dir], vec![ino]);
        entry.is_visible = expected.is_none();
        entry.verdict.take_if(|_| awaits_data && !planted!(SizeBeforeData));
        let committed = self.push(state, entry);
        Some((expected.unwrap_or(committed), committed))
    }
}
