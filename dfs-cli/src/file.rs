//! `dfs file show`: shows a file's chunks and their replicas.

use std::path::PathBuf;

use clap::Subcommand;
use dfs_proto::admin::{ChunkReport, FileInfo, FileReport, ReplicaReport, StripeReport};
use dfs_proto::units::ChunkIndex;

use crate::connect::Target;
use crate::goal;
use crate::output::{Pairs, Table, Tone, bytes, from_root, print_json};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show a file's size and goal, and the state and the replicas or fragments of each chunk
    #[command(visible_alias = "info")]
    Show {
        /// A path on a dfs mount
        path: PathBuf,
    },
}

pub(crate) fn run(target: &Target, Command::Show { path }: &Command) -> anyhow::Result<()> {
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
    let (attr, mut page) = (&report.attr, Pairs::default());
    page.plain("path", from_root(&report.path));
    page.plain("inode", attr.ino);
    page.plain("size", format!("{} ({})", attr.size, bytes(attr.size)));
    page.plain("replicas", format!("goal {}", report.goal));
    goal::describe(&report.settings, &mut page);
    page.plain("chunks", report.chunks.len());
    page.print();
    if report.chunks.is_empty() {
        return Ok(());
    }
    let is_coded = report.chunks.iter().any(|chunk| chunk.stripe.is_some());
    let holders = if is_coded { "REPLICAS (PRIMARY FIRST) OR FRAGMENTS" } else { "REPLICAS (PRIMARY FIRST)" };
    Table::of(&report.chunks)
        .plain("INDEX", |chunk| chunk.index.0)
        .plain("CHUNK", |chunk| chunk.chunk)
        .plain("VERSION", |chunk| chunk.version)
        .plain("CONFIG", |chunk| chunk.config)
        .toned("STATE", |chunk| match (state_of(chunk, report.goal), chunk.places) {
            ((state, tone), places @ 2..) => (format!("{state}, shared ({places} references)"), tone),
            (state, _) => state,
        })
        .plain(holders, holder_list)
        .print();
    Ok(())
}

fn state_of(chunk: &ChunkReport, goal: u8) -> (String, Tone) {
    let up = chunk.members.iter().filter(|m| m.up && !m.damaged).count();
    if let Some(StripeReport { code, redundancy, fragments }) = &chunk.stripe {
        let are_all_up = fragments.iter().flatten().all(|it| it.holder.up);
        return match *redundancy {
            Some(failures) if failures >= code.parity && are_all_up => {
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
