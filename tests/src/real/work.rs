//! The workload on real mounts. Its programs write stamped sectors, read, truncate, punch and sync, and create, rename
//! and unlink names. They record each call and its result in the models.
//!
//! They run as an ordinary user. The models check the results; this module measures the latency of each call.

mod data;
mod names;
mod still;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::IntoRawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{anyhow, bail};
use dfs_sim_disk::Rng;

use super::{clock, threads};
use crate::model::history::History;
use crate::model::names::Directory;
use crate::model::stamp::{Content, SECTOR};
use crate::model::{Actor, FileNum, Violation};

pub use self::data::{FILE_SECTORS, read_whole, write_back};
pub use self::names::look_up_all;
pub use self::still::write_idle;

/// Slower calls are recorded individually.
const SLOW: Duration = Duration::from_millis(100);
/// The directories of the data files and of the name workers, on every mount.
const FILES: &str = "files";
const HOMES: &str = "homes";

/// The default chunk size, which the workload's clusters have.
pub const CHUNK_BYTES: u64 = 64 << 20;
/// The size of the largest replica that a chunk server keeps in a pack.
pub const PACKED_BYTES: u64 = 64 << 10;

/// Returns where the used sectors of a file begin; all before is a hole. The files take turns:
/// - at the start, so that the first chunk outgrows its pack;
/// - across the first chunk boundary, so that the second chunk outgrows its pack;
/// - across that boundary, so that the second chunk reaches exactly the limit of a pack.
const fn base_of(file: FileNum) -> u64 {
    match file.0 % 3 {
        0 => 0,
        1 => CHUNK_BYTES - PACKED_BYTES,
        _ => CHUNK_BYTES - 2 * PACKED_BYTES,
    }
}

/// Returns the byte offset of a sector of the models.
const fn offset_of(file: FileNum, sector: u64) -> u64 {
    base_of(file) + bytes_of(sector)
}

/// A file of the workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WorkFile {
    pub num: FileNum,
    /// All mounts keep it open, so its writes are not buffered. A write is on the servers when it returns, and any
    /// later read sees it.
    pub through: bool,
}

/// The class of a call, which selects its latency bound.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// A read of an idle file.
    Idle,
    /// A read of a file that is being written.
    Read,
    /// A write, truncation, sync or close.
    Write,
    /// A namespace operation or an open.
    Name,
}

/// A slow call.
#[derive(Clone, Debug)]
pub struct Slow {
    pub actor: Actor,
    pub kind: Kind,
    pub began: Duration,
    pub took: Duration,
    pub what: String,
}

/// The recorded history and measurements of the workload.
#[derive(Debug, Default)]
pub struct Record {
    pub history: History,
    pub directories: BTreeMap<Actor, Directory>,
    pub violations: Vec<Violation>,
    pub operations: u64,
    pub slow: Vec<Slow>,
    /// Calls that failed, other than for a name that is missing or taken.
    pub errors: Vec<String>,
    /// Disks are shutting down while their processes still run. The kernel may then acknowledge a sync that did
    /// nothing, so no sync counts.
    pub dying: bool,
    /// Until this time, kernels may cache names that the master has lost.
    pub cached_until: Duration,
    /// Each program's call in flight, with its start time.
    pub in_flight: BTreeMap<Actor, (Duration, String)>,
    /// A client was killed in this round, so servers may hold data beyond the committed size of its files.
    pub has_lost_client: bool,
}

impl Record {
    /// Records that a client was killed, which may undo its queued changes. Call it before the client starts again.
    pub fn client_killed(&mut self, client: u16) {
        self.has_lost_client = true;
        let own = self.directories.iter_mut().filter(|(actor, _)| actor.client == client);
        own.for_each(|(_, directory)| directory.queue_lost());
    }
}

/// The state that the programs share with the test.
#[derive(Debug, Default)]
pub struct Shared {
    record: Mutex<Record>,
    quiet: AtomicBool,
    /// Multiplies the pauses between calls; 0 counts as 1.
    pace: u32,
}

impl Shared {
    /// Returns the state for programs that write the seed's content, and pause `pace` times as long as usual.
    #[must_use]
    pub fn new(seed: u64, pace: u32) -> Shared {
        let record = Record { history: History::new(Content::of_seed(seed)), ..Record::default() };
        Shared { record: Mutex::new(record), pace, ..Shared::default() }
    }

    /// Locks the record. The lock is never held during a call on a mount.
    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether programs must end after their current call.
    fn is_quiet(&self) -> bool {
        self.quiet.load(Ordering::Relaxed)
    }

    /// Describes the calls that have not returned.
    #[must_use]
    pub fn calls_in_flight(&self) -> String {
        let (calls, now) = (self.record().in_flight.clone(), clock::now());
        let calls =
            calls.iter().map(|(actor, (since, what))| format!("{actor:?} {what} for {:?}", now - *since));
        calls.collect::<Vec<_>>().join("; ")
    }

    /// Runs a call, and records its latency and any error.
    ///
    /// # Errors
    /// Returns the call's error.
    pub fn call<T>(
        &self,
        actor: Actor,
        kind: Kind,
        what: String,
        call: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let began = clock::now();
        self.record().in_flight.insert(actor, (began, what.clone()));
        let result = call();
        let took = clock::now().saturating_sub(began);
        let mut record = self.record();
        record.in_flight.remove(&actor);
        record.operations += 1;
        if let Err(error) = &result
            && !(kind == Kind::Name
                && matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::AlreadyExists))
        {
            record.errors.push(format!("error: {actor:?} {what}: {error}"));
        }
        if took > SLOW {
            record.slow.push(Slow { actor, kind, began, took, what });
        }
        result
    }
}

/// A worker of the workload, with its mount and files.
struct Program {
    shared: Arc<Shared>,
    mount: PathBuf,
    actor: Actor,
    files: Vec<WorkFile>,
    rng: Rng,
}

impl Program {
    /// Sleeps for a random time between calls.
    fn pause(&mut self) {
        let us = match self.rng.below(8) {
            0 => self.rng.below(100_000),
            1..4 => self.rng.below(10_000),
            _ => self.rng.below(1_000),
        };
        std::thread::sleep(Duration::from_micros(us) * self.shared.pace.max(1));
    }
}

/// The running programs.
#[derive(Debug)]
pub struct Running {
    shared: Arc<Shared>,
    threads: Vec<(Actor, JoinHandle<()>)>,
}

/// Creates and syncs `files`, and a directory for each actor in `names`.
///
/// # Errors
/// When a call on the mount fails.
pub fn prepare(mount: &Path, files: &[WorkFile], names: &[Actor]) -> anyhow::Result<()> {
    for dir in [FILES, HOMES] {
        std::fs::create_dir(mount.join(dir))?;
    }
    for file in files {
        let created = File::create_new(path_of(mount, file.num))?;
        give_to_user(&path_of(mount, file.num))?;
        created.sync_all()?;
    }
    for actor in names {
        std::fs::create_dir(home_of(mount, *actor))?;
        give_to_user(&home_of(mount, *actor))?;
    }
    for dir in [FILES, HOMES, ""] {
        File::open(mount.join(dir))?.sync_all()?;
    }
    Ok(())
}

/// Makes the workload's user the owner.
///
/// # Errors
/// When chown(2) fails.
pub fn give_to_user(path: &Path) -> io::Result<()> {
    std::os::unix::fs::chown(path, Some(threads::USER), Some(threads::USER))
}

/// Returns the path of a file.
#[must_use]
pub fn path_of(mount: &Path, file: FileNum) -> PathBuf {
    mount.join(FILES).join(format!("f{}", file.0))
}

/// Returns the directory in which a program changes names.
#[must_use]
pub fn home_of(mount: &Path, actor: Actor) -> PathBuf {
    mount.join(HOMES).join(format!("h{}-{}", actor.client, actor.stream))
}

impl Running {
    /// Creates an empty set of programs that share a record.
    #[must_use]
    pub fn none(shared: &Arc<Shared>) -> Running {
        shared.quiet.store(false, Ordering::Relaxed);
        Running { shared: Arc::clone(shared), threads: Vec::new() }
    }

    /// Starts a program that reads and changes `files`.
    ///
    /// # Errors
    /// When its thread cannot be created.
    pub fn on_files(
        &mut self,
        mount: &Path,
        actor: Actor,
        files: &[WorkFile],
        seed: u64,
    ) -> anyhow::Result<()> {
        self.start(mount, actor, files, seed, data::run)
    }

    /// Starts a program that changes names.
    ///
    /// # Errors
    /// When its thread cannot be created.
    pub fn on_names(&mut self, mount: &Path, actor: Actor, seed: u64) -> anyhow::Result<()> {
        self.shared.record().directories.entry(actor).or_default();
        self.start(mount, actor, &[], seed, names::run)
    }

    /// Starts a program that reads idle files.
    ///
    /// # Errors
    /// When its thread cannot be created.
    pub fn on_idle(
        &mut self,
        mount: &Path,
        actor: Actor,
        files: &[FileNum],
        seed: u64,
    ) -> anyhow::Result<()> {
        let files: Vec<WorkFile> = files.iter().map(|num| WorkFile { num: *num, through: false }).collect();
        self.start(mount, actor, &files, seed, still::run)
    }

    fn start(
        &mut self,
        mount: &Path,
        actor: Actor,
        files: &[WorkFile],
        seed: u64,
        run: fn(Program),
    ) -> anyhow::Result<()> {
        let program = Program {
            shared: Arc::clone(&self.shared),
            mount: mount.to_owned(),
            actor,
            files: files.to_vec(),
            rng: Rng::new(seed ^ u64::from(actor.client) << 40 ^ u64::from(actor.stream) << 32),
        };
        let name = format!("{}-{}", actor.client, actor.stream);
        let thread = threads::spawn(name, move || {
            threads::become_user().expect("the tests run as root");
            run(program);
        })?;
        self.threads.push((actor, thread));
        Ok(())
    }

    /// Stops the programs and waits for them.
    ///
    /// # Errors
    /// When one hangs for longer than `limit`. The error lists the calls in flight.
    pub fn end(self, limit: Duration) -> anyhow::Result<()> {
        self.shared.quiet.store(true, Ordering::Relaxed);
        let all =
            |threads: &[(Actor, JoinHandle<()>)]| threads.iter().all(|(_, thread)| thread.is_finished());
        if clock::poll(limit, || Ok(all(&self.threads).then_some(())))?.is_none() {
            bail!("programs hang: {}", self.shared.calls_in_flight());
        }
        for (actor, thread) in self.threads {
            thread.join().map_err(|_| anyhow!("{actor:?} panicked"))?;
        }
        Ok(())
    }
}

/// Closes a file with close(2). Unlike `drop`, this reports a failure to write buffered data.
///
/// # Errors
/// When close(2) fails. The descriptor is closed anyway.
pub fn close(file: File) -> io::Result<()> {
    let fd = file.into_raw_fd();
    // SAFETY: the file owned the descriptor, and it is not used again.
    let result = unsafe { libc::close(fd) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Converts sectors to bytes.
const fn bytes_of(sectors: u64) -> u64 {
    sectors * SECTOR as u64
}
