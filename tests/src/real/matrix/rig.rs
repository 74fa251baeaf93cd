//! The cluster of a row: its hosts, network and workload, and the methods that inject faults.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use dfs_proto::units::ChunkSize;
use dfs_sim_disk::Rng;
use rustix::process::Signal;
use tempfile::TempDir;

use super::{Bounds, Needs, Options, Report};
use crate::model::{Actor, FileNum};
use crate::real::clock;
use crate::real::daemon::Host;
use crate::real::faulty::{Fault, Faulty};
use crate::real::held::Held;
use crate::real::look::{VerifyOptions, verify};
use crate::real::net::{Network, Port};
use crate::real::nodes::{Nodes, Place, Shape, Who};
use crate::real::volume::{FsKind, SharedDir, Volume};
use crate::real::work::{Kind, Running, Shared, WorkFile, path_of, prepare, write_idle};

pub(super) const SERVERS: u16 = 4;
/// The mounts that run the workload. One more verifies the data at the end.
const MOUNTS: u16 = 2;
pub(super) const VERIFIER: Who = Who::Mount(MOUNTS);
/// The files that are private to each mount, the shared files, and the idle files, which are only read.
const PRIVATE: u32 = 2;
const SHARED: u32 = 3;
const IDLE_FILES: std::ops::Range<u32> = 100..104;
/// The file workers on each mount. One more worker changes names, and one reads the idle files.
const STREAMS: u8 = 2;
/// The time limit for the workload to end, and for reading everything.
const LIMIT: Duration = Duration::from_secs(60);

/// The size of the sparse image that holds the state.
const STATE_BYTES: u64 = 16 << 30;

/// A row's cluster. The processes are dropped first, then their disks and network.
#[derive(Debug)]
pub(super) struct Rig {
    pub(super) nodes: Nodes,
    /// Keeps the shared files open on all mounts.
    held: Option<Held>,
    pub(super) faulty: Vec<Faulty>,
    /// The first master's disk, if the row needs it to fail.
    pub(super) master_disk: Option<Faulty>,
    pub(super) network: Network,
    pub(super) shared: Arc<Shared>,
    pub(super) report: Report,
    /// The fault leaves no unknown replica, so `dfs fsck` must become clean.
    pub(super) checks_with_fsck: bool,
    options: Options,
    needs: Needs,
    pub(super) rng: Rng,
    /// Holds all state, so that the free space of the machine's disk does not matter.
    _volume: Volume,
    _under: SharedDir,
    dir: TempDir,
}

/// Returns a process's host on the network.
pub(super) fn port(who: Who) -> Port {
    let number = match who {
        Who::Master => 0,
        Who::Server(n) => 1 + n,
        Who::Mount(n) => 1 + SERVERS + n,
        Who::Joined(n) => 1 + SERVERS + MOUNTS + 1 + n,
    };
    Port(u8::try_from(number).unwrap_or(u8::MAX))
}

fn shape(needs: Needs) -> Shape {
    // Replace an offline server's replicas after seconds instead of a minute.
    let mut master_options = vec!["--repair-delay".into(), "5".into()];
    if needs == Needs::GroupWithFaultyDisk {
        // Log segments are preallocated, so a full disk first affects checkpoints.
        master_options.extend(["--snapshot-records".into(), "200".into()]);
    }
    Shape {
        servers: SERVERS,
        replicas: 3,
        mounts: MOUNTS + 1,
        chunk_size: ChunkSize::DEFAULT.bytes(),
        unix: false,
        master_options,
        server_options: Vec::new(),
    }
}

/// Mounts a disk that fails on demand at `at`, and stores its contents in the sibling directory `under`.
fn faulty_at(at: &Path) -> anyhow::Result<Faulty> {
    let under = at.with_file_name("under");
    std::fs::create_dir_all(&under)?;
    std::fs::create_dir_all(at)?;
    Faulty::new(&under, at)
}

impl Rig {
    pub(super) fn new(options: &Options, needs: Needs) -> anyhow::Result<Rig> {
        let dir =
            TempDir::with_prefix_in("dfs-matrix.", &options.dir).context("no directory for the state")?;
        let network = Network::new(u8::try_from(needs.masters() + SERVERS + MOUNTS + 1)?, dir.path())?;
        let under = SharedDir::new(&dir.path().join("vol"))?;
        let root = dir.path().join("vol/state");
        let volume = Volume::create(FsKind::Ext4, &dir.path().join("state.img"), STATE_BYTES, &root)?;
        let place = |who| Place {
            host: Host { netns: Some(network.namespace(port(who))), boot_id: None },
            listen: format!("{}:9700", network.address(port(who))),
            at: root.join(who.to_string()),
        };
        let mut nodes = Nodes::with_masters(needs.masters(), &root, &options.bin, shape(needs), place)?;
        nodes.make_secure()?;
        let mut rig = Rig {
            nodes,
            held: None,
            faulty: Vec::new(),
            master_disk: None,
            network,
            shared: Arc::new(Shared::new(options.seed, options.pace)),
            report: Report { slack: options.slack, ..Report::default() },
            checks_with_fsck: false,
            options: options.clone(),
            needs,
            rng: Rng::new(options.seed),
            _volume: volume,
            _under: under,
            dir,
        };
        rig.make_faulty()?;
        rig.start_all()?;
        rig.nodes.wait_for_masters(VERIFIER)?;
        let mount = rig.nodes.at(Who::Mount(0));
        let names: Vec<Actor> = (0..MOUNTS).map(|client| Actor { client, stream: STREAMS }).collect();
        prepare(&mount, &rig.all_files(), &names)?;
        IDLE_FILES.map(FileNum).try_for_each(|file| write_idle(&mount, file))?;
        Ok(rig)
    }

    /// Returns the backing directory of a server's disk, which bypasses fault injection.
    pub(super) fn disk_under(&self, server: u16) -> PathBuf {
        let at = self.nodes.at(Who::Server(server)).join("disk");
        if usize::from(server) < self.faulty.len() { at.with_file_name("under") } else { at }
    }

    fn make_faulty(&mut self) -> anyhow::Result<()> {
        let count = match self.needs {
            Needs::Nothing
            | Needs::SingleMaster
            | Needs::Mounts
            | Needs::Group
            | Needs::GroupWithFaultyDisk => 0,
            Needs::FaultyDisk => 1,
            Needs::FaultyDisks => SERVERS,
        };
        for server in 0..count {
            self.faulty.push(faulty_at(&self.nodes.at(Who::Server(server)).join("disk"))?);
        }
        if self.needs == Needs::GroupWithFaultyDisk {
            self.master_disk = Some(faulty_at(&self.nodes.at(Who::Master).join("data"))?);
        }
        Ok(())
    }

    fn all_files(&self) -> Vec<WorkFile> {
        let count = u32::from(MOUNTS) * PRIVATE + SHARED;
        (0..count).map(|num| WorkFile { num: FileNum(num), through: false }).collect()
    }

    fn through(&self) -> bool {
        self.needs != Needs::Mounts
    }

    fn shared_files(&self) -> impl Iterator<Item = WorkFile> + use<> {
        let (first, through) = (u32::from(MOUNTS) * PRIVATE, self.through());
        (first..first + SHARED).map(move |num| WorkFile { num: FileNum(num), through })
    }

    /// Starts the workload.
    pub(super) fn begin(&mut self) -> anyhow::Result<Running> {
        let mut running = Running::none(&self.shared);
        if self.through() {
            let mounts = (0..MOUNTS).map(|client| self.nodes.at(Who::Mount(client)));
            let paths =
                mounts.flat_map(|mount| self.shared_files().map(move |file| path_of(&mount, file.num)));
            self.held = Some(Held::open(paths.collect())?);
        }
        for client in 0..MOUNTS {
            let mount = self.nodes.at(Who::Mount(client));
            let own = u32::from(client) * PRIVATE..u32::from(client + 1) * PRIVATE;
            let own = own.map(|num| WorkFile { num: FileNum(num), through: false });
            let files: Vec<WorkFile> = own.chain(self.shared_files()).collect();
            for stream in 0..STREAMS {
                running.on_files(&mount, Actor { client, stream }, &files, self.rng.bits())?;
            }
            running.on_names(&mount, Actor { client, stream: STREAMS }, self.rng.bits())?;
            let idle: Vec<FileNum> = IDLE_FILES.map(FileNum).collect();
            running.on_idle(&mount, Actor { client, stream: STREAMS + 1 }, &idle, self.rng.bits())?;
        }
        Ok(running)
    }

    pub(super) fn finish(&mut self, running: Running) -> anyhow::Result<()> {
        running.end(LIMIT)?;
        self.held.take().map_or(Ok(()), Held::close)
    }

    /// Checks every call since the fault began against the bounds. Calls of a client that had the fault are exempt.
    pub(super) fn measure(&mut self, fault_began: Duration, bounds: Bounds) {
        let spared = (self.needs == Needs::Mounts).then_some(0);
        if matches!(self.needs, Needs::Group | Needs::GroupWithFaultyDisk) {
            self.report.violations.append(&mut self.shared.record().errors);
        }
        let slow = std::mem::take(&mut self.shared.record().slow);
        let mut longest: BTreeMap<Kind, Duration> = BTreeMap::new();
        for call in slow.iter().filter(|call| call.began + call.took > fault_began) {
            if spared == Some(call.actor.client) {
                continue;
            }
            let most = longest.entry(call.kind).or_default();
            *most = call.took.max(*most);
            let bound = if call.kind == Kind::Idle { bounds.idle } else { bounds.others };
            if call.took > bound + self.options.slack {
                let (actor, took, after) = (call.actor, call.took, call.began.saturating_sub(fault_began));
                let what = &call.what;
                let text = format!(
                    "alive: {actor:?} {what}, {after:?} after the strike: took {took:?}, bound {bound:?}"
                );
                self.report.violations.push(text);
            }
        }
        self.report.longest = longest;
        self.report.bounds = Some(bounds);
    }

    /// Reads everything through a new mount, and checks it against the models.
    pub(super) fn verify(&mut self) -> anyhow::Result<()> {
        self.nodes.start(VERIFIER)?;
        let files = self.all_files().iter().map(|file| file.num).collect();
        let disks = (0..SERVERS).map(|server| self.disk_under(server)).collect();
        let options = VerifyOptions { verifier: VERIFIER, files, disks, min_write: 2, limit: LIMIT };
        let verified = verify(&self.shared, &self.nodes, &options)?;
        verified.save_timeline(self.dir.path())?;
        self.report.violations.extend(verified.violations);
        self.report.operations += verified.operations;
        self.report.synced += verified.synced;
        Ok(())
    }

    /// Runs `dfs --json ARGS` on the verifier's host, which gets no faults.
    pub(super) fn tool(&self, args: &[&str]) -> anyhow::Result<serde_json::Value> {
        self.nodes.tool(VERIFIER, args)
    }

    /// Returns the paths of all files on the verifier's mount.
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        let mount = self.nodes.at(VERIFIER);
        let idle = IDLE_FILES.map(FileNum);
        self.all_files().iter().map(|file| file.num).chain(idle).map(|file| path_of(&mount, file)).collect()
    }

    /// Returns the servers that hold the first chunk of a shared file, the primary first.
    pub(super) fn holders(&self) -> anyhow::Result<Vec<Who>> {
        let mount = self.nodes.at(Who::Mount(1));
        let paths: Vec<String> =
            self.shared_files().map(|file| path_of(&mount, file.num).display().to_string()).collect();
        // The workload may just have truncated a file to zero.
        let found = clock::poll(LIMIT, || {
            for path in &paths {
                let info = self.nodes.tool(Who::Mount(1), &["file", "info", path])?;
                if let Some(members) = info["chunks"][0]["members"].as_array() {
                    return Ok(Some(members.clone()));
                }
            }
            Ok(None)
        })?;
        let members = found.context("no shared file has a chunk")?;
        let who = |name: &str| (0..SERVERS).map(Who::Server).find(|who| who.to_string() == name);
        let all =
            members.iter().map(|m| m["name"].as_str().and_then(who).ok_or_else(|| anyhow!("{m}: who?")));
        all.collect()
    }

    /// Sets the goal of all files.
    pub(super) fn set_goal(&self, goal: u8) -> anyhow::Result<()> {
        let mount = self.nodes.at(Who::Mount(1)).display().to_string();
        self.nodes.tool(Who::Mount(1), &["goal", "set", &mount, &goal.to_string(), "--recursive"]).map(drop)
    }

    /// Returns the largest number of members among the chunks of the workload's files.
    pub(super) fn most_members(&self) -> anyhow::Result<usize> {
        let (mount, mut most) = (self.nodes.at(Who::Mount(1)), 0);
        for file in self.all_files() {
            let path = path_of(&mount, file.num).display().to_string();
            let info = self.nodes.tool(Who::Mount(1), &["file", "info", &path])?;
            let chunks = info["chunks"].as_array().into_iter().flatten();
            let members = chunks.filter_map(|chunk| Some(chunk["members"].as_array()?.len()));
            most = most.max(members.max().unwrap_or(0));
        }
        Ok(most)
    }

    /// Starts all stopped processes except the verifier. Returns how long that took.
    pub(super) fn start_all(&mut self) -> anyhow::Result<Duration> {
        let began = clock::now();
        for who in self.nodes.all().into_iter().filter(|who| *who != VERIFIER) {
            if !self.nodes.is_running(who) {
                self.nodes.start(who)?;
            }
        }
        Ok(clock::now().saturating_sub(began))
    }

    /// Waits until all servers are up and no chunk is in recovery.
    pub(super) fn wait_for_servers(&self) -> anyhow::Result<()> {
        let ready = clock::poll(LIMIT, || {
            let status = self.tool(&["status"])?;
            Ok((status["servers_up"] == SERVERS && status["chunks_recovering"] == 0).then_some(()))
        })?;
        ready
            .with_context(|| format!("not within {LIMIT:?}: all servers are up, and no chunk is in recovery"))
    }

    /// Pauses a process with SIGSTOP for `how_long`.
    pub(super) fn pause(&mut self, who: Who, how_long: Duration) -> anyhow::Result<()> {
        self.nodes.signal(who, Signal::STOP)?;
        std::thread::sleep(how_long);
        self.nodes.signal(who, Signal::CONT)
    }

    /// Sets or clears the fault of every server's faulty disk.
    pub(super) fn set_fault(&self, fault: Fault) {
        self.faulty.iter().for_each(|disk| disk.set(fault));
    }

    pub(super) fn logs(&self) -> String {
        self.nodes.logs(15)
    }

    /// Shuts the cluster down. After a violation, its state is kept.
    pub(super) fn end(mut self) -> Report {
        if !self.report.violations.is_empty() {
            self.dir.disable_cleanup(true);
            eprintln!("state and logs are left in {}", self.dir.path().display());
        }
        std::mem::take(&mut self.report)
    }
}
