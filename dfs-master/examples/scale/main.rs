//! Drives real masters, with TLS, through large events with thousands of simulated chunk servers and clients.
//! `scripts/bench-scale.sh` builds and runs it, and `docs/bench/scale.md` explains the results.
//!
//! It fails if an operation fails, or a phase does not reach its result. It judges no time.

#![allow(clippy::disallowed_methods, reason = "a measurement reads the clock")]

mod client;
mod fleet;
mod group;
mod link;
mod phases;
mod rig;
mod saturation;
mod seed;
mod server;
mod writer;

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::{Parser, ValueEnum, value_parser};

use crate::group::Group;
use crate::phases::Phase;
use crate::rig::{PATIENCE, Rig};
use crate::seed::Layout;

#[derive(Debug, Parser)]
#[command(name = "bench-scale.sh", bin_name = "scripts/bench-scale.sh")]
struct Args {
    /// Directory of dfs and dfs-master
    #[arg(long, hide = true)]
    bin: PathBuf,
    /// Empty directory for the masters' data and logs
    #[arg(long, hide = true)]
    dir: PathBuf,
    /// Simulated chunk servers
    #[arg(long, default_value_t = 3000, value_parser = value_parser!(u64).range(30..=8000))]
    servers: u64,
    /// Simulated clients
    #[arg(long, default_value_t = 3000, value_parser = value_parser!(u16).range(30..=8000))]
    clients: u16,
    /// Files at the start. Each master needs about 250 bytes of memory for each
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u64).range(20_000..))]
    files: u64,
    /// Run one master instead of three, so that more files fit into memory
    #[arg(long)]
    single: bool,
    /// The measurements, in this order (default: all)
    #[arg(long, value_delimiter = ',')]
    phases: Vec<Phase>,
    /// Duration of the measurements that have no natural end
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Only write the first checkpoint into this directory. A process of its own returns its memory
    #[arg(long, hide = true)]
    seed: Option<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let mut args = Args::parse();
    let layout = Layout { servers: args.servers, files: args.files };
    if let Some(dir) = &args.seed {
        return seed::write(dir, layout);
    }
    if args.phases.is_empty() {
        args.phases = Phase::value_variants().to_vec();
        args.phases.retain(|phase| !args.single || !phase.needs_group());
    }
    ensure!(
        !args.single || !args.phases.iter().any(|phase| phase.needs_group()),
        "these phases need three masters"
    );
    println!("| Phase | Result | Longest operation | Longest step | Elections |\n|---|---|--:|---|--:|");
    let mut rig = start(&args, layout).await?;
    for phase in args.phases {
        let measured =
            tokio::time::timeout(PATIENCE, measure(&mut rig, phase, Duration::from_secs(args.seconds)));
        measured.await?.with_context(|| format!("{phase:?}"))?;
    }
    Ok(())
}

async fn start(args: &Args, layout: Layout) -> anyhow::Result<Rig> {
    dfs_daemon::descriptors::init();
    let needed = 3 * (usize::try_from(args.servers)? + usize::from(args.clients)) + 500;
    ensure!(dfs_proto::conn::descriptor_limit() >= needed, "raise the hard limit of open files to {needed}");
    let masters = if args.single { 1 } else { 3 };
    let mut rig = Rig::new(Group::create(&args.dir, &args.bin, masters).await?, layout, args.clients.into())?;
    let mut seeder = Command::new(std::env::current_exe()?);
    let seeded =
        seeder.args(std::env::args_os().skip(1)).arg("--seed").arg(&rig.group.masters[0].data).status()?;
    ensure!(seeded.success(), "cannot write the checkpoint: {seeded}");
    let began = Instant::now();
    rig.group.start(0)?;
    rig.leader().await?;
    let leads = began.elapsed().as_secs_f64();
    let joins_later = args.phases.contains(&Phase::CatchUp);
    for at in 1..masters - usize::from(joins_later) {
        rig.group.join(at).await?;
    }
    if !args.single && !joins_later {
        rig.await_voters(masters).await?;
    }
    let began = Instant::now();
    rig.start_machines().await?;
    let connected = began.elapsed().as_secs_f64();
    println!(
        "| Start | the checkpoint loads in {leads:.1} s; all machines connect in {connected:.1} s | | | |"
    );
    Ok(rig)
}

async fn measure(rig: &mut Rig, phase: Phase, span: Duration) -> anyhow::Result<()> {
    let term = rig.until(|_, _| true).await?.term;
    rig.group.masters.iter_mut().for_each(|master| drop(master.longest_step()));
    let load = phase.has_load().then(|| rig.load());
    let result = phase.run(rig, span).await?;
    let longest = match load {
        Some(load) => format!("{} ms", load.finish().await?.as_millis()),
        None => String::new(),
    };
    let (elections, leader) = (rig.until(|_, _| true).await?.term.0 - term.0, rig.leader().await?);
    let step = rig.group.masters[leader].longest_step();
    let step = step.map_or("below 10 ms".to_owned(), |(ms, cause)| format!("{ms} ms, for {cause}"));
    // A single master skips terms when it starts.
    let elections = if rig.group.masters.len() > 1 { elections } else { 0 };
    println!("| {phase:?} | {result} | {longest} | {step} | {elections} |");
    Ok(())
}
