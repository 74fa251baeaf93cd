//! The scrub: verifies every serving replica on its disk once per period.
//!
//! Each disk's replicas are read in id order, spread over the period. The 1 MiB steps give way to clients, but keep a
//! share of a busy disk. Corrupt blocks are repaired as if a read had found them.
//!
//! A forced pass runs at the disk's full speed. A pass that falls behind its period logs a warning. A replica that is
//! not serving at its turn, for example during a recovery, is retried at the end of the pass.

use std::collections::BTreeSet;

use dfs_proto::control::{BLOCKS_REPORTED, DiskScrub, DiskState, ScrubReport, StartScrub};
use dfs_proto::ids::{ChunkId, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskIx, DiskOp, Reply, ScrubMark};
use crate::core::replica::Replica;
use crate::core::work::DiskWork;
use crate::core::work::timers::Timer;
use crate::store::{DAMAGED_SAVED, Scrubbed};

/// The default period of a pass.
pub const PERIOD_MS: u64 = 14 * 24 * 3_600_000;
/// The percentage of its period within which a pass is planned to end.
const PLANNED_PERCENT: u64 = 90;
/// A pass is behind if it lags its schedule by this percentage of the replicas.
const BEHIND_PERCENT: u64 = 10;
/// The pause between steps. It limits an otherwise idle disk to 50 MiB/s.
pub(super) const PAUSE_MS: u64 = 20;
/// Most replicas that one step passes over in search of the disk's next one.
const SEARCH_MAX: usize = 2048;
/// The pause after passing over that many, if some did not serve. It lets a new registration's confirmations catch up.
const UNCONFIRMED_PAUSE_MS: u64 = 1_000;
/// Interval at which the schedule is recomputed, because the number of replicas changes.
const REPLAN_MS: u64 = 60_000;
/// How long a forced pass waits at its end for replicas that are not serving.
const LINGER_MS: u64 = 10_000;
/// The polling interval of that wait.
const LINGER_POLL_MS: u64 = 500;
/// Interval at which progress is saved. A crash repeats at most this much of the pass.
const SAVE_MS: u64 = 60_000;

/// The scrubs of a server's disks.
#[derive(Debug)]
pub(crate) struct Scrubs {
    period_ms: u64,
    disks: Vec<Pass>,
    /// The timers have been started.
    started: bool,
    diverged: u64,
}

/// A disk's pass.
#[derive(Debug, Default)]
struct Pass {
    /// The progress that is saved on disk. Its elapsed time is as of `since`.
    saved: ScrubMark,
    /// When this process started or resumed the pass. `saved.elapsed_ms` had passed by then.
    since: Micros,
    /// A step is in flight.
    busy: bool,
    /// The current replica and its next block, or `None` for its header and table.
    at: Option<(ChunkId, Option<u32>)>,
    forced: bool,
    /// Replicas that were not serving at their turn.
    skipped: BTreeSet<ChunkId>,
    /// Since when only skipped replicas have been left.
    lingers: Option<Micros>,
    /// The disk's replicas at the last count. It is cached because a server may have a million.
    total: u64,
    counted: Option<Micros>,
    /// The warning that the pass is behind has been logged.
    warned: bool,
    saved_at: Micros,
    bytes: u64,
    rewritten: u64,
}

impl Scrubs {
    pub(crate) fn new(progress: impl Iterator<Item = ScrubMark>) -> Scrubs {
        Scrubs { period_ms: PERIOD_MS, disks: progress.map(Pass::new).collect(), started: false, diverged: 0 }
    }

    /// Counts a chunk whose replicas differ.
    pub(super) fn count_diverged(&mut self) {
        self.diverged += 1;
    }
}

impl Pass {
    fn new(saved: ScrubMark) -> Pass {
        Pass { saved, ..Pass::default() }
    }

    fn elapsed_ms(&self, now: Micros) -> u64 {
        self.saved.elapsed_ms.saturating_add(now.ms_since(self.since))
    }

    /// Returns when the next replica is due, in milliseconds since the start of the pass.
    fn due_ms(&self, period_ms: u64, total: u64) -> u64 {
        let planned = u128::from(period_ms) * u128::from(PLANNED_PERCENT) / 100;
        let total = total.max(1);
        let due = planned * u128::from((self.saved.done + 1).min(total)) / u128::from(total);
        u64::try_from(due).unwrap_or(u64::MAX)
    }

    fn begin(&mut self, now: Micros, forced: bool) {
        (self.saved.cursor, self.saved.done, self.saved.elapsed_ms) = (ChunkId(0), 0, 0);
        (self.since, self.at, self.forced, self.warned) = (now, None, forced, false);
        (self.skipped, self.lingers) = (BTreeSet::new(), None);
    }

    fn is_behind(&self, now: Micros, period_ms: u64, total: u64) -> bool {
        let should = u128::from(self.elapsed_ms(now)) * u128::from(total);
        let late = u128::from(period_ms) * u128::from(total * BEHIND_PERCENT / 100 + 1);
        should > u128::from(self.saved.done) * u128::from(period_ms) + late
    }

    fn progress(&self, now: Micros, damaged: Vec<(ChunkId, u32)>) -> ScrubMark {
        ScrubMark { elapsed_ms: self.elapsed_ms(now), damaged, ..self.saved.clone() }
    }
}

impl Core {
    /// Sets the period within which a pass must end.
    pub fn set_scrub_period_ms(&mut self, period_ms: u64) {
        self.scrubs.period_ms = period_ms.max(1);
    }

    /// Starts scrubbing, once per process.
    pub(crate) fn start_scrubs(&mut self, now: Micros) {
        if std::mem::replace(&mut self.scrubs.started, true) {
            return;
        }
        for (disk, pass) in self.disks.all().zip(&mut self.scrubs.disks) {
            (pass.since, pass.saved_at) = (now, now);
            self.timers.add(now.plus_ms(PAUSE_MS), Timer::Scrub { disk });
            // Restore the corrupt blocks that the previous process had not repaired.
            for (chunk, block) in std::mem::take(&mut pass.saved.damaged) {
                if let Some(replica) = self.replicas.get(&chunk) {
                    self.damage.add(chunk, &[block], (replica.version, Seq(0)));
                }
            }
        }
        for (chunk, _) in self.damage.first(DAMAGED_SAVED) {
            self.schedule_repair(now, chunk, 0);
        }
    }

    /// Starts scrubbing a disk that was added to the running server.
    pub(crate) fn add_scrub(&mut self, now: Micros, disk: DiskIx, saved: ScrubMark) {
        self.scrubs.disks.push(Pass { since: now, saved_at: now, ..Pass::new(saved) });
        if self.scrubs.started {
            self.timers.add(now.plus_ms(PAUSE_MS), Timer::Scrub { disk });
        }
    }

    /// Starts a forced pass on every disk.
    pub(crate) fn force_scrubs(
        &mut self,
        now: Micros,
        call: CallToken,
        body: &StartScrub,
    ) -> Result<(), Status> {
        self.node.obey(body.term)?;
        for (disk, pass) in self.disks.all().zip(&mut self.scrubs.disks) {
            // Restart even a forced pass, because it began before the event that prompted this request.
            pass.begin(now, true);
            pass.counted = None;
            self.timers.add(now, Timer::Scrub { disk });
        }
        self.work.reply(call, Reply::Done);
        Ok(())
    }

    /// Handles the scrub timer: starts the disk's next step if it is due.
    pub(crate) fn scrub(&mut self, now: Micros, disk: DiskIx) {
        let ix = usize::from(disk.0);
        let failed = self.disks.has_failed(disk);
        let period_ms = self.scrubs.period_ms;
        let total = self.replicas_of_pass(now, disk);
        let Some(pass) = self.scrubs.disks.get_mut(ix).filter(|pass| !failed && !pass.busy) else { return };
        if self.node.is_stopped() {
            return;
        }
        if pass.is_behind(now, period_ms, total) && !std::mem::replace(&mut pass.warned, true) {
            log::warn!(
                "disk {ix}: the scrub is behind schedule: {} of {total} replicas in {} of {} hours; reduce \
                 the disk's load or increase --scrub-days",
                pass.saved.done,
                pass.elapsed_ms(now) / 3_600_000,
                period_ms / 3_600_000
            );
        }
        let mid_way = pass.at.is_some();
        let due_in = pass.due_ms(period_ms, total).saturating_sub(pass.elapsed_ms(now));
        if !mid_way && !pass.forced && due_in > 0 {
            return self.timers.add(now.plus_ms(due_in.min(REPLAN_MS)), Timer::Scrub { disk });
        }
        if let Some(pause_ms) = self.skip_unscrubbable(disk) {
            return self.timers.add(now.plus_ms(pause_ms), Timer::Scrub { disk });
        }
        let Some((chunk, from)) = self.next_to_scrub(disk) else {
            if self.lingers(now, disk) {
                return self.timers.add(now.plus_ms(LINGER_POLL_MS), Timer::Scrub { disk });
            }
            return self.finish_pass(now, disk, total);
        };
        let Some(pass) = self.scrubs.disks.get_mut(ix) else { return };
        pass.at = Some((chunk, from));
        pass.busy = true;
        self.work.disk_as(true, disk, DiskWork::Scrub { disk, chunk, from }, DiskOp::Scrub { chunk, from });
    }

    fn replicas_of_pass(&mut self, now: Micros, disk: DiskIx) -> u64 {
        let known = self.scrubs.disks.get(usize::from(disk.0));
        let fresh = known.filter(|pass| pass.counted.is_some_and(|at| now.ms_since(at) < REPLAN_MS));
        if let Some(pass) = fresh {
            return pass.total;
        }
        let total = self.replicas_on(disk) as u64;
        if let Some(pass) = self.scrubs.disks.get_mut(usize::from(disk.0)) {
            (pass.total, pass.counted) = (total, Some(now));
        }
        total
    }

    /// Moves the cursor past the next [`SEARCH_MAX`] replicas if the disk can scrub none of them. Returns the pause
    /// before the search continues.
    fn skip_unscrubbable(&mut self, disk: DiskIx) -> Option<u64> {
        let pass = self.scrubs.disks.get_mut(usize::from(disk.0)).filter(|pass| pass.at.is_none())?;
        let ahead = self.replicas.ascending(ChunkId(pass.saved.cursor.0.checked_add(1)?)).take(SEARCH_MAX);
        let unfit: Vec<_> = ahead.take_while(|replica| replica.disk != disk || !may_scrub(replica)).collect();
        pass.saved.cursor = unfit.get(SEARCH_MAX - 1)?.chunk;
        let before = pass.skipped.len();
        pass.skipped.extend(unfit.iter().filter(|replica| replica.disk == disk).map(|replica| replica.chunk));
        Some(if pass.skipped.len() > before { UNCONFIRMED_PAUSE_MS } else { PAUSE_MS })
    }

    fn next_to_scrub(&mut self, disk: DiskIx) -> Option<(ChunkId, Option<u32>)> {
        let pass = self.scrubs.disks.get_mut(usize::from(disk.0))?;
        let fits = |replica: &Replica| replica.disk == disk && may_scrub(replica);
        let serves = |chunk: &ChunkId| self.replicas.get(chunk).as_deref().is_some_and(fits);
        if let Some((chunk, from)) = pass.at.take() {
            if serves(&chunk) {
                return Some((chunk, from));
            }
            pass.skipped.insert(chunk);
        }
        let cursor = pass.saved.cursor;
        for replica in self.replicas.ascending(cursor).skip_while(|replica| replica.chunk == cursor) {
            let chunk = replica.chunk;
            if fits(&replica) {
                return Some((chunk, None));
            }
            if replica.disk == disk {
                pass.skipped.insert(chunk);
            }
        }
        let skipped = pass.skipped.iter().find(|chunk| serves(chunk)).copied()?;
        pass.skipped.remove(&skipped);
        Some((skipped, None))
    }

    /// Returns whether a forced pass should keep waiting for replicas that are not serving yet.
    fn lingers(&mut self, now: Micros, disk: DiskIx) -> bool {
        let Some(pass) = self.scrubs.disks.get_mut(usize::from(disk.0)) else { return false };
        let replicas = &self.replicas;
        pass.skipped.retain(|chunk| replicas.get(chunk).is_some_and(|replica| replica.disk == disk));
        let since = *pass.lingers.get_or_insert(now);
        pass.forced && !pass.skipped.is_empty() && now.ms_since(since) < LINGER_MS
    }

    /// Ends a pass that has visited every replica, and starts the next.
    fn finish_pass(&mut self, now: Micros, disk: DiskIx, total: u64) {
        let Some(pass) = self.scrubs.disks.get_mut(usize::from(disk.0)) else { return };
        let took = pass.elapsed_ms(now);
        let planned = u128::from(self.scrubs.period_ms) * u128::from(PLANNED_PERCENT) / 100;
        // There were fewer replicas than planned for, so the pass idles until its planned end.
        if !pass.forced && u128::from(took) < planned {
            pass.at = None;
            return self.timers.add(now.plus_ms(REPLAN_MS), Timer::Scrub { disk });
        }
        if total > 0 || pass.forced {
            log::info!("disk {}: scrubbed {} replicas in {} s", disk.0, pass.saved.done, took / 1000);
            pass.saved.passes += 1;
            pass.saved.last_ms = took;
        }
        pass.begin(now, false);
        self.save_scrub(now, disk);
        self.timers.add(now.plus_ms(REPLAN_MS), Timer::Scrub { disk });
    }

    /// Handles the disk's result for a step.
    pub(crate) fn scrubbed(
        &mut self,
        now: Micros,
        (disk, chunk, from): (DiskIx, ChunkId, Option<u32>),
        done: DiskDone,
    ) {
        let Some(pass) = self.scrubs.disks.get_mut(usize::from(disk.0)) else { return };
        pass.busy = false;
        let expected = pass.at == Some((chunk, from));
        let forced = pass.forced;
        let mut next = None;
        match done {
            DiskDone::Scrubbed(Scrubbed { bytes, rewritten, bad, next: more }) => {
                pass.bytes += bytes;
                pass.rewritten += u64::from(rewritten);
                next = more;
                if self.replicas.get(&chunk).as_deref().is_some_and(may_scrub) {
                    self.blocks_found(now, chunk, &bad);
                }
            }
            DiskDone::Failed(fault) => self.scrub_failed(chunk, fault),
            _ => {}
        }
        if expected {
            self.finish_step(now, disk, chunk, next);
        }
        self.timers.add(now.plus_ms(if forced { 0 } else { PAUSE_MS }), Timer::Scrub { disk });
    }

    /// Counts the rewrites of a scrub outside the disk's pass.
    pub(crate) fn head_scrubbed(&mut self, disk: DiskIx, done: &DiskDone) {
        if let (Some(pass), DiskDone::Scrubbed(done)) = (self.scrubs.disks.get_mut(usize::from(disk.0)), done)
        {
            pass.rewritten += u64::from(done.rewritten);
        }
    }

    fn finish_step(&mut self, now: Micros, disk: DiskIx, chunk: ChunkId, next: Option<u32>) {
        let Some(pass) = self.scrubs.disks.get_mut(usize::from(disk.0)) else { return };
        if next.is_some() {
            pass.at = Some((chunk, next));
            return;
        }
        (pass.at, pass.saved.cursor) = (None, pass.saved.cursor.max(chunk));
        // The replica may have been skipped earlier in this pass.
        pass.skipped.remove(&chunk);
        pass.saved.done += 1;
        if now.ms_since(pass.saved_at) >= SAVE_MS {
            self.save_scrub(now, disk);
        }
    }

    fn scrub_failed(&mut self, chunk: ChunkId, fault: DiskFault) {
        let is_unreadable = matches!(fault, DiskFault::Missing | DiskFault::Io);
        if is_unreadable && self.replicas.get(&chunk).as_deref().is_some_and(may_scrub) {
            self.fail_replica(chunk, fault);
        } else {
            // For example, there is no space for evidence. The next pass finds the problem again.
            log::warn!(chunk:%; "cannot scrub the replica: {fault}; retrying in the next pass");
        }
    }

    fn save_scrub(&mut self, now: Micros, disk: DiskIx) {
        let damaged: Vec<(ChunkId, u32)> = self.damage.first(DAMAGED_SAVED);
        let here = |(chunk, _): &(ChunkId, u32)| self.replicas.get(chunk).is_some_and(|r| r.disk == disk);
        let damaged = damaged.into_iter().filter(here).collect();
        let Some(pass) = self.scrubs.disks.get_mut(usize::from(disk.0)) else { return };
        pass.saved_at = now;
        let op = DiskOp::SaveScrub(pass.progress(now, damaged));
        self.work.disk(disk, DiskWork::Nothing, op);
    }

    /// Saves the progress on all writable disks, at shutdown.
    pub(crate) fn save_scrubs(&mut self, now: Micros) {
        for disk in self.disks.all() {
            if self.scrubs.started && !self.disks.is_read_only(disk) {
                self.save_scrub(now, disk);
            }
        }
    }

    /// Returns the scrub and corruption status, for the master.
    #[must_use]
    pub fn scrub_report(&self, now: Micros) -> ScrubReport {
        let counts = self.damage.counts();
        let (damaged, unrecoverable) = self.damage.totals();
        ScrubReport {
            found: counts.found,
            mended: counts.repaired,
            rewritten: self.scrubs.disks.iter().map(|pass| pass.rewritten).sum(),
            diverged: self.scrubs.diverged,
            damaged,
            hopeless: unrecoverable,
            blocks: self.damage.unrecoverable(BLOCKS_REPORTED),
            disks: self.disks.all().filter_map(|disk| self.disk_scrub(now, disk)).collect(),
        }
    }

    fn disk_scrub(&self, now: Micros, disk: DiskIx) -> Option<DiskScrub> {
        let is_open = self.disks.state(disk) != DiskState::Drained;
        let pass = self.scrubs.disks.get(usize::from(disk.0)).filter(|_| is_open)?;
        let total = pass.total.max(pass.saved.done);
        let elapsed_ms = pass.elapsed_ms(now);
        let all = pass.saved.passes > 0;
        Some(DiskScrub {
            disk: self.disks.id(disk),
            passes: pass.saved.passes,
            done: pass.saved.done,
            total,
            bytes: pass.bytes,
            elapsed_s: elapsed_ms / 1000,
            period_s: self.scrubs.period_ms / 1000,
            oldest_s: all.then_some((elapsed_ms + pass.saved.last_ms) / 1000),
            // A read-only disk is not scrubbed, because nothing on it could be repaired.
            hurried: pass.forced && !self.disks.is_read_only(disk),
            behind: pass.is_behind(now, self.scrubs.period_ms, total),
        })
    }
}

/// Returns whether the replica has a file and is an active member, so no backfill or recovery is rewriting it.
pub(super) fn may_scrub(replica: &Replica) -> bool {
    replica.has_file && replica.is_member()
}
