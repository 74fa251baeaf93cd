//! `differential` runs random operations on several mounts of a cluster, and compares the results with a local
//! directory. The last line is a summary. The exit code is 1 if any result differed.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use dfs_tests::cluster::binaries;
use dfs_tests::real::differential::{Options, Workload, run};

/// Run random operations on several mounts of one cluster and in a local directory, and compare the results
#[derive(Debug, Parser)]
#[command(name = "differential", max_term_width = 100)]
struct Cli {
    #[arg(long, default_value_t = 20_000)]
    steps: u64,
    #[arg(long, default_value_t = 2)]
    mounts: u16,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Mostly file reads and writes, with few namespace changes
    #[arg(long)]
    files: bool,
    /// Calls from 1 byte to 32 MiB through descriptors that stay open, compared with a new ext4
    #[arg(long, conflicts_with = "files")]
    data: bool,
    /// Use the default cluster and mount settings instead of drawing them from the seed
    #[arg(long)]
    defaults: bool,
    /// Kill and pause daemons meanwhile
    #[arg(long)]
    faults: bool,
    /// Mount with -o writebehind. Excludes --faults, because a killed client may then lose closed files
    #[arg(long = "writebehind", conflicts_with = "faults")]
    write_behind: bool,
    /// Give each mount a disk cache
    #[arg(long)]
    disk_caches: bool,
    /// Directory for the cluster's state, on a disk
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
}

fn main() -> anyhow::Result<ExitCode> {
    let Cli { steps, mounts, seed, files, data, defaults, faults, write_behind, disk_caches, dir } =
        Cli::parse();
    let workload = match (data, files) {
        (true, _) => Workload::Data,
        (false, true) => Workload::Files,
        (false, false) => Workload::Names,
    };
    let report = run(&Options {
        seed,
        steps,
        mounts,
        workload,
        defaults,
        faults,
        write_behind,
        disk_caches,
        dir,
        bin: binaries(),
    })?;
    if let Some(difference) = &report.difference {
        println!("DIFFERENCE {difference}");
    }
    println!("differential: seed {seed}, mounts {mounts}: {report}");
    Ok(if report.difference.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
