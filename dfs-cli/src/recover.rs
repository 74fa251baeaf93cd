//! `dfs recover`: explains and ends a hold, and cleans up afterwards.

mod fragments;
mod unknown;

use std::path::PathBuf;

use anyhow::ensure;
use dfs_daemon::encryption::Requirement;
use dfs_proto::admin::{Recover, RecoverReport};
use dfs_proto::ids::LogIndex;

pub(crate) use self::fragments::recoverable;
use crate::connect::Target;
use crate::output::{Pairs, Table, Tone, print_json};

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("sources").multiple(true)))]
pub(crate) struct Args {
    /// End the hold and permanently lose all metadata changes after this record. `dfs recover` shows the index
    #[arg(long, value_name = "INDEX")]
    accept_metadata_loss: Option<u64>,
    /// Inspect the log mirrors on the chunk servers, after the data directories of all masters were lost
    #[arg(long, requires = "sources", conflicts_with = "accept_metadata_loss")]
    pub(crate) from_servers: bool,
    /// Disk directory of a stopped chunk server. Repeat for every disk
    #[arg(long = "disk", value_name = "DIR", requires = "from_servers", group = "sources")]
    pub(crate) disks: Vec<PathBuf>,
    /// Running chunk server to fetch log mirrors from. The chosen mirrors that it lists are fetched too. Repeatable
    #[arg(long = "server", value_name = "HOST[:PORT]", requires = "from_servers", group = "sources")]
    pub(crate) servers: Vec<String>,
    /// Temporary directory for fetched mirrors. It needs the size of the master's data directory per mirror
    #[arg(long, value_name = "DIR", requires = "servers", default_value = "/var/tmp")]
    pub(crate) scratch: PathBuf,
    /// Restore the best mirror into this empty directory. Without this option, only list the mirrors
    #[arg(long, value_name = "DIR", requires = "from_servers")]
    pub(crate) to: Option<PathBuf>,
    /// Use only mirrors of this generation. By default, the newest generation is preferred
    #[arg(long, value_name = "N", requires = "from_servers")]
    pub(crate) generation: Option<u16>,
    /// List unknown replicas: those that belong to no file, usually after a restore
    #[arg(long, conflicts_with_all = ["accept_metadata_loss", "from_servers", "delete_unknown", "yes", "force"])]
    list_unknown: bool,
    /// Recover damaged chunks from fragments and replicas that were made after the restored metadata
    #[arg(long, conflicts_with_all = ["accept_metadata_loss", "from_servers", "list_unknown", "delete_unknown"])]
    adopt_fragments: bool,
    /// With --adopt-fragments: also use copies that may lack a chunk's last writes
    #[arg(long, requires = "adopt_fragments")]
    allow_older: bool,
    /// Permanently delete the unknown replicas, after confirmation
    #[arg(long, conflicts_with_all = ["accept_metadata_loss", "from_servers"])]
    delete_unknown: bool,
    /// With --delete-unknown: do not ask for confirmation
    #[arg(long, requires = "delete_unknown")]
    yes: bool,
    /// With --delete-unknown: proceed even if servers are down or chunks are unavailable
    #[arg(long, requires = "delete_unknown")]
    force: bool,
    /// Saved CA of a secure cluster (security/ca.key of a backup). It authenticates to the chunk servers, and is
    /// installed with --to
    #[arg(long, value_name = "FILE", requires = "from_servers")]
    pub(crate) ca: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) encryption: Requirement,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    if args.list_unknown {
        return unknown::list(target);
    }
    if args.adopt_fragments {
        return fragments::adopt(target, args.allow_older);
    }
    if args.delete_unknown {
        return unknown::delete(target, args.yes, args.force);
    }
    let before = target.call(&Recover { accept: None }, None)?;
    let Some(index) = args.accept_metadata_loss else { return show(target, &before) };
    ensure!(before.hold.is_some(), "the master is not on hold: there is nothing to recover");
    let last = before.last_index;
    ensure!(
        last == LogIndex(index),
        "the master's log ends at record {last}, not {index}; run `dfs recover` again and use the index that it shows"
    );
    let after = target.call(&Recover { accept: Some(LogIndex(index)) }, None)?;
    if target.json {
        return print_json(&after);
    }
    println!("The hold has ended. Generation {} starts at record {}.", after.generation, after.last_index);
    println!("Unknown replicas are kept; see `dfs recover --list-unknown`.");
    println!(
        "When all servers are up, run `dfs recover --adopt-fragments` to find the data that has moved since."
    );
    Ok(())
}

/// Formats a lower bound on a loss. A bound of zero must not read as "nothing is lost".
fn at_least(count: u64) -> (String, Tone) {
    if count == 0 { ("unknown".to_owned(), Tone::Plain) } else { (format!("at least {count}"), Tone::Bad) }
}

fn show(target: &Target, report: &RecoverReport) -> anyhow::Result<()> {
    if target.json {
        return print_json(report);
    }
    let Some(why) = &report.hold else {
        println!("The master is not on hold: there is nothing to recover.");
        return Ok(());
    };
    let mut page = Pairs::default();
    page.toned("on hold", why, Tone::Bad);
    let end = format!("ends at record {}, generation {}", report.last_index, report.generation);
    page.plain("master's log", end);
    page.print();
    if report.ahead.is_empty() {
        println!(
            "No connected chunk server has seen a later record. Check in `dfs status` that none is missing."
        );
    } else {
        show_ahead(report);
    }
    println!();
    println!(
        "If a newer backup or log mirror exists, stop the master and restore it (`dfs recover --from-servers`)."
    );
    println!(
        "Otherwise, run `dfs recover --accept-metadata-loss {}` to continue with this log:\n\
         - Later creates, renames and deletions are undone.\n\
         - Data in chunks created later becomes unreachable. No replica is deleted.\n\
         - Mounted clients lose their buffered writes.",
        report.last_index
    );
    Ok(())
}

/// Prints the chunk servers that have seen records beyond the master's log.
fn show_ahead(report: &RecoverReport) {
    Table::of(&report.ahead)
        .plain("SERVER", |server| &server.name)
        .plain("RECORD", |server| server.index)
        .toned("RECORDS LOST", |server| at_least(server.index.0.saturating_sub(report.last_index.0)))
        .toned("CHUNK IDS LOST", |server| {
            // IDs are reserved in ranges, so only those beyond the last logged range are known to be lost.
            let newest = server.max_chunk.filter(|chunk| chunk.generation() >= report.generation);
            at_least(newest.map_or(0, |chunk| (chunk.counter() + 1).saturating_sub(report.ids_below)))
        })
        .plain("REPLICAS", |server| server.replicas)
        .plain("REASON", |server| &server.why)
        .print();
    println!(
        "The real loss can be much larger: compare the time of this log's backup with the last use of the cluster."
    );
}
