//! Ages the trash and purges it: entries past their retention, the oldest above a bound, and those whose space a writer
//! needs.
//!
//! Age is logged time of the leaders' steady clocks. A wrong date therefore does not empty the trash, and a restart does
//! not renew it.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::admin::Severity;
use dfs_proto::ids::{Ino, ServerNum};
use dfs_proto::units::Micros;
use xxhash_rust::xxh3::xxh3_64;

use crate::core::Core;
use crate::core::state::namespace::{Authority, Label, Trashed};
use crate::core::state::protect::ProtectCommand;

/// The most versions of one name with one owner and deleter, so that a file that is replaced in a loop does not displace everything else.
const VERSIONS_MAX: usize = 128;
/// Names whose versions are counted. At this bound, those with few versions are dropped.
const NAMES_MAX: usize = 1 << 16;
const FEW_VERSIONS: usize = 4;
/// Entries that each kind of purge examines in one tick.
const SLICE: usize = 4096;
/// This many entries that the search for space skips count as one.
const SKIPS: usize = 16;
/// The clock is logged at least this often while the trash has entries. A failover loses at most this much age.
const LOG_EVERY_S: u64 = 60;
/// The interval at which the trash is compared with the limits on metadata.
const MEASURE_EVERY_MS: u64 = 250;
/// The least time between two events about early purges.
const EVENT_EVERY_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct Expiry {
    /// The logged time that this leader found, and when it did.
    origin: Option<(u64, Micros)>,
    /// The position of the pass that looks for expired entries.
    cursor: Option<u64>,
    /// When the next pass has work.
    due_s: u64,
    /// Entries below this id are in `versions` and `due_s`.
    counted_below: u64,
    /// The newest entry ids by directory, hash of the label, owner and deleter.
    versions: BTreeMap<(Ino, u64, u32, u32), VecDeque<u64>>,
    space: SpaceSearch,
    /// Entries that were chosen, but did not fit into one record.
    backlog: Vec<u64>,
    next_measurement: Micros,
    /// How many entries were purged before their time, and when the last one was.
    pub(super) purged_early: u64,
    pub(super) last_purge: Option<Micros>,
    next_event: Micros,
}

/// The search for space. Each pass takes the oldest entries of the owners with more than `level` bytes in the trash, and the
/// next one lowers the level. One user's deletions thus do not displace the smaller trash of another.
#[derive(Clone, Copy, Debug, Default)]
struct SpaceSearch {
    cursor: u64,
    level: u64,
    /// The level of the previous pass. The owners above it had nothing more to free.
    ceiling: Option<u64>,
}

impl SpaceSearch {
    /// Chooses the level of a pass. The first takes only from the largest holder, and each further one at least halves it.
    fn begin_pass(&mut self, held: &BTreeMap<u32, u64>) {
        let mut sizes = Vec::from_iter(held.values().copied());
        sizes.sort_unstable();
        self.level = match self.ceiling {
            None => sizes.into_iter().nth_back(1),
            Some(ceiling) => sizes.into_iter().rfind(|bytes| *bytes <= ceiling).map(|bytes| bytes / 2),
        }
        .unwrap_or(0);
    }

    fn takes_from(self, held: u64) -> bool {
        self.level == 0 || (held > self.level && self.ceiling.is_none_or(|ceiling| held <= ceiling))
    }
}

/// Returns when a trash entry expires. The clock counts whole seconds, so one is added to keep the entry for its full retention.
fn deadline_s(entry: &Trashed) -> u64 {
    entry.clock_s.saturating_add(entry.keep_s).saturating_add(1)
}

impl Core {
    fn trash_clock_s(&self) -> u64 {
        let origin = self.protection.expiry.origin;
        origin.map_or(self.state.ns.trash().clock().now_s, |(base, at)| {
            base + self.now.mono.ms_since(at) / 1000
        })
    }

    pub(super) fn time_left_s(&self, id: u64, entry: &Trashed) -> u64 {
        let is_stamped = id < self.state.ns.trash().clock().stamped_below;
        let age_s = if is_stamped { self.trash_clock_s().saturating_sub(entry.clock_s) } else { 0 };
        entry.keep_s.saturating_sub(age_s)
    }

    pub(super) fn trash_tick(&mut self) {
        let (trash, demand) = (self.state.ns.trash(), self.replication.gc().trash_demand());
        let clock = trash.clock();
        self.protection.expiry.origin.get_or_insert((clock.now_s, self.now.mono));
        if trash.is_empty() && demand.is_empty() {
            self.protection.expiry.space = SpaceSearch::default();
            return;
        }
        let now_s = self.trash_clock_s();
        let interval_s = if clock.stamped_below < clock.next_id { 1 } else { LOG_EVERY_S };
        if now_s >= clock.now_s + interval_s {
            self.propose_background(ProtectCommand::AgeTrash { now_s });
        }
        if self.protection.expiry.backlog.is_empty() {
            if self.now.mono >= self.protection.expiry.next_measurement {
                self.protection.expiry.next_measurement = self.now.mono.plus_ms(MEASURE_EVERY_MS);
                self.measure_trash();
            }
            let (excess, for_space) = (self.excess_entries(), self.entries_for_space(demand));
            let why = "a user, a quota or the cluster has reached its limit on metadata";
            self.note_early_purge(excess.len(), why);
            self.note_early_purge(for_space.len(), "chunk servers are short of space");
            self.protection.expiry.backlog =
                [for_space, excess, self.surplus_versions(), self.expired_entries(now_s)].concat();
        }
        let backlog = &self.protection.expiry.backlog;
        let ids = backlog[..self.affordable(backlog.iter().copied())].to_vec();
        let count = ids.len();
        if count > 0 && self.propose_background(ProtectCommand::Purge { ids }) {
            self.protection.expiry.backlog.drain(..count);
        }
    }

    fn note_early_purge(&mut self, count: usize, why: &str) {
        let (expiry, now) = (&mut self.protection.expiry, self.now.mono);
        if count == 0 {
            return;
        }
        (expiry.purged_early, expiry.last_purge) = (expiry.purged_early + count as u64, Some(now));
        if now >= expiry.next_event {
            expiry.next_event = now.plus_ms(EVENT_EVERY_MS);
            let message = format!("purging the oldest trash early, because {why}");
            self.event(Severity::Warning, "trash-purged", &message);
        }
    }

    /// Counts the new entries. Returns the versions that exceed the bound for their name.
    fn surplus_versions(&mut self) -> Vec<u64> {
        let (trash, expiry) = (self.state.ns.trash(), &mut self.protection.expiry);
        let stamped =
            trash.iter_from(expiry.counted_below).take_while(|(id, _)| *id < trash.clock().stamped_below);
        let mut surplus = Vec::new();
        for (id, entry) in stamped.take(SLICE) {
            (expiry.counted_below, expiry.due_s) = (id + 1, expiry.due_s.min(deadline_s(entry)));
            // Otherwise a user could purge a protected entry by reusing its name.
            if entry.authority() > Authority::User {
                continue;
            }
            if expiry.versions.len() >= NAMES_MAX {
                expiry.versions.retain(|_, ids| ids.len() > FEW_VERSIONS);
                if expiry.versions.len() >= NAMES_MAX / 2 {
                    expiry.versions.clear();
                }
            }
            let label = match &entry.label {
                Label::Name(name) => xxh3_64(name),
                Label::VersionOf(file) => file.0,
            };
            let owner = self.state.ns.inode(entry.ino).map_or(0, |inode| inode.uid);
            let ids = expiry.versions.entry((entry.parent, label, owner, entry.deleted_by)).or_default();
            ids.push_back(id);
            if ids.len() > VERSIONS_MAX {
                ids.retain(|id| trash.get(*id).is_some());
            }
            surplus.extend(ids.drain(..ids.len().saturating_sub(VERSIONS_MAX)));
        }
        surplus
    }

    fn expired_entries(&mut self, now_s: u64) -> Vec<u64> {
        let (ns, expiry) = (&self.state.ns, &mut self.protection.expiry);
        if expiry.cursor.is_none() && now_s >= expiry.due_s {
            (expiry.cursor, expiry.due_s) = (Some(0), u64::MAX);
        }
        let Some(from) = expiry.cursor.take() else { return Vec::new() };
        let stamped = ns.trash().iter_from(from).take_while(|(id, _)| *id < ns.trash().clock().stamped_below);
        let mut expired = Vec::new();
        for (count, (id, entry)) in stamped.enumerate() {
            if count == SLICE {
                expiry.cursor = Some(id);
                break;
            }
            // A large trash is not scanned every second.
            let next_pass_s = now_s + 1 + ns.trash().len() / (8 * SLICE as u64);
            // A directory stays while the trash has its contents, which need it for their paths.
            if deadline_s(entry) > now_s || ns.has_trash_below(entry.ino) {
                expiry.due_s = expiry.due_s.min(deadline_s(entry).max(next_pass_s));
            } else {
                expired.push(id);
            }
        }
        expired
    }

    /// Returns entries that free the demanded bytes on each server, and reports the remaining demand.
    fn entries_for_space(&mut self, mut demand: BTreeMap<ServerNum, u64>) -> Vec<u64> {
        let (mut search, mut ids) = (std::mem::take(&mut self.protection.expiry.space), Vec::new());
        if demand.is_empty() {
            return ids;
        }
        let (ns, mut budget, mut next) = (&self.state.ns, SLICE * SKIPS, None);
        let mut held = ns.trash_bytes_by_owner();
        if search.cursor == 0 {
            search.begin_pass(&held);
        }
        for (id, entry) in ns.trash().iter_from(search.cursor) {
            if budget == 0 || demand.is_empty() {
                next = Some(id);
                break;
            }
            budget -= 1;
            let Ok(inode) = ns.inode(entry.ino) else { continue };
            let held = held.entry(inode.uid).or_default();
            if !search.takes_from(*held) {
                continue;
            }
            let mut is_useful = false;
            budget = budget.saturating_sub(SKIPS - 1);
            for (layout, bytes) in self.state.chunks_freed_with(entry.ino) {
                budget = budget.saturating_sub(SKIPS);
                for (server, bytes) in layout.pieces(bytes) {
                    let Some(wanted) = demand.get_mut(&server) else { continue };
                    (*wanted, is_useful) = (wanted.saturating_sub(bytes), true);
                }
            }
            demand.retain(|_, wanted| *wanted > 0);
            if is_useful {
                *held = held.saturating_sub(ns.size_of(entry.ino, &inode).bytes);
                ids.push(id);
            }
        }
        let is_exhausted = next.is_none() && ids.is_empty() && search.level == 0;
        if !is_exhausted && !demand.is_empty() {
            let ceiling = if next.is_some() { search.ceiling } else { Some(search.level) };
            self.protection.expiry.space = SpaceSearch { cursor: next.unwrap_or(0), ceiling, ..search };
        }
        self.replication.gc_mut().update_trash_demand(&self.state, demand, is_exhausted, self.now.mono);
        ids
    }
}
