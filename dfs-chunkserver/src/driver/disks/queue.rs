//! Schedules one disk's jobs on its threads.
//!
//! Each [`Class`] has its own queue and limit, so slow syncs never take the threads of reads. Background jobs run freely on
//! a disk that clients do not use. Otherwise they run one at a time, with pauses that leave them a minimum share.
//!
//! Reads are ordered by the work that their readers have queued, so one reader's backlog does not delay another's read.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{ChunkId, SessionId};
use dfs_proto::units::Micros;
use parking_lot::{Condvar, Mutex};

use crate::clock;
use crate::driver::load::Waits;

/// Most jobs of one class that are queued per disk. It is four times the requests that one stream may have in flight.
const QUEUE_MAX: usize = 1024;
/// Clients count as using the disk for this long after one of their jobs.
const CONTENDED_MS: u64 = 100;
/// Meanwhile, a background job is followed by a pause of this many times its cost. That leaves it a fifth of the time.
const PAUSE_FACTOR: u64 = 4;
/// A background job that has waited this long skips the pause.
const PAUSE_WAIT_MAX_MS: u64 = 1_000;
/// One that has waited this long runs beside others, because a peer gives up on it after 5 s.
const BACKGROUND_WAIT_MAX_MS: u64 = 3_000;
/// A rotating disk's sequential speed. It gives the cost of a write that only reaches the page cache.
const ROTATING_BYTES_PER_US: u64 = 200;
/// On a rotating disk, this many background jobs of one chunk may overtake others, which saves their seeks.
const RUN_MAX: u32 = 16;
/// In the order of reads, each costs as much as this many bytes more than it has.
const READ_OVERHEAD_BYTES: u64 = 64 << 10;
/// A reader crowds the disk while this many of its reads wait, and another reader has queued one within this time.
const CROWDING_READS: usize = 8;
const SHARED_MS: u64 = 2_000;
/// A disk counts as stuck while this many of its jobs, or all of one class, have been running for this long.
const STUCK_JOBS: usize = 3;
const STUCK_MS: u64 = 2_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Class {
    Read,
    /// Writes, and other operations that do not sync.
    Write,
    Sync,
    /// Measurements, compaction and the like.
    Upkeep,
    Background,
}

const CLASSES: [Class; 5] = [Class::Read, Class::Write, Class::Sync, Class::Upkeep, Class::Background];

/// How a job is scheduled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    pub(crate) class: Class,
    /// Background jobs give way to it.
    pub(crate) is_for_client: bool,
    /// It is refused when its queue is full. The core's operations are not: the requests in flight bound their number.
    pub(crate) is_optional: bool,
    pub(crate) chunk: Option<ChunkId>,
    pub(crate) written_bytes: u64,
    /// For a read: its reader and its length in bytes.
    pub(crate) reader: Option<(Reader, u32)>,
}

/// Whose reads share a place in the order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reader {
    /// See [`dfs_proto::actor::reader_class`].
    Users(u16),
    /// The client has named no user.
    Client(SessionId),
}

impl Ticket {
    pub(crate) const UPKEEP: Ticket = Ticket {
        class: Class::Upkeep,
        is_for_client: false,
        is_optional: true,
        chunk: None,
        written_bytes: 0,
        reader: None,
    };
    pub(crate) const REQUIRED_UPKEEP: Ticket = Ticket { is_optional: false, ..Ticket::UPKEEP };
    pub(crate) const READ: Ticket = Ticket { class: Class::Read, is_for_client: true, ..Ticket::UPKEEP };
}

type Work = Box<dyn FnOnce() + Send>;

struct Job {
    work: Work,
    ticket: Ticket,
    queued: Micros,
    /// For a read, its position in the order: the work of its reader up to its end.
    turn: u64,
}

pub(super) struct Queue {
    jobs: Mutex<Jobs>,
    wake: Condvar,
    runtime: tokio::runtime::Handle,
}

/// The queues and the policy, without threads or a clock.
#[derive(Default)]
struct Jobs {
    /// Most running jobs of each class.
    limit: usize,
    is_rotating: bool,
    waiting: [VecDeque<Job>; CLASSES.len()],
    /// When each running job began.
    running: [Vec<Micros>; CLASSES.len()],
    /// The running jobs of clients, and until when the disk counts as theirs after the last one.
    for_clients: usize,
    contended_until: Micros,
    paused_until: Micros,
    /// The chunk of the last background job, and the length of that run.
    run: (Option<ChunkId>, u32),
    /// The turn of the last read that has started. A reader without a backlog begins there.
    read_turn: u64,
    last_reader: Option<Reader>,
    shared_until: Micros,
    threads: usize,
    idle_threads: usize,
    /// Jobs that wait because all threads of their class are busy.
    backlog: Waits,
    /// The last job has been queued. No more are accepted, and the threads exit when the queue is empty.
    closed: bool,
}

impl Jobs {
    fn new(limit: usize, is_rotating: bool) -> Jobs {
        Jobs { limit, is_rotating, backlog: Waits::of(1), ..Jobs::default() }
    }

    fn is_contended(&self, now: Micros) -> bool {
        self.for_clients > 0 || now < self.contended_until
    }

    fn is_idle(&self) -> bool {
        self.running.iter().all(Vec::is_empty) && self.waiting.iter().all(VecDeque::is_empty)
    }

    /// Returns when the first job of a class may start, or `None` if it has none or another must end first.
    fn due(&self, class: Class, now: Micros) -> Option<Micros> {
        let running = self.running[class as usize].len();
        let first = self.waiting[class as usize].front().filter(|_| running < self.limit)?;
        if class != Class::Background || !self.is_contended(now) {
            return Some(now);
        }
        let after_pause = self.paused_until.min(first.queued.plus_ms(PAUSE_WAIT_MAX_MS));
        let turn = if running == 0 { after_pause } else { Micros(u64::MAX) };
        let quiet =
            self.contended_until.max(now.plus_ms(if self.for_clients > 0 { CONTENDED_MS } else { 0 }));
        Some(turn.min(quiet).min(first.queued.plus_ms(BACKGROUND_WAIT_MAX_MS)))
    }

    fn next_due(&self, now: Micros) -> Option<Micros> {
        CLASSES.iter().filter_map(|class| self.due(*class, now)).min()
    }

    /// Queues a job. Returns the job that is refused, if an optional one meets a full queue: the last of the longest backlog.
    fn add(&mut self, mut job: Job) -> Option<Job> {
        let (ticket, waiting) = (job.ticket, &mut self.waiting[job.ticket.class as usize]);
        let is_full = ticket.is_optional && waiting.len() >= QUEUE_MAX;
        if ticket.class == Class::Read {
            let reader = |ticket: &Ticket| ticket.reader.map(|(reader, _)| reader);
            let own = waiting.iter().rfind(|other| reader(&other.ticket) == reader(&ticket));
            let cost = READ_OVERHEAD_BYTES + ticket.reader.map_or(0, |(_, bytes)| u64::from(bytes));
            job.turn = own.map_or(self.read_turn, |last| last.turn) + cost;
            if reader(&ticket)
                .is_some_and(|new| self.last_reader.replace(new).is_some_and(|last| last != new))
            {
                self.shared_until = job.queued.plus_ms(SHARED_MS);
            }
        }
        waiting.insert(waiting.partition_point(|other| other.turn <= job.turn), job);
        if is_full { waiting.pop_back() } else { None }
    }

    fn is_crowded_by(&self, reader: Reader, now: Micros) -> bool {
        let is_own = |job: &&Job| job.ticket.reader.is_some_and(|(other, _)| other == reader);
        now < self.shared_until
            && self.waiting[Class::Read as usize].iter().filter(is_own).nth(CROWDING_READS - 1).is_some()
    }

    /// Dequeues a job that may start now.
    fn start(&mut self, now: Micros) -> Option<Job> {
        let class = CLASSES.into_iter().find(|class| self.due(*class, now).is_some_and(|due| due <= now))?;
        let waiting = &mut self.waiting[class as usize];
        let mut at = 0;
        if class == Class::Background && self.is_rotating {
            let continues = |job: &Job| self.run.0.is_some() && job.ticket.chunk == self.run.0;
            let next = waiting.iter().position(continues).filter(|_| self.run.1 < RUN_MAX);
            at = next.unwrap_or(0);
            self.run = (waiting[at].ticket.chunk, next.map_or(0, |_| self.run.1) + 1);
        }
        let job = waiting.remove(at)?;
        self.read_turn = self.read_turn.max(job.turn);
        self.running[class as usize].push(now);
        self.for_clients += usize::from(job.ticket.is_for_client);
        self.count_backlog(now);
        Some(job)
    }

    fn finish(&mut self, ticket: Ticket, began: Micros, now: Micros) {
        let running = &mut self.running[ticket.class as usize];
        running.iter().position(|at| *at == began).into_iter().for_each(|at| _ = running.swap_remove(at));
        if ticket.is_for_client {
            self.for_clients -= 1;
            self.contended_until = now.plus_ms(CONTENDED_MS);
        }
        if ticket.class == Class::Background {
            let writeback_us =
                if self.is_rotating { ticket.written_bytes / ROTATING_BYTES_PER_US } else { 0 };
            self.paused_until =
                Micros(now.0 + PAUSE_FACTOR * now.0.saturating_sub(began.0).max(writeback_us));
        }
    }

    fn count_backlog(&mut self, now: Micros) {
        let full = [Class::Read, Class::Write, Class::Sync].into_iter().map(|class| class as usize);
        let full = full.filter(|class| self.running[*class].len() >= self.limit);
        self.backlog.set(full.map(|class| self.waiting[class].len()).sum(), || now);
    }
}

impl Queue {
    pub(super) fn is_crowded_by(&self, reader: Reader, now: Micros) -> bool {
        self.jobs.lock().is_crowded_by(reader, now)
    }

    /// Creates a queue that runs up to `limit` jobs of each class at once. It starts further threads as they are needed.
    pub(super) fn start(limit: usize, is_rotating: bool) -> std::io::Result<Arc<Queue>> {
        let jobs = Mutex::new(Jobs::new(limit, is_rotating));
        let queue =
            Arc::new(Queue { jobs, wake: Condvar::new(), runtime: tokio::runtime::Handle::current() });
        queue.add_thread(&mut queue.jobs.lock())?;
        Ok(queue)
    }

    fn add_thread(self: &Arc<Self>, jobs: &mut Jobs) -> std::io::Result<()> {
        let queue = Arc::clone(self);
        std::thread::Builder::new().name("disk".to_owned()).spawn(move || queue.work())?;
        (jobs.threads, jobs.idle_threads) = (jobs.threads + 1, jobs.idle_threads + 1);
        Ok(())
    }

    /// Makes sure that a thread attends to the jobs that are due, now or later.
    fn rouse(self: &Arc<Self>, jobs: &mut Jobs, now: Micros) {
        if jobs.next_due(now).is_none() {
            return;
        }
        if jobs.idle_threads > 0 {
            self.wake.notify_one();
        } else if let Err(error) = self.add_thread(jobs) {
            log::debug!("cannot start another disk thread, so {} do the work: {error}", jobs.threads);
        }
    }

    /// Queues a job. Returns false if the queue is closed or full, and has dropped this job or another optional one.
    pub(super) fn push(self: &Arc<Self>, ticket: Ticket, work: Work) -> bool {
        let (now, mut jobs) = (clock::now(), self.jobs.lock());
        let job = Job { work, ticket, queued: now, turn: 0 };
        let refused = if jobs.closed { Some(job) } else { jobs.add(job) };
        jobs.count_backlog(now);
        self.rouse(&mut jobs, now);
        // Dropping a job replies to its request.
        drop(jobs);
        refused.is_none()
    }

    /// Queues the last job, unless another runs or waits.
    pub(super) fn end_with(&self, work: Work) -> bool {
        let mut jobs = self.jobs.lock();
        if jobs.closed || !jobs.is_idle() {
            return false;
        }
        let ticket = Ticket::UPKEEP;
        jobs.waiting[ticket.class as usize].push_back(Job { work, ticket, queued: clock::now(), turn: 0 });
        jobs.closed = true;
        self.wake.notify_all();
        true
    }

    pub(super) fn is_idle(&self) -> bool {
        self.jobs.lock().is_idle()
    }

    pub(super) fn is_contended(&self) -> bool {
        self.jobs.lock().is_contended(clock::now())
    }

    pub(super) fn is_stuck(&self, now: Micros) -> bool {
        let jobs = self.jobs.lock();
        let stuck = jobs.running.iter().flatten().filter(|began| now.ms_since(**began) >= STUCK_MS);
        stuck.count() >= STUCK_JOBS.min(jobs.limit)
    }

    /// Returns the microseconds since the previous call in which a job waited for a thread.
    pub(super) fn take_waited(&self, now: Micros) -> u64 {
        self.jobs.lock().backlog.take(now)
    }

    fn work(self: Arc<Self>) {
        let _entered = self.runtime.enter();
        let mut jobs = self.jobs.lock();
        loop {
            let now = clock::now();
            if let Some(Job { work, ticket, .. }) = jobs.start(now) {
                jobs.idle_threads -= 1;
                self.rouse(&mut jobs, now);
                drop(jobs);
                work();
                jobs = self.jobs.lock();
                jobs.idle_threads += 1;
                jobs.finish(ticket, now, clock::now());
            } else if jobs.closed {
                return;
            } else if let Some(due) = jobs.next_due(now) {
                self.wake.wait_for(&mut jobs, Duration::from_micros(due.0.saturating_sub(now.0)));
            } else {
                self.wake.wait(&mut jobs);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC: Ticket = Ticket { class: Class::Sync, ..Ticket::READ };
    const BACKGROUND: Ticket = Ticket { class: Class::Background, ..Ticket::UPKEEP };

    fn ms(ms: u64) -> Micros {
        Micros(ms * 1000)
    }

    fn add(jobs: &mut Jobs, ticket: Ticket, count: usize, queued: Micros) {
        (0..count).for_each(|_| assert!(jobs.add(job(ticket, queued)).is_none()));
    }

    fn job(ticket: Ticket, queued: Micros) -> Job {
        Job { work: Box::new(|| {}), ticket, queued, turn: 0 }
    }

    fn read(user: u16, bytes: u32) -> Ticket {
        Ticket { reader: Some((Reader::Users(user), bytes)), ..Ticket::READ }
    }

    /// Runs the next reads one at a time, and returns their readers.
    fn serve(jobs: &mut Jobs, count: usize) -> Vec<Reader> {
        let serve = |_| {
            let ticket = jobs.start(ms(0)).unwrap().ticket;
            jobs.finish(ticket, ms(0), ms(0));
            ticket.reader.unwrap().0
        };
        (0..count).map(serve).collect()
    }

    #[test]
    fn read_overtakes_the_backlog_of_another_user_and_displaces_its_last() {
        let mut jobs = Jobs::new(1, false);
        add(&mut jobs, read(1, 1 << 20), QUEUE_MAX, ms(0));
        for user in [1, 2] {
            let refused = jobs.add(job(read(user, 4096), ms(0))).unwrap();
            assert_eq!(refused.ticket.reader.unwrap().0, Reader::Users(1));
        }
        assert_eq!(serve(&mut jobs, 2), [Reader::Users(2), Reader::Users(1)]);
    }

    #[test]
    fn only_a_backlog_beside_another_reader_crowds_the_disk() {
        let mut jobs = Jobs::new(1, false);
        let crowds = |jobs: &Jobs, at| [1, 2].map(|user| jobs.is_crowded_by(Reader::Users(user), ms(at)));
        add(&mut jobs, read(1, 4096), CROWDING_READS, ms(0));
        assert_eq!(crowds(&jobs, 0), [false; 2]);
        add(&mut jobs, read(2, 4096), 1, ms(0));
        assert_eq!([crowds(&jobs, 1), crowds(&jobs, SHARED_MS)], [[true, false], [false; 2]]);
    }

    #[test]
    fn users_with_backlogs_share_the_disk_by_work() {
        let mut jobs = Jobs::new(1, false);
        add(&mut jobs, read(1, 192 << 10), 500, ms(0));
        serve(&mut jobs, 300);
        add(&mut jobs, read(2, 0), 500, ms(0));
        assert_eq!(serve(&mut jobs, 100).iter().filter(|reader| **reader == Reader::Users(1)).count(), 20);
    }

    fn start_all(jobs: &mut Jobs, now: Micros) -> Vec<Class> {
        std::iter::from_fn(|| jobs.start(now)).map(|job| job.ticket.class).collect()
    }

    #[test]
    fn syncs_leave_the_threads_of_reads_free() {
        let mut jobs = Jobs::new(2, true);
        add(&mut jobs, SYNC, 5, ms(0));
        assert_eq!(start_all(&mut jobs, ms(0)), [Class::Sync; 2]);
        add(&mut jobs, Ticket::READ, 3, ms(1));
        assert_eq!(start_all(&mut jobs, ms(1)), [Class::Read; 2]);
        assert_eq!(jobs.backlog.take(ms(5)), 5_000);
    }

    #[test]
    fn background_jobs_get_a_fifth_of_a_disk_that_clients_never_leave() {
        let mut jobs = Jobs::new(3, false);
        add(&mut jobs, Ticket::READ, 1, ms(0));
        assert_eq!(start_all(&mut jobs, ms(0)), [Class::Read]);
        add(&mut jobs, BACKGROUND, 100, ms(0));
        let mut now = ms(0);
        for _ in 0..10 {
            now = jobs.next_due(now).unwrap().max(now);
            assert_eq!(start_all(&mut jobs, now), [Class::Background]);
            jobs.finish(BACKGROUND, now, now.plus_ms(10));
            now = now.plus_ms(10);
        }
        assert_eq!(now, ms(9 * 50 + 10));
        assert_eq!(jobs.backlog.take(now), 0, "they do not count as load");
    }

    #[test]
    fn waiting_background_jobs_first_skip_their_pauses_and_then_run_together() {
        let mut jobs = Jobs::new(3, false);
        add(&mut jobs, Ticket::READ, 1, ms(0));
        add(&mut jobs, BACKGROUND, 10, ms(0));
        assert_eq!(start_all(&mut jobs, ms(0)), [Class::Read, Class::Background]);
        jobs.finish(BACKGROUND, ms(0), ms(900));
        assert_eq!([999, 1_000, 2_999, 3_000].map(|now| start_all(&mut jobs, ms(now)).len()), [0, 1, 0, 2]);
    }

    #[test]
    fn background_jobs_run_freely_once_clients_have_left() {
        let mut jobs = Jobs::new(3, false);
        add(&mut jobs, Ticket::READ, 1, ms(0));
        add(&mut jobs, BACKGROUND, 5, ms(0));
        assert_eq!(start_all(&mut jobs, ms(0)), [Class::Read, Class::Background]);
        jobs.finish(Ticket::READ, ms(0), ms(5));
        assert_eq!(jobs.next_due(ms(5)), Some(ms(5 + CONTENDED_MS)));
        assert_eq!(start_all(&mut jobs, ms(5 + CONTENDED_MS)).len(), 2);
    }

    #[test]
    fn rotating_disk_keeps_to_one_chunk_for_a_bounded_run() {
        let mut jobs = Jobs::new(100, true);
        for chunk in [1, 2].repeat(20) {
            add(&mut jobs, Ticket { chunk: Some(ChunkId(chunk)), ..BACKGROUND }, 1, ms(0));
        }
        let order: Vec<_> = std::iter::from_fn(|| jobs.start(ms(0))).map(|job| job.ticket.chunk).collect();
        assert_eq!(
            order.chunk_by(|left, right| left == right).map(<[_]>::len).collect::<Vec<_>>(),
            [16, 16, 4, 4]
        );
    }
}
