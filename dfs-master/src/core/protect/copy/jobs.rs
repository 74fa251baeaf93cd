//! The copies in progress, and each user's share of their number and memory.

use std::collections::BTreeMap;

use dfs_proto::protect::CopyTree;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::forecast::Forecast;
use super::plan::Plan;
use crate::core::protect::{Refusal, refusal};

/// The most copies of one user, root included.
const PER_USER_MAX: usize = 32;
/// The most copies of all users but root together.
const USERS_MAX: usize = 256;
/// The memory for the plans of one user other than root.
const USER_BYTES_MAX: usize = 128 << 20;
/// The memory for the plans of all users but root together.
const USERS_BYTES_MAX: usize = 512 << 20;
/// An abandoned copy, and its temporary snapshot, are dropped after this long.
pub(super) const IDLE_MS: u64 = 120_000;
/// After this long without a request, a copy no longer makes others wait.
const STALLED_MS: u64 = 10_000;

#[derive(Debug)]
pub(super) struct Job {
    pub(super) plan: Plan,
    /// A token continues only the copy that the same user began with the same arguments.
    uid: u32,
    request: CopyTree,
    /// When its last batch ended; `None` while one is in progress.
    idle_since: Option<Micros>,
}

impl Job {
    pub(super) fn new(plan: Plan, uid: u32, request: &CopyTree) -> Job {
        Job { plan, uid, request: CopyTree { exclusive: false, ..request.clone() }, idle_since: None }
    }

    fn is_idle_for(&self, ms: u64, now: Micros) -> bool {
        self.idle_since.is_some_and(|since| now.ms_since(since) >= ms)
    }
}

/// By token.
#[derive(Debug, Default)]
pub(super) struct Jobs(BTreeMap<u64, Job>);

impl Jobs {
    /// Takes the request's copy out of the table. Returns `None` if it is a new one, and there is room for it.
    pub(super) fn resume(
        &mut self,
        uid: u32,
        request: &CopyTree,
        now: Micros,
    ) -> Result<Option<Job>, Refusal> {
        let same = CopyTree { exclusive: false, ..request.clone() };
        match self.0.get(&request.token) {
            Some(job) if (job.uid, &job.request) != (uid, &same) => Err(Status::Invalid.into()),
            Some(job) if job.idle_since.is_none() => Err(Status::Recovering.into()),
            Some(_) => Ok(self.0.remove(&request.token)),
            None => {
                if !self.has_room(uid) {
                    self.0.retain(|_, job| !job.is_idle_for(STALLED_MS, now));
                }
                let why = "too many clones and restores are running; try again";
                self.has_room(uid).then_some(None).ok_or_else(|| refusal(Status::Overloaded, why))
            }
        }
    }

    pub(super) fn plan(&self, token: u64) -> Option<&Plan> {
        self.0.get(&token).map(|job| &job.plan)
    }

    fn has_room(&self, uid: u32) -> bool {
        self.0.values().filter(|job| job.uid == uid).count() < PER_USER_MAX
            && (uid == 0 || self.0.values().filter(|job| job.uid != 0).count() < USERS_MAX)
    }

    /// Fails if a copy that is out of the table has outgrown its user's share.
    pub(super) fn check_memory(&self, job: &Job) -> Result<(), Refusal> {
        let others = self.0.values().map(|other| (other.uid, other.plan.memory()));
        if fits_in_memory(job.uid, job.plan.memory(), others, job.plan.is_admitted()) {
            return Ok(());
        }
        let outcome = if job.plan.is_checking() { "nothing was changed" } else { "the copy is incomplete" };
        let why = format!(
            "{outcome}: its hard links and directory levels need too much of the master's memory; copy fewer \
             trees at a time, smaller ones, or as root"
        );
        Err(refusal(Status::TooBig, why))
    }

    /// Puts a copy whose batch is in progress into the table.
    pub(super) fn suspend(&mut self, job: Job) {
        self.0.insert(job.request.token, Job { idle_since: None, ..job });
    }

    pub(super) fn end_batch(&mut self, token: u64, continues: bool, now: Micros) {
        if continues {
            self.0.entry(token).and_modify(|job| job.idle_since = Some(now));
        } else {
            self.0.remove(&token);
        }
    }

    /// Returns the forecasts of the restores that are changing their targets.
    pub(super) fn running(&self, now: Micros) -> Vec<&Forecast> {
        let running =
            self.0.values().filter(|job| job.plan.is_admitted() && !job.is_idle_for(STALLED_MS, now));
        running.map(|job| &job.plan.forecast).collect()
    }

    pub(super) fn expire(&mut self, now: Micros) {
        self.0.retain(|_, job| !job.is_idle_for(IDLE_MS, now));
    }
}

/// Returns whether a plan of `bytes` fits beside the others. An admitted restore gets twice the room, so that copies
/// which start later do not stop it halfway.
fn fits_in_memory(
    uid: u32,
    bytes: usize,
    others: impl Iterator<Item = (u32, usize)>,
    is_admitted: bool,
) -> bool {
    let (mut own, mut all) = (bytes, bytes);
    for (other, bytes) in others.filter(|(other, _)| *other != 0) {
        own += if other == uid { bytes } else { 0 };
        all += bytes;
    }
    let factor = if is_admitted { 2 } else { 1 };
    uid == 0 || (own <= factor * USER_BYTES_MAX && all <= factor * USERS_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_shared_per_user_and_root_has_its_own() {
        let fits =
            |uid, bytes, others: &[(u32, usize)]| fits_in_memory(uid, bytes, others.iter().copied(), false);
        for others in [[(7, USER_BYTES_MAX - 10), (0, USERS_BYTES_MAX)], [(8, USERS_BYTES_MAX - 11), (9, 1)]]
        {
            assert_eq!([10, 11].map(|bytes| fits(7, bytes, &others)), [true, false]);
            assert!(fits(0, USERS_BYTES_MAX + 1, &others));
        }
        let admitted = |bytes| fits_in_memory(7, bytes, std::iter::empty(), true);
        assert_eq!([2 * USER_BYTES_MAX, 2 * USER_BYTES_MAX + 1].map(admitted), [true, false]);
    }
}
