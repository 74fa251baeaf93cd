//! Completes changes locally: applies each to the tables as the master will, and queues it.
//!
//! Only a change that the master is certain to allow is queued. Every function returns `None`, and changes nothing, for any
//! other. Its caller then sends a request, which also finds the right error.

use dfs_proto::actor::Actor;
use dfs_proto::ids::{ChunkId, Ino, SizeEpoch};
use dfs_proto::meta::{
    Attr, Change, Creds, FileKind, GrantTerms, Name, NewMode, QUEUED_TARGET_MAX, QueuedChange, QuotaClass,
    Removed, RenameMode, Renamed, XattrSummary,
};
use dfs_proto::note::{FileNote, NotedGoals};
use dfs_proto::permission::{Inherited, Protection};
use dfs_proto::planted;
use dfs_proto::protect::{RemoveName, SNAPSHOTS_DIR};
use dfs_proto::units::{BLOCK_SIZE, NAME_MAX, Timespec};

use super::grants::Held;
use super::queue::{Entry, Ticket, Verdict};
use super::tables::{Node, Slot, Table};
use super::{Dirs, State};
use crate::config::Caller;
use crate::lease::CachedAttr;
use crate::net::Net;
use crate::permission::{SEARCH, Summary, WRITE, surely_permits, user_of};

/// What a staged inode can become.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Purpose {
    /// See [`GrantTerms::class`].
    pub(crate) class: (u32, u8),
    pub(crate) quotas: QuotaClass,
    /// The owner and the group of the new inode.
    pub(crate) owners: (u32, u32),
    pub(crate) is_file: bool,
}

/// A file, directory or symlink to create.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewEntry<'a> {
    pub(crate) parent: Ino,
    pub(crate) name: &'a [u8],
    pub(crate) kind: FileKind,
    pub(crate) mode: NewMode,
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

fn may_remove(dir: &Attr, victim: &Attr, by: Caller) -> bool {
    !user_of(by).is_stopped_by_sticky(dir.into(), victim.into())
}

/// The time and the mapped caller of a change.
#[derive(Clone, Copy)]
pub(super) struct Stamp {
    pub(super) at: Timespec,
    pub(super) by: Caller,
}

impl State {
    /// Returns the node of an inode other than a directory, if the grant on its directory lets this client change it.
    pub(super) fn exclusive(&self, ino: Ino) -> Option<&Node> {
        let node = self.tables.nodes.get(&ino).filter(|node| node.attr.kind != FileKind::Dir)?;
        let is_changeable = !node.attr.xattrs || node.xattrs.as_ref().is_some_and(|it| !it.is_protected());
        (is_changeable && node.exclusive_at >= self.grants.held.get(&node.dir)?.since).then_some(node)
    }

    pub(super) fn terms(&self, dir: Ino) -> Option<&GrantTerms> {
        self.grants.held.get(&dir).map(|held| &held.terms)
    }

    fn slot(&self, dir: Ino, name: &Name) -> Option<Slot> {
        is_plain_name(name).then_some(self.tables.dirs.get(&dir)?.slot(name))
    }

    /// Applies `change` to a granted directory's attributes. Its parent's copy is outdated from now on.
    pub(super) fn update_dir(&mut self, dir: Ino, change: impl FnOnce(&mut Attr)) {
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
    /// Returns the attributes of a granted directory, if they and its extended attributes are known.
    pub(super) fn granted(&self, state: &mut State, dir: Ino) -> Option<(Attr, Summary)> {
        state.grants.held.get(&dir)?;
        let known = state.tables.dirs.get(&dir)?.attr.zip(state.tables.summary(dir))?;
        self.lease(state, dir).map(|_| known)
    }

    /// Works like [`Dirs::granted`], if no inode flag forbids changes.
    pub(super) fn changeable(&self, state: &mut State, dir: Ino) -> Option<(Attr, Summary)> {
        self.granted(state, dir).filter(|(_, xattrs)| !xattrs.is_protected())
    }

    /// Works like [`Dirs::granted`], if the caller may change the directory's names.
    fn writable(&self, state: &mut State, dir: Ino, by: Caller) -> Option<(Attr, Summary)> {
        self.changeable(state, dir).filter(|(attr, xattrs)| {
            self.env.is_kernel_checked() || surely_permits(attr, Some(xattrs), by, WRITE | SEARCH)
        })
    }

    pub(super) fn stamp(&self, state: &mut State, caller: Caller) -> Option<Stamp> {
        let now = self.env.now();
        let at = state.wall.stamp(now).filter(|_| state.queue.admits(now) && !state.queue.fails_change)?;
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
        let is_checked = changes_names || matches!(change, Change::Setattr { .. });
        let groups = (is_checked && self.env.is_kernel_checked()).then(|| vec![Creds::KERNEL_CHECKED]);
        let change = QueuedChange { change, at, creds: Creds { uid: by.uid, gid: by.gid, groups } };
        let (actor, verdict) = (Actor::current(), Some(Verdict::Written));
        Entry { change, dirs, inos, is_visible: true, queued: now, actor, verdict }
    }

    pub(super) fn enqueue(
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
        let node = state.tables.nodes.get(&ino).filter(|node| node.attr.kind != FileKind::Dir);
        node.map(|node| (node.dir, true)).or(state.tables.dirs.contains_key(&ino).then_some((ino, false)))
    }

    /// Returns the purpose of the staged inode with which the entry could be created now.
    pub(crate) fn purpose_of(&self, new: &NewEntry<'_>) -> Option<Purpose> {
        self.check_create(&mut self.state.lock(), new).map(|(purpose, ..)| purpose)
    }

    /// Returns the purpose of a creation that may be queued, with the attributes of its directory.
    fn check_create(&self, state: &mut State, new: &NewEntry<'_>) -> Option<(Purpose, Attr, Summary)> {
        let by = self.env.mapped(new.caller);
        let (dir, xattrs) = self.writable(state, new.parent, by)?;
        let terms = state.terms(new.parent).filter(|terms| terms.has_space())?;
        let is_valid =
            |target: &[u8]| (1..=QUEUED_TARGET_MAX).contains(&target.len()) && !target.contains(&0);
        let is_allowed = state.slot(new.parent, &Name::from(new.name))? == Slot::Absent
            && new.mode.unmasked() & !0o777 == 0
            && (new.kind != FileKind::Dir || terms.depth_left > 0)
            && new.target.is_none_or(is_valid);
        let purpose = Purpose {
            class: terms.class,
            quotas: terms.quotas.class,
            owners: (by.uid, Protection::from(&dir).group_of_new(by.gid)),
            is_file: new.kind == FileKind::File,
        };
        is_allowed.then_some((purpose, dir, xattrs))
    }

    /// Creates an entry under the number of an inode that was staged in `incarnation`. Returns its attributes and back-reference.
    pub(crate) fn create(
        &self,
        new: &NewEntry<'_>,
        (ino, staged_for, incarnation): (Ino, Purpose, u64),
    ) -> Option<(CachedAttr, Option<FileNote>)> {
        let state = &mut *self.state.lock();
        let (purpose, dir, of_dir) = self.check_create(state, new)?;
        let is_usable = purpose == staged_for && self.session.incarnation() == incarnation;
        let stamp @ Stamp { at, by } = self.stamp(state, new.caller).filter(|_| is_usable)?;
        let (NewEntry { parent, kind, .. }, terms) = (*new, state.terms(new.parent)?.clone());
        let (name, target, is_dir) =
            (Name::from(new.name), new.target.map(Name::from), kind == FileKind::Dir);
        let Inherited { gid, mode, access, default } =
            Protection::from(&dir).pass_on(of_dir.default_acl(), by.gid, kind, new.mode);
        let (access, default) = (access.map(Name::from), default.map(Name::from));
        let acls = XattrSummary { access, default, ..Default::default() };
        let xattrs = (acls.acl_bytes() > 0).then(|| state.tables.share(&acls));
        let mut attr = Attr {
            mode,
            uid: by.uid,
            gid,
            size: new.target.map_or(0, |target| target.len() as u64),
            atime: at,
            mtime: at,
            ctime: at,
            btime: at,
            xattrs: xattrs.is_some(),
            ..Attr::new(ino, kind)
        };
        let mode = if of_dir.default.is_some() { new.mode.unmasked() } else { new.mode.masked() };
        state.set_name((parent, &name), Slot::Present { ino, kind, cookie: 0 }, is_dir.into(), at);
        let change = Change::Create { ino, parent, name, kind, mode, target };
        self.enqueue(state, change, stamp, vec![parent], vec![ino]);
        let (since, note) = (state.tables.tick(), note_in(terms.note.as_ref(), new.name));
        if is_dir {
            // All directories have the same size.
            attr = Attr { nlink: 2, size: dir.size, blocks: dir.blocks, ..attr };
            let table = Table { is_complete: true, parent, attr: Some(attr), xattrs, ..Table::default() };
            state.tables.dirs.insert(ino, table);
            let depth_left = terms.depth_left - 1;
            let terms = GrantTerms { depth_left, is_removable: true, note: note.clone(), ..terms };
            self.hold(state, ino, Held { terms, since, used: self.env.now(), has_led: false, listed: None });
            self.lease(state, ino);
        } else {
            let node = Node {
                dir: parent,
                attr,
                xattrs,
                is_current: true,
                content: None,
                has_stable_data: kind == FileKind::File,
                exclusive_at: since,
                first: None,
                in_kernel: None,
            };
            state.tables.nodes.insert(ino, node);
        }
        let told = self.lease(state, parent).unwrap_or_default();
        state.tables.trim();
        Some((CachedAttr { attr, told }, note))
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
        let (dir, _) = self.writable(state, parent, stamp.by)?;
        matches!(state.slot(parent, &name)?, Slot::Present { ino, .. } if ino == victim).then_some(())?;
        if IS_DIR {
            self.changeable(state, victim).filter(|(attr, _)| may_remove(&dir, attr, stamp.by))?;
            state.terms(victim).filter(|terms| terms.is_removable)?;
            state.tables.dirs.get(&victim).filter(|table| table.is_complete && table.names.is_empty())?;
            state.grants.end(victim);
            state.grants.last_rmdir = Some(self.env.now());
            state.tables.drop_table(victim);
        } else {
            let may_orphan = !is_open || state.terms(parent)?.has_space();
            state.exclusive(victim).filter(|node| may_orphan && may_remove(&dir, &node.attr, stamp.by))?;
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
        let ((from_dir, _), (to_dir, _)) =
            self.writable(state, parent, stamp.by).zip(self.writable(state, new_parent, stamp.by))?;
        let (from, to) = (state.terms(parent)?, state.terms(new_parent)?);
        let is_removable =
            |dir, ino| state.exclusive(ino).is_some_and(|node| may_remove(dir, &node.attr, stamp.by));
        let Slot::Present { ino, kind, .. } = state.slot(parent, &name)? else { return None };
        let is_free = match (state.slot(new_parent, &new_name)?, victim, mode) {
            (Slot::Absent, None, RenameMode::Replace | RenameMode::NoReplace) => true,
            (Slot::Present { ino: old, .. }, Some((victim, is_open)), RenameMode::Replace) => {
                old == victim && old != ino && is_removable(&to_dir, old) && (to.has_space() || !is_open)
            }
            _ => false,
        };
        let may_move = parent == new_parent || from.may_move_to(to);
        (is_free && may_move && is_removable(&from_dir, ino)).then_some(())?;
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

    /// Commits a file's writes. Returns the change for which a close must wait, and the commit.
    pub(crate) fn commit(&self, commit: QueuedSize) -> Option<(Ticket, Ticket)> {
        let QueuedSize { ino, epoch, size, sets_mtime, awaits_data, pending } = commit;
        let state = &mut *self.lock()?;
        let &Node { dir, attr: old, .. } = state.exclusive(ino).filter(|node| node.is_current)?;
        self.granted(state, dir)?;
        let stamp = self.stamp(state, Caller::default())?;
        // The master decides how a write treats an mtime in the future.
        state.terms(dir).filter(|terms| {
            terms.has_space() && old.size_epoch == epoch && (!sets_mtime || stamp.at > old.mtime)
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
