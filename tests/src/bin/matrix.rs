//! `matrix` injects faults into real processes in network namespaces. Each row is one fault with its latency bounds.
//! The last line is a summary. The exit code is 1 if a row fails.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use dfs_tests::cluster::binaries;
use dfs_tests::real::matrix::{self, Options, Row, run};
use dfs_tests::record;

/// Inject faults into a cluster of real processes in network namespaces, one fault at a time
#[derive(Debug, Parser)]
#[command(name = "matrix", max_term_width = 100)]
struct Cli {
    /// Rows to run, in this order; all if none is given
    #[arg(long = "row", value_name = "NAME")]
    rows: Vec<String>,
    /// List the rows
    #[arg(long)]
    list: bool,
    /// Number of times to run the rows
    #[arg(long, default_value_t = 1)]
    times: u64,
    /// Seed of the workload; it does not control the machine's timing. Seeds 1, 3 and 5 write only blocks with equal checksums
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Milliseconds that a busy machine may add to every bound
    #[arg(long, default_value_t = 1000)]
    slack_ms: u64,
    /// Multiply the workload's pauses between calls, so that several rows can share a machine
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pace: u32,
    /// Directory for the cluster's state
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Append a line with each row's results to this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

/// The rows that cannot run with real processes, each with the reason.
const NOT_RUN: &[(&str, &str)] =
    &[("clock-jump", "Linux has no namespace for the time of day; the simulator's clocks cover it")];

fn rows(names: &[String]) -> Result<Vec<&'static Row>, String> {
    if names.is_empty() {
        return Ok(matrix::rows().collect());
    }
    let find = |name: &String| {
        let row = matrix::rows().find(|row| row.name == name);
        row.ok_or_else(|| format!("no row {name}; `matrix --list` prints all"))
    };
    names.iter().map(find).collect()
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if cli.list {
        for row in matrix::rows() {
            println!("{:18} {}", row.name, row.fault);
        }
        return ExitCode::SUCCESS;
    }
    let rows = match rows(&cli.rows) {
        Ok(rows) => rows,
        Err(error) => {
            eprintln!("matrix: {error}");
            return ExitCode::from(2);
        }
    };
    let (mut green, mut red) = (0, Vec::new());
    for time in 0..cli.times {
        for row in &rows {
            let options = Options {
                seed: cli.seed.wrapping_add(time),
                dir: cli.dir.clone(),
                bin: binaries(),
                slack: Duration::from_millis(cli.slack_ms),
                pace: cli.pace,
            };
            let report = match run(row, &options) {
                Ok(report) => report,
                Err(error) => {
                    eprintln!("matrix: {}: {error:#}", row.name);
                    return ExitCode::from(2);
                }
            };
            println!("{:18} {report}", row.name);
            for violation in report.violations.iter().take(10) {
                println!("  VIOLATION {violation}");
            }
            if let Err(error) = record::add(cli.report.as_deref(), "matrix", &report.to_json(row)) {
                eprintln!("matrix: {error:#}");
                return ExitCode::from(2);
            }
            if report.violations.is_empty() {
                green += 1;
            } else {
                red.push(format!("{} (seed {})", row.name, options.seed));
            }
        }
    }
    for (name, why) in NOT_RUN.iter().filter(|_| cli.rows.is_empty()) {
        println!("{name:18} not run: {why}");
    }
    println!("matrix: green {green} red {} {}", red.len(), red.join(", "));
    if red.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
