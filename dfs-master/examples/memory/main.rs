//! Measures a master with a million files, using the real core, log, checkpoints and startup: bytes per file, step
//! times during a checkpoint, restart time, and the cost of single requests.
//!
//! `cargo run --release -p dfs-master --example memory [FILES] [FILES_PER_DIRECTORY]`
//!
//! Each file has a 12-byte name, one chunk with three replicas, and the timestamps of a file that was written after its
//! creation. Runs in a temporary directory. Exits with 1 if a target is missed: 160 bytes per file, 3 s for a restart,
//! or 10 ms for a step during a checkpoint. Other processes inflate wall-clock times, so the longest step is judged by
//! its CPU time.

#![allow(clippy::disallowed_methods, reason = "a measurement reads the clock")]

#[path = "../../src/driver/clock.rs"]
mod clock;
#[allow(dead_code, reason = "the binary's own, of which a measurement uses a part")]
#[path = "../../src/config.rs"]
mod config;
mod live;
mod meter;
mod servers;
#[allow(dead_code, reason = "the binary's own, of which a measurement uses a part")]
#[path = "../../src/driver/start.rs"]
mod start;
mod work;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::bail;
use clap::Parser;
use dfs_daemon::notify::Startup;
use dfs_master::core::state::sessions::REPLY_CACHE_MAX;
use dfs_master::wal::{self, EntryId, Identity, LogConfig};
use dfs_proto::ids::{ClusterId, Generation};

use crate::config::{Cli, Command, Run};
use crate::live::{Checkpoints, Live, Pause};
use crate::meter::{Cost, allocated, resident};
use crate::work::Work;

/// The limit on bytes of state per file. The aim is 120.
const BYTES_MAX: usize = 160;
/// The limit on the time from reading the disk until the core leads.
const RESTART_MAX_S: f64 = 3.0;
/// The limit on a step while a checkpoint is taken and written.
const STEP_MAX_MS: f64 = 10.0;

/// The number of requests of each kind that are timed after the files were created.
const TIMED: u64 = 100_000;

fn argument(at: usize, default: u64) -> u64 {
    std::env::args().nth(at).and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn row(what: &str, value: &str) {
    println!("| {what} | {value} |");
}

fn init(dir: &Path) -> anyhow::Result<Run> {
    let data = dir.display().to_string();
    let Command::Init(init) = Cli::parse_from(["dfs-master", "init", "--data", &data]).command else {
        bail!("init is init");
    };
    let (cluster, generation) = (ClusterId(1), Generation(1));
    let identity =
        Identity { cluster, generation, chunk_size: init.chunk_size, created: 0, goal: init.replicas };
    wal::complete(&start::prepare(dir)?, &identity, LogConfig::default(), EntryId::default())?;
    match Cli::parse_from(["dfs-master", "run", "--data", &data]).command {
        Command::Run(run) => Ok(*run),
        Command::Init(_)
        | Command::Join(_)
        | Command::Secure(_)
        | Command::ForceNewCluster(_)
        | Command::Replay(_)
        | Command::Check(_)
        | Command::Rebuild(_)
        | Command::Restore(_)
        | Command::Backup(_) => {
            bail!("run is run")
        }
    }
}

/// Creates the files, and returns the cost of the requests.
fn fill(live: &mut Live, work: &mut Work, files: u64, before: (usize, usize)) -> Vec<(&'static str, Cost)> {
    let (mut create, mut commit, mut release, mut back) = <(Cost, Cost, Cost, Cost)>::default();
    let start = Instant::now();
    // A file's last write comes some time after its creation.
    let lag = files.min(1000);
    for n in 0..files + lag {
        if n < files {
            let grant = work.create(live, &mut create, n);
            work.release(live, &mut release, n);
            work.return_grant(live, &mut back, n, grant);
        }
        if n >= lag {
            work.commit(live, &mut commit, n - lag);
        }
    }
    live.end_checkpoint();
    let files = usize::try_from(files).unwrap_or(usize::MAX);
    let secs = start.elapsed().as_secs_f64();
    let (each, resident) = ((allocated() - before.0) / files, resident().saturating_sub(before.1) / files);
    row("files", &format!("{files}, made in {secs:.0} s with {} snapshots on the way", live.due));
    row("whole core after that, bytes a file: allocated, resident", &format!("{each}, {resident}"));
    vec![("create", create), ("commit", commit), ("release", release), ("give a grant back", back)]
}

/// Measures an open file with a grant, which exists only in memory. Returns the cost of the opens.
fn opens(live: &mut Live, work: &Work, files: u64) -> Cost {
    let (mut open, mut other) = <(Cost, Cost)>::default();
    let count = TIMED.min(files);
    let before = allocated();
    let grants: Vec<_> = (0..count).map(|n| work.open(live, &mut open, n)).collect();
    let list = size_of_val(grants.as_slice());
    let bytes = allocated().saturating_sub(before + list) / usize::try_from(count).unwrap_or(usize::MAX);
    row("an open file with its grant, bytes", &format!("{bytes}"));
    for (n, grant) in (0..count).zip(grants) {
        work.release(live, &mut other, n);
        work.return_grant(live, &mut other, n, grant);
    }
    open
}

fn requests(live: &mut Live, work: &mut Work, files: u64, mut costs: Vec<(&'static str, Cost)>) {
    costs.push(("open", opens(live, work, files)));
    let (mut lookup, mut unlink, mut other) = <(Cost, Cost, Cost)>::default();
    for _ in 0..TIMED {
        work.lookup(live, &mut lookup);
    }
    for n in 0..TIMED {
        let grant = work.create(live, &mut other, files + n);
        work.release(live, &mut other, files + n);
        work.return_grant(live, &mut other, files + n, grant);
    }
    for n in (0..TIMED).rev() {
        work.unlink(live, &mut unlink, files + n);
    }
    costs.push(("lookup", lookup));
    costs.push(("unlink", unlink));
    for (name, cost) in costs {
        let (core, log) = cost.each();
        row(&format!("{name}, us in the core (and writing the log)"), &format!("{core:.2} ({log:.2})"));
    }
}

/// Measures the steps during a checkpoint, while files are created, written and removed. Returns whether they meet the
/// target.
fn pause(live: &mut Live, work: &mut Work, files: u64) -> bool {
    let mut other = Cost::default();
    live.end_checkpoint();
    let due = live.due;
    live.unacknowledged = REPLY_CACHE_MAX / 2;
    let before = allocated();
    // The step that takes the checkpoint is measured too.
    while live.due == due {
        live.pause = Some(Pause::default());
        work.commit_any(live, &mut other);
    }
    meter::reset_peak();
    let start = Instant::now();
    while live.is_writing() {
        let grant = work.create(live, &mut other, files);
        work.release(live, &mut other, files);
        work.return_grant(live, &mut other, files, grant);
        work.commit_any(live, &mut other);
        work.unlink(live, &mut other, files);
    }
    let secs = start.elapsed().as_secs_f64();
    let grown = meter::peak().saturating_sub(before) >> 20;
    let Some(Pause { mut wall, mut cpu }) = live.pause.take() else { return false };
    row("a snapshot's writing, s", &format!("{secs:.2}"));
    row("most memory on top meanwhile, MiB", &format!("{grown}"));
    let ((wall_999, wall_max), (cpu_999, cpu_max)) = (wall.tail(1000), cpu.tail(1000));
    row("steps meanwhile", &format!("{}", wall.count()));
    row("a step's own time, ms: p99.9 and longest", &format!("{cpu_999:.3} and {cpu_max:.3}"));
    row("by the wall clock, ms", &format!("{wall_999:.3} and {wall_max:.3}"));
    cpu_max <= STEP_MAX_MS && wall_999 <= STEP_MAX_MS
}

/// Crashes just before the next checkpoint, when the log is longest. Returns the state's hash, and whether its size
/// meets the target.
fn crash(mut live: Live, work: &mut Work, files: u64, before: usize) -> (u64, bool) {
    let mut other = Cost::default();
    (live.checkpoints, live.unacknowledged) = (Checkpoints::Lose, 0);
    let due = live.due;
    let mut n = files;
    while live.due == due {
        let grant = work.create(&mut live, &mut other, n);
        work.release(&mut live, &mut other, n);
        work.return_grant(&mut live, &mut other, n, grant);
        work.commit(&mut live, &mut other, n);
        n += 1;
    }
    live.unacknowledged = REPLY_CACHE_MAX - 1;
    for _ in 0..REPLY_CACHE_MAX {
        work.commit_any(&mut live, &mut other);
    }
    let checkpoint_at = live.checkpoint_at;
    let core = live.crash();
    let start = Instant::now();
    let state = core.state().clone();
    row("a clone of the state, ms", &format!("{:.3}", start.elapsed().as_secs_f64() * 1e3));
    drop(core);
    row("log behind the snapshot, records", &format!("{}", state.applied.0 - checkpoint_at.0));
    let (hash, count) = (state.hash(), state.ns.counts().inodes);
    assert!(state.chunks.len() >= n, "every file has its chunk");
    let all = allocated().saturating_sub(before);
    let sessions = state.sessions.clone();
    drop(state);
    let kept = allocated().saturating_sub(before);
    drop(sessions);
    let rest = allocated().saturating_sub(before);
    let each = (all - kept) / usize::try_from(count).unwrap_or(usize::MAX);
    row("inodes at the crash", &format!("{count}"));
    row("state, bytes a file (bar 160)", &format!("{each}"));
    row("kept answers of a session that acknowledges none, bytes", &format!("{}", kept - rest));
    (hash, each <= BYTES_MAX)
}

/// Evicts the files from the page cache.
fn drop_page_cache(dir: &Path) -> anyhow::Result<()> {
    for name in ["log", "snapshot"] {
        for entry in std::fs::read_dir(dir.join(name))? {
            let file = std::fs::File::open(entry?.path())?;
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    Ok(())
}

fn restart(run: &Run, hash: u64) -> anyhow::Result<bool> {
    drop_page_cache(&run.data)?;
    meter::reset_peak();
    let before = allocated();
    let start = Instant::now();
    let started = start::recover(run, (0, false), &Startup::silent(), |_, _| Ok(None))?;
    let recovered = start.elapsed().as_secs_f64();
    let (peak, held) = ((meter::peak() - before) >> 20, (allocated() - before) >> 20);
    assert_eq!(started.core.state().hash(), hash, "a restart changes nothing");
    let start = Instant::now();
    let mut live = Live::new(started);
    let leads = recovered + start.elapsed().as_secs_f64();
    row("restart from a cold disk, s (bar 3): recovered, leading", &format!("{recovered:.2}, {leads:.2}"));
    row("memory after it and at its height, MiB", &format!("{held}, {peak}"));
    rejoin(&mut live, before);
    Ok(leads <= RESTART_MAX_S)
}

/// Measures the servers' inventories, from which the master relearns the state that it does not log.
fn rejoin(live: &mut Live, before: usize) {
    meter::reset_peak();
    let start = Instant::now();
    let mut steps = live.rejoin();
    let secs = start.elapsed().as_secs_f64();
    let chunks = usize::try_from(live.core.state().chunks.len()).unwrap_or(usize::MAX);
    let (each, peak) = ((allocated() - before) / chunks, (meter::peak() - before) >> 20);
    row("three servers' inventories, s", &format!("{secs:.2}"));
    row("whole core after that, bytes a file; at its height, MiB", &format!("{each}; {peak}"));
    let (_, longest) = steps.tail(1000);
    row("longest part of an inventory, of 4096 replicas, ms", &format!("{longest:.1}"));
}

fn main() -> anyhow::Result<ExitCode> {
    let (files, per_dir) = (argument(1, 1_000_000).max(1), argument(2, 1000).max(1));
    let dir = tempfile::tempdir()?;
    let run = init(dir.path())?;
    let mut work = Work::new(files, per_dir);
    let before = allocated();
    let mut live = Live::new(start::recover(&run, (0, false), &Startup::silent(), |_, _| Ok(None))?);
    live.populate();
    println!("| what | figure |\n|---|---|");
    let costs = fill(&mut live, &mut work, files, (before, resident()));
    requests(&mut live, &mut work, files, costs);
    let short = pause(&mut live, &mut work, files);
    let (hash, small) = crash(live, &mut work, files, before);
    let fast = restart(&run, hash)?;
    for (met, target) in [(small, "160 bytes a file"), (short, "10 ms a step"), (fast, "3 s a restart")] {
        if !met {
            eprintln!("not kept: {target}");
        }
    }
    Ok(if small && short && fast { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
