//! Operations that fail or leave a trace if they take effect twice or not at all, repeated until a test stops them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use dfs_tests::real::work::close;
use dfs_tests::real::{clock, threads};

use super::application::begin;

const LIMIT: Duration = Duration::from_secs(60);
/// Short enough that some request is in flight at most moments.
const PAUSE: Duration = Duration::from_millis(2);
/// Steps that count as progress. The first may have been answered before the fault.
const PROGRESS: u64 = 10;
/// The file to which the workers of all mounts append.
const JOURNAL: &str = "journal";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    Create,
    Mkdir,
    Rename,
    Append,
}

/// One thread's operation and its directory.
#[derive(Clone, Debug)]
struct Job {
    operation: Operation,
    name: String,
}

impl Job {
    fn step(&self, mount: &Path, n: u64) -> io::Result<()> {
        let path = |n: u64| mount.join(&self.name).join(n.to_string());
        let write = |mut file: File| file.write_all(self.line(n).as_bytes()).and_then(|()| close(file));
        match self.operation {
            Operation::Create => write(File::create_new(path(n))?),
            Operation::Mkdir => fs::create_dir(path(n)),
            Operation::Rename if n == 0 => close(File::create_new(path(0))?),
            Operation::Rename => fs::rename(path(n - 1), path(n)),
            Operation::Append => write(File::options().append(true).open(mount.join(JOURNAL))?),
        }
    }

    fn line(&self, n: u64) -> String {
        format!("{} {n}\n", self.name)
    }

    /// Asserts that exactly `steps` steps have taken effect.
    fn verify(&self, mount: &Path, steps: u64) {
        let dir = mount.join(&self.name);
        let number =
            |entry: io::Result<fs::DirEntry>| entry.unwrap().file_name().to_str().unwrap().parse().unwrap();
        let names: BTreeSet<u64> = fs::read_dir(&dir).unwrap().map(number).collect();
        match self.operation {
            Operation::Create | Operation::Mkdir => assert_eq!(names, (0..steps).collect(), "{self:?}"),
            Operation::Rename => assert_eq!(names, BTreeSet::from([steps - 1]), "{self:?}"),
            Operation::Append => {
                let journal = fs::read_to_string(mount.join(JOURNAL)).unwrap();
                assert!(!journal.contains('\0'), "the journal has a hole");
                let own: String =
                    journal.split_inclusive('\n').filter(|line| line.starts_with(&self.name)).collect();
                assert_eq!(own, (0..steps).map(|n| self.line(n)).collect::<String>());
            }
        }
        for n in names.into_iter().filter(|_| self.operation == Operation::Create) {
            assert_eq!(fs::read_to_string(dir.join(n.to_string())).unwrap(), self.line(n));
        }
    }
}

struct Worker {
    job: Job,
    steps: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

/// A thread for each operation on each mount. A thread panics at its first error.
pub(super) struct Workload {
    workers: Vec<Worker>,
    stop: Arc<AtomicBool>,
}

impl Workload {
    pub(super) fn start(mounts: &[&Path]) -> Workload {
        let mut workload = Workload { workers: Vec::new(), stop: Arc::default() };
        let journal = mounts[0].join(JOURNAL);
        begin(|| close(File::create_new(journal).unwrap()).unwrap()).finish();
        for (index, mount) in mounts.iter().enumerate() {
            for operation in [Operation::Create, Operation::Mkdir, Operation::Rename, Operation::Append] {
                workload.add(mount.to_path_buf(), Job { operation, name: format!("{operation:?}{index}") });
            }
        }
        workload.wait_for_progress();
        workload
    }

    fn add(&mut self, mount: PathBuf, job: Job) {
        let steps = Arc::<AtomicU64>::default();
        let (own_job, own_steps, stop) = (job.clone(), Arc::clone(&steps), Arc::clone(&self.stop));
        let work = move || {
            fs::create_dir(mount.join(&own_job.name)).unwrap();
            for n in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                own_job.step(&mount, n).unwrap_or_else(|error| panic!("{own_job:?}, step {n}: {error}"));
                own_steps.store(n + 1, Ordering::Relaxed);
                sleep(PAUSE);
            }
        };
        let thread = threads::spawn(job.name.clone(), work).unwrap();
        self.workers.push(Worker { job, steps, thread });
    }

    /// Waits until every worker has completed several more steps.
    #[track_caller]
    pub(super) fn wait_for_progress(&self) {
        let steps = |worker: &Worker| worker.steps.load(Ordering::Relaxed);
        let before: Vec<u64> = self.workers.iter().map(steps).collect();
        for (worker, before) in self.workers.iter().zip(before) {
            let advanced = || steps(worker) >= before + PROGRESS;
            clock::poll(LIMIT, || Ok((advanced() || worker.thread.is_finished()).then_some(()))).unwrap();
            assert!(advanced(), "{:?} failed or hangs at step {}", worker.job, steps(worker));
        }
    }

    /// Stops the workers, and verifies through `mount` that each step took effect once.
    #[track_caller]
    pub(super) fn finish(mut self, mount: &Path) {
        self.wait_for_progress();
        self.stop.store(true, Ordering::Relaxed);
        let (workers, mount) = (std::mem::take(&mut self.workers), mount.to_owned());
        let verify = move || {
            let join = |worker: Worker| worker.thread.join().map(|()| (worker.job, worker.steps)).unwrap();
            for (job, steps) in workers.into_iter().map(join).collect::<Vec<_>>() {
                job.verify(&mount, steps.load(Ordering::Relaxed));
            }
        };
        begin(verify).finish();
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
