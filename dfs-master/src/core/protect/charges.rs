//! Limits the snapshots of users other than root: their number, and the data and metadata that they hold.
//!
//! Only new snapshots are refused. Each can hold at most the tree as it is then, so writes and deletions need no check.
//! The space that snapshots hold is counted on demand, by a pass over the history that starts after the request.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::protect::{
    SNAPSHOTS_PER_DIR_MAX, SnapshotCharge, SnapshotCharges, SnapshotKind, SnapshotLimit, Subject,
};
use dfs_proto::status::Status;

use super::passes::Totals;
use super::{Refusal, Request, SHORT_OF_MEMORY, Step, not_permitted, refusal};
use crate::core::Core;
use crate::core::state::State;
use crate::core::state::namespace::{Cursor, Held, Holdings, SNAPSHOTS_MAX, Setting};
use crate::core::state::protect::NewSnapshot;

/// Users leave this fraction of the cluster's snapshots, and of each directory's, to root. Their clones may use half of it.
const ROOT_RESERVE: usize = 8;
/// The most clones of one user that are in progress.
const TEMPORARY_MAX: usize = 16;
/// The most snapshots that wait for their turn: of one user, and of all users.
const QUEUED_MAX: usize = 4;
const ALL_QUEUED_MAX: usize = 128;
/// The most users in a report.
const REPORTED_MAX: usize = 1024;

impl Totals for Holdings {
    fn count(&mut self, state: &State, from: Cursor, spent: &mut u64) -> Option<Cursor> {
        state.ns.count_holdings(from, spent, self)
    }
}

fn limit_reached(why: impl Into<String>) -> Refusal {
    refusal(Status::Quota, why)
}

impl Core {
    /// Checks that the snapshot's creator may have it. `gid` selects the group quota that applies.
    pub(super) fn check_snapshot_limits(&mut self, new: &NewSnapshot, gid: u32) -> Result<(), Refusal> {
        self.check_memory(new.creator).map_err(|status| refusal(status, SHORT_OF_MEMORY))?;
        let is_same = |it: &NewSnapshot| (it.root, it.token) == (new.root, new.token);
        if new.creator == 0 || self.protection.barrier.queued().any(is_same) {
            return Ok(());
        }
        self.check_snapshot_counts(new)?;
        if new.kind == SnapshotKind::Temporary {
            return Ok(());
        }
        self.protection.charges.await_new(new.creator, &self.state, self.now.mono)?;
        self.check_holdings(new.root, new.creator, gid)
    }

    fn check_snapshot_counts(&self, new: &NewSnapshot) -> Result<(), Refusal> {
        let (ns, is_temporary) = (&self.state.ns, new.kind == SnapshotKind::Temporary);
        let queued = || self.protection.barrier.queued().filter(|it| it.creator != 0);
        let own_queued = || queued().filter(|it| it.creator == new.creator);
        let own = ns.creators.snapshots.iter().filter(|(_, uid)| **uid == new.creator);
        let kinds = own
            .filter_map(|((_, id), _)| Some(ns.snapshots().get(*id)?.kind))
            .chain(own_queued().map(|it| it.kind));
        let count = kinds.filter(|kind| (*kind == SnapshotKind::Temporary) == is_temporary).count();
        let limit = ns.user_snapshot_limit();
        // A schedule takes its new snapshot before it deletes the oldest.
        let spare = usize::from(limit > 0 && new.kind != SnapshotKind::Manual);
        if !is_temporary && count >= limit as usize + spare {
            return Err(limit_reached(match limit {
                0 => "the administrator allows only root to take snapshots".to_owned(),
                _ => format!("a user can have {limit} snapshots; delete one first"),
            }));
        }
        let is_reserved =
            |used: usize, most: usize| used >= most - most / ROOT_RESERVE / (1 + usize::from(is_temporary));
        if is_reserved(ns.snapshots().len(), SNAPSHOTS_MAX)
            || is_reserved(ns.snapshots().between(new.root, 0, u64::MAX).count(), SNAPSHOTS_PER_DIR_MAX)
        {
            return Err(limit_reached(
                "the remaining snapshots of the cluster or directory are reserved for root",
            ));
        }
        let is_busy = own_queued().count() >= QUEUED_MAX || queued().count() >= ALL_QUEUED_MAX;
        if is_busy || (is_temporary && count >= TEMPORARY_MAX) {
            let why = "too many snapshots or clones are in progress; repeat it later";
            return Err(refusal(Status::Overloaded, why));
        }
        Ok(())
    }

    fn check_holdings(&self, root: Ino, uid: u32, gid: u32) -> Result<(), Refusal> {
        let (ns, holdings) = (&self.state.ns, self.protection.charges.totals());
        let held_under = |subject| {
            let counts = |(creator, root): &(u32, Ino)| match subject {
                Subject::Directory(dir) => ns.is_below(dir, *root),
                Subject::User(_) | Subject::Group(_) => *creator == uid,
            };
            let held = holdings.iter().filter(|(key, _)| counts(key));
            held.fold(Held::default(), |sum, (_, held)| sum.plus(*held))
        };
        let advice = "delete older snapshots first (see `dfs snapshot limit`)";
        for subject in ns.quotas_above(root).chain([Subject::User(uid), Subject::Group(gid)]) {
            let Some((quota, most)) = ns.limit(subject).bytes.zip(ns.metadata_limit(subject)) else {
                continue;
            };
            let held = held_under(subject);
            let bytes = ns.charged_bytes(held);
            if bytes >= quota.max(1) {
                return Err(limit_reached(format!(
                    "earlier snapshots hold {bytes} bytes of deleted or overwritten data, and the quota allows {quota}; {advice}"
                )));
            }
            if held.metadata >= most {
                return Err(limit_reached(format!(
                    "earlier snapshots hold all the metadata that the quota allows; {advice}"
                )));
            }
        }
        if held_under(Subject::User(uid)).metadata >= self.engine.growth().user_share() {
            return Err(limit_reached(format!(
                "your snapshots hold all the metadata that one user may have; {advice}"
            )));
        }
        Ok(())
    }

    /// Checks that a user may have this schedule beside their others.
    pub(super) fn check_schedule_limits(&self, dir: Ino, uid: u32, kept: usize) -> Result<(), Refusal> {
        let (ns, limit) = (&self.state.ns, self.state.ns.user_snapshot_limit() as usize);
        let is_own = |other: &Ino| *other != dir && ns.creators.schedules.get(other) == Some(&uid);
        let others = self.live_schedules().filter(|(other, _)| is_own(other));
        let total = kept + others.map(|(_, schedule)| super::schedules::kept_by(schedule)).sum::<usize>();
        if uid == 0 || kept == 0 || total <= limit {
            return Ok(());
        }
        Err(limit_reached(format!(
            "your schedules would keep {total} snapshots, and a user can have {limit}"
        )))
    }

    pub(super) fn snapshot_limit(&mut self, request: &Request, limit: SnapshotLimit) -> Result<(), Refusal> {
        let is_admin = request.user.is_root() && request.is_unconfined();
        if let Some(per_user) = limit.set {
            self.tool_confinement(request.caller, request.limits).writable()?;
            if !is_admin {
                return Err(not_permitted("only root, with a credential that has no export, may do this"));
            }
            let step = Step::Limited(request.caller, per_user);
            return self.propose_setting(request, Setting::SnapshotLimit(per_user), step);
        }
        self.protection.charges.await_new(request.user.uid, &self.state, self.now.mono)?;
        let mut users = BTreeMap::<u32, SnapshotCharge>::new();
        let creators = self.state.ns.creators.snapshots.values();
        for &uid in creators.filter(|uid| is_admin || **uid == request.user.uid) {
            users.entry(uid).or_insert(SnapshotCharge { uid, ..SnapshotCharge::default() }).snapshots += 1;
        }
        for (uid, user) in &mut users {
            let own = self.protection.charges.totals().range((*uid, Ino(0))..=(*uid, Ino(u64::MAX)));
            let held = own.fold(Held::default(), |sum, (_, held)| sum.plus(*held));
            (user.bytes, user.metadata_bytes) = (self.state.ns.charged_bytes(held), held.metadata);
        }
        let mut users: Vec<SnapshotCharge> = users.into_values().collect();
        users.sort_by_key(|user| std::cmp::Reverse(user.bytes + user.metadata_bytes));
        users.truncate(REPORTED_MAX);
        let per_user = self.state.ns.user_snapshot_limit();
        self.respond(request.caller, &SnapshotCharges { per_user, users })
    }
}
