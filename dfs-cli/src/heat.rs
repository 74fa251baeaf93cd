//! `dfs heat`: shows the busiest chunks and their replica counts.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use dfs_proto::admin::{Heat, HeatReport};

use crate::connect::Target;
use crate::output::{Table, Tone, cost, from_root, json_or, on_terminal, throughput};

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
    json_or(target.json, &report.shown(), || print(report))
}

/// Prints the report as a table.
pub(crate) fn print(report: &HeatReport) {
    if report.chunks.is_empty() {
        return println!("no recent reads or writes");
    }
    Table::of(&report.chunks)
        .toned("READ", |it| (throughput(it.read_bytes_per_s), Tone::bad_if(it.hot)))
        .plain("REQUESTS", |it| format!("{}/s", it.read_requests_per_s))
        .plain("READ COST", |it| cost(it.recent_milli))
        .plain("WRITE COST", |it| cost(it.write_milli))
        .plain("REPLICAS", |it| match it.to_come {
            0 => it.replicas.len().to_string(),
            coming => format!("{} +{coming}", it.replicas.len()),
        })
        .plain("GOAL", |it| it.code.clone().unwrap_or_else(|| it.goal.to_string()))
        .plain("SERVERS", |it| {
            let fragments = it.code.as_ref().map(|_| "(fragments)");
            Vec::from_iter(it.replicas.iter().map(String::as_str).chain(fragments)).join(" ")
        })
        .toned("CHUNK", |it| (it.chunk, Tone::Faint))
        .plain("FILE", |it| format!("{}:{}", from_root(&it.path), it.index.0))
        .print();
    println!("Totals over all replicas. Cost is 1 unit per request plus 1 per 64 KiB.");
}
