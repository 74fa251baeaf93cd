//! `powercut` repeatedly cuts the power of a cluster under load, and checks that synced data survives. The last line is
//! a summary. The exit code is 1 if data was lost or the cluster did not recover in time.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use dfs_tests::cluster::binaries;
use dfs_tests::real::clock::seconds;
use dfs_tests::real::power::{self, Options, Spread};
use dfs_tests::real::volume::FsKind;
use dfs_tests::record;
use serde_json::json;

/// Cut the power of a cluster of real processes on loop-mounted filesystems, by `FS_IOC_SHUTDOWN`
#[derive(Debug, Parser)]
#[command(name = "powercut", max_term_width = 100)]
struct Cli {
    /// Number of power cuts
    #[arg(long, default_value_t = 10)]
    cuts: u64,
    /// ext4, xfs or btrfs
    #[arg(long, default_value = "ext4")]
    fs: FsKind,
    /// one: all state on one filesystem; each: one for every process, of which one or all are cut
    #[arg(long, default_value = "one")]
    spread: Spread,
    /// Number of masters: 1, 3 or 5. With `--spread each`, a group's leader, all hosts and any host are cut in turn
    #[arg(long, default_value_t = 3, value_parser = master_count)]
    masters: u16,
    /// Cut while chunks are erasure-coded and converted back, instead of under load. Needs `--spread each`
    #[arg(long, conflicts_with = "report")]
    conversions: bool,
    /// Seed of the workload and the cuts; it does not control the machine's timing. Seeds 1, 3 and 5 write only blocks with equal checksums
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Directory for the images, sparse files of 8 GiB each
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Do not print a line for each cut
    #[arg(long)]
    quiet: bool,
    /// Append a line with the results to this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

fn master_count(text: &str) -> Result<u16, &'static str> {
    text.parse().ok().filter(|count| [1, 3, 5].contains(count)).ok_or("expected 1, 3 or 5")
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let options = Options {
        fs: cli.fs,
        spread: cli.spread,
        masters: cli.masters,
        conversions: cli.conversions,
        cuts: cli.cuts,
        seed: cli.seed,
        dir: cli.dir,
        bin: binaries(),
        verbose: !cli.quiet,
    };
    let report = match power::run(&options) {
        Ok(report) => report,
        Err(error) => {
            eprintln!("powercut: {error:#}");
            return ExitCode::from(2);
        }
    };
    for violation in report.violations.iter().take(10) {
        println!("VIOLATION {violation}");
    }
    let Options { fs, spread, masters, seed, .. } = options;
    println!("powercut {fs} {spread:?} masters {masters} seed {seed}: {report}");
    let hosts = if spread == Spread::One { "one" } else { "one per process" };
    let results = json!({
        "fs": fs.to_string(),
        "hosts": hosts,
        "masters": masters,
        "cuts": report.cuts,
        "of_all": report.of_all,
        "of_leader": report.of_leader,
        "in_recovery": report.in_recovery,
        "operations": report.operations,
        "fsyncs": report.synced,
        "usable_s": seconds(report.usable_max),
        "readable_s": seconds(report.readable_max),
        "violations": report.violations.len(),
    });
    if let Err(error) = record::add(cli.report.as_deref(), "powercut", &results) {
        eprintln!("powercut: {error:#}");
        return ExitCode::from(2);
    }
    if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
