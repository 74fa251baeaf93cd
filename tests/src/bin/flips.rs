//! `flips` flips bits in the data, checksum tables and headers of running servers. Each flip must be detected, and
//! either repaired or reported as a read error. The last line is a summary. The exit code is 1 on a violation.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use dfs_tests::record;
use dfs_tests::rot::flips;
use serde_json::json;

/// Flip bits on the disks of running servers; each must be detected, and repaired or reported as a read error
#[derive(Debug, Parser)]
#[command(name = "flips", max_term_width = 100)]
struct Cli {
    /// Minimum number of flips
    #[arg(long, default_value_t = 400)]
    flips: u64,
    /// Seed that selects the bits
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Append a line with the results to this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
}

fn main() -> anyhow::Result<ExitCode> {
    let cli = Cli::parse();
    let report = flips::run(cli.flips, cli.seed)?;
    for violation in report.violations.iter().take(10) {
        println!("VIOLATION {violation}");
    }
    println!("flips: seed {}: {report}", cli.seed);
    let results = json!({
        "flips": report.flips(),
        "data": report.data,
        "tables": report.tables,
        "headers": report.headers,
        "mended": report.mended,
        "rewritten": report.rewritten,
        "refused": report.refused,
        "violations": report.violations.len(),
    });
    record::add(cli.report.as_deref(), "flips", &results)?;
    Ok(if report.violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
