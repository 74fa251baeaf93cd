//! Serves clones and snapshot restores, one batch per request.
//!
//! Progress is not logged. A copy compares before it changes anything, so a new leader starts again and skips what is done.

mod plan;

use std::collections::BTreeMap;

use dfs_proto::meta::FileKind;
use dfs_proto::protect::{CopyProgress, CopyTree, SnapshotKind, Usage};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::plan::Plan;
use super::{Refusal, Request, Step, refusal};
use crate::core::Core;
use crate::core::state::namespace::{check_name, live_number, snapshots_dir};
use crate::core::state::protect::{CLONES_MAX, ProtectCommand};

const COPIES_MAX: usize = 256;
/// An abandoned copy, and its temporary snapshot, are dropped after this long.
const IDLE_MS: u64 = 120_000;

#[derive(Debug)]
struct Job {
    plan: Plan,
    /// A token continues only the copy that the same user began with the same arguments.
    key: (u32, CopyTree),
    used: Micros,
    is_proposed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Copies {
    jobs: BTreeMap<u64, Job>,
    /// When each temporary snapshot was last used, or first seen by this leader.
    sources: BTreeMap<u64, Micros>,
}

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
        self.tool_confinement(request.limits).change(&[copy.parent])?;
        let (now, key) = (self.now.mono, (request.user.uid, CopyTree { exclusive: false, ..copy.clone() }));
        let mut job = match self.protection.copies.jobs.get(&copy.token) {
            Some(job) if job.key != key => return Err(Status::Invalid.into()),
            Some(job) if job.is_proposed => return Err(Status::Recovering.into()),
            Some(_) => self.protection.copies.jobs.remove(&copy.token).ok_or(Status::Recovering)?,
            None => Job { plan: self.plan_copy(&request, copy)?, key, used: now, is_proposed: false },
        };
        let source = self.state.ns.snapshots().of_inode(copy.from).map(|snapshot| snapshot.id);
        self.protection.copies.sources.extend(source.map(|id| (id, now)));
        let (steps, progress) = job.plan.next_batch(&self.state.ns, &request.user).map_err(explain)?;
        (job.used, job.is_proposed) = (now, true);
        if steps.is_empty() {
            self.protection.copies.jobs.insert(copy.token, job);
            self.batch_copied(&request, copy.token, Ok(progress));
            return Ok(());
        }
        let command = ProtectCommand::Copy { steps, uid: request.user.uid };
        self.propose_step(command, Step::Copied(request, copy.token, progress))?;
        self.protection.copies.jobs.insert(copy.token, job);
        Ok(())
    }

    fn plan_copy(&mut self, request: &Request, copy: &CopyTree) -> Result<Plan, Refusal> {
        let CopyTree { from, parent, ref name, exclusive, .. } = *copy;
        let ns = &self.state.ns;
        if !from.is_in_snapshot() || from == snapshots_dir(live_number(from)) {
            return Err(refusal(Status::Invalid, "the source is not inside a snapshot"));
        }
        if self.protection.copies.jobs.len() >= COPIES_MAX {
            return Err(Status::Overloaded.into());
        }
        let source = ns.inode(from)?;
        ns.live_dir(parent)?;
        ns.may_populate(&request.user, parent)?;
        let mut target = self.path_label(parent);
        match name {
            None if source.kind != FileKind::Dir => return Err(Status::IsDir.into()),
            None => {}
            Some(name) if exclusive && ns.child(parent, name).is_some() => return Err(Status::Exists.into()),
            Some(name) => {
                check_name(name)?;
                target =
                    format!("{}/{}", target.trim_end_matches('/'), dfs_proto::words::printable_bytes(name));
            }
        }
        if exclusive && let Ok(usage) = ns.usage(from) {
            // Root's copies keep their owners, whose quotas each step checks.
            let fits =
                ns.check_room(parent, (request.user.uid, request.user.gid), Usage { length: 0, ..usage });
            fits.map_err(|status| refusal(status, "the clone would exceed a quota; nothing was copied"))?;
        }
        let is_temporary = ns.snapshots().of_inode(from).is_some_and(|it| it.kind == SnapshotKind::Temporary);
        let verb = if exclusive || is_temporary { "clone to" } else { "snapshot restore to" };
        self.command_event(request.caller, &format!("{verb} {target}"));
        Ok(Plan::new(from, parent, name.clone()))
    }

    pub(super) fn batch_copied(
        &mut self,
        request: &Request,
        token: u64,
        result: Result<CopyProgress, Status>,
    ) {
        let jobs = &mut self.protection.copies.jobs;
        if result.as_ref().is_ok_and(|progress| !progress.done) {
            jobs.entry(token).and_modify(|job| job.is_proposed = false);
        } else {
            jobs.remove(&token);
        }
        match result.map_err(explain) {
            Ok(progress) if progress.done => self.reply_when_durable(request.caller, &progress),
            Ok(progress) => self.reply(request.caller, &progress),
            Err(Refusal(status, why)) => self.fail_with(request.caller, status, why),
        }
    }

    /// Drops the copies and the temporary snapshots whose tool has gone away.
    pub(super) fn expire_copies(&mut self) {
        let (copies, snapshots, now) =
            (&mut self.protection.copies, self.state.ns.snapshots(), self.now.mono);
        copies.jobs.retain(|_, job| job.is_proposed || now.ms_since(job.used) < IDLE_MS);
        copies.sources.retain(|id, _| snapshots.get(*id).is_some());
        let temporary = snapshots.iter_from(0).filter(|snapshot| snapshot.kind == SnapshotKind::Temporary);
        let is_idle = |id: &u64| now.ms_since(*copies.sources.entry(*id).or_insert(now)) >= IDLE_MS;
        let ids: Vec<u64> = temporary.map(|snapshot| snapshot.id).filter(is_idle).collect();
        if !ids.is_empty() {
            self.propose_background(ProtectCommand::DeleteSnapshots { ids });
        }
    }
}
