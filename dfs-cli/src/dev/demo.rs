//! `dfs dev demo`: makes a file hot on a running dev cluster and shows its replicas following the load.
//!
//! The demo changes the cluster's policy. It saves the previous one in the cluster's directory first, so that the next
//! run can restore it if this one is killed.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use dfs_proto::admin::{
    ChunkExplained, Cold, ExplainChunk, Goal, GoalReport, Policy, SetStorage, Setting, ShowGoal,
};
use dfs_proto::coding::Code;
use dfs_proto::ids::Ino;
use dfs_proto::units::ChunkIndex;
use dfs_proto::words::printable;

use super::cluster::Cluster;
use crate::clock::{Deadline, Stopwatch};
use crate::connect::Target;
use crate::output::{shown, throughput};

const SAVED_POLICY: &str = "demo-policy.json";
const DEMO_DIR: &str = ".dfs-dev-demo";
/// Too large for the client to keep in its read-ahead buffer.
const FILE_BYTES: usize = 4 << 20;
/// Each read fetches the start of the file, so that it stays within the first chunk for any chunk size.
const READ_BYTES: usize = 64 << 10;
/// Reads per second: about 12 MB/s.
const READS_PER_S: u32 = 180;
/// Time limit of each of the two phases.
const PHASE_MAX: Duration = Duration::from_secs(27);
const ENCODING_MAX: Duration = Duration::from_secs(90);
const HEADING: &str = "TIME       LOAD  PER REPLICA  REPLICAS";
/// Seconds for which reading continues after the raise.
const PLATEAU_S: u32 = 3;

fn demo_policy() -> Policy {
    Policy {
        max_threshold: Some("4MB/s".to_owned()),
        min_threshold: Some("1MB/s".to_owned()),
        max_replicas: Some(16),
        replication_budget: Some("auto".to_owned()),
        raise_after_ms: Some(3_000),
        lower_after_ms: Some(5_000),
        cooldown_ms: Some(1_000),
        surplus_permille: Some(200),
        hot_class: None,
    }
}

pub(super) fn run(cluster: &Cluster, dir: &Path, is_cold: bool) -> anyhow::Result<()> {
    let up = format!("dfs dev up --dir {}", dir.display());
    let mount = cluster.spec.mount.as_deref();
    let mount = mount.with_context(|| format!("the demo needs a mount; run `{up} --mount PATH`"))?;
    let not_running = || format!("the cluster is not running or not mounted; run `{up}`");
    let target = cluster.target().with_context(not_running)?;
    let GoalReport { servers, hosts, .. } =
        target.call(&ShowGoal { ino: Ino::ROOT }, None).with_context(not_running)?;
    target.inode_of(mount).with_context(not_running)?;
    ensure!(
        servers >= 2,
        "the demo needs at least 2 chunk servers with free space and found {servers}; run `{up} --servers 3`"
    );
    let code =
        is_cold.then_some(if hosts >= 6 { Code { data: 4, parity: 2 } } else { Code { data: 2, parity: 1 } });
    ensure!(
        !is_cold || hosts >= 3,
        "--cold needs chunk servers on 3 hosts and found {hosts}; run `{up} --servers 3`"
    );

    let lock = File::open(dir)?;
    lock.try_lock().ok().context("another demo is running on this cluster")?;
    let interrupted = crate::signals::catch()?;
    let saved = dir.join(SAVED_POLICY);
    let previous = save_policy(&target, &saved, dir)?;
    let outcome = set_policy(&target, &demo_policy()).and_then(|()| {
        let goal = code.map_or(if servers > 2 { 2 } else { 1 }, |code| code.parity + 1);
        Demo::new(&target, mount, (goal, code), &interrupted)?.show()
    });
    set_policy(&target, &previous).context("cannot restore the policy; run the demo again to restore it")?;
    std::fs::remove_file(&saved)?;
    outcome.context("the demo stopped early and restored the previous policy")?;
    say(
        "\nRemoved the file and restored the previous policy. For your own files, see `dfs heat list` and `dfs chunk explain`.",
    )
}

/// Prints a line. Unlike `println!`, it fails without a panic if the reader has closed the pipe.
fn say(line: &str) -> anyhow::Result<()> {
    Ok(writeln!(std::io::stdout(), "{line}")?)
}

/// Saves and returns the policy to restore. That is the current one, unless a killed demo left its own in force.
fn save_policy(target: &Target, saved: &Path, dir: &Path) -> anyhow::Result<Policy> {
    let current = target.call(&Policy::default(), None)?.set;
    if (Policy { hot_class: None, ..current.clone() }) == demo_policy() && saved.exists() {
        return serde_json::from_reader(File::open(saved)?)
            .with_context(|| format!("cannot read {}", saved.display()));
    }
    let file = tempfile::NamedTempFile::new_in(dir)?;
    serde_json::to_writer(&file, &current)?;
    file.persist(saved)?;
    Ok(current)
}

fn set_policy(target: &Target, policy: &Policy) -> anyhow::Result<()> {
    match target.call(policy, None)?.refused {
        Some(why) => bail!("the master refused the policy: {why}"),
        None => Ok(()),
    }
}

struct Demo<'a> {
    target: &'a Target,
    interrupted: &'a AtomicBool,
    /// Holds the file and deletes it when dropped.
    dir: tempfile::TempDir,
    ino: Ino,
    /// The replicas of the idle chunk.
    idle_replicas: usize,
    code: Option<Code>,
    clock: Stopwatch,
    events_shown: usize,
}

impl<'a> Demo<'a> {
    fn new(
        target: &'a Target,
        mount: &Path,
        (goal, code): (u8, Option<Code>),
        interrupted: &'a AtomicBool,
    ) -> anyhow::Result<Demo<'a>> {
        // A killed demo leaves these behind.
        _ = std::fs::remove_file(mount.join(DEMO_DIR).join("hot"));
        _ = std::fs::remove_dir(mount.join(DEMO_DIR));
        let dir = tempfile::Builder::new().prefix(DEMO_DIR).rand_bytes(0).tempdir_in(mount)?;
        let ino = target.inode_of(dir.path())?;
        let changes = vec![Setting::Cold(code.map(|code| Cold { code, after_s: 0, class: None }))];
        let request =
            SetStorage { ino, goal: Some(Goal { goal: Some(goal), max: None }), changes, below: None };
        if let Some(why) = target.call(&request, None)?.refused {
            bail!("the master refused the file's settings: {why}");
        }
        let path = dir.path().join("hot");
        let mut file = File::create(&path)?;
        std::io::copy(&mut std::io::repeat(b'x').take(FILE_BYTES as u64), &mut file)?;
        file.sync_all()?;
        let cold = code.map(|code| format!(" and --cold {code} --cold-after 0")).unwrap_or_default();
        say(&format!("Wrote {} with a goal of {goal}{cold}. For this demo, the policy is:", shown(&path)))?;
        say("  dfs policy set --max-threshold 4MB/s --min-threshold 1MB/s --lower-after 5s")?;
        let ino = target.inode_of(&path)?;
        Ok(Demo {
            target,
            interrupted,
            dir,
            ino,
            idle_replicas: if code.is_some() { 0 } else { goal.into() },
            code,
            clock: Stopwatch::start(),
            events_shown: 0,
        })
    }

    fn show(mut self) -> anyhow::Result<()> {
        if self.code.is_some() {
            self.wait_for_encoding()?;
        }
        say(&format!("\nReading it at 12 MB/s.\n\n{HEADING}"))?;
        let (deadline, mut plateau_s) = (Deadline::after(PHASE_MAX), 0);
        while plateau_s < PLATEAU_S {
            self.read_for_a_second()?;
            let chunk = self.print_row()?;
            plateau_s += u32::from(chunk.heat.replicas.len() > self.idle_replicas && chunk.heat.to_come == 0);
            ensure!(!deadline.passed(), "no replica was added: {}", chunk.now);
        }
        say("\nReading has stopped.\n")?;
        let deadline = Deadline::after(PHASE_MAX);
        loop {
            std::thread::sleep(Duration::from_secs(1));
            let chunk = self.print_row()?;
            if chunk.heat.replicas.len() <= self.idle_replicas {
                return Ok(self.dir.close()?);
            }
            ensure!(!deadline.passed(), "the surplus replicas were not removed: {}", chunk.now);
        }
    }

    fn wait_for_encoding(&mut self) -> anyhow::Result<()> {
        say(&format!("\nWaiting until its chunk is finalized and encoded.\n\n{HEADING}"))?;
        let deadline = Deadline::after(ENCODING_MAX);
        loop {
            let chunk = self.print_row()?;
            if chunk.stripe.is_some() {
                return Ok(());
            }
            ensure!(!deadline.passed(), "the chunk was not encoded: {}", chunk.layout.unwrap_or_default());
            std::thread::sleep(Duration::from_secs(1));
        }
    }

    fn read_for_a_second(&self) -> anyhow::Result<()> {
        let (clock, second) = (Stopwatch::start(), Duration::from_secs(1));
        let mut buffer = vec![0; READ_BYTES];
        for read in (1..=READS_PER_S).take_while(|_| clock.elapsed() < second) {
            // A new handle has no read-ahead state and `O_DIRECT` bypasses the page cache, so each read reaches a server.
            let file =
                File::options().read(true).custom_flags(libc::O_DIRECT).open(self.dir.path().join("hot"))?;
            file.read_exact_at(&mut buffer, 0)?;
            std::thread::sleep((second * read / READS_PER_S).saturating_sub(clock.elapsed()));
        }
        Ok(())
    }

    /// Prints the policy's new events and the chunk's current state.
    fn print_row(&mut self) -> anyhow::Result<ChunkExplained> {
        ensure!(!self.interrupted.load(Ordering::Relaxed), "interrupted");
        let chunk = self.target.call(&ExplainChunk::At(self.ino, ChunkIndex(0)), None)?;
        for (_, event) in chunk.past.iter().skip(self.events_shown) {
            say(&format!("      > {}", printable(event)))?;
        }
        self.events_shown = chunk.past.len();
        let (load, replicas) = (chunk.heat.read_bytes_per_s, &chunk.heat.replicas);
        // A stripe takes one replica's share of the reads.
        let readers = replicas.len() + usize::from(chunk.stripe.is_some());
        let (total, each) = (throughput(load), throughput(load / readers.max(1) as u64));
        let names = (!replicas.is_empty()).then(|| format!(" ({})", printable(&replicas.join(" "))));
        let names = names.unwrap_or_default();
        let stripe =
            chunk.stripe.as_ref().map(|stripe| format!(" and {} fragments", stripe.code)).unwrap_or_default();
        let seconds = self.clock.elapsed().as_secs();
        say(&format!("{seconds:>2} s {total:>10} {each:>12}  {}{names}{stripe}", replicas.len()))?;
        Ok(chunk)
    }
}
