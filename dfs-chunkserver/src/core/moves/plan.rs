//! Chooses the replicas that move to even out the disks' usage, or to drain a disk.
//!
//! Usage is what each filesystem reports, so sparse files and other programs' data count as what they occupy. Balancing
//! moves only finalized replicas, and takes their bytes from the master's replication budget. It leaves replicas that
//! share blocks, because moving one frees almost nothing. A drain moves all, and the versions of a chunk in turn to one disk.

use std::collections::BTreeMap;

use dfs_proto::control::DiskState;
use dfs_proto::ids::ChunkId;
use dfs_proto::units::{CHUNK_SIZE_MAX, Micros};

use super::{Move, Reason, may_move};
use crate::core::Core;
use crate::core::io::DiskIx;
use crate::core::replica::MemberState;
use crate::core::work::timers::Timer;
use crate::store::Exported;

/// Balancing starts when the usage of two disks differs by more than the first, and stops at the second.
const BEGIN_PERMILLE: u64 = 50;
const END_PERMILLE: u64 = 30;
/// A disk takes part in no further move while it has this many, or this much data in them. A large replica thus moves alone
/// and sequentially, and small ones share their syncs.
const MOVES_PER_DISK: usize = 8;
const BYTES_PER_DISK: u64 = 4 << 20;
/// Most replicas that one search examines, and the pause before it continues.
const SEARCH_MAX: usize = 512;
const SEARCH_PAUSE_MS: u64 = 10;
/// The pause of a disk's search after a pass over all replicas, and after a failed move.
const PASS_PAUSE_MS: u64 = 1_000;
/// The pause after a pass that found only replicas with shared blocks. Each pass reads their files' extents.
const SHARED_PAUSE_MS: u64 = 600_000;

#[derive(Debug, Default)]
pub(super) struct Planner {
    searches: BTreeMap<DiskIx, Search>,
    is_balancing: bool,
    /// Bytes of the budget that are left. A move starts before its size is known, so this can be negative.
    credit: i64,
}

/// The search for replicas to move off one disk.
#[derive(Clone, Copy, Debug, Default)]
struct Search {
    cursor: ChunkId,
    paused_until: Micros,
    /// This pass began during the drain, and has met no replica on the disk.
    is_empty: bool,
    /// Whether all replicas that this pass has tried to balance share blocks; `None` before the first.
    are_shared: Option<bool>,
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

impl Core {
    /// Returns whether a disk is in service, is being emptied, or is empty and no longer used.
    #[must_use]
    pub fn disk_state(&self, disk: DiskIx) -> DiskState {
        self.disks.state(disk)
    }

    pub(crate) fn set_draining(&mut self, now: Micros, disk: DiskIx, is_draining: bool) {
        let state = if is_draining { DiskState::Draining } else { DiskState::InService };
        if self.disks.state(disk) != state {
            self.disks.set_state(disk, state);
            self.moves.planner.searches.remove(&disk);
            self.plan_moves_at(now);
        }
    }

    /// Returns whether the disk's replicas would move to emptier disks if there were more budget.
    #[must_use]
    pub fn wants_budget(&self, disk: DiskIx) -> bool {
        let planner = &self.moves.planner;
        planner.is_balancing
            && planner.credit < i64::from(CHUNK_SIZE_MAX)
            && self.disks.state(disk) == DiskState::InService
            && self.replicas_on(disk) > 0
            && self.disks.all().any(|to| self.evens_out(disk, to))
    }

    /// Adds to the budget, and plans moves. Call it for every heartbeat's reply.
    pub(crate) fn add_budget(&mut self, now: Micros, bytes: u64) {
        self.moves.planner.credit = self.moves.planner.credit.saturating_add(signed(bytes));
        self.plan_moves_at(now);
    }

    pub(super) fn plan_moves_at(&mut self, at: Micros) {
        if self.disks.all().nth(1).is_some() || self.disks.state(DiskIx(0)) == DiskState::Draining {
            self.timers.add(at, Timer::Moves);
        }
    }

    pub(super) fn pause_moves(&mut self, now: Micros, from: DiskIx) {
        self.moves.planner.searches.entry(from).or_default().paused_until = now.plus_ms(PASS_PAUSE_MS);
    }

    /// Starts at most one replica move from each disk that is draining or needs balancing.
    pub(crate) fn plan_moves(&mut self, now: Micros) {
        if !self.node.lease().is_valid(now) || self.node.is_stopped() {
            return;
        }
        self.update_balancing();
        for from in self.disks.all() {
            let is_paused = self.moves.planner.searches.get(&from).is_some_and(|it| now < it.paused_until);
            if is_paused || self.is_occupied(from) {
                continue;
            }
            match self.disks.state(from) {
                DiskState::Draining => {
                    if self.is_stranded(from) {
                        self.report_stranded_soon(now);
                    }
                    let to = self.best_target(from, |to| !self.is_occupied(to));
                    if to.is_some() || self.best_target(from, |_| true).is_none() {
                        self.search(now, from, to, Reason::Drain);
                    }
                }
                DiskState::InService if self.moves.planner.is_balancing && self.moves.planner.credit > 0 => {
                    if let Some(to) =
                        self.best_target(from, |to| !self.is_occupied(to) && self.evens_out(from, to))
                    {
                        self.search(now, from, Some(to), Reason::Balance);
                    }
                }
                DiskState::InService | DiskState::Drained => {}
            }
        }
    }

    fn update_balancing(&mut self) {
        let in_service = || self.disks.all().filter(|disk| self.disks.state(*disk) == DiskState::InService);
        let fullest = in_service().filter_map(|disk| self.disks.usage(disk, 0)).max().unwrap_or(0);
        let emptiest = in_service().filter_map(|disk| self.disks.usage(disk, 0)).min().unwrap_or(0);
        let (gap, was_balancing) = (fullest - emptiest, self.moves.planner.is_balancing);
        let is_balancing = gap > if was_balancing { END_PERMILLE } else { BEGIN_PERMILLE };
        if is_balancing != was_balancing {
            let change = if is_balancing { "started" } else { "finished" };
            log::info!(
                "balancing of the disks in service {change}: their usage differs by {} points",
                gap / 10
            );
        }
        self.moves.planner.is_balancing = is_balancing;
    }

    /// Continues the search on `from` until it has started a move to `to`.
    fn search(&mut self, now: Micros, from: DiskIx, to: Option<DiskIx>, reason: Reason) {
        let mut search = self.moves.planner.searches.get(&from).copied().unwrap_or_default();
        search.is_empty |= search.cursor == ChunkId(0);
        let (mut examined, mut found) = (0, None);
        for replica in self.replicas.ascending(search.cursor).take(SEARCH_MAX) {
            (examined, search.cursor) = (examined + 1, ChunkId(replica.chunk.0.saturating_add(1)));
            search.is_empty &= replica.disk != from;
            let is_finalized = replica.state == MemberState::Active && replica.digest.is_some();
            let is_wanted = match reason {
                Reason::Drain if replica.has_file => to.is_some() && may_move(&replica),
                Reason::Drain => replica.disk_ops == 0 && !replica.learner,
                _ => is_finalized && replica.has_file && replica.disk_ops == 0,
            };
            let is_version = |other: &ChunkId| self.slot_of(*other) == Some((replica.ino, replica.index));
            // The copy would fail at a corrupt block.
            if replica.disk == from && is_wanted && !self.damage.is_damaged(replica.chunk) {
                if self.moves.running.iter().any(|(other, it)| it.phase.holds() && is_version(other)) {
                    // The end of that move continues the search.
                    search.cursor = replica.chunk;
                    self.moves.planner.searches.insert(from, search);
                    return;
                }
                found = Some((replica.chunk, replica.has_file, replica.digest.is_none()));
                break;
            }
        }
        let (mut next, is_at_end) = (now.plus_ms(SEARCH_PAUSE_MS), found.is_none() && examined < SEARCH_MAX);
        match (found, to) {
            // A replica that is being written would never be left alone for long enough.
            (Some((chunk, true, is_open)), Some(to)) => _ = self.begin_move(now, chunk, to, reason, is_open),
            (Some((chunk, ..)), _) => {
                let disk = self.disks.choose_anyway();
                self.replicas.get_mut(&chunk).into_iter().for_each(|replica| replica.disk = disk);
            }
            (None, _) => {}
        }
        if is_at_end {
            if reason == Reason::Drain && search.is_empty {
                self.finish_drain(from);
            }
            let is_futile = reason == Reason::Balance && search.are_shared == Some(true);
            next = now.plus_ms(if is_futile { SHARED_PAUSE_MS } else { PASS_PAUSE_MS });
            search = Search { paused_until: next, ..Search::default() };
        }
        self.moves.planner.searches.insert(from, search);
        // Heartbeats resume a search after its pause.
        if !is_at_end {
            // All disks share one timer.
            self.timers.add(Micros(next.0 - next.0 % (SEARCH_PAUSE_MS * 1000)), Timer::Moves);
        }
    }

    fn finish_drain(&mut self, disk: DiskIx) {
        let has_another = self.disks.all().any(|other| self.disks.state(other) == DiskState::InService);
        let is_unused =
            self.replicas_on(disk) == 0 && self.moves_on(disk).next().is_none() && self.work.is_idle(disk);
        if has_another && is_unused && !self.replicas.keeps_older_on(disk) {
            self.disks.set_state(disk, DiskState::Drained);
        }
    }

    /// Decides whether a move continues now that its size is known, and charges the budget for it.
    pub(super) fn admit_move(&mut self, now: Micros, replica: &Exported) -> bool {
        let (chunk, bytes) = (replica.chunk(), replica.bytes());
        let Move { from, mut to, reason, .. } = self.moves.running[&chunk];
        let slot = self.slot_of(chunk);
        if reason == Reason::Balance {
            // A version that has just arrived may not share its blocks yet.
            let is_shared =
                replica.is_shared || slot.and_then(|slot| self.versions.disk_of(slot)) == Some(from);
            let are_shared = &mut self.moves.planner.searches.entry(from).or_default().are_shared;
            *are_shared = Some(is_shared && *are_shared != Some(false));
            if is_shared {
                return false;
            }
        } else {
            // The other versions are on one disk, and the first of them needs one with reflinks.
            let is_fit = |disk| disk != from && self.disks.has_reflinks(disk) && self.has_room(disk, bytes);
            let first = || self.best_target(from, is_fit).filter(|_| replica.is_shared && !is_fit(to));
            to = slot
                .and_then(|slot| self.versions.disk_of(slot))
                .filter(|disk| is_fit(*disk))
                .or_else(first)
                .unwrap_or(to);
        }
        if !self.has_room(to, bytes) {
            let Some(other) = self.best_target(from, |other| self.has_room(other, bytes)) else {
                return false;
            };
            to = other;
        }
        if reason == Reason::Balance {
            // A move that reversed the gap would be undone by the next.
            if self.planned_usage(from, -signed(bytes)) < self.planned_usage(to, signed(bytes)) {
                return false;
            }
            self.moves.planner.credit -= signed(bytes);
        }
        slot.filter(|_| replica.is_shared).into_iter().for_each(|slot| self.versions.expect(slot, to));
        self.moves.running.entry(chunk).and_modify(|running| (running.to, running.bytes) = (to, Some(bytes)));
        self.plan_moves_at(now);
        true
    }

    /// Returns the emptiest other disk that has free space and passes `is_fit`. A slow disk comes last.
    pub(super) fn best_target(&self, from: DiskIx, is_fit: impl Fn(DiskIx) -> bool) -> Option<DiskIx> {
        let fit = self.disks.all().filter(|to| *to != from && self.has_room(*to, 0) && is_fit(*to));
        fit.min_by_key(|to| (self.disks.is_slow(*to), self.planned_usage(*to, 0)))
    }

    fn evens_out(&self, from: DiskIx, to: DiskIx) -> bool {
        let usages = self.planned_usage(from, 0).zip(self.planned_usage(to, 0));
        usages.is_some_and(|(from, to)| from > to + END_PERMILLE)
            && !self.disks.is_slow(to)
            && self.has_room(to, 0)
    }

    fn has_room(&self, disk: DiskIx, bytes: u64) -> bool {
        let incoming = self.moves_on(disk).filter(|it| it.to == disk).filter_map(|it| it.bytes);
        self.disks.has_room(disk, bytes + incoming.sum::<u64>())
    }

    /// Returns the disk's usage after the moves in progress, and after a further `change`.
    fn planned_usage(&self, disk: DiskIx, change: i64) -> Option<u64> {
        let gain = |it: &Move| signed(it.bytes.unwrap_or(0)) * if it.to == disk { 1 } else { -1 };
        self.disks.usage(disk, change + self.moves_on(disk).map(gain).sum::<i64>())
    }

    fn moves_on(&self, disk: DiskIx) -> impl Iterator<Item = &Move> + Clone {
        self.moves.running.values().filter(move |it| it.from == disk || it.to == disk)
    }

    fn is_occupied(&self, disk: DiskIx) -> bool {
        let bytes: u64 = self.moves_on(disk).map(|it| it.bytes.unwrap_or(BYTES_PER_DISK)).sum();
        bytes >= BYTES_PER_DISK || self.moves_on(disk).count() >= MOVES_PER_DISK
    }
}
