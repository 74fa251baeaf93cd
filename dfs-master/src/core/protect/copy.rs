//! Serves clones and snapshot restores, one batch per request.
//!
//! Progress is not logged. A copy compares before it changes anything, so a new leader starts again and skips the
//! finished entries.

mod forecast;
mod jobs;
mod links;
mod plan;
mod rights;

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{CopyProgress, CopyTree, SnapshotKind, Subject, Usage};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use dfs_proto::words::printable_bytes;

use self::forecast::{Shortage, Strategy};
use self::jobs::{IDLE_MS, Job, Jobs};
use self::plan::{Plan, Target};
use self::rights::Rights;
use super::{Refusal, Request, SHORT_OF_MEMORY, Step, not_permitted, refusal};
use crate::core::Core;
use crate::core::engine::request::Caller;
use crate::core::state::namespace::{Namespace, ROW_BYTES, SEARCH, Snapshot, check_name};
use crate::core::state::ops::CopyStep;
use crate::core::state::protect::{CLONES_MAX, ProtectCommand};

/// The longest path in [`CopyTree::name`], as Linux's `PATH_MAX`.
const PATH_MAX: usize = 4096;
/// The mode of a clone's directories until they are complete.
const UNFINISHED_MODE: u16 = 0o700;

#[derive(Debug, Default)]
pub(super) struct Copies {
    jobs: Jobs,
    /// When each temporary snapshot was last used, or first seen by this leader.
    sources: BTreeMap<u64, Micros>,
}

impl Copies {
    /// Delays the expiry of a snapshot, if it is a temporary one.
    pub(super) fn keep_source(&mut self, id: u64, now: Micros) {
        self.sources.insert(id, now);
    }

    /// Returns whether the token is that of a restore which the quotas can no longer stop.
    pub(super) fn has_headroom(&self, token: u64) -> bool {
        self.jobs.plan(token).is_some_and(Plan::has_headroom)
    }
}

/// Returns whether a copy from the snapshot into `parent` puts files back into the snapshot's own tree.
fn is_restore(ns: &Namespace, snapshot: &Snapshot, parent: Ino) -> bool {
    snapshot.kind != SnapshotKind::Temporary && ns.is_below(snapshot.root, parent)
}

/// Explains the failure of a copy that may have changed its target.
fn explain(status: Status) -> Refusal {
    match status {
        Status::Quota => refusal(status, "the copy is incomplete, because it would exceed a quota"),
        Status::TooManyLinks => {
            refusal(status, format!("the copy is incomplete: a file can have only {CLONES_MAX} clones"))
        }
        Status::Exists | Status::NotFound | Status::NotEmpty | Status::Stale => refusal(
            Status::Busy,
            "the copy is incomplete, because its target changed or its snapshot was deleted meanwhile",
        ),
        _ => status.into(),
    }
}

impl Core {
    pub(super) fn copy_tree(&mut self, request: Request, copy: &CopyTree) -> Result<(), Refusal> {
        self.check_visible(&request, copy.from)?;
        self.tool_confinement(request.caller, request.limits).change(&[copy.parent])?;
        let (now, uid) = (self.now.mono, request.user.uid);
        let source = self.state.ns.snapshots().of_inode(copy.from).map(|snapshot| snapshot.id);
        source.into_iter().for_each(|id| self.protection.copies.keep_source(id, now));
        let mut job = match self.protection.copies.jobs.resume(uid, copy, now)? {
            Some(job) => job,
            None => Job::new(self.plan_copy(&request, copy)?, uid, copy),
        };
        if job.plan.is_checking() {
            job.plan.next_batch(&self.state, &request.user).map_err(explain)?;
            self.protection.copies.jobs.check_memory(&job)?;
            if job.plan.is_checked() {
                job.plan.admit(self.admit_restore(&job.plan)?);
                let event = format!("snapshot restore to {}", self.target_label(copy));
                self.command_event(request.caller, &event);
            }
        }
        let (steps, progress) = if job.plan.is_checking() {
            (Vec::new(), CopyProgress::default())
        } else {
            job.plan.next_batch(&self.state, &request.user).map_err(explain)?
        };
        self.protection.copies.jobs.check_memory(&job)?;
        if steps.is_empty() {
            self.protection.copies.jobs.suspend(job);
            self.batch_copied(request.caller, copy.token, Ok(progress));
            return Ok(());
        }
        self.check_clone_growth(&request, copy, &job.plan, &steps)?;
        self.propose_step(ProtectCommand::Copy { steps, uid }, Step::Copied(request, copy.token, progress))?;
        self.protection.copies.jobs.suspend(job);
        Ok(())
    }

    /// Checks a clone's batch against the limits on metadata. A restore is checked before it begins.
    fn check_clone_growth(
        &mut self,
        request: &Request,
        copy: &CopyTree,
        plan: &Plan,
        steps: &[CopyStep],
    ) -> Result<(), Refusal> {
        let (ns, user) = (&self.state.ns, &request.user);
        if plan.is_admitted()
            && ns.snapshots().of_inode(copy.from).is_some_and(|it| is_restore(ns, it, copy.parent))
        {
            return Ok(());
        }
        let attributes = steps.iter().map(|step| match *step {
            CopyStep::Create { from, .. } | CopyStep::Restore { from, .. } => ns.attribute_bytes(from),
            CopyStep::Link { .. } => ROW_BYTES,
            CopyStep::Remove { .. } | CopyStep::Finish { .. } => 0,
        });
        let more = attributes.sum();
        self.check_memory(user.uid)
            .map_err(|status| refusal(status, format!("the copy is incomplete: {SHORT_OF_MEMORY}")))?;
        let fits = self.check_metadata_room(copy.parent, (user.uid, user.gid), user.uid, more);
        fits.map_err(|status| {
            refusal(status, "the copy is incomplete, because it would exceed a limit on metadata")
        })
    }

    fn plan_copy(&mut self, request: &Request, copy: &CopyTree) -> Result<Plan, Refusal> {
        self.check_memory(request.user.uid).map_err(|status| refusal(status, SHORT_OF_MEMORY))?;
        let CopyTree { from, parent, exclusive, .. } = *copy;
        let owner = (request.user.uid, request.user.gid);
        if !request.user.is_root() {
            let fits = self.check_metadata_room(parent, owner, request.user.uid, 1);
            fits.map_err(|status| refusal(status, "a limit on metadata is reached; nothing was changed"))?;
        }
        let ns = &self.state.ns;
        let outside = || refusal(Status::Invalid, "the source is not inside a snapshot");
        let snapshot = ns.snapshots().of_inode(from).ok_or_else(outside)?;
        ns.live_dir(parent)?;
        ns.may_populate(&request.user, parent)?;
        let source = from.live();
        if ns.dir(from).is_ok() && copy.name.is_some() {
            ns.check_move_depth(source, ns.inode(from)?.parent.live(), parent)?;
        }
        let target = Target { from, parent, path: self.resolve_path(request, copy)? };
        let existing = match target.path.first() {
            Some((_, name)) => ns.child(parent, name).map(|(ino, _)| ino),
            None => Some(parent),
        };
        if !exclusive {
            self.check_may_restore(request, snapshot, parent, existing)?;
            return Ok(Plan::restore(ns, target));
        }
        if existing.is_some() {
            return Err(Status::Exists.into());
        }
        if let Ok(usage) = ns.usage(from) {
            // Root's copies keep their owners, whose quotas each step checks.
            let fits = ns.check_quota_space(parent, owner, Usage { length: 0, ..usage });
            fits.map_err(|status| refusal(status, "the clone would exceed a quota; nothing was copied"))?;
        }
        let plan = Plan::new_tree(ns, target);
        self.command_event(request.caller, &format!("clone to {}", self.target_label(copy)));
        Ok(plan)
    }

    /// Returns the names in [`CopyTree::name`], each with its source.
    fn resolve_path(&self, request: &Request, copy: &CopyTree) -> Result<Vec<(Ino, Name)>, Status> {
        let ns = &self.state.ns;
        let path = match &copy.name {
            None => {
                let source = ns.dir(copy.from).map_err(|_| Status::IsDir)?;
                let may_read = Rights { ns, user: &request.user }.may_read(copy.from, &source);
                return if may_read { Ok(Vec::new()) } else { Err(Status::Access) };
            }
            Some(name) if !name.contains(&b'/') => {
                return check_name(name).map(|()| vec![(copy.from, name.clone())]);
            }
            Some(_) if copy.exclusive => return Err(Status::Invalid),
            Some(path) if path.len() > PATH_MAX => return Err(Status::NameTooLong),
            Some(path) => path,
        };
        let mut at = copy.from;
        let descend = |name: &[u8]| {
            check_name(name)?;
            ns.may(&request.user, at, &ns.dir(at)?, SEARCH)?;
            (at, _) = ns.child(at, name).ok_or(Status::NotFound)?;
            Ok((at, Name::from(name)))
        };
        path.split(|byte| *byte == b'/').map(descend).collect()
    }

    /// Checks the rights for a copy that may replace `existing`. Inside the snapshot's directory, that is a restore.
    fn check_may_restore(
        &self,
        request: &Request,
        snapshot: &Snapshot,
        parent: Ino,
        existing: Option<Ino>,
    ) -> Result<(), Refusal> {
        let (ns, user) = (&self.state.ns, &request.user);
        // Any user's clone continues this way after a failover.
        let is_unfinished_clone = existing.filter(|dir| dir.0 >= snapshot.next_ino).is_some_and(|dir| {
            ns.dir(dir).is_ok_and(|dir| user.owns(&dir) && dir.mode & 0o777 == UNFINISHED_MODE)
        });
        let is_restore = is_restore(ns, snapshot, parent);
        match if is_restore && !is_unfinished_clone { Some(snapshot.root) } else { existing } {
            Some(ino) if !user.owns(&ns.inode(ino)?) => Err(not_permitted(
                "only the owner of the directory or root may restore it; copy from .snapshots instead",
            )),
            // A restore could remove the state that marks a target.
            Some(ino) => self.check_mirror_target(request, ino),
            None => Ok(()),
        }
    }

    /// Decides whether a checked restore may begin.
    fn admit_restore(&self, plan: &Plan) -> Result<Strategy, Refusal> {
        let others = self.protection.copies.jobs.running(self.now.mono);
        let verdict = plan.forecast.judge(&self.state.ns, &others);
        verdict.map_err(|shortage| match shortage {
            Shortage::Contended => refusal(Status::Overloaded, "another restore is using the same quota; try again"),
            Shortage::Clones => refusal(
                Status::TooManyLinks,
                format!("a file can have only {CLONES_MAX} clones; nothing was changed"),
            ),
            Shortage::Quota { subject, unit, needed, limit } => {
                let subject = match subject {
                    Subject::Directory(dir) => self.path_label(dir),
                    Subject::User(uid) => format!("user {uid}"),
                    Subject::Group(gid) => format!("group {gid}"),
                };
                let why = format!(
                    "the result would use {needed} {unit}, and the quota of {subject} is {limit}; nothing was changed"
                );
                refusal(Status::Quota, why)
            }
        })
    }

    fn target_label(&self, copy: &CopyTree) -> String {
        let parent = self.path_label(copy.parent);
        match &copy.name {
            Some(name) => format!("{}/{}", parent.trim_end_matches('/'), printable_bytes(name)),
            None => parent,
        }
    }

    pub(super) fn batch_copied(&mut self, caller: Caller, token: u64, result: Result<CopyProgress, Status>) {
        let continues = result.as_ref().is_ok_and(|progress| !progress.done);
        self.protection.copies.jobs.end_batch(token, continues, self.now.mono);
        match result.map_err(explain) {
            Ok(progress) if progress.done => self.reply_when_durable(caller, &progress),
            Ok(progress) => self.reply(caller, &progress),
            Err(Refusal(status, why)) => self.fail_with(caller, status, why),
        }
    }

    /// Drops the copies and the temporary snapshots whose tool has gone away.
    pub(super) fn expire_copies(&mut self) {
        let (copies, snapshots, now) =
            (&mut self.protection.copies, self.state.ns.snapshots(), self.now.mono);
        copies.jobs.expire(now);
        copies.sources.retain(|id, _| snapshots.get(*id).is_some());
        let temporary = snapshots.iter_from(0).filter(|snapshot| snapshot.kind == SnapshotKind::Temporary);
        let is_idle = |id: &u64| now.ms_since(*copies.sources.entry(*id).or_insert(now)) >= IDLE_MS;
        let ids: Vec<u64> = temporary.map(|snapshot| snapshot.id).filter(is_idle).collect();
        if !ids.is_empty() {
            self.propose_background(ProtectCommand::DeleteSnapshots { ids });
        }
    }
}
