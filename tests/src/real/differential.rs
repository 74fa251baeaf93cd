//! Differential runs: each random step runs on one of a cluster's mounts and in a local directory. The results must be
//! equal, whichever client made the earlier changes. All mounts must also agree on every attribute, including times.
//! With faults, daemons and clients are killed and paused between steps.
//! The seed chooses the settings and the call sizes (`geometry`). The `data` workload runs against a new ext4.

mod bytes;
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
use dfs_disk::sim::Rng;
use rustix::process::Signal;
use tempfile::TempDir;

use self::geometry::Geometry;
use self::steps::{Answer, Step, do_on, on_file, open, perform, step, whole};
use super::nodes::{Nodes, Place, Shape, Who};
use super::volume::{FsKind, Volume};
use super::{clock, threads};

const SERVERS: u16 = 3;
/// The size of the sparse ext4 image.
const REFERENCE_BYTES: u64 = 4 << 30;
/// The limit of open files. Each stays on the mount that opened it.
const OPEN: usize = 8;
/// The steps between two faults, and the steps until a fault is healed.
const CALM: u64 = 400;
const STRUCK: u64 = 40;
/// A step that takes longer hangs. The limit covers a lease, a reconfiguration and a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
/// The number of recent steps that are reported with a difference.
const STORY: usize = 40;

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
enum Hand {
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
    let geometry =
        if options.defaults { Geometry::defaults(options.seed) } else { Geometry::draw(options.seed) };
    let (reference, image) = (root.join("reference"), root.join("reference.img"));
    let ext4 = || Volume::create(FsKind::Ext4, &image, REFERENCE_BYTES, &reference);
    let _volume = (options.workload == Workload::Data).then(ext4).transpose()?;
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
    nodes.all().into_iter().try_for_each(|who| nodes.start(who))?;
    let local = reference.join("local");
    for dir in steps::DIRS {
        fs::create_dir_all(nodes.at(Who::Mount(0)).join(dir))?;
        fs::create_dir_all(local.join(dir))?;
    }
    let (hands, asked) = channel();
    let (done, is_done) = channel();
    let at: Arc<Mutex<Report>> = Arc::default();
    let programs = Programs {
        mounts: (0..options.mounts).map(|mount| nodes.at(Who::Mount(mount))).collect(),
        away: None,
        local,
        open: Vec::new(),
        geometry: geometry.clone(),
        rng: Rng::new(options.seed),
        story: VecDeque::new(),
        at: Arc::clone(&at),
        hands,
        is_done,
    };
    let (began, wanted) = (clock::now(), options.clone());
    let running = threads::spawn("programs".to_owned(), move || programs.run(&wanted))?;
    if let Err(error) = serve(&mut nodes, &asked, &done, &at) {
        dir.disable_cleanup(true);
        return Err(error.context(format!("state is left in {}\n{}", root.display(), nodes.logs(15))));
    }
    let Ok(ended) = running.join() else { bail!("the programs panicked") };
    let mut report = at.lock().unwrap_or_else(PoisonError::into_inner).clone();
    report.difference = ended.err().map(|error| format!("{error:#}\nseed {}: {geometry:?}", options.seed));
    report.took = clock::now().saturating_sub(began);
    if report.difference.is_some() {
        dir.disable_cleanup(true);
        eprintln!("state is left in {}\n{}", root.display(), nodes.logs(15));
    }
    Ok(report)
}

/// Executes the workload's commands until it ends. Fails if a step hangs.
fn serve(
    nodes: &mut Nodes,
    asked: &Receiver<Hand>,
    done: &Sender<()>,
    at: &Mutex<Report>,
) -> anyhow::Result<()> {
    let steps = || at.lock().unwrap_or_else(PoisonError::into_inner).steps;
    let (mut seen, mut since) = (steps(), clock::now());
    loop {
        match asked.recv_timeout(Duration::from_secs(1)) {
            Ok(hand) => {
                match hand {
                    Hand::Start(who) => nodes.start(who)?,
                    Hand::Kill(who) => nodes.kill(who)?,
                    Hand::Signal(who, signal) => nodes.signal(who, signal)?,
                    Hand::RestartAfter(..) => {}
                }
                done.send(()).context("the programs have ended")?;
                if let Hand::RestartAfter(who, delay) = hand {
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
    made: bool,
}

struct Programs {
    mounts: Vec<PathBuf>,
    /// A mount with a fault, which the steps avoid.
    away: Option<usize>,
    local: PathBuf,
    open: Vec<Open>,
    geometry: Geometry,
    rng: Rng,
    story: VecDeque<String>,
    at: Arc<Mutex<Report>>,
    hands: Sender<Hand>,
    is_done: Receiver<()>,
}

impl Programs {
    fn run(mut self, options: &Options) -> anyhow::Result<()> {
        if options.workload == Workload::Data {
            return data::run(&mut self, options.steps, options.faults);
        }
        let mut heal = Vec::new();
        for number in 0..options.steps {
            if options.faults && number % CALM == CALM - 1 {
                heal = self.strike()?;
            }
            if number % CALM == STRUCK {
                heal.drain(..).try_for_each(|hand| self.ask(hand))?;
                self.away = None;
            }
            self.one(options.workload == Workload::Files)?;
            self.report(|report| report.steps += 1);
        }
        heal.drain(..).try_for_each(|hand| self.ask(hand))?;
        self.away = None;
        self.open.clear();
        self.compare_all(Path::new(""))
    }

    fn report(&self, change: impl FnOnce(&mut Report)) {
        change(&mut self.at.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn ask(&mut self, hand: Hand) -> anyhow::Result<()> {
        self.tell(format!("{hand:?}"));
        self.hands.send(hand).context("nobody has the daemons")?;
        self.is_done.recv().context("the daemons did not come up")
    }

    fn tell(&mut self, what: String) {
        if self.story.len() == STORY {
            self.story.pop_front();
        }
        self.story.push_back(what);
    }

    /// Injects a fault, and returns the commands that heal it.
    fn strike(&mut self) -> anyhow::Result<Vec<Hand>> {
        self.report(|report| report.faults += 1);
        let server = Who::Server(u16::try_from(self.rng.below(u64::from(SERVERS)))?);
        let mount = self.mount();
        let whose = Who::Mount(u16::try_from(mount)?);
        match self.rng.below(5) {
            // No step can complete without a master, so it restarts at once.
            0 => self
                .ask(Hand::Kill(Who::Master))
                .and_then(|()| self.ask(Hand::Start(Who::Master)))
                .map(|()| Vec::new()),
            1 => self.ask(Hand::Kill(server)).map(|()| vec![Hand::Start(server)]),
            2 => self
                .ask(Hand::Signal(server, Signal::STOP))
                .map(|()| vec![Hand::Signal(server, Signal::CONT)]),
            // Close the client's files first, because it would lose their buffered changes.
            kind => {
                self.open.retain(|open| open.mount != mount);
                self.away = Some(mount);
                if kind == 3 {
                    self.ask(Hand::Kill(whose)).map(|()| vec![Hand::Start(whose)])
                } else {
                    self.ask(Hand::Signal(whose, Signal::STOP))
                        .map(|()| vec![Hand::Signal(whose, Signal::CONT)])
                }
            }
        }
    }

    /// Draws a mount that has no fault.
    fn mount(&mut self) -> usize {
        loop {
            let mount = usize::try_from(self.rng.below(self.mounts.len() as u64)).unwrap_or(0);
            if self.away != Some(mount) {
                return mount;
            }
        }
    }

    fn one(&mut self, files: bool) -> anyhow::Result<()> {
        if self.rng.below(3) == 0 && !self.open.is_empty() {
            return self.on_open();
        }
        let mount = self.mount();
        let step = step(&mut self.rng, &self.geometry, files);
        if let Step::File(path, how, what) = &step
            && self.open.len() < OPEN
            && self.rng.below(4) == 0
        {
            // Keep the file open.
            let made = self.local.join(path).symlink_metadata().is_err();
            let here = open(&self.mounts[mount].join(path), *how);
            let there = open(&self.local.join(path), *how);
            let words = format!("mount {mount}: open {step:?}");
            return match (here, there) {
                (Ok(file), Ok(local)) => {
                    let answers = [do_on(&file, *what), do_on(&local, *what)];
                    self.open.push(Open { mount, file, local, made });
                    self.judge(words, answers)
                }
                (here, there) => self.judge(
                    words,
                    [here, there]
                        .map(|got| Answer::Said(format!("{:?}", got.err().and_then(|e| e.raw_os_error())))),
                ),
            };
        }
        let answers = [self.perform_on(mount, &step), perform(&self.local, &step)];
        self.judge(format!("mount {mount}: {step:?}"), answers)?;
        self.agree()
    }

    /// Runs a step on a mount. A rename fails with ESTALE if the kernel has a file open in a directory that another
    /// client moved (docs/reference/semantics.md). Such a rename is retried after a stat of both paths.
    fn perform_on(&self, mount: usize, step: &Step) -> Answer {
        let root = &self.mounts[mount];
        let answer = perform(root, step);
        let Step::Rename(from, to, _) = step else { return answer };
        let has_open = self.open.iter().any(|open| open.mount == mount);
        if !has_open || answer != Answer::Said(format!("errno {}", libc::ESTALE)) {
            return answer;
        }
        let dirs = [from, to].map(|path| root.join(path).is_dir());
        if dirs.contains(&true) { perform(root, step) } else { answer }
    }

    fn on_open(&mut self) -> anyhow::Result<()> {
        let slot = usize::try_from(self.rng.below(self.open.len() as u64))?;
        if self.rng.below(8) == 0 {
            let closed = self.open.swap_remove(slot);
            self.tell(format!("mount {}: close {slot}", closed.mount));
            return Ok(());
        }
        let what = on_file(&mut self.rng, &self.geometry);
        let Open { mount, file, local, .. } = &self.open[slot];
        let answers = [do_on(file, what), do_on(local, what)];
        let words = format!("mount {mount}: on open {slot}: {what:?}");
        self.judge(words, answers)
    }

    fn judge(&mut self, what: String, [here, there]: [Answer; 2]) -> anyhow::Result<()> {
        if matches!(&there, Answer::Said(text) if text.starts_with("errno")) {
            self.report(|report| report.errors += 1);
        }
        self.tell(format!("{what}: {there:?}"));
        if here == there {
            return Ok(());
        }
        let story: Vec<String> = self.story.iter().map(|line| format!("  {line}")).collect();
        let parts = here.parts_from(&there);
        bail!(
            "the mount says {here:?}, a local directory {there:?}{parts}; what was done:\n{}",
            story.join("\n")
        )
    }

    /// Checks that all mounts report the same attributes for a random path, to the nanosecond.
    fn agree(&mut self) -> anyhow::Result<()> {
        let path = steps::path(&mut self.rng);
        self.agree_on(&path)
    }

    /// Returns the mount that created the file, if it has not closed it yet.
    fn maker(&self, path: &Path) -> Option<usize> {
        let ino = self.local.join(path).symlink_metadata().ok()?.ino();
        let is_it = |open: &&Open| open.made && open.local.metadata().is_ok_and(|meta| meta.ino() == ino);
        self.open.iter().find(is_it).map(|open| open.mount)
    }

    fn agree_on(&mut self, path: &Path) -> anyhow::Result<()> {
        let mut there: Vec<usize> = (0..self.mounts.len()).collect();
        there.retain(|mount| self.away != Some(*mount));
        // The creator goes last: another client's stat makes it commit its deferred setattr, which changes the ctime
        // (docs/reference/semantics.md).
        let maker = self.maker(path);
        there.sort_by_key(|mount| Some(*mount) == maker);
        let said: Vec<Answer> = there.iter().map(|mount| whole(&self.mounts[*mount], path)).collect();
        if said.windows(2).all(|pair| pair[0] == pair[1]) {
            return Ok(());
        }
        let story: Vec<String> = self.story.iter().map(|line| format!("  {line}")).collect();
        bail!("{}: mounts {there:?} say {said:#?}; what was done:\n{}", path.display(), story.join("\n"))
    }

    /// Compares the tree below `dir` on all mounts.
    fn compare_all(&mut self, dir: &Path) -> anyhow::Result<()> {
        for entry in fs::read_dir(self.local.join(dir))? {
            let entry = entry?;
            let path = dir.join(entry.file_name());
            self.agree_on(&path)?;
            for mount in 0..self.mounts.len() {
                for look in steps::looks(&path) {
                    let answers = [perform(&self.mounts[mount], &look), perform(&self.local, &look)];
                    self.judge(format!("mount {mount}, at the end: {look:?}"), answers)?;
                }
            }
            if entry.file_type()?.is_dir() {
                self.compare_all(&path)?;
            }
        }
        Ok(())
    }
}
