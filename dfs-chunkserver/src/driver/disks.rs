//! Runs operations on a disk and tracks its health. Each disk has its own [`queue`] and threads, so a hung one stalls
//! nothing else.
//!
//! While a disk is fast, short operations run on the caller's thread, because a hand-over costs more than a page cache
//! write.

mod device;
mod queue;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use dfs_admin::{Count, Histogram};
use dfs_disk::real::RealDisk;
use dfs_proto::chunk::{RUN_READ_MIN, Range};
use dfs_proto::ids::{ChunkId, OsBootId};
use dfs_proto::trace;
use dfs_proto::units::Micros;
use parking_lot::Mutex;

use self::device::{Latency, Runs};
use self::queue::{Class, Queue};
pub(crate) use self::queue::{Reader, Ticket};
use crate::clock;
use crate::config::{Config, DiskType};
use crate::core::io::{DiskDone, DiskFault, DiskIx, DiskOp};
use crate::driver::load::SlowReads;
use crate::exec::{Context, execute};
use crate::store::{ReadBlocks, ReadMode, Store, StoreError, StoreSpace};

/// The operations of each class that run at once on flash, which needs many in flight to reach its speed.
const FLASH_THREADS: usize = 16;
/// Reads up to this size are samples of the disk's latency.
const SAMPLE_BYTES_MAX: u32 = 128 << 10;
/// The average write latency from which no write runs inline. Two thread switches cost a twentieth of it.
const QUICK_US: u64 = 1_000;
/// The average write latency from which no write runs inline during a sync. A write may then wait for the journal, and block a thread that
/// also serves other requests. Passing it to another thread costs some tens of microseconds.
const QUICK_BESIDE_US: u64 = 200;
/// No write runs inline once a sync has taken this long.
const LONG_SYNC_MS: u64 = 100;
/// A disk is measured every two seconds, unless its operations are stuck. If that has not succeeded for this long, it is
/// hung, or too busy to get new replicas.
const OVERDUE_MS: u64 = 10_000;
/// The newest measurement has a weight of one in this many.
const EWMA_PARTS: u64 = 8;

/// A disk's store, queue and health.
pub(crate) struct DiskHandle {
    pub(crate) store: Arc<Store<RealDisk>>,
    pub(crate) path: PathBuf,
    pub(crate) ix: DiskIx,
    pub(crate) is_rotating: bool,
    os_boot: OsBootId,
    queue: Arc<Queue>,
    /// An operation is running inline. Only one may at a time.
    inline_busy: AtomicBool,
    /// The core has been notified that the disk is read-only.
    reported_read_only: AtomicBool,
    failures: Mutex<Failures>,
    /// A job is syncing files in order to close them.
    tidying: Arc<AtomicBool>,
    /// Syncs in flight, for which writes may wait.
    syncs: AtomicU32,
    /// Truncations in flight, for which writes of the same chunks wait.
    truncations: AtomicU32,
    /// When the first of the syncs or truncations in flight began.
    syncing_since: AtomicU64,
    /// Decaying averages of write latency: without a sync in flight, and for writes that start during one.
    write_us: AtomicU64,
    beside_us: AtomicU64,
    pub(crate) times: Times,
    slow_reads: SlowReads,
    latency: Mutex<Latency>,
    is_probing: AtomicBool,
    runs: Mutex<Runs>,
    /// The result of the last measurement.
    space: Mutex<Result<StoreSpace, String>>,
    /// The time of that measurement.
    measured: AtomicU64,
    /// Seconds for which the disk has been unresponsive while another disk works, or 0.
    hangs_s: AtomicU64,
    /// Whether the disk was encrypted when that was last known. `pvmove` and `btrfs device add` change it under a running server.
    pub(crate) encrypted: Mutex<Option<bool>>,
    /// Device number of the filesystem, read once because a disk can hang.
    pub(crate) device: Option<u64>,
}

/// A disk's latencies and errors since the process started.
#[derive(Debug, Default)]
pub(crate) struct Times {
    /// Reads that were not in the page cache.
    pub(crate) reads: Histogram,
    pub(crate) writes: Histogram,
    /// Operations that end with a sync.
    pub(crate) syncs: Histogram,
    /// Operations that failed with an I/O error.
    pub(crate) errors: Count,
}

/// The result of [`DiskHandle::try_inline`].
pub(crate) enum Inline {
    Done(DiskDone),
    NotNow(DiskOp),
}

/// The options that concern a disk's queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tuning {
    pub(crate) disk_type: DiskType,
    pub(crate) io_threads: usize,
}

impl Tuning {
    pub(crate) fn of(config: &Config) -> Tuning {
        Tuning { disk_type: config.disk_type, io_threads: config.io_threads }
    }
}

impl DiskHandle {
    /// Starts the disk's queue. Must be called in the runtime's context.
    pub(crate) fn start(
        store: Arc<Store<RealDisk>>,
        (path, ix): (PathBuf, DiskIx),
        os_boot: OsBootId,
        tuning: Tuning,
    ) -> std::io::Result<DiskHandle> {
        let device = dfs_daemon::mountinfo::device_of(&path);
        let is_rotating = match tuning.disk_type {
            DiskType::Auto => device::is_rotating(&path),
            known => known == DiskType::Rotating,
        };
        let threads = tuning.io_threads.max(if is_rotating { 0 } else { FLASH_THREADS });
        Ok(DiskHandle {
            device,
            encrypted: Mutex::default(),
            store,
            path,
            ix,
            is_rotating,
            os_boot,
            queue: Queue::start(threads, is_rotating)?,
            inline_busy: AtomicBool::new(false),
            reported_read_only: AtomicBool::new(false),
            failures: Mutex::default(),
            tidying: Arc::default(),
            syncs: AtomicU32::new(0),
            truncations: AtomicU32::new(0),
            syncing_since: AtomicU64::new(0),
            write_us: AtomicU64::new(0),
            // The latency is unknown, so the first such writes are measured on the disk's threads.
            beside_us: AtomicU64::new(QUICK_US),
            times: Times::default(),
            slow_reads: SlowReads::default(),
            latency: Mutex::default(),
            is_probing: AtomicBool::new(false),
            runs: Mutex::default(),
            space: Mutex::new(Ok(StoreSpace::default())),
            measured: AtomicU64::new(clock::now().0),
            hangs_s: AtomicU64::new(0),
        })
    }

    /// Runs the operation on this thread if it is likely to be quick. Otherwise returns it.
    pub(crate) fn try_inline(&self, op: DiskOp, is_background: bool) -> Inline {
        let quick = matches!(op, DiskOp::Write { .. })
            && self.is_quick()
            && !(is_background && self.queue.is_contended());
        if !quick || self.inline_busy.swap(true, Ordering::Acquire) {
            return Inline::NotNow(op);
        }
        let done = self.run(&op);
        self.inline_busy.store(false, Ordering::Release);
        Inline::Done(done)
    }

    /// Returns whether a write is likely to finish at once. During a long sync it is not, because the disk may be hung.
    fn is_quick(&self) -> bool {
        let (average, quick_us) = self.pace();
        let syncs_long = || {
            let since = Micros(self.syncing_since.load(Ordering::Relaxed));
            self.syncs.load(Ordering::Relaxed) > 0 && clock::now().ms_since(since) >= LONG_SYNC_MS
        };
        average.load(Ordering::Relaxed) < quick_us
            && self.truncations.load(Ordering::Relaxed) == 0
            && !syncs_long()
    }

    /// Returns the average latency that applies to a write starting now, and the limit below which it counts as quick.
    fn pace(&self) -> (&AtomicU64, u64) {
        match self.syncs.load(Ordering::Relaxed) {
            0 => (&self.write_us, QUICK_US),
            _ => (&self.beside_us, QUICK_BESIDE_US),
        }
    }

    /// Returns the in-flight counter for this kind of operation, if writes may wait for it.
    fn held_up_by(&self, op: &DiskOp) -> Option<&AtomicU32> {
        match op {
            DiskOp::Zero { .. } => Some(&self.truncations),
            op => ends_with_sync(op).then_some(&self.syncs),
        }
    }

    /// Runs the operation on one of the disk's threads, and calls `then` there with the result.
    pub(crate) fn submit(
        self: &Arc<Self>,
        op: DiskOp,
        is_background: bool,
        then: impl FnOnce(DiskDone) + Send + 'static,
    ) {
        let disk = Arc::clone(self);
        let whom = trace::current();
        self.queue.push(
            ticket_of(&op, is_background),
            Box::new(move || {
                let _at = trace::enter(whom);
                let held_up = disk.held_up_by(&op);
                if let Some(count) = held_up
                    && count.fetch_add(1, Ordering::Relaxed) == 0
                {
                    disk.syncing_since.store(clock::now().0, Ordering::Relaxed);
                }
                // The kernel's read-ahead would occupy the disk during the job's pause.
                if let DiskOp::ReadRepairData { chunk, range } | DiskOp::ReadBlocks { chunk, range } = op
                    && is_background
                    && disk.queue.is_contended()
                {
                    disk.store.confine_read(chunk, range);
                }
                let done = disk.run(&op);
                if let Some(count) = held_up {
                    count.fetch_sub(1, Ordering::Relaxed);
                }
                then(done);
            }),
        );
    }

    /// Runs another job on one of the disk's threads. Returns false if the queue is full or closed, and has dropped a job.
    #[must_use]
    pub(crate) fn try_submit(&self, ticket: Ticket, job: impl FnOnce() + Send + 'static) -> bool {
        let whom = trace::current();
        let job = move || {
            let _at = trace::enter(whom);
            job();
        };
        self.queue.push(ticket, Box::new(job))
    }

    /// Returns whether this reader has a backlog of reads while others use the disk too.
    pub(crate) fn is_crowded_by(&self, reader: Reader, now: Micros) -> bool {
        self.queue.is_crowded_by(reader, now)
    }

    fn run(&self, op: &DiskOp) -> DiskDone {
        let context = Context { os_boot: self.os_boot, now_s: clock::wall_s() };
        if !matches!(op, DiskOp::Write { .. }) {
            let began = ends_with_sync(op).then(clock::now);
            let done = execute(&self.store, context, op);
            if let Some(began) = began {
                self.times.syncs.took_us(clock::since(began).0);
            }
            self.count_error(&done);
            return done;
        }
        let (average, _) = self.pace();
        let began = clock::now();
        let done = execute(&self.store, context, op);
        self.wrote(average, clock::since(began).0);
        self.tidy_soon();
        self.count_error(&done);
        if done == DiskDone::Failed(DiskFault::Io) {
            log::error!(disk:% = self.path.display(); "a write failed; see the kernel log");
        }
        done
    }

    fn count_error(&self, done: &DiskDone) {
        if matches!(done, DiskDone::Failed(DiskFault::Io)) {
            self.times.errors.add(1);
        }
    }

    /// Reads data that is not in the page cache. Blocks on the disk. Also returns whether it was a large read for which a
    /// rotating disk had to seek.
    pub(crate) fn read(&self, chunk: ChunkId, range: Range) -> (Result<ReadBlocks, StoreError>, bool) {
        let began = clock::now();
        let blocks = self.store.read(chunk, range.offset, range.len, ReadMode::MayBlock);
        let ended = clock::now();
        let took_us = ended.0.saturating_sub(began.0);
        self.times.reads.took_us(took_us);
        let has_waited = self.slow_reads.record(began, ended);
        if range.len <= SAMPLE_BYTES_MAX {
            self.latency.lock().record(took_us);
        }
        if matches!(blocks, Err(StoreError::Io { .. })) {
            self.times.errors.add(1);
        }
        (blocks, has_waited && self.is_rotating && range.len >= RUN_READ_MIN)
    }

    /// Reads the rest of a stream's run, after a read for which the disk had to seek. Blocks on the disk.
    pub(crate) fn read_ahead(&self, chunk: ChunkId, read: Range) {
        let rest = self.runs.lock().record(chunk, read);
        rest.into_iter().for_each(|rest| self.store.read_ahead(chunk, rest));
    }

    /// Times a small read of the device, unless the last one is still in flight.
    pub(crate) fn probe(self: &Arc<Self>) {
        if self.is_probing.swap(true, Ordering::Acquire) {
            return;
        }
        let disk = Arc::clone(self);
        let job = move || {
            let began = clock::now();
            if disk.store.probe().is_ok() {
                disk.latency.lock().end_period(clock::since(began).0);
            }
            disk.is_probing.store(false, Ordering::Release);
        };
        self.queue.push(Ticket::REQUIRED_UPKEEP, Box::new(job));
    }

    /// See [`dfs_proto::control::DiskReport::latency_us`].
    pub(crate) fn latency_us(&self) -> u64 {
        self.latency.lock().median_us()
    }

    /// Returns whether several operations have been running for seconds. A measurement would then prove nothing, because
    /// the kernel answers it from memory.
    pub(crate) fn is_stuck(&self) -> bool {
        self.queue.is_stuck(clock::now())
    }

    /// Makes the disk read-only if several of its replicas fail in a row. Must be called periodically.
    pub(crate) fn check_failures(&self) {
        let failed = self.store.metrics().failed;
        let mut failures = self.failures.lock();
        if failures.record(failed, clock::now()) && !self.store.suspect() {
            log::error!("disk {}: several consecutive replicas have failed", self.path.display());
            let store = Arc::clone(&self.store);
            // Recording this on the disk may block.
            self.queue.push(Ticket::REQUIRED_UPKEEP, Box::new(move || store.mark_suspect()));
        }
    }

    /// Returns true once, after the disk has become read-only.
    #[must_use]
    pub(crate) fn turned_read_only(&self) -> bool {
        self.store.suspect() && !self.reported_read_only.swap(true, Ordering::Relaxed)
    }

    /// Queues a job that syncs and closes files, if too many are open.
    fn tidy_soon(&self) {
        if !self.store.needs_sync_and_evict() || self.tidying.swap(true, Ordering::Acquire) {
            return;
        }
        let (store, tidying) = (Arc::clone(&self.store), Arc::clone(&self.tidying));
        let job = move || {
            store.sync_and_evict();
            tidying.store(false, Ordering::Release);
        };
        self.queue.push(Ticket::REQUIRED_UPKEEP, Box::new(job));
    }

    fn wrote(&self, average: &AtomicU64, took: u64) {
        self.times.writes.took_us(took);
        let old = average.load(Ordering::Relaxed);
        // Concurrent updates can lose a sample, which is acceptable for an average.
        average.store((old * (EWMA_PARTS - 1) + took) / EWMA_PARTS, Ordering::Relaxed);
    }

    /// Measures the disk's space. May block.
    pub(crate) fn measure(&self) -> Result<StoreSpace, String> {
        if let Some(encrypted) = dfs_daemon::encryption::is_encrypted(&self.path) {
            *self.encrypted.lock() = Some(encrypted);
        }
        let space = self.store.space().map_err(|error| error.to_string());
        self.space.lock().clone_from(&space);
        self.measured.store(clock::now().0, Ordering::Relaxed);
        space
    }

    /// Returns the last result of [`DiskHandle::measure`].
    pub(crate) fn last_space(&self) -> Result<StoreSpace, String> {
        self.space.lock().clone()
    }

    /// Returns the seconds since the last measurement, if it is overdue.
    pub(crate) fn overdue_s(&self, now: Micros) -> Option<u64> {
        let elapsed_ms = now.ms_since(Micros(self.measured.load(Ordering::Relaxed)));
        (elapsed_ms >= OVERDUE_MS && !dfs_daemon::descriptors::exhausted()).then_some(elapsed_ms / 1000)
    }

    /// Returns whether the disk is responsive and writable.
    #[must_use]
    pub(crate) fn works(&self, now: Micros) -> bool {
        !self.store.suspect() && self.overdue_s(now).is_none() && self.last_space().is_ok()
    }

    /// Returns whether the disk is excluded from new replicas because it is unresponsive.
    ///
    /// It is not excluded if no other disk works. The master would re-replicate all of this server's chunks and writers
    /// would get errors, when waiting is better.
    #[must_use]
    pub(crate) fn is_excluded(&self, now: Micros, another_works: bool) -> bool {
        let hangs_s = self.overdue_s(now).filter(|_| another_works).unwrap_or(0);
        let before_s = self.hangs_s.swap(hangs_s, Ordering::Relaxed);
        if (before_s == 0) != (hangs_s == 0) {
            let what =
                if hangs_s > 0 { "is unresponsive and gets no new replicas" } else { "is responding again" };
            log::warn!(disk:% = self.path.display(); "the disk {what}");
        }
        hangs_s > 0
    }

    /// Returns the seconds for which an excluded disk has been unresponsive.
    pub(crate) fn hangs_s(&self) -> Option<u64> {
        Some(self.hangs_s.load(Ordering::Relaxed)).filter(|seconds| *seconds > 0)
    }

    /// Returns whether no job runs or waits.
    #[must_use]
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_idle() && !self.inline_busy.load(Ordering::Relaxed)
    }

    /// Returns the microseconds since the previous call in which requests waited for a thread or for the device.
    pub(crate) fn take_waited(&self, now: Micros) -> u64 {
        self.queue.take_waited(now).max(self.slow_reads.take())
    }

    /// Runs `last` on one of the disk's threads, and allows no later operation, queued or inline. Does nothing and
    /// returns false while a job runs or waits, because its writes could follow `last`.
    #[must_use]
    pub(crate) fn end_with(&self, last: impl FnOnce() + Send + 'static) -> bool {
        if self.inline_busy.swap(true, Ordering::Acquire) {
            return false;
        }
        let ends = self.queue.end_with(Box::new(last));
        if !ends {
            self.inline_busy.store(false, Ordering::Release);
        }
        ends
    }
}

/// Two replica failures within this time indicate a failing disk.
const FAILURE_WINDOW_MS: u64 = 600_000;

/// Tracks replica failures. One indicates a bad spot, and two a bad disk.
#[derive(Debug, Default)]
struct Failures {
    seen: u64,
    last: Option<Micros>,
}

impl Failures {
    /// Records the total of failed replicas since the disk was opened. Returns whether the disk should become
    /// read-only.
    fn record(&mut self, failed: u64, now: Micros) -> bool {
        let new = failed - self.seen;
        if new == 0 {
            return false;
        }
        let before = self.last.replace(now);
        self.seen = failed;
        new > 1 || before.is_some_and(|before| now.ms_since(before) < FAILURE_WINDOW_MS)
    }
}

/// Returns whether the operation waits until its data is durable.
fn ends_with_sync(op: &DiskOp) -> bool {
    matches!(
        op,
        DiskOp::Sync { .. }
            | DiskOp::Zero { .. }
            | DiskOp::Fence { .. }
            | DiskOp::Finalize { .. }
            | DiskOp::Clone { .. }
            | DiskOp::FinishBuild { .. }
    )
}

fn ticket_of(op: &DiskOp, is_background: bool) -> Ticket {
    let class = match op {
        _ if is_background => Class::Background,
        DiskOp::Import(_) | DiskOp::Evict { .. } | DiskOp::HighWater { .. } | DiskOp::SaveScrub(_) => {
            Class::Sync
        }
        DiskOp::Stage { runs, .. } if runs.is_empty() => Class::Sync,
        op if ends_with_sync(op) => Class::Sync,
        _ => Class::Write,
    };
    let written_bytes = match op {
        DiskOp::Write { payload, .. } => payload.len(),
        DiskOp::Stage { runs, .. } => runs.iter().map(|run| run.data.len()).sum(),
        _ => 0,
    };
    let is_for_client = !is_background && matches!(op, DiskOp::Write { .. } | DiskOp::Sync { .. });
    let (chunk, written_bytes) = (op.replica(), written_bytes as u64);
    Ticket { class, is_for_client, is_optional: false, chunk, written_bytes, reader: None }
}

impl std::fmt::Debug for DiskHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskHandle").field("path", &self.path).finish_non_exhaustive()
    }
}
