//! Counts the operations, bytes and waiting time of each user, client and job over the last seconds.

use std::collections::BTreeMap;

use dfs_proto::actor::{Actor, JobTag};
use dfs_proto::ids::SessionId;
use dfs_proto::units::Micros;
use dfs_proto::users::{
    Activity, ActivityReport, ActivityRow, GroupBy, JOB_NAME_MAX, ShowActivity, Transfers,
};

use super::Kind;
use crate::core::Core;

/// Rates are averaged over this many whole seconds.
const WINDOW_S: usize = 4;
/// The most rows with a client and a job. As many more hold only a user, so that many jobs hide no user.
const ROWS_MAX: usize = 4096;
/// A job's name is kept for this long after a client has last sent it.
const NAME_KEPT_S: u64 = 10;
/// In the order of a report, this many bytes weigh as much as one unit of the master's work.
const BYTES_PER_UNIT: u64 = 64 << 10;

/// The default is the row of everything that has no other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Key {
    actor: Actor,
    session: Option<SessionId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Counts {
    /// By [`Kind`].
    ops: [u64; 4],
    pub(super) units: u64,
    pub(super) transfers: Transfers,
}

impl Counts {
    pub(super) fn add_ops(&mut self, kind: Kind, count: u64) {
        self.ops[kind as usize] += count;
    }

    pub(super) fn add(&mut self, other: &Counts) {
        let Counts { ops, units, transfers: Transfers { read_bytes, written_bytes, waited_us } } = self;
        let Transfers { read_bytes: read, written_bytes: written, waited_us: waited } = other.transfers;
        let sums = ops.iter_mut().chain([units, read_bytes, written_bytes, waited_us]);
        let terms = other.ops.into_iter().chain([other.units, read, written, waited]);
        sums.zip(terms).for_each(|(sum, term)| *sum = sum.saturating_add(term));
    }

    fn weight(&self) -> u64 {
        self.units.saturating_add(
            self.transfers.read_bytes.saturating_add(self.transfers.written_bytes) / BYTES_PER_UNIT,
        )
    }

    fn rates(&self, all_units: u64) -> Activity {
        let rate = |count: u64| count.div_ceil(WINDOW_S as u64);
        let ops = self.ops.map(rate);
        Activity {
            ops_per_s: ops.iter().sum(),
            lookups_per_s: ops[Kind::Lookup as usize],
            listings_per_s: ops[Kind::Listing as usize],
            opens_per_s: ops[Kind::Open as usize],
            changes_per_s: ops[Kind::Change as usize],
            master_permille: u16::try_from(self.units * 1000 / all_units.max(1)).unwrap_or(1000),
            read_bytes_per_s: rate(self.transfers.read_bytes),
            written_bytes_per_s: rate(self.transfers.written_bytes),
            waited_us_per_s: rate(self.transfers.waited_us),
        }
    }
}

impl From<Transfers> for Counts {
    fn from(transfers: Transfers) -> Counts {
        Counts { transfers, ..Counts::default() }
    }
}

#[derive(Debug, Default)]
pub(super) struct Accounts {
    /// The current second comes first.
    rows: BTreeMap<Key, [Counts; WINDOW_S + 1]>,
    /// Each job's name, and the second in which it was last sent.
    names: BTreeMap<JobTag, (String, u64)>,
    second: u64,
}

impl Accounts {
    /// Returns the current second's counts of an actor on a client.
    pub(super) fn of(&mut self, actor: Actor, session: Option<SessionId>) -> &mut Counts {
        let fits = |key, most| self.rows.len() < most || self.rows.contains_key(&key);
        let (full, user) = (
            Key { actor, session },
            Key { actor: Actor { uid: actor.uid, ..Actor::default() }, session: None },
        );
        let key = match () {
            () if fits(full, ROWS_MAX) => full,
            () if fits(user, 2 * ROWS_MAX) => user,
            () => Key::default(),
        };
        &mut self.rows.entry(key).or_default()[0]
    }

    pub(super) fn name_job(&mut self, name: String) {
        let tag = JobTag::of(&name);
        if name.len() <= JOB_NAME_MAX && (self.names.len() < ROWS_MAX || self.names.contains_key(&tag)) {
            self.names.insert(tag, (name, self.second));
        }
    }

    /// Ends the seconds that have passed. Returns whether there were any.
    pub(super) fn advance(&mut self, now: Micros) -> bool {
        let second = now.as_ms() / 1000;
        let passed = second.saturating_sub(std::mem::replace(&mut self.second, second));
        let passed = usize::try_from(passed).unwrap_or(usize::MAX).min(WINDOW_S + 1);
        if passed > 0 {
            self.rows.retain(|_, seconds| {
                seconds.rotate_right(passed);
                seconds[..passed].fill(Counts::default());
                seconds.iter().any(|counts| *counts != Counts::default())
            });
            self.names.retain(|_, (_, sent)| *sent + NAME_KEPT_S > second);
        }
        passed > 0
    }

    /// Returns the sums of the whole seconds, the heaviest first.
    fn sums(&self, by: GroupBy) -> Vec<(Key, Counts)> {
        let mut sums: BTreeMap<Key, Counts> = BTreeMap::new();
        for (Key { actor, session }, seconds) in &self.rows {
            let job = Some(actor.job).filter(|job| self.names.contains_key(job)).unwrap_or_default();
            let key = match by {
                GroupBy::User => Key { actor: Actor { uid: actor.uid, ..Actor::default() }, session: None },
                GroupBy::Client => Key { session: *session, ..Key::default() },
                GroupBy::Job => Key { actor: Actor { job, ..*actor }, session: None },
            };
            let sum = sums.entry(key).or_default();
            seconds[1..].iter().for_each(|counts| sum.add(counts));
        }
        let mut sums = Vec::from_iter(sums.into_iter().filter(|(_, sum)| *sum != Counts::default()));
        sums.sort_by_key(|(_, sum)| std::cmp::Reverse(sum.weight()));
        sums
    }
}

impl Core {
    pub(crate) fn show_activity(&self, ShowActivity { by, most }: ShowActivity) -> ActivityReport {
        let accounts = &self.sharing.accounts;
        let sums = accounts.sums(by);
        let all_units = sums.iter().map(|(_, sum)| sum.units).sum();
        let (shown, rest) = sums.split_at(sums.len().min(most as usize));
        let row = |(Key { actor, session }, sum): &(Key, Counts)| ActivityRow {
            uid: actor.uid,
            session: *session,
            client: session.and_then(|id| Some(self.state.sessions.get(id)?.name.to_string())),
            job: accounts.names.get(&actor.job).map(|(name, _)| name.clone()),
            activity: sum.rates(all_units),
        };
        let mut other = Counts::default();
        rest.iter().for_each(|(_, sum)| other.add(sum));
        ActivityReport {
            by,
            window_ms: WINDOW_S as u64 * 1000,
            rows: shown.iter().map(row).collect(),
            other: (!rest.is_empty()).then(|| other.rates(all_units)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_jobs_leave_memory_flat_and_hide_no_user() {
        let mut accounts = Accounts::default();
        for job in 0..100_000 {
            let name = format!("slurm:{job}");
            accounts.of(Actor { uid: Some(1), job: JobTag::of(&name) }, Some(SessionId(1))).units += 1;
            accounts.name_job(name);
        }
        accounts.of(Actor::user(2), Some(SessionId(2))).units += 7;
        assert_eq!((accounts.rows.len(), accounts.names.len()), (ROWS_MAX + 2, ROWS_MAX));
        accounts.advance(Micros(1_000_000));
        let sums = accounts.sums(GroupBy::User).into_iter().map(|(key, sum)| (key.actor.uid, sum.units));
        assert_eq!(Vec::from_iter(sums), [(Some(1), 100_000), (Some(2), 7)]);

        (3..100_000).for_each(|uid| accounts.of(Actor::user(uid), None).units += 1);
        assert_eq!(accounts.rows.len(), 2 * ROWS_MAX + 1);
        accounts.advance(Micros(NAME_KEPT_S * 1_000_000));
        assert!(accounts.rows.is_empty() && accounts.names.is_empty());
    }

    #[test]
    fn work_counts_for_the_whole_seconds_of_the_window() {
        let mut accounts = Accounts::default();
        accounts.of(Actor::user(1), None).units += 1;
        let shown = (0..7).map(|second| {
            (accounts.advance(Micros(second * 1_000_000)), accounts.sums(GroupBy::Job).len()).1
        });
        assert_eq!(Vec::from_iter(shown), [0, 1, 1, 1, 1, 0, 0]);
    }
}
