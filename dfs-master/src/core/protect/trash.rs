//! Serves the requests that configure, list, restore and purge the trash.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::Ino;
use dfs_proto::protect::{
    ListTrash, PurgeTrash, RestoreTrash, SetTrash, Subject, TRASH_BATCH, TrashEntry, TrashList,
    TrashRestored, Undelete,
};
use dfs_proto::status::Status;

use super::paths::Paths;
use super::{Refusal, Request, Step};
use crate::core::Core;
use crate::core::state::namespace::{Label, SEARCH, SubtreeId, Trashed, check_name};
use crate::core::state::protect::ProtectCommand;

/// Entries that one listing request examines.
const SCAN_MAX: usize = 16_384;
/// A reply ends once its paths have this many bytes.
const PAGE_BYTES: usize = 1 << 20;

impl Core {
    pub(super) fn set_trash(
        &mut self,
        request: &Request,
        SetTrash { dir, keep_s }: SetTrash,
    ) -> Result<(), Refusal> {
        self.check_owner(request, dir)?;
        let keep = match keep_s {
            None => "inherit".to_owned(),
            Some(0) => "off".to_owned(),
            Some(seconds) => format!("{seconds}s"),
        };
        let event = format!("trash set {} --keep {keep}", self.path_label(dir));
        self.propose_step(ProtectCommand::SetRetention { dir, keep_s }, Step::Reply(request.caller, event))
    }

    /// Returns whether the request may see, restore and purge the entry.
    fn is_own_entry(&self, request: &Request, entry: &Trashed) -> bool {
        let ns = &self.state.ns;
        // An export does not mark what was already in the trash, so the directories above decide.
        let is_inside = |subtree| ns.charged_dirs(entry.parent).any(|dir| ns.is_in_subtree(subtree, dir));
        ns.inode(entry.ino).is_ok_and(|inode| request.user.owns(&inode))
            && (request.limits.subtree == SubtreeId::ALL || is_inside(request.limits.subtree))
            && ns
                .access(entry.parent, SEARCH, &request.user)
                .or_else(|_| ns.may_populate(&request.user, entry.parent))
                .is_ok()
    }

    fn own_entry(&self, request: &Request, id: u64) -> Option<&Trashed> {
        self.state.ns.trash().get(id).filter(|entry| self.is_own_entry(request, entry))
    }

    pub(super) fn list_trash(&mut self, request: &Request, list: &ListTrash) -> Result<(), Refusal> {
        self.check_visible(request, list.dir)?;
        let ns = &self.state.ns;
        ns.live_dir(list.dir)?;
        list.rest.iter().try_for_each(|name| check_name(name))?;
        let scanned: Vec<_> = ns.trash().iter_from(list.from).take(SCAN_MAX).collect();
        let versioned = scanned.iter().filter_map(|(_, entry)| match entry.label {
            Label::VersionOf(file) => Some(file),
            Label::Name(_) => None,
        });
        let mut paths = Paths::new(ns, versioned.collect());
        let mut prefix = paths.of_dir(list.dir).ok_or(Status::NotFound)?.to_vec();
        list.rest.iter().for_each(|name| prefix.extend([b"/", &name[..]].concat()));
        let mut reply = TrashList {
            keep_s: ns.retention(list.dir),
            is_inherited: list.dir != Ino::ROOT && !ns.trash().retention.contains_key(&list.dir),
            now: self.now.wall,
            entries: Vec::new(),
            next: scanned.get(SCAN_MAX - 1).map(|(last, _)| last + 1),
        };
        let mut bytes = 0;
        for (id, entry) in scanned {
            if bytes >= PAGE_BYTES {
                reply.next = Some(id);
                break;
            }
            let Some(path) = paths.of_entry(entry) else { continue };
            let relative = match path.strip_prefix(&prefix[..]) {
                Some([]) => &[],
                Some([b'/', below @ ..]) => below,
                Some(_) | None => continue,
            };
            if self.is_own_entry(request, entry) {
                bytes += relative.len();
                reply.entries.push(self.describe_entry(id, entry, relative)?);
            }
        }
        self.reply(request.caller, &reply);
        Ok(())
    }

    fn describe_entry(&self, id: u64, entry: &Trashed, path: &[u8]) -> Result<TrashEntry, Status> {
        let inode = self.state.ns.inode(entry.ino)?;
        Ok(TrashEntry {
            id,
            path: path.to_vec().into(),
            ino: entry.ino,
            parent: entry.parent,
            kind: inode.kind,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            size: inode.size,
            mtime: inode.mtime,
            deleted: entry.deleted,
            deleted_by: entry.deleted_by,
            cause: entry.cause,
            expires_in_s: self.time_left_s(id, entry),
        })
    }

    pub(super) fn restore_trash(
        &mut self,
        request: Request,
        RestoreTrash { entries }: RestoreTrash,
    ) -> Result<(), Refusal> {
        if entries.len() > TRASH_BATCH {
            return Err(Status::TooLarge.into());
        }
        self.tool_confinement(request.limits).writable()?;
        self.check_no_snapshot_in_progress()?;
        let mut allowed: Vec<Undelete> = Vec::new();
        for entry in &entries {
            let has_target = self.check_visible(&request, entry.parent).is_ok()
                || allowed.iter().any(|earlier| earlier.ino == entry.parent);
            if has_target && self.own_entry(&request, entry.id).is_some_and(|found| found.ino == entry.ino) {
                allowed.push(entry.clone());
            }
        }
        if allowed.is_empty() {
            self.trash_restored(&request, &entries);
            return Ok(());
        }
        self.command_event(request.caller, &format!("trash restore ({} entries)", allowed.len()));
        let command = ProtectCommand::Undelete { entries: allowed, by: request.user.clone() };
        self.propose_step(command, Step::Restored(request, entries))
    }

    pub(super) fn trash_restored(&mut self, request: &Request, entries: &[Undelete]) {
        let ns = &self.state.ns;
        let result = |entry: &Undelete| {
            if self.check_visible(request, entry.parent).is_err() {
                Status::NotFound
            } else if ns.child(entry.parent, &entry.name).is_some_and(|(ino, _)| ino == entry.ino) {
                Status::Ok
            } else if self.own_entry(request, entry.id).is_none() {
                Status::NotFound
            } else {
                // If it could be restored now, its directory came later in the batch.
                ns.check_undelete(entry, &request.user).err().unwrap_or(Status::Recovering)
            }
        };
        let restored = TrashRestored { results: entries.iter().map(result).collect() };
        self.reply_when_durable(request.caller, &restored);
    }

    /// Drops the ids of directories that have further trash below them. Other users need those for their paths.
    fn keep_directories_of_others(&self, ids: &mut Vec<u64>) {
        let ns = &self.state.ns;
        let inos = ids.iter().filter_map(|id| ns.trash().get(*id)).map(|entry| entry.ino);
        let inos: BTreeSet<Ino> = inos.filter(|ino| ns.is_trashed(*ino)).collect();
        let mut purged_below: BTreeMap<Ino, u64> = BTreeMap::new();
        for inode in inos.into_iter().filter_map(|ino| ns.inode(ino).ok()) {
            ns.charged_dirs(inode.parent).for_each(|dir| *purged_below.entry(dir).or_default() += 1);
        }
        let is_needed = |dir| {
            ns.used_by(Subject::Directory(dir)).trash_inodes > purged_below.get(&dir).copied().unwrap_or(0)
        };
        ids.retain(|id| !ns.trash().get(*id).is_some_and(|entry| is_needed(entry.ino)));
    }

    pub(super) fn purge_trash(
        &mut self,
        request: &Request,
        PurgeTrash { mut ids }: PurgeTrash,
    ) -> Result<(), Refusal> {
        if ids.len() > TRASH_BATCH {
            return Err(Status::TooLarge.into());
        }
        self.tool_confinement(request.limits).writable()?;
        ids.retain(|id| self.own_entry(request, *id).is_some());
        if !request.user.is_root() {
            self.keep_directories_of_others(&mut ids);
        }
        let event = format!("trash purge ({} entries)", ids.len());
        self.propose_step(ProtectCommand::Purge { ids }, Step::Reply(request.caller, event))
    }
}
