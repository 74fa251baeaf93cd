//! Runs the store of `-o cachedir` on threads of its own.
//!
//! Invariant: no task waits for a disk that has stopped responding. Every failure of the cache is a miss.

mod directory;
mod health;
mod keeper;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use dfs_admin::Count;
use dfs_cache::{Hit, Limits, Priority, Reader, Writer};
use dfs_client::data_cache::{DataCache, Pending};
use dfs_daemon::encryption::Requirement;
use dfs_daemon::mount_cache::CacheStatus;
use dfs_disk::real::RealDisk;
use dfs_proto::chunk::Range;
use dfs_proto::ids::ContentId;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::{Instant, timeout};

use self::health::Health;
use self::keeper::{Job, Keeper};

/// The reads in flight at the disk.
const READERS: usize = 16;
/// The data that waits for the disk. Further misses are not cached. Each counts at least as a page.
const QUEUED_BYTES_MAX: u64 = 64 << 20;
const PAGE: u64 = 4096;
/// How often a waiting task checks whether the disk still responds.
const RECHECK: Duration = Duration::from_millis(250);
/// A read that has waited this long behind others goes to the servers.
const QUEUE_LIMIT: Duration = Duration::from_secs(1);
/// The data that all calls of `dfs warm` hold together.
const WARMING_BYTES_MAX: usize = 128 << 20;
/// The time that queued data gets to reach the disk before the process ends.
const FLUSH_LIMIT: Duration = Duration::from_secs(2);

type ReadJob = (Reader<RealDisk>, Hit, oneshot::Sender<Option<Bytes>>);

/// A mount's disk cache.
#[derive(Debug)]
pub(crate) struct DiskCache {
    state: Arc<State>,
    reads: mpsc::Sender<ReadJob>,
    jobs: mpsc::Sender<Job>,
    /// The bytes that `dfs warm` may still fetch.
    pub(crate) warming: Semaphore,
}

/// What the tasks and the threads share.
#[derive(Debug)]
struct State {
    dir: PathBuf,
    encryption: Requirement,
    limits: Limits,
    /// `None` while the store is not open.
    reader: RwLock<Option<Reader<RealDisk>>>,
    /// True until the first attempt to open the store has ended.
    is_starting: watch::Sender<bool>,
    health: Health,
    queued_bytes: AtomicU64,
    capacity: AtomicU64,
    hits: Traffic,
    misses: Traffic,
}

/// Counts reads and their bytes.
#[derive(Debug, Default)]
struct Traffic {
    reads: Count,
    bytes: Count,
}

impl DiskCache {
    /// Starts the threads, which open the store in the background.
    pub(crate) fn start(dir: PathBuf, encryption: Requirement, limits: Limits) -> io::Result<Arc<DiskCache>> {
        let state = Arc::new(State {
            health: Health::new(&dir),
            dir,
            encryption,
            limits,
            reader: RwLock::new(None),
            is_starting: watch::Sender::new(true),
            queued_bytes: AtomicU64::new(0),
            capacity: AtomicU64::new(0),
            hits: Traffic::default(),
            misses: Traffic::default(),
        });
        let ((reads, read_queue), (jobs, job_queue)) = (mpsc::channel(), mpsc::channel());
        let read_queue = Arc::new(Mutex::new(read_queue));
        for number in 0..READERS {
            let (state, queue, jobs) = (Arc::clone(&state), Arc::clone(&read_queue), jobs.clone());
            std::thread::Builder::new()
                .name("cache-read".into())
                .spawn(move || state.serve_reads(number, &queue, &jobs))?;
        }
        let keeper = Keeper::new(Arc::clone(&state));
        std::thread::Builder::new().name("cache-write".into()).spawn(move || keeper.run(&job_queue))?;
        Ok(Arc::new(DiskCache { state, reads, jobs, warming: Semaphore::new(WARMING_BYTES_MAX) }))
    }

    pub(crate) fn status(&self) -> CacheStatus {
        let state = &self.state;
        let usage = state.reader.read().as_ref().map(Reader::usage);
        let loading = || state.is_starting.borrow().then(|| "its index is being loaded".to_owned());
        CacheStatus {
            directory: state.dir.display().to_string(),
            problem: state.health.problem().or_else(loading),
            used_bytes: usage.unwrap_or_default().bytes,
            limit_bytes: state.limits.bytes,
            capacity_bytes: usage.map_or(0, |_| state.capacity.load(Ordering::Relaxed)),
            hits: state.hits.reads.get(),
            hit_bytes: state.hits.bytes.get(),
            misses: state.misses.reads.get(),
            miss_bytes: state.misses.bytes.get(),
            errors: state.health.errors.get(),
        }
    }

    /// Returns whether a thread waits for a disk that does not respond. execve(2) would wait for that thread.
    pub(crate) fn hangs(&self) -> bool {
        self.state.health.is_any_stuck()
    }

    /// Waits briefly until the queued data is stored.
    pub(crate) async fn flush(&self) {
        _ = timeout(FLUSH_LIMIT, self.submit(|_| true)).await;
    }

    /// Waits until the store is open or has failed to open, unless the disk hangs.
    pub(crate) async fn started(&self) {
        let mut is_starting = self.state.is_starting.subscribe();
        while timeout(RECHECK, is_starting.wait_for(|is| !is)).await.is_err()
            && !self.state.health.is_keeper_stuck()
        {}
    }

    /// Returns why the store has not opened, if that is known soon.
    pub(crate) async fn failure_at_start(&self) -> Option<String> {
        timeout(self.state.health.start_left() + RECHECK, self.started()).await.ok()?;
        self.state.health.problem()
    }

    /// Runs a job on the keeper's thread. Returns false if that failed.
    async fn submit(&self, job: impl FnOnce(&mut Keeper) -> bool + Send + 'static) -> bool {
        let (done, result) = oneshot::channel();
        let job = Job::Run(Box::new(|keeper| _ = done.send(job(keeper))));
        let is_stuck = || self.state.health.is_keeper_stuck();
        !is_stuck() && self.jobs.send(job).is_ok() && wait_unless(result, is_stuck).await == Some(true)
    }

    async fn find(&self, content: ContentId, range: Range) -> Option<(Reader<RealDisk>, Hit)> {
        let state = &self.state;
        if state.reader.read().is_none() {
            // The first reads after a mount would otherwise fetch what the disk has.
            _ = timeout(state.health.start_left(), self.started()).await;
        }
        let reader = state.reader.read().clone()?;
        let hit = reader.find(content, range)?;
        Some((reader, hit))
    }

    async fn read_hit(&self, content: ContentId, range: Range) -> Option<Bytes> {
        let is_slow = || self.state.health.is_slow();
        let (reader, hit) = self.find(content, range).await.filter(|_| !is_slow())?;
        let (done, result) = oneshot::channel();
        self.reads.send((reader, hit, done)).ok()?;
        let queued = Instant::now();
        wait_unless(result, || is_slow() || queued.elapsed() >= QUEUE_LIMIT).await?
    }
}

impl DataCache for DiskCache {
    fn read(&self, content: ContentId, range: Range) -> Pending<'_, Option<Bytes>> {
        Box::pin(async move {
            let bytes = self.read_hit(content, range).await;
            let traffic = if bytes.is_some() { &self.state.hits } else { &self.state.misses };
            traffic.reads.add(1);
            traffic.bytes.add(range.len.into());
            bytes
        })
    }

    fn offer(&self, content: ContentId, offset: u32, data: Bytes) {
        let state = &self.state;
        if state.queued_bytes.load(Ordering::Relaxed) < QUEUED_BYTES_MAX && !state.health.is_slow() {
            let charged = PAGE.max(data.len() as u64);
            state.queued_bytes.fetch_add(charged, Ordering::Relaxed);
            _ = self.jobs.send(Job::Offer { content, offset, data, charged });
        }
    }

    fn insert(&self, content: ContentId, offset: u32, data: Bytes) -> Pending<'_, bool> {
        let insert = move |writer: &mut Writer<_>| writer.insert(content, offset, &data, Priority::Always);
        Box::pin(self.submit(|keeper| keeper.change(insert)))
    }

    fn contains(&self, content: ContentId, range: Range) -> Pending<'_, bool> {
        Box::pin(async move { self.find(content, range).await.is_some() })
    }

    fn evict(&self, content: ContentId, range: Range) -> Pending<'_, bool> {
        let evict = move |writer: &mut Writer<_>| writer.evict(content, range).map(|()| true);
        Box::pin(self.submit(move |keeper| keeper.change(evict)))
    }
}

impl State {
    fn serve_reads(&self, number: usize, queue: &Mutex<mpsc::Receiver<ReadJob>>, jobs: &mpsc::Sender<Job>) {
        let next = || queue.lock().recv().ok();
        for (reader, hit, done) in std::iter::from_fn(next).filter(|(.., done)| !done.is_closed()) {
            let read = self.health.reading(number, || reader.read(&hit));
            if let Err(error) = &read {
                self.health.report(&format!("cannot read it: {error}"));
                if error.kind() == io::ErrorKind::NotFound {
                    // A file of the store has vanished.
                    _ = jobs.send(Job::Run(Box::new(Keeper::close)));
                }
            }
            _ = done.send(read.ok().flatten());
        }
    }
}

/// Waits for a thread's result, or until the caller `gives_up`.
async fn wait_unless<T>(mut result: oneshot::Receiver<T>, gives_up: impl Fn() -> bool) -> Option<T> {
    loop {
        match timeout(RECHECK, &mut result).await {
            Ok(result) => return result.ok(),
            Err(_) if gives_up() => return None,
            Err(_) => {}
        }
    }
}
