//! The cluster of the power cut tests: its hosts and filesystems, and a round of workload, cut and recovery.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use dfs_proto::units::ChunkSize;
use dfs_sim_disk::Rng;
use rustix::process::Signal;
use tempfile::TempDir;

use super::{Options, Report, Spread, USABLE_LIMIT};
use crate::model::stamp::Stamp;
use crate::model::{Actor, FileNum, Tick};
use crate::real::clock;
use crate::real::daemon::Host;
use crate::real::held::Held;
use crate::real::nodes::{Nodes, Place, Shape, Who};
use crate::real::volume::{SharedDir, Volume};
use crate::real::work::{Running, Shared, WorkFile, path_of, prepare};

/// The mounts that run the workload. One more verifies the data after a cut.
const MOUNTS: u16 = 2;
pub(super) const VERIFIER: Who = Who::Mount(MOUNTS);
/// The files that are private to each mount, and the shared files.
const PRIVATE: u32 = 3;
const SHARED: u32 = 3;
/// The file workers on each mount. One more worker changes names.
const STREAMS: u8 = 2;
/// One in this many cuts of all hosts also kills the clients. Their sessions then block other clients for a lease.
const MOUNTS_TOO: u64 = 8;
/// The size of a sparse image. One image may hold the logs of all masters and the chunks of all servers.
const IMAGE_BYTES: u64 = 8 << 30;

/// How long a kernel caches a directory that was just changed: a second, plus slack for a busy machine.
const KERNEL_CACHE_TTL: Duration = Duration::from_millis(1500);

/// The time limit for the workload's calls in flight. It covers a dead session's lease and a recovery.
const END_LIMIT: Duration = Duration::from_secs(100);

/// A cluster with its filesystems and recorded history. The processes are dropped first.
#[derive(Debug)]
pub(super) struct Rig {
    pub(super) nodes: Nodes,
    /// The filesystem of each host.
    volumes: BTreeMap<String, Volume>,
    /// The parent of their mount points.
    _under: SharedDir,
    pub(super) shared: Arc<Shared>,
    pub(super) options: Options,
    pub(super) report: Report,
    pub(super) rng: Rng,
    /// The number of rounds that have begun.
    rounds: u64,
    /// Files written once and never again.
    pub(super) archive: Vec<(FileNum, Stamp)>,
    /// The stamp of the files that are converted, once they exist.
    pub(super) cold: Option<Stamp>,
    dir: TempDir,
}

fn host_of(spread: Spread, who: Who) -> String {
    match spread {
        Spread::One => "host".to_owned(),
        Spread::Each => who.to_string(),
    }
}

fn shape_of(options: &Options) -> Shape {
    let Options { spread, masters, conversions, .. } = *options;
    let master_options = if conversions { "--close-after 1s --gc-delay 1s" } else { "" };
    let (servers, replicas) = match spread {
        Spread::One => (3, 2),
        Spread::Each => (4, 3),
    };
    Shape {
        servers,
        replicas,
        mounts: MOUNTS + 1,
        chunk_size: ChunkSize::DEFAULT.bytes(),
        // A cluster on one machine; all others use TCP with TLS.
        unix: spread == Spread::One && masters == 1,
        master_options: master_options.split_whitespace().map(str::to_owned).collect(),
        server_options: Vec::new(),
    }
}

impl Rig {
    pub(super) fn new(options: &Options) -> anyhow::Result<Rig> {
        let dir = TempDir::with_prefix_in("dfs-cut.", &options.dir).context("no directory for the images")?;
        let (spread, root) = (options.spread, dir.path().to_owned());
        let shape = shape_of(options);
        std::fs::create_dir(root.join("boot"))?;
        let under = SharedDir::new(&root.join("vol"))?;
        let place = |who| {
            let host = host_of(spread, who);
            let (boot_id, at) = match who {
                // Clients run on hosts that keep their power.
                Who::Mount(_) => (None, root.join(who.to_string())),
                Who::Master | Who::Joined(_) | Who::Server(_) => {
                    (Some(root.join("boot").join(&host)), root.join("vol").join(&host).join(who.to_string()))
                }
            };
            Place { host: Host { netns: None, boot_id }, listen: "127.0.0.1:0".to_owned(), at }
        };
        let mut nodes = Nodes::with_masters(options.masters, &root, &options.bin, shape, place)?;
        nodes.make_secure()?;
        let mut rig = Rig {
            nodes,
            volumes: BTreeMap::new(),
            _under: under,
            shared: Arc::new(Shared::new(options.seed, 1)),
            options: options.clone(),
            report: Report::default(),
            rng: Rng::new(options.seed),
            rounds: 0,
            archive: Vec::new(),
            cold: None,
            dir,
        };
        rig.make_volumes(&root)?;
        for who in rig.nodes.all().into_iter().filter(|who| *who != VERIFIER) {
            rig.nodes.start(who)?;
        }
        rig.nodes.wait_for_masters(VERIFIER)?;
        let mount = rig.nodes.at(Who::Mount(0));
        prepare(&mount, &rig.all_files(), &name_actors())?;
        Ok(rig)
    }

    fn make_volumes(&mut self, root: &Path) -> anyhow::Result<()> {
        for who in self.powered() {
            let host = host_of(self.options.spread, who);
            if !self.volumes.contains_key(&host) {
                let (image, at) = (root.join(format!("{host}.img")), root.join("vol").join(&host));
                let volume = Volume::create(self.options.fs, &image, IMAGE_BYTES, &at)?;
                self.volumes.insert(host.clone(), volume);
                self.reboot(&host)?;
            }
            std::fs::create_dir_all(self.nodes.at(who))?;
        }
        Ok(())
    }

    /// Returns the processes whose power can be cut.
    fn powered(&self) -> Vec<Who> {
        self.nodes.all().into_iter().filter(|who| !matches!(who, Who::Mount(_))).collect()
    }

    /// Gives a host a new boot ID.
    fn reboot(&mut self, host: &str) -> anyhow::Result<()> {
        let (a, b) = (self.rng.bits(), self.rng.bits());
        let id = format!(
            "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}\n",
            a >> 32,
            a >> 16 & 0xffff,
            a & 0xffff,
            b >> 48,
            b & 0xffff_ffff_ffff
        );
        File::create(self.dir.path().join("boot").join(host))?.write_all(id.as_bytes())?;
        Ok(())
    }

    /// Returns all private and shared files.
    pub(super) fn all_files(&self) -> Vec<WorkFile> {
        let count = u32::from(MOUNTS) * PRIVATE + SHARED;
        (0..count).map(|num| WorkFile { num: FileNum(num), through: false }).collect()
    }

    /// Returns the files that a mount's workers use. Shared files are `through` while every mount has them open.
    fn files_of(&self, mount: u16, through: bool) -> Vec<WorkFile> {
        let own = u32::from(mount) * PRIVATE..u32::from(mount + 1) * PRIVATE;
        let own = own.map(|num| WorkFile { num: FileNum(num), through: false });
        let first = u32::from(MOUNTS) * PRIVATE;
        let shared = (first..first + SHARED).map(|num| WorkFile { num: FileNum(num), through });
        own.chain(shared).collect()
    }

    fn programs(&mut self, through: bool) -> anyhow::Result<Running> {
        let mut running = Running::none(&self.shared);
        for client in 0..MOUNTS {
            let mount = self.nodes.at(Who::Mount(client));
            let files = self.files_of(client, through);
            for stream in 0..STREAMS {
                running.on_files(&mount, Actor { client, stream }, &files, self.rng.bits())?;
            }
            running.on_names(&mount, Actor { client, stream: STREAMS }, self.rng.bits())?;
        }
        Ok(running)
    }

    /// Opens the shared files on every mount.
    fn hold(&self) -> anyhow::Result<Held> {
        let mut paths = Vec::new();
        for client in 0..MOUNTS {
            let mount = self.nodes.at(Who::Mount(client));
            let shared = self.files_of(client, true).into_iter().filter(|file| file.through);
            paths.extend(shared.map(|file| path_of(&mount, file.num)));
        }
        Held::open(paths)
    }

    /// Chooses the hosts of this round's cut. A group takes turns: its leader, everything, any host.
    pub(super) fn choose_hosts(&mut self) -> anyhow::Result<Vec<String>> {
        let (hosts, spread): (Vec<String>, _) = (self.volumes.keys().cloned().collect(), self.options.spread);
        self.rounds += 1;
        let turn = self.nodes.is_group().then_some(self.rounds % 3);
        if turn == Some(1) {
            return Ok(vec![host_of(spread, self.nodes.leader(VERIFIER)?)]);
        }
        let all = spread == Spread::One || turn.map_or_else(|| self.rng.below(3) == 0, |turn| turn == 2);
        let one = usize::try_from(self.rng.below(hosts.len() as u64)).unwrap_or(0);
        Ok(if all { hosts } else { vec![hosts[one].clone()] })
    }

    /// Returns whether the cut takes one master of a group and nothing else.
    fn takes_one_master(&self, hosts: &[String]) -> bool {
        let is_taken = |who: &Who| hosts == [who.to_string()];
        self.nodes.is_group() && self.nodes.masters().iter().any(is_taken)
    }

    pub(super) fn takes_the_leader(&self, hosts: &[String]) -> anyhow::Result<bool> {
        Ok(self.takes_one_master(hosts) && hosts == [self.nodes.leader(VERIFIER)?.to_string()])
    }

    /// Runs one round: starts the workload, cuts the power one or more times, lets the workload continue, and verifies
    /// the data.
    pub(super) fn round(&mut self) -> anyhow::Result<()> {
        let cut = self.choose_hosts()?;
        let (all, one_master) = (cut.len() == self.volumes.len(), self.takes_one_master(&cut));
        let mounts_too = all && self.rng.below(MOUNTS_TOO) == 0;
        let held = if mounts_too { None } else { Some(self.hold()?) };
        let running = self.programs(!mounts_too)?;
        self.pause(300, 2500);
        if mounts_too {
            self.report.with_mounts += 1;
            (0..MOUNTS).try_for_each(|client| self.nodes.kill(Who::Mount(client)))?;
        }
        self.report.of_leader += u64::from(self.takes_the_leader(&cut)?);
        self.cut(&cut)?;
        if mounts_too {
            (0..MOUNTS).for_each(|client| self.shared.record().client_killed(client));
        }
        if one_master {
            self.probe(clock::now()).context("the remaining masters do not serve")?;
        }
        let mut began = self.start_all()?;
        while self.report.cuts < self.options.cuts && self.rng.below(4) == 0 {
            self.pause(0, 1500);
            self.report.in_recovery += 1;
            self.cut(&cut)?;
            began = self.start_all()?;
        }
        let usable = self.probe(began)?;
        self.report.usable_max = self.report.usable_max.max(usable);
        self.pause(200, 800);
        running.end(END_LIMIT)?;
        held.map_or(Ok(()), Held::close)?;
        let errors = std::mem::take(&mut self.shared.record().errors);
        if one_master {
            self.report.violations.extend(errors);
        }
        self.nodes.wait_for_masters(VERIFIER)?;
        let readable = self.verify()?;
        if !one_master {
            // As the manual says. Otherwise, a hole that a later round punches into a reported range would give EIO.
            let acknowledge = || self.nodes.dfs(VERIFIER, &["damaged", "--acknowledge"]);
            if clock::poll(USABLE_LIMIT, || Ok(acknowledge().ok()))?.is_none() {
                acknowledge()?;
            }
        }
        if self.nodes.is_group() && !one_master {
            (0..MOUNTS).try_for_each(|client| self.collect_loss_reports(Who::Mount(client)))?;
        }
        self.report.readable_max = self.report.readable_max.max(readable);
        if self.options.verbose {
            let what = if all { "all".to_owned() } else { cut.join(" ") };
            let (usable, readable) = (usable.as_secs_f64(), readable.as_secs_f64());
            println!("cut {}: {what}, usable {usable:.1} s, read {readable:.1} s", self.report.cuts);
        }
        if usable > USABLE_LIMIT || readable > USABLE_LIMIT {
            bail!("not within {USABLE_LIMIT:?}: usable after {usable:?}, all read in {readable:?}");
        }
        Ok(())
    }

    fn pause(&mut self, least_ms: u64, most_ms: u64) {
        std::thread::sleep(Duration::from_millis(least_ms + self.rng.below(most_ms - least_ms)));
    }

    /// Cuts the power of hosts, and mounts their filesystems again.
    pub(super) fn cut(&mut self, hosts: &[String]) -> anyhow::Result<()> {
        self.report.cuts += 1;
        self.report.of_all += u64::from(hosts.len() == self.volumes.len());
        let spread = self.options.spread;
        let dying: Vec<Who> =
            self.powered().into_iter().filter(|who| hosts.contains(&host_of(spread, *who))).collect();
        // Either the processes freeze at the instant of the cut, or the disk fails first and they see its errors.
        let frozen = self.rng.coin();
        // A member of a group always freezes. A filesystem that is shutting down may acknowledge a sync that did
        // nothing, and the member would report those records as durable. A machine without power cannot do that.
        let is_group = self.nodes.is_group();
        for who in dying.iter().filter(|who| frozen || (is_group && who.is_master())) {
            self.nodes.signal(*who, Signal::STOP)?;
        }
        self.shared.record().dying = true;
        for host in hosts {
            self.volume(host)?.cut()?;
        }
        if !frozen {
            self.pause(0, 40);
        }
        dying.iter().try_for_each(|who| self.nodes.kill(*who))?;
        self.note_loss(&dying);
        for host in hosts {
            self.volume(host)?.unmount()?;
            self.reboot(host)?;
            self.volume(host)?.mount()?;
        }
        Ok(())
    }

    fn volume(&mut self, host: &str) -> anyhow::Result<&mut Volume> {
        self.volumes.get_mut(host).with_context(|| format!("no host {host}"))
    }

    /// Records in the models that the servers, and a single master, may have lost their unsynced data.
    fn note_loss(&self, dying: &[Who]) {
        let mut record = self.shared.record();
        record.dying = false;
        for who in dying {
            match who {
                Who::Server(n) => {
                    record.history.server_ended(*n);
                    record.history.server_lost_power(*n);
                }
                Who::Master if !self.nodes.is_group() => {
                    record.cached_until = clock::now() + KERNEL_CACHE_TTL;
                    record.history.tail_lost(Tick(0));
                    record.directories.values_mut().for_each(|directory| directory.tail_lost(Tick(0)));
                }
                Who::Master | Who::Joined(_) | Who::Mount(_) => {}
            }
        }
    }

    /// Starts all stopped processes except the verifier. Returns the time at which it began.
    pub(super) fn start_all(&mut self) -> anyhow::Result<Duration> {
        let began = clock::now();
        for who in self.nodes.all().into_iter().filter(|who| *who != VERIFIER) {
            if !self.nodes.is_running(who) {
                self.nodes.start(who).with_context(|| format!("{who} does not come back"))?;
            }
        }
        Ok(began)
    }

    pub(super) fn dir(&self) -> PathBuf {
        self.dir.path().to_owned()
    }

    pub(super) fn logs(&self) -> String {
        self.nodes.logs(30)
    }

    /// Shuts the cluster down. After a violation, its images are kept.
    pub(super) fn end(mut self) -> Report {
        if !self.report.violations.is_empty() {
            self.dir.disable_cleanup(true);
            eprintln!("images and logs are left in {}", self.dir().display());
        }
        std::mem::take(&mut self.report)
    }
}

/// Returns the actors that change names.
fn name_actors() -> Vec<Actor> {
    (0..MOUNTS).map(|client| Actor { client, stream: STREAMS }).collect()
}
