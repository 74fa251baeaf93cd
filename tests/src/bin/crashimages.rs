//! `crashimages` mounts and checks the images that a power cut may leave on a device that reorders and tears unflushed
//! writes. The last line is a summary. The exit code is 1 if synced data is lost, or the store or log does not open.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use dfs_tests::crash::{Options, run};
use dfs_tests::record;
use serde_json::json;

/// Build images of the chunk store and the master's log after a power cut, and check each
#[derive(Debug, Parser)]
#[command(name = "crashimages", max_term_width = 100)]
struct Cli {
    /// Number of images
    #[arg(long, default_value_t = 200)]
    images: usize,
    /// Seed of the workload and the images; it does not control thread scheduling
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of recordings, among which the images are divided
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    runs: u64,
    /// Directory for the images, 64 MiB each, one at a time
    #[arg(long, default_value = "/dev/shm")]
    dir: PathBuf,
    /// Append a line with the results to this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let (mut images, mut flushes, mut unmountable, mut violations) = (0, 0, 0, 0);
    let share = cli.images.div_ceil(usize::try_from(cli.runs).unwrap_or(usize::MAX));
    for seed in cli.seed..cli.seed.saturating_add(cli.runs) {
        let options = Options { images: share, seed, dir: cli.dir.clone() };
        let report = match run(&options) {
            Ok(report) => report,
            Err(error) => {
                eprintln!("crashimages: {error:#}");
                return ExitCode::from(2);
            }
        };
        for violation in report.violations.iter().take(10) {
            println!("VIOLATION {violation}");
        }
        println!("seed {seed}: {report}");
        images += report.images;
        flushes += report.flushes;
        unmountable += report.unmountable;
        violations += report.violations.len();
    }
    println!("crashimages: images {images} unmountable {unmountable} violations {violations}");
    let results =
        json!({ "images": images, "flushes": flushes, "unmountable": unmountable, "violations": violations });
    if let Err(error) = record::add(cli.report.as_deref(), "crashimages", &results) {
        eprintln!("crashimages: {error:#}");
        return ExitCode::from(2);
    }
    if violations == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
