//! Requests and background work for usage, quotas, the trash and snapshots.
//!
//! Owns the snapshots and copies in progress, and the leader's trash clock. May use `security` and the folders below it.

mod barrier;
mod charges;
mod copy;
mod diffs;
mod excess;
mod expiry;
mod finalizing;
mod mirrors;
mod passes;
mod paths;
mod pauses;
mod quotas;
mod schedules;
mod snapshots;
mod trash;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::admin::Severity;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{
    CopyProgress, DeleteSnapshot, ProtectionReport, SnapshotCharges, Subject, TrackFile, Undelete,
};
use dfs_proto::request::Op;
use dfs_proto::security::{Mode, PrincipalRole};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use self::barrier::Barrier;
use self::copy::Copies;
use self::diffs::Diffs;
use self::excess::Excess;
use self::expiry::Expiry;
use self::passes::Passes;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::{Caller, decode};
use crate::core::state::audit::Requester;
use crate::core::state::command::{Command, CommandResult};
use crate::core::state::namespace::{Authority, Caller as User, HeldSpace, Holdings, Setting, SubtreeId};
use crate::core::state::protect::ProtectCommand;
use crate::core::state::security::Limits;

/// The interval of the work that need not run on every tick.
const ROUND_MS: u64 = 1_000;

/// The first record version that stores authorities.
const AUTHORITY_VERSION: u8 = 18;

const SHORT_OF_MEMORY: &str = "the master is near its memory limit, or its disk is full; see `dfs status`";

/// The leader's state.
#[derive(Debug, Default)]
pub(crate) struct Protection {
    barrier: Barrier,
    /// Separate from the slower count of `space`, because users' new snapshots wait for it.
    charges: Passes<Holdings>,
    space: Passes<HeldSpace>,
    copies: Copies,
    diffs: Diffs,
    excess: Excess,
    expiry: Expiry,
    /// The directories whose last scheduled snapshot failed, with the time of the next attempt.
    failed_schedules: BTreeMap<Ino, Micros>,
    /// Full quotas whose event is already recorded. A quota leaves this set when it is no longer full.
    full_quotas: BTreeSet<Subject>,
    /// Background records that are not applied yet. No more are proposed meanwhile.
    in_flight: usize,
    next_round: Micros,
}

/// The continuation of a record of this folder.
#[derive(Debug)]
pub(crate) enum Step {
    Background,
    /// With the event to record when the command is proposed.
    Reply(Caller, String),
    Restored(Request, Vec<Undelete>),
    /// With the ids that are left for further records.
    Purged(Request, Vec<u64>),
    Limited(Caller, u32),
    /// With the key of the file.
    Tracked(Caller, u64),
    Snapshot,
    Copied(Request, u64, CopyProgress),
}

impl Step {
    pub(crate) fn caller_mut(&mut self) -> Option<&mut Caller> {
        match self {
            Step::Background | Step::Snapshot => None,
            Step::Reply(caller, _) | Step::Limited(caller, _) | Step::Tracked(caller, _) => Some(caller),
            Step::Restored(request, _) | Step::Purged(request, _) | Step::Copied(request, ..) => {
                Some(&mut request.caller)
            }
        }
    }
}

/// A tool's request, and the rights that it has.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    caller: Caller,
    user: User,
    authority: Authority,
    limits: Limits,
    /// The directory from which a relayed user reaches inodes.
    relayed_from: Option<Ino>,
    /// For the audit log. A purge continues after its tool has disconnected.
    requester: Option<Requester>,
}

impl Request {
    /// Returns whether it may name inodes anywhere in the namespace.
    fn is_unconfined(&self) -> bool {
        self.limits.subtree == SubtreeId::ALL && self.relayed_from.is_none_or(|top| top == Ino::ROOT)
    }
}

/// A status with an explanation for the operator.
#[derive(Debug)]
pub(crate) struct Refusal(Status, String);

impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        match status {
            Status::Stale => {
                refusal(Status::NotFound, "it is gone, or outside the export of this credential")
            }
            Status::ReadOnly => {
                refusal(status, "it is in a snapshot, or the mount or credential is read-only")
            }
            _ => refusal(status, status.text()),
        }
    }
}

/// Explains that `what` has this authority, which the request lacks.
fn protected_by(needed: Authority, what: &str) -> Refusal {
    let who = match needed {
        Authority::Admin => "an administrator, so this needs an admin credential (see --credential)",
        Authority::Root | Authority::User => "root, so this needs root or an admin credential",
    };
    refusal(Status::NotPermitted, format!("{what} by {who}"))
}

fn refusal(status: Status, why: impl Into<String>) -> Refusal {
    Refusal(status, why.into())
}

fn not_permitted(why: &str) -> Refusal {
    refusal(Status::NotPermitted, why)
}

impl Core {
    /// Serves one of the requests in [`dfs_proto::protect`] that tools send.
    pub(crate) fn protect_request(&mut self, caller: Caller, limits: Limits, body: &[u8]) {
        let relayed_from = self.engine.link(caller.conn).and_then(|link| Some(link.peer.relayed?.top));
        let user = self.tool_user(caller, limits);
        let (authority, requester) = (self.authority(caller, &user), self.requester_of(caller));
        let request = Request { caller, user, authority, limits, relayed_from, requester };
        if let Err(Refusal(status, why)) = self.serve_protect(request, body) {
            self.fail_with(caller, status, why);
        }
    }

    fn authority(&self, caller: Caller, user: &User) -> Authority {
        // A mount lends its admin credential to no user. An open cluster has none that could undo the change.
        let peer = self.engine.link(caller.conn).map(|link| &link.peer).filter(|peer| peer.relayed.is_none());
        match peer.and_then(|peer| peer.authn.role()) {
            Some(PrincipalRole::Admin) if self.security().settings.mode != Mode::Open => Authority::Admin,
            _ if user.is_root() => Authority::Root,
            _ => Authority::User,
        }
    }

    fn serve_protect(&mut self, request: Request, body: &[u8]) -> Result<(), Refusal> {
        self.prepare_quotas(&request, body)?;
        match request.caller.op {
            Op::ShowUsage => self.show_usage(&request, decode(body)?),
            Op::SetQuota => self.set_quota(&request, decode(body)?),
            Op::ListQuotas => self.list_quotas(&request, decode(body)?),
            Op::SetTrash => self.set_trash(&request, decode(body)?),
            Op::ListTrash => self.list_trash(&request, &decode(body)?),
            Op::RestoreTrash => self.restore_trash(request, decode(body)?),
            Op::PurgeTrash => self.purge_trash(&request, decode(body)?),
            Op::CreateSnapshot => self.create_snapshot(&request, decode(body)?),
            Op::DeleteSnapshot => self.delete_snapshot(&request, decode::<DeleteSnapshot>(body)?.id),
            Op::ListSnapshots => self.list_snapshots(&request, decode(body)?),
            Op::CountSnapshots => self.count_snapshots(&request, decode(body)?),
            Op::DiffSnapshots => self.diff_snapshots(&request, &decode(body)?),
            Op::SetSchedule => self.set_schedule(&request, decode(body)?),
            Op::CopyTree => self.copy_tree(request, &decode(body)?),
            Op::SnapshotLimit => self.snapshot_limit(&request, decode(body)?),
            Op::TrackFile => self.track_file(&request, decode(body)?),
            _ => Err(Status::UnknownOp.into()),
        }
    }

    fn track_file(&mut self, request: &Request, TrackFile { key, ino }: TrackFile) -> Result<(), Refusal> {
        self.tool_confinement(request.caller, request.limits).writable()?;
        if !request.user.is_root() {
            return Err(Status::NotPermitted.into());
        }
        let current = self.state.ns.tracked_files.by_key.get(&key).copied();
        if current.is_some() == ino.is_some() {
            return self.respond(request.caller, &current);
        }
        if let Some(ino) = ino {
            self.check_visible(request, ino)?;
            self.state.ns.tracked_files.check_space()?;
        }
        self.propose_step(ProtectCommand::TrackFile { key, ino }, Step::Tracked(request.caller, key))
    }

    /// Returns the highest directory that the request may name.
    fn top_of(&self, request: &Request) -> Ino {
        request.relayed_from.unwrap_or_else(|| self.export_of(request.limits).root)
    }

    /// Checks that the inode exists inside the request's export.
    fn check_visible(&self, request: &Request, ino: Ino) -> Result<(), Status> {
        self.tool_confinement(request.caller, request.limits).visible(ino)?;
        self.state.ns.inode(ino).map(drop)
    }

    /// Checks that the request's user may change the settings and snapshots of a directory.
    fn check_owner(&self, request: &Request, dir: Ino) -> Result<(), Refusal> {
        self.tool_confinement(request.caller, request.limits).change(&[dir])?;
        if !request.user.owns(&self.state.ns.live_dir(dir)?) {
            return Err(not_permitted("only the owner of the directory or root may do this"));
        }
        self.check_mirror_target(request, dir)
    }

    /// Proposes the change of a setting, unless a higher authority protects it.
    fn propose_setting(&mut self, request: &Request, setting: Setting, step: Step) -> Result<(), Refusal> {
        let what = match setting {
            Setting::Schedule(..) | Setting::MonthlySchedule(..) => "the schedule was set",
            Setting::Retention(..) | Setting::DefaultRetention(_) => {
                "the retention that applies here was set"
            }
            Setting::Quota(..) => "the quota was set",
            Setting::SnapshotLimit(_) => "the limit was set",
        };
        let (uid, by) = (request.user.uid, request.authority);
        self.state.ns.check_setting(setting, by).map_err(|needed| protected_by(needed, what))?;
        self.propose_step(ProtectCommand::Set { setting, uid, by }, step)
    }

    fn propose_step(&mut self, command: ProtectCommand, mut step: Step) -> Result<(), Refusal> {
        // Schedules and commands must work during a rolling upgrade.
        let is_upgrading = !self.state.group.accepts(AUTHORITY_VERSION);
        let command = if is_upgrading { command.without_authority() } else { command };
        let is_snapshot = command.new_snapshot().is_some();
        let caller = if is_snapshot { self.snapshot_caller() } else { step.caller_mut().copied() };
        let requester = match &step {
            Step::Restored(request, _) | Step::Purged(request, _) | Step::Copied(request, ..) => {
                request.requester.clone()
            }
            _ => caller.and_then(|caller| self.requester_of(caller)),
        };
        let event = match &step {
            Step::Reply(caller, event) => Some((*caller, event.clone())),
            Step::Limited(caller, per_user) => Some((*caller, format!("snapshot limit {per_user}"))),
            _ => None,
        };
        self.propose_for(None, requester, Command::Protect(command), Then::Protect(Box::new(step)))?;
        event.into_iter().for_each(|(caller, event)| self.command_event(caller, &event));
        Ok(())
    }

    /// Proposes background work. Returns whether it was accepted.
    fn propose_background(&mut self, command: ProtectCommand) -> bool {
        let is_proposed = self.propose_step(command, Step::Background).is_ok();
        self.protection.in_flight += usize::from(is_proposed);
        is_proposed
    }

    /// Resumes the continuation of an applied record.
    pub(crate) fn protect_step(&mut self, step: Step, answer: &CommandResult) {
        let result = if let CommandResult::Failed(status) = answer { Err(*status) } else { Ok(()) };
        match (step, result) {
            (Step::Background, _) => self.protection.in_flight -= 1,
            (Step::Reply(caller, _), Ok(())) => {
                self.reply_with_result(caller, answer, self.state.applied, true);
            }
            (Step::Reply(caller, event), Err(status)) => {
                // The audit log has the command already.
                self.command_event(caller, &format!("{event}: not applied: {status}"));
                self.fail(caller, status);
            }
            (Step::Limited(caller, _), Err(status)) => self.fail(caller, status),
            (Step::Restored(request, entries), _) => self.trash_restored(&request, &entries),
            (Step::Purged(request, rest), _) => {
                if let Err(Refusal(status, why)) = self.continue_purge(request.clone(), rest) {
                    self.fail_with(request.caller, status, why);
                }
            }
            (Step::Limited(caller, per_user), Ok(())) => {
                self.reply_when_durable(caller, &SnapshotCharges { per_user, users: Vec::new() });
            }
            (Step::Tracked(caller, key), _) => {
                let current = self.state.ns.tracked_files.by_key.get(&key).copied();
                self.reply_when_durable(caller, &current);
            }
            (Step::Snapshot, _) => self.snapshot_logged(result),
            (Step::Copied(request, token, progress), _) => {
                self.batch_copied(request.caller, token, result.map(|()| progress))
            }
        }
    }

    /// Notifies this folder and the ones below of an applied record.
    pub(crate) fn protect_applied(&mut self, command: &ProtectCommand) {
        if let ProtectCommand::SetQuota { subject, .. }
        | ProtectCommand::Set { setting: Setting::Quota(subject, _), .. } = command
        {
            if !matches!(subject, dfs_proto::protect::Subject::Directory(_)) {
                self.fs.staging().note_owner_change(self.state.applied);
            }
            self.fs_decide(|fs, cx| fs.allowances().announce_quotas(cx));
        }
    }

    /// Records a tool's change. An empty message records nothing.
    fn command_event(&mut self, caller: Caller, message: &str) {
        if !message.is_empty() {
            self.record_order(caller, Severity::Info, message);
        }
    }

    pub(crate) fn protect_tick(&mut self) {
        self.protection.barrier.wake();
        self.protection.charges.tick(&self.state, self.now.mono);
        self.protection.space.tick(&self.state, self.now.mono);
        self.protection.diffs.expire(self.now.mono);
        if self.engine.hold().is_active() || self.protection.in_flight > 0 {
            return;
        }
        self.trash_tick();
        if self.state.ns.needs_sweep() {
            self.propose_background(ProtectCommand::Sweep);
        }
        if self.now.mono >= self.protection.next_round {
            self.protection.next_round = self.now.mono.plus_ms(ROUND_MS);
            self.run_schedules();
            self.expire_copies();
            self.observe_quotas();
        }
    }

    pub(crate) fn protection_report(&self) -> ProtectionReport {
        let ns = &self.state.ns;
        let (expiry, has_versions) = (&self.protection.expiry, ns.saved_versions() > 0);
        ProtectionReport {
            quotas: self.live_quotas().count() as u64,
            quotas_full: self.live_quotas().filter(|subject| ns.is_quota_full(*subject)).count() as u64,
            trash_keep_s: ns.retention(Ino::ROOT),
            trash_entries: ns.trash().len(),
            trash_bytes: ns.trash_usage().trash_bytes,
            trash_purged_early: expiry.purged_early,
            trash_purged_early_ago_ms: expiry.last_purge.map(|at| self.now.mono.ms_since(at)),
            snapshots: ns.snapshots().len() as u64,
            snapshot_schedules: self.live_schedules().count() as u64,
            snapshot_bytes: if has_versions { self.cluster.census().counts().snapshot_bytes } else { 0 },
            snapshot_inodes: ns.saved_versions(),
            snapshot_schedules_failing: self.protection.failed_schedules.len() as u64,
            memory_bytes: self.engine.growth().memory().used,
            memory_limit_bytes: self.engine.growth().memory().limit,
            memory_pressure: self.engine.growth().pressure(),
        }
    }
}
