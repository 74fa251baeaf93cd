//! Differential runs: each random step runs on one of a cluster's mounts and in a local directory. The results must be
//! equal, whichever client made the earlier changes. All mounts must also agree on every attribute, including times.
//! With faults, daemons and clients are killed and paused between steps.
//! The seed chooses the settings and the call sizes (`geometry`). The `data` workload runs against a new ext4.

mod bytes;
mod caches;
mod data;
mod geometry;
mod steps;

use std::collections::VecDeque;
use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail};
use dfs_sim_disk::Rng;
use rustix::process::Signal;
use tempfile::TempDir;

use self::geometry::Geometry;
use self::steps::{Step, StepResult, all_attributes, do_on, on_file, open, perform, step};
use super::nodes::{Nodes, Place, Shape, Who};
use super::volume::{FsKind, Volume};
use super::{clock, threads};

const SERVERS: u16 = 3;
/// The size of the sparse ext4 image.
const REFERENCE_BYTES: u64 = 4 << 30;
/// The limit of open files. Each stays on the mount that opened it.
const OPEN: usize = 8;
/// The steps between two faults, and the steps until a fault is healed.
const FAULT_EVERY: u64 = 400;
const HEAL_AFTER: u64 = 40;
/// The steps between two fillings of the disk caches.
const WARM_EVERY: u64 = 500;
const CACHES_BYTES: u64 = 4 << 30;
/// A step that takes longer hangs. The limit covers a lease, a reconfiguration and a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
/// The number of recent steps that are reported with a difference.
const RECENT_STEPS: usize = 40;

/// The mix of operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Workload {
    /// Namespace and file operations in equal parts.
    Names,
    /// Mostly reads and writes, as in fsx.
    Files,
    /// Calls of up to 32 MiB through descriptors that stay open, compared with ext4 on a loop device.
    Data,
}

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    pub seed: u64,
    pub steps: u64,
    pub mounts: u16,
    pub workload: Workload,
    /// Use the default settings instead of drawing them from the seed.
    pub defaults: bool,
    pub faults: bool,
    /// Mount with `-o writebehind`.
    pub write_behind: bool,
    /// Give each mount a disk cache. The workloads of names and files warm it now and then.
    pub disk_caches: bool,
    /// The directory for the cluster's state, on a disk. The state is kept only if there was a difference.
    pub dir: PathBuf,
    /// The directory of the daemons' binaries.
    pub bin: PathBuf,
}

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub steps: u64,
    pub errors: u64,
    pub faults: u64,
    /// Bytes that the data workload wrote while only one client had the file open.
    pub exclusive_bytes: u64,
    /// Bytes that it wrote while several clients had the file open.
    pub shared_bytes: u64,
    /// Bytes that the last client of each mount read from its disk cache.
    pub cached_bytes: u64,
    pub took: Duration,
    /// The first difference, with the steps that led to it.
    pub difference: Option<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let differences = u8::from(self.difference.is_some());
        let Report { steps, errors, faults, .. } = self;
        write!(f, "steps {steps}, of them errors {errors}, faults {faults}, ")?;
        if self.exclusive_bytes + self.shared_bytes > 0 {
            write!(
                f,
                "MiB written exclusive {}, shared {}, ",
                self.exclusive_bytes >> 20,
                self.shared_bytes >> 20
            )?;
        }
        write!(f, "{} s, differences {differences}", clock::seconds(self.took))
    }
}

/// A command from the workload to the thread that owns the daemons. It is acknowledged on completion.
#[derive(Clone, Copy, Debug)]
enum DaemonCommand {
    Start(Who),
    Kill(Who),
    Signal(Who, Signal),
    /// Kills and starts a daemon after a delay. Acknowledged at once, so that the kill hits calls in progress.
    RestartAfter(Who, Duration),
}

/// # Errors
/// When the cluster does not come up, or a step hangs.
pub fn run(options: &Options) -> anyhow::Result<Report> {
    let mut dir = TempDir::with_prefix_in("dfs-differential.", &options.dir)?;
    let root = dir.path().to_owned();
    let geometry = Geometry::of(options);
    let (reference, image) = (root.join("reference"), root.join("reference.img"));
    let ext4 = || Volume::create(FsKind::Ext4, &image, REFERENCE_BYTES, &reference);
    let _volume = (options.workload == Workload::Data).then(ext4).transpose()?;
    // A cache stays empty on a disk that has less than a tenth free.
    let caches =
        || Volume::create(FsKind::Ext4, &root.join("caches.img"), CACHES_BYTES, &root.join("caches"));
    let cache_volume = options.disk_caches.then(caches).transpose()?;
    let shape = Shape {
        servers: SERVERS,
        mounts: options.mounts,
        replicas: geometry.replicas,
        chunk_size: geometry.chunk_size,
        unix: geometry.unix,
        master_options: geometry.master_options.clone(),
        server_options: Vec::new(),
    };
    let place = |who: Who| Place {
        host: Default::default(),
        listen: "127.0.0.1:0".to_owned(),
        at: root.join(who.to_string()),
    };
    let mut nodes = Nodes::new(&root, &options.bin, shape, place)?;
    nodes.mount_options.clone_from(&geometry.mount_options);
    nodes.mount_options.extend(options.write_behind.then(|| "writebehind".to_owned()));
    nodes.disk_caches = cache_volume.as_ref().map(|volume| volume.path().to_owned());
    nodes.all().into_iter().try_for_each(|who| nodes.start(who))?;
    let local = reference.join("local");
    for dir in steps::DIRS {
        fs::create_dir_all(nodes.at(Who::Mount(0)).join(dir))?;
        fs::create_dir_all(local.join(dir))?;
    }
    let (commands, received) = channel();
    let (done, is_done) = channel();
    let at: Arc<Mutex<Report>> = Arc::default();
    let programs = Programs {
        mounts: (0..options.mounts).map(|mount| nodes.at(Who::Mount(mount))).collect(),
        faulty_mount: None,
        local,
        open: Vec::new(),
        geometry: geometry.clone(),
        rng: Rng::new(options.seed),
        recent_steps: VecDeque::new(),
        at: Arc::clone(&at),
        commands,
        is_done,
    };
    let (began, wanted) = (clock::now(), options.clone());
    let running = threads::spawn("programs".to_owned(), move || programs.run(&wanted))?;
    if let Err(error) = serve(&mut nodes, &received, &done, &at) {
        dir.disable_cleanup(true);
        return Err(error.context(format!("state is left in {}\n{}", root.display(), nodes.logs(15))));
    }
    let Ok(ended) = running.join() else { bail!("the programs panicked") };
    let mut report = at.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let ended = ended.and_then(|()| if options.faults { Ok(()) } else { check_no_crash_loss(&nodes) });
    report.difference = ended.err().map(|error| format!("{error:#}\nseed {}: {geometry:?}", options.seed));
    report.took = clock::now().saturating_sub(began);
    if report.difference.is_some() {
        dir.disable_cleanup(true);
        eprintln!("state is left in {}\n{}", root.display(), nodes.logs(15));
    }
    Ok(report)
}

/// Fails if the master has logged the event `crash-loss`.
fn check_no_crash_loss(nodes: &Nodes) -> anyhow::Result<()> {
    match nodes.logs(usize::MAX).lines().find(|line| line.contains("a crash may have lost")) {
        Some(line) => bail!("data is reported as lost, although nothing has crashed: {line}"),
        None => Ok(()),
    }
}

/// Executes the workload's commands until it ends. Fails if a step hangs.
fn serve(
    nodes: &mut Nodes,
    received: &Receiver<DaemonCommand>,
    done: &Sender<()>,
    at: &Mutex<Report>,
) -> anyhow::Result<()> {
    let steps = || at.lock().unwrap_or_else(PoisonError::into_inner).steps;
    let (mut seen, mut since) = (steps(), clock::now());
    loop {
        match received.recv_timeout(Duration::from_secs(1)) {
            Ok(command) => {
                match command {
                    DaemonCommand::Start(who) => nodes.start(who)?,
                    DaemonCommand::Kill(who) => nodes.kill(who)?,
                    DaemonCommand::Signal(who, signal) => nodes.signal(who, signal)?,
                    DaemonCommand::RestartAfter(..) => {}
                }
                done.send(()).context("the programs have ended")?;
                if let DaemonCommand::RestartAfter(who, delay) = command {
                    std::thread::sleep(delay);
                    nodes.kill(who)?;
                    nodes.start(who)?;
                }
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if steps() != seen {
            (seen, since) = (steps(), clock::now());
        } else if clock::now().saturating_sub(since) > LIMIT {
            bail!("step {seen} has not ended within {LIMIT:?}");
        }
    }
}

/// A file that is open both on a mount and in the local directory.
#[derive(Debug)]
struct Open {
    mount: usize,
    file: File,
    local: File,
    /// This open created the file.
    created: bool,
}

struct Programs {
    mounts: Vec<PathBuf>,
    /// A mount with a fault, which the steps avoid.
    faulty_mount: Option<usize>,
    local: PathBuf,
    open: Vec<Open>,
    geometry: Geometry,
    rng: Rng,
    recent_steps: VecDeque<String>,
    at: Arc<Mutex<Report>>,
    commands: Sender<DaemonCommand>,
    is_done: Receiver<()>,
}

impl Programs {
    fn run(mut self, options: &Options) -> anyhow::Result<()> {
        if options.workload == Workload::Data {
            return data::run(&mut self, options.steps, options.faults);
        }
        let mut heal = Vec::new();
        for number in 0..options.steps {
            if options.faults && number % FAULT_EVERY == FAULT_EVERY - 1 {
                heal = self.inject_fault()?;
            }
            if number % FAULT_EVERY == HEAL_AFTER {
                heal.drain(..).try_for_each(|command| self.send_command(command))?;
                self.faulty_mount = None;
            }
            if options.disk_caches && number % WARM_EVERY == WARM_EVERY / 2 {
                self.warm_caches(&options.bin)?;
            }
            self.run_step(options.workload == Workload::Files)?;
            self.report(|report| report.steps += 1);
        }
        heal.drain(..).try_for_each(|command| self.send_command(command))?;
        self.faulty_mount = None;
        self.open.clear();
        self.compare_all(Path::new(""))?;
        if options.disk_caches { self.count_cache_hits(&options.bin) } else { Ok(()) }
    }

    fn report(&self, change: impl FnOnce(&mut Report)) {
        change(&mut self.at.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn send_command(&mut self, command: DaemonCommand) -> anyhow::Result<()> {
        self.log_step(format!("{command:?}"));
        self.commands.send(command).context("nobody has the daemons")?;
        self.is_done.recv().context("the daemons did not come up")
    }

    fn log_step(&mut self, what: String) {
        if self.recent_steps.len() == RECENT_STEPS {
            self.recent_steps.pop_front();
        }
        self.recent_steps.push_back(what);
    }

    /// Injects a fault, and returns the commands that heal it.
    fn inject_fault(&mut self) -> anyhow::Result<Vec<DaemonCommand>> {
        self.report(|report| report.faults += 1);
        let server = Who::Server(u16::try_from(self.rng.below(u64::from(SERVERS)))?);
        let mount = self.mount();
        let client = Who::Mount(u16::try_from(mount)?);
        match self.rng.below(5) {
            // No step can complete without a master, so it restarts at once.
            0 => self
                .send_command(DaemonCommand::Kill(Who::Master))
                .and_then(|()| self.send_command(DaemonCommand::Start(Who::Master)))
                .map(|()| Vec::new()),
            1 => self.send_command(DaemonCommand::Kill(server)).map(|()| vec![DaemonCommand::Start(server)]),
            2 => self
                .send_command(DaemonCommand::Signal(server, Signal::STOP))
                .map(|()| vec![DaemonCommand::Signal(server, Signal::CONT)]),
            // Close the client's files first, because it would lose their buffered changes.
            kind => {
                self.open.retain(|open| open.mount != mount);
                self.faulty_mount = Some(mount);
                if kind == 3 {
                    self.send_command(DaemonCommand::Kill(client))
                        .map(|()| vec![DaemonCommand::Start(client)])
                } else {
                    self.send_command(DaemonCommand::Signal(client, Signal::STOP))
                        .map(|()| vec![DaemonCommand::Signal(client, Signal::CONT)])
                }
            }
        }
    }

    /// Draws a mount that has no fault.
    fn mount(&mut self) -> usize {
        loop {
            let mount = usize::try_from(self.rng.below(self.mounts.len() as u64)).unwrap_or(0);
            if self.faulty_mount != Some(mount) {
                return mount;
            }
        }
    }

    fn run_step(&mut self, files: bool) -> anyhow::Result<()> {
        if self.rng.below(3) == 0 && !self.open.is_empty() {
            return self.on_open();
        }
        let mount = self.mount();
        let step = step(&mut self.rng, &self.geometry, files);
        if let Step::File(path, open_mode, what) = &step
            && self.open.len() < OPEN
            && self.rng.below(4) == 0
        {
            // Keep the file open.
            let created = self.local.join(path).symlink_metadata().is_err();
            let here = open(&self.mounts[mount].join(path), *open_mode);
            let there = open(&self.local.join(path), *open_mode);
            let words = format!("mount {mount}: open {step:?}");
            return match (here, there) {
                (Ok(file), Ok(local)) => {
                    let results = [do_on(&file, *what), do_on(&local, *what)];
                    self.open.push(Open { mount, file, local, created });
                    self.judge(words, results)
                }
                (here, there) => self.judge(
                    words,
                    [here, there].map(|got| {
                        StepResult::Text(format!("{:?}", got.err().and_then(|e| e.raw_os_error())))
                    }),
                ),
            };
        }
        let results = [self.perform_on(mount, &step), perform(&self.local, &step)];
        self.judge(format!("mount {mount}: {step:?}"), results)?;
        self.agree()
    }

    /// Runs a step on a mount. A rename fails with ESTALE if the kernel has a file open in a directory that another
    /// client moved (docs/reference/semantics.md). Such a rename is retried after a stat of both paths.
    fn perform_on(&self, mount: usize, step: &Step) -> StepResult {
        let root = &self.mounts[mount];
        let result = perform(root, step);
        let Step::Rename(from, to, _) = step else { return result };
        let has_open = self.open.iter().any(|open| open.mount == mount);
        if !has_open || result != StepResult::Text(format!("errno {}", libc::ESTALE)) {
            return result;
        }
        let dirs = [from, to].map(|path| root.join(path).is_dir());
        if dirs.contains(&true) { perform(root, step) } else { result }
    }

    fn on_open(&mut self) -> anyhow::Result<()> {
        let slot = usize::try_from(self.rng.below(self.open.len() as u64))?;
        if self.rng.below(8) == 0 {
            let closed = self.open.swap_remove(slot);
            self.log_step(format!("mount {}: close {slot}", closed.mount));
            return Ok(());
        }
        let what = on_file(&mut self.rng, &self.geometry);
        let Open { mount, file, local, .. } = &self.open[slot];
        let results = [do_on(file, what), do_on(local, what)];
        let words = format!("mount {mount}: on open {slot}: {what:?}");
        self.judge(words, results)
    }

    fn judge(&mut self, what: String, [here, there]: [StepResult; 2]) -> anyhow::Result<()> {
        if matches!(&there, StepResult::Text(text) if text.starts_with("errno")) {
            self.report(|report| report.errors += 1);
        }
        self.log_step(format!("{what}: {there:?}"));
        if here == there {
            return Ok(());
        }
        let recent_steps: Vec<String> = self.recent_steps.iter().map(|line| format!("  {line}")).collect();
        let parts = here.describe_difference(&there);
        bail!(
            "the mount says {here:?}, a local directory {there:?}{parts}; what was done:\n{}",
            recent_steps.join("\n")
        )
    }

    /// Checks that all mounts report the same attributes for a random path, to the nanosecond.
    fn agree(&mut self) -> anyhow::Result<()> {
        let path = steps::path(&mut self.rng);
        self.agree_on(&path)
    }

    /// Returns the mount that created the file, if it has not closed it yet.
    fn creator(&self, path: &Path) -> Option<usize> {
        let ino = self.local.join(path).symlink_metadata().ok()?.ino();
        let is_it = |open: &&Open| open.created && open.local.metadata().is_ok_and(|meta| meta.ino() == ino);
        self.open.iter().find(is_it).map(|open| open.mount)
    }

    fn agree_on(&mut self, path: &Path) -> anyhow::Result<()> {
        let mut there: Vec<usize> = (0..self.mounts.len()).collect();
        there.retain(|mount| self.faulty_mount != Some(*mount));
        // The creator goes last: another client's stat makes it commit its deferred setattr, which changes the ctime
        // (docs/reference/semantics.md).
        let creator = self.creator(path);
        there.sort_by_key(|mount| Some(*mount) == creator);
        let reported: Vec<StepResult> =
            there.iter().map(|mount| all_attributes(&self.mounts[*mount], path)).collect();
        if reported.windows(2).all(|pair| pair[0] == pair[1]) {
            return Ok(());
        }
        let recent_steps: Vec<String> = self.recent_steps.iter().map(|line| format!("  {line}")).collect();
        bail!(
            "{}: mounts {there:?} say {reported:#?}; what was done:\n{}",
            path.display(),
            recent_steps.join("\n")
        )
    }

    /// Compares the tree below `dir` on all mounts.
    fn compare_all(&mut self, dir: &Path) -> anyhow::Result<()> {
        for entry in fs::read_dir(self.local.join(dir))? {
            let entry = entry?;
            let path = dir.join(entry.file_name());
            self.agree_on(&path)?;
            for mount in 0..self.mounts.len() {
                for inspection in steps::inspections(&path) {
                    let results =
                        [perform(&self.mounts[mount], &inspection), perform(&self.local, &inspection)];
                    self.judge(format!("mount {mount}, at the end: {inspection:?}"), results)?;
                }
            }
            if entry.file_type()?.is_dir() {
                self.compare_all(&path)?;
            }
        }
        Ok(())
    }
}
