//! `dfs file show`: shows a file's chunks and their replicas.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use dfs_proto::admin::{ChunkReport, FileInfo, FileReport, ReplicaReport, StripeReport};
use dfs_proto::units::ChunkIndex;

use crate::connect::Target;
use crate::goal;
use crate::output::{Table, Tone, bytes, from_root, pairs, print_json};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show a file's size and goal, and the state and the replicas or fragments of each chunk
    #[command(visible_alias = "info")]
    Show {
        /// A path on a dfs mount
        path: PathBuf,
    },
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Show { path } => info(target, path),
    }
}

fn info(target: &Target, path: &Path) -> anyhow::Result<()> {
    let ino = target.inode_of(path)?;
    let mut report = target.call(&FileInfo { ino, from: ChunkIndex(0) }, Some(path))?;
    while let Some(from) = report.more {
        let next = target.call(&FileInfo { ino, from }, Some(path))?;
        report.chunks.extend(next.chunks);
        report.more = next.more;
    }
    if target.json {
        return print_json(&json(&report));
    }
    let attr = &report.attr;
    let mut lines = vec![
        ("path", from_root(&report.path), Tone::Plain),
        ("inode", attr.ino.to_string(), Tone::Plain),
        ("size", format!("{} ({})", attr.size, bytes(attr.size)), Tone::Plain),
        ("replicas", format!("goal {}", report.goal), Tone::Plain),
        ("chunks", report.chunks.len().to_string(), Tone::Plain),
    ];
    lines.splice(4..4, goal::describe(&report.settings));
    pairs(&lines);
    if report.chunks.is_empty() {
        return Ok(());
    }
    let is_coded = report.chunks.iter().any(|chunk| chunk.stripe.is_some());
    let holders = if is_coded { "REPLICAS (PRIMARY FIRST) OR FRAGMENTS" } else { "REPLICAS (PRIMARY FIRST)" };
    let mut table = Table::new(&["INDEX", "CHUNK", "VERSION", "CONFIG", "STATE", holders]);
    for chunk in &report.chunks {
        let state = state_of(chunk, report.goal);
        let shared =
            if chunk.places > 1 { format!(", shared ({} references)", chunk.places) } else { String::new() };
        table.row(vec![
            (chunk.index.0.to_string(), Tone::Plain),
            (chunk.chunk.to_string(), Tone::Plain),
            (chunk.version.to_string(), Tone::Plain),
            (chunk.config.to_string(), Tone::Plain),
            (format!("{}{shared}", state.0), state.1),
            (holder_list(chunk), Tone::Plain),
        ]);
    }
    table.print();
    Ok(())
}

fn state_of(chunk: &ChunkReport, goal: u8) -> (String, Tone) {
    let up = chunk.members.iter().filter(|m| m.up && !m.damaged).count();
    if let Some(StripeReport { code, redundancy, fragments }) = &chunk.stripe {
        return match *redundancy {
            Some(failures)
                if failures >= code.parity && fragments.iter().flatten().all(|it| it.holder.up) =>
            {
                (format!("ok, coded {code}"), Tone::Good)
            }
            None if up == 0 => (format!("unavailable, coded {code}"), Tone::Bad),
            _ => (format!("degraded, coded {code}"), Tone::Bad),
        };
    }
    let (state, tone) = match (up, chunk.recovering, up >= usize::from(goal)) {
        (0, ..) if chunk.members.iter().any(|m| m.damaged) => ("damaged", Tone::Bad),
        (0, ..) => ("unavailable", Tone::Bad),
        (_, true, _) => ("recovering", Tone::Bad),
        (_, false, true) => ("ok", Tone::Good),
        (_, false, false) => ("below goal", Tone::Bad),
    };
    (state.to_owned(), tone)
}

fn holder_list(chunk: &ChunkReport) -> String {
    let replicas = replica_list(&chunk.members, &chunk.learners);
    match &chunk.stripe {
        None => replicas,
        Some(stripe) if replicas.is_empty() => fragment_list(stripe),
        Some(stripe) => format!("{}; replicas {replicas}", fragment_list(stripe)),
    }
}

/// Names the servers of a stripe's fragments, in order.
pub(crate) fn fragment_list(stripe: &StripeReport) -> String {
    let names =
        stripe.fragments.iter().map(|fragment| match fragment.as_ref().map(|fragment| &fragment.holder) {
            None => "(missing)".to_owned(),
            Some(holder) if !holder.up => format!("{} (down)", holder.name),
            Some(holder) if holder.damaged => format!("{} (damaged)", holder.name),
            Some(holder) => holder.name.clone(),
        });
    let mut data: Vec<String> = names.collect();
    let parity = data.split_off(usize::from(stripe.code.data).min(data.len()));
    format!("data {}; parity {}", data.join(" "), parity.join(" "))
}

fn replica_list(members: &[ReplicaReport], learners: &[ReplicaReport]) -> String {
    let one = |r: &ReplicaReport, note: &str| {
        let down = if r.up { "" } else { " down" };
        format!("{} ({}{note}{down})", r.name, r.tcp)
    };
    let members = members.iter().map(|r| one(r, if r.damaged { ", damaged" } else { "" }));
    members.chain(learners.iter().map(|r| one(r, ", backfilling"))).collect::<Vec<_>>().join("  ")
}

/// Converts the report's attributes and path to JSON.
fn json(report: &FileReport) -> serde_json::Value {
    serde_json::json!({
        "path": String::from_utf8_lossy(&report.path),
        "inode": report.attr.ino,
        "size": report.attr.size,
        "goal": report.goal,
        "class": report.settings.class,
        "cold": goal::cold_json(&report.settings),
        "chunks": report.chunks,
    })
}
