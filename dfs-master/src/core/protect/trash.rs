//! Serves the requests that configure, restore and purge the trash.

mod listing;
mod reach;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::Ino;
use dfs_proto::meta::Done;
use dfs_proto::protect::{PurgeTrash, RestoreTrash, SetTrash, Subject, TRASH_BATCH, TrashRestored, Undelete};
use dfs_proto::status::Status;
use dfs_proto::words::path_in_words;

use self::reach::Reach;
use super::paths::Paths;
use super::{Refusal, Request, Step, protected_by};
use crate::core::Core;
use crate::core::state::namespace::Setting;
use crate::core::state::protect::ProtectCommand;

/// The most directories whose totals one record may update, so that a deep tree cannot stall the master.
const RECORD_STEPS: usize = 65_536;

impl Core {
    pub(super) fn set_trash(&mut self, request: &Request, set: SetTrash) -> Result<(), Refusal> {
        let SetTrash { dir, keep_s } = set;
        self.check_owner(request, dir)?;
        let keep = match keep_s {
            None => "inherit".to_owned(),
            Some(0) => "off".to_owned(),
            Some(seconds) => format!("{seconds}s"),
        };
        let event = format!("trash set {} --keep {keep}", self.path_label(dir));
        let setting = match keep_s {
            None if dir == Ino::ROOT => Setting::DefaultRetention(self.config.trash_keep_s),
            _ => Setting::Retention(dir, keep_s),
        };
        self.propose_setting(request, setting, Step::Reply(request.caller, event))
    }

    /// Returns " in PATH" for the lowest directory that contains all of these, or nothing if there is none.
    fn common_place(&self, dirs: impl Iterator<Item = Ino>) -> String {
        let (ns, dirs) = (&self.state.ns, BTreeSet::from_iter(dirs));
        let mut common = Vec::from_iter(dirs.first().into_iter().flat_map(|dir| ns.charged_dirs(*dir)));
        let mut seen = BTreeSet::from_iter(common.iter().copied());
        for dir in dirs {
            // A walk ends where an earlier one has passed.
            let met = ns.charged_dirs(dir).find(|above| !seen.insert(*above));
            common.drain(..common.iter().position(|it| Some(*it) == met).unwrap_or(0));
        }
        let path =
            common.first().map(|dir| Paths::new(ns, [*dir]).shown(*dir)).filter(|path| !path.is_empty());
        path.map(|path| format!(" in {}", path_in_words(&path))).unwrap_or_default()
    }

    /// Returns how many of these entries one record can purge or restore: at least one.
    pub(super) fn affordable(&self, ids: impl Iterator<Item = u64>) -> usize {
        let (ns, mut steps) = (&self.state.ns, 0);
        let fits = |id: &u64| {
            let before = steps;
            steps += ns.trash().get(*id).map_or(0, |entry| 1 + ns.depth(entry.parent));
            before < RECORD_STEPS
        };
        ids.take_while(fits).count()
    }

    /// Returns for each entry whether the request may restore it, if it is still in the trash.
    fn check_restores(&self, request: &Request, entries: &[Undelete]) -> Vec<Result<(), Status>> {
        let ns = &self.state.ns;
        let (mut reach, mut earlier) = (Reach::new(ns, request), BTreeSet::new());
        let targets: BTreeSet<Ino> = entries.iter().map(|entry| entry.parent).collect();
        let targets: BTreeSet<Ino> =
            targets.into_iter().filter(|dir| self.check_visible(request, *dir).is_ok()).collect();
        targets.iter().filter(|dir| ns.live_dir(**dir).is_ok()).for_each(|dir| reach.start_at(*dir));
        let check = |entry: &Undelete| {
            if !targets.contains(&entry.parent) && !earlier.contains(&entry.parent) {
                return Err(Status::NotFound);
            }
            if ns.child(entry.parent, &entry.name).is_some_and(|(ino, _)| ino == entry.ino) {
                return Ok(());
            }
            let found =
                ns.trash().get(entry.id).filter(|found| found.ino == entry.ino && reach.may_use(found));
            let from = found.ok_or(Status::NotFound)?.parent;
            if ns.dir(entry.ino).is_ok() {
                ns.check_move_depth(entry.ino, from, entry.parent)?;
            }
            earlier.insert(entry.ino);
            Ok(())
        };
        entries.iter().map(check).collect()
    }

    /// Checks a request to restore or purge `count` entries.
    fn check_trash_batch(&self, request: &Request, count: usize) -> Result<(), Status> {
        if count > TRASH_BATCH {
            return Err(Status::TooLarge);
        }
        self.tool_confinement(request.caller, request.limits).writable()
    }

    pub(super) fn restore_trash(&mut self, request: Request, restore: RestoreTrash) -> Result<(), Refusal> {
        let entries = restore.entries;
        self.check_trash_batch(&request, entries.len())?;
        self.check_no_snapshot_in_progress()?;
        let ns = &self.state.ns;
        let is_due = |entry: &Undelete| {
            // An entry that is certain to fail must not take the place of those behind it in every attempt.
            let is_refused =
                ns.check_undelete(entry, &request.user).is_err_and(|status| status != Status::NotFound);
            !is_refused && ns.child(entry.parent, &entry.name).is_none()
        };
        let checked = entries.iter().zip(self.check_restores(&request, &entries));
        let due = checked.filter(|(entry, result)| result.is_ok() && is_due(entry));
        let mut allowed: Vec<Undelete> = due.map(|(entry, _)| entry.clone()).collect();
        // The others get `Recovering`, and the caller repeats the request.
        allowed.truncate(self.affordable(allowed.iter().map(|entry| entry.id)));
        if allowed.is_empty() {
            self.trash_restored(&request, &entries);
            return Ok(());
        }
        let place = self.common_place(allowed.iter().map(|entry| entry.parent));
        self.command_event(request.caller, &format!("trash restore ({} entries){place}", allowed.len()));
        let command = ProtectCommand::Undelete { entries: allowed, by: request.user.clone() };
        self.propose_step(command, Step::Restored(request, entries))
    }

    pub(super) fn trash_restored(&mut self, request: &Request, entries: &[Undelete]) {
        let ns = &self.state.ns;
        let result = |(entry, allowed): (&Undelete, Result<(), Status>)| match allowed {
            Err(status) => status,
            Ok(()) if ns.child(entry.parent, &entry.name).is_some_and(|(ino, _)| ino == entry.ino) => {
                Status::Ok
            }
            // If it could be restored now, it did not fit into the record, or its directory came later in the batch.
            Ok(()) => ns.check_undelete(entry, &request.user).err().unwrap_or(Status::Recovering),
        };
        let results = entries.iter().zip(self.check_restores(request, entries)).map(result).collect();
        self.reply_when_durable(request.caller, &TrashRestored { results });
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

    pub(super) fn purge_trash(&mut self, request: &Request, purge: PurgeTrash) -> Result<(), Refusal> {
        let mut ids = purge.ids;
        self.check_trash_batch(request, ids.len())?;
        let (ns, mut reach) = (&self.state.ns, Reach::new(&self.state.ns, request));
        ids.retain(|id| ns.trash().get(*id).is_some_and(|entry| reach.may_purge(entry)));
        let mut entries = ids.iter().filter_map(|id| ns.trash().get(*id));
        let dirs = entries.clone().map(|entry| entry.parent);
        let allowed = entries.try_for_each(|entry| request.authority.require(entry.authority()));
        allowed.map_err(|needed| protected_by(needed, "an entry is kept by a retention that was set"))?;
        let event = format!("trash purge ({} entries){}", ids.len(), self.common_place(dirs));
        self.command_event(request.caller, &event);
        self.continue_purge(request.clone(), ids)
    }

    /// Proposes the next record of a purge, or replies if no id is left.
    pub(super) fn continue_purge(&mut self, request: Request, mut ids: Vec<u64>) -> Result<(), Refusal> {
        if ids.is_empty() {
            self.reply_when_durable(request.caller, &Done {});
            return Ok(());
        }
        let rest = ids.split_off(self.affordable(ids.iter().copied()));
        if !request.user.is_root() {
            self.keep_directories_of_others(&mut ids);
        }
        self.propose_step(ProtectCommand::Purge { ids }, Step::Purged(request, rest))
    }
}
