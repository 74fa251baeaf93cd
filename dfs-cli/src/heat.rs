//! `dfs heat`: shows the busiest chunks and their replica counts.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use dfs_proto::admin::{Heat, HeatReport};

use crate::connect::Target;
use crate::output::{Table, Tone, cost, from_root, on_terminal, print_json, throughput};

/// The refresh interval of `--watch`. Servers report to the master once a second.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the busiest chunks in the cluster
    #[command(visible_alias = "top")]
    List {
        /// Number of chunks to show
        #[arg(short, long, default_value_t = 20)]
        number: u32,
        /// Refresh every second until interrupted
        #[arg(long)]
        watch: bool,
    },
    /// Show the load on each chunk of a file
    #[command(visible_alias = "file")]
    Show {
        /// A path on a dfs mount
        path: PathBuf,
    },
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::List { number, watch } => loop {
            let report = target.call(&Heat { ino: None, most: *number }, None)?;
            if *watch && on_terminal() {
                print!("\x1b[H\x1b[2J");
            }
            show(target, &report)?;
            if !watch {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        },
        Command::Show { path } => {
            let ino = target.inode_of(path)?;
            show(target, &target.call(&Heat { ino: Some(ino), most: u32::MAX }, Some(path))?)
        }
    }
}

fn show(target: &Target, report: &HeatReport) -> anyhow::Result<()> {
    if target.json {
        return print_json(&report.shown());
    }
    print(report);
    Ok(())
}

/// Prints the report as a table.
pub(crate) fn print(report: &HeatReport) {
    if report.chunks.is_empty() {
        println!("no recent reads or writes");
        return;
    }
    let mut table = Table::new(&[
        "READ",
        "REQUESTS",
        "READ COST",
        "WRITE COST",
        "REPLICAS",
        "GOAL",
        "SERVERS",
        "CHUNK",
        "FILE",
    ]);
    for chunk in &report.chunks {
        let replicas = chunk.replicas.len();
        let coming = if chunk.to_come > 0 { format!(" +{}", chunk.to_come) } else { String::new() };
        table.row(vec![
            (throughput(chunk.read_bytes_per_s), if chunk.hot { Tone::Bad } else { Tone::Plain }),
            (format!("{}/s", chunk.read_requests_per_s), Tone::Plain),
            (cost(chunk.recent_milli), Tone::Plain),
            (cost(chunk.write_milli), Tone::Plain),
            (format!("{replicas}{coming}"), Tone::Plain),
            (chunk.code.clone().unwrap_or_else(|| chunk.goal.to_string()), Tone::Plain),
            (
                chunk
                    .replicas
                    .iter()
                    .map(String::as_str)
                    .chain(chunk.code.as_ref().map(|_| "(fragments)"))
                    .collect::<Vec<_>>()
                    .join(" "),
                Tone::Plain,
            ),
            (chunk.chunk.to_string(), Tone::Faint),
            (format!("{}:{}", from_root(&chunk.path), chunk.index.0), Tone::Plain),
        ]);
    }
    table.print();
    println!("Totals over all replicas. Cost is 1 unit per request plus 1 per 64 KiB.");
}
