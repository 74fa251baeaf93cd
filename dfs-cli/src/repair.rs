//! `dfs discard-damaged`: discards the unrecoverable parts of a file, after confirmation, so that it can be read again.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use dfs_manage::progress::Progress;
use dfs_proto::admin::{
    ClusterStatus, DamagedChunk, ExamineChunk, FileInfo, RepairChunk, RepairWay, ReplicaFault, ServerList,
};
use dfs_proto::control::{HeldReplica, HeldState};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::ChunkSize;
use dfs_proto::words::printable;

use crate::clock::Deadline;
use crate::connect::{Connection, Target};
use crate::damaged::{Loss, all_damage, byte_ranges, describe, format_ranges, losses};
use crate::output::{self, confirm};

/// The limit for a chunk's recovery, which takes a few round trips to its new members.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A file on a dfs mount, or in a snapshot
    path: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Use this server's stale replicas instead of zeros where possible. Takes a name or number
    #[arg(long, value_name = "SERVER")]
    from_stale: Option<String>,
}

/// The planned action for one chunk.
struct Step {
    loss: Loss,
    way: RepairWay,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let path = args.path.as_path();
    let shown = output::shown(path);
    let ino = target.inode_of(path)?;
    let conn = target.connection(Some(path))?;
    let (found, crash_losses) = all_damage(&conn, Some(ino))?;
    if found.iter().any(|loss| loss.chunk.conflict) {
        bail!(
            "the replicas of {shown} differ, which needs nothing discarded; resolve that first: see `dfs conflict list`"
        );
    }
    if found.is_empty() {
        println!("{shown}: nothing to discard; every chunk has a good replica or is being recovered");
        if !crash_losses.is_empty() {
            println!(
                "It can be read as the crash left it; `dfs damaged --acknowledge {shown}` stops listing it."
            );
        }
        return Ok(());
    }
    let stale = args.from_stale.as_deref().map(|name| server_of(&conn, name)).transpose()?;
    let size = conn.call(&ClusterStatus {})?.chunk_size;
    let steps =
        found.into_iter().map(|loss| plan(&conn, loss, size, stale)).collect::<anyhow::Result<Vec<_>>>()?;
    let zeroed = steps.iter().filter(|step| step.way == RepairWay::Zeros).map(|step| &step.loss.chunk);
    if let Some(chunk) = crate::recover::recoverable(&conn, &zeroed.collect::<Vec<_>>())? {
        bail!(
            "nothing was discarded, because the servers still have the data of chunk {chunk} of {shown}; \
             run `dfs recover --adopt-fragments`"
        );
    }
    println!("{shown}:");
    for step in &steps {
        println!("  {}\n    {}", printable(&describe(&step.loss)), describe_effect(step));
    }
    println!(
        "This permanently discards that data and any unsynced writes to it, also in snapshots and copies that share \
         it. Remaining replicas stay on disk but are never used again. If a server that is down may return, wait for it instead."
    );
    if !args.yes {
        let name = path.file_name().map(output::shown).unwrap_or_default();
        confirm("the file's name", &name)?;
    }
    // The master may have closed the idle connection during the prompt.
    let conn = target.connection(Some(path))?;
    for step in &steps {
        let DamagedChunk { chunk, version, config, .. } = step.loss.chunk;
        conn.call(&RepairChunk { chunk, version, config, way: step.way }).with_context(|| {
            format!("cannot discard the damaged data of chunk {chunk} (check `dfs damaged` and retry)")
        })?;
    }
    wait_for_recovery(&conn, &steps)?;
    println!("{shown} can be read again");
    Ok(())
}

/// Chooses the action for a chunk, and determines the bytes that it discards.
fn plan(
    conn: &Connection,
    mut loss: Loss,
    size: ChunkSize,
    stale: Option<ServerNum>,
) -> anyhow::Result<Step> {
    let (chunk, start) = (loss.chunk.chunk, loss.chunk.index.0.saturating_mul(u64::from(size.bytes())));
    let corrupt =
        loss.chunk.replicas.iter().find(|replica| matches!(replica.why, ReplicaFault::Corrupt { .. }));
    let Some(replica) = corrupt.filter(|_| loss.chunk.lost_runs.is_none()) else {
        let way = lost(conn, chunk, stale)?;
        if way != RepairWay::Zeros {
            // A stale replica may be older than a coded chunk's intact fragments, and replaces them too.
            loss.ranges = byte_ranges(start, &[(0, size.blocks())], loss.chunk.size);
        }
        return Ok(Step { loss, way });
    };
    // The reported blocks may be only some of the corrupt ones.
    let held = conn.call(&ExamineChunk { chunk, server: replica.server })?;
    loss.ranges = byte_ranges(start, &held.bad, loss.chunk.size);
    Ok(Step { loss, way: RepairWay::BadBlocks })
}

/// Chooses the new contents of a chunk without replicas: the stale replica if it is complete and intact, or else zeros.
fn lost(conn: &Connection, chunk: ChunkId, stale: Option<ServerNum>) -> anyhow::Result<RepairWay> {
    let Some(server) = stale else { return Ok(RepairWay::Zeros) };
    let held = conn.call(&ExamineChunk { chunk, server })?;
    let is_complete = |replica: HeldReplica| replica.state == HeldState::Present && !replica.learner;
    let usable = held.replica.is_some_and(is_complete) && held.bad.is_empty();
    Ok(if usable { RepairWay::Stale(server) } else { RepairWay::Zeros })
}

fn describe_effect(step: &Step) -> String {
    let ranges = format_ranges(&step.loss.ranges);
    match step.way {
        RepairWay::Zeros if step.loss.chunk.lost_runs.is_some() => {
            format!("the blocks that cannot be decoded become zeros: at most {ranges}; the rest is kept")
        }
        RepairWay::Zeros => {
            let stale = step.loss.chunk.stale.iter().flatten().next();
            let hint = stale.map(|num| format!("; `--from-stale {num}` may give its older data instead"));
            format!("the whole chunk becomes zeros: {ranges}{}", hint.unwrap_or_default())
        }
        RepairWay::Acknowledge => "the data is kept".to_owned(),
        RepairWay::BadBlocks => format!("the corrupt blocks become zeros: {ranges}; the rest is kept"),
        RepairWay::Stale(server) => format!("reverts to the stale replica on {server}: {ranges}"),
    }
}

fn server_of(conn: &Connection, text: &str) -> anyhow::Result<ServerNum> {
    let servers = conn.call(&ServerList {})?.servers;
    let named =
        |name: &str, num: ServerNum| name == text || num.to_string() == text || num.0.to_string() == text;
    // A server that no longer exists may have had the same name.
    let matching = servers.iter().filter(|server| named(&server.name, server.addr.num));
    let found = matching.max_by_key(|server| (server.up, server.addr.num));
    found.map(|server| server.addr.num).ok_or_else(|| anyhow!("no server {text:?}; see `dfs server list`"))
}

/// Waits until the chunks are available, and their servers no longer report unrecoverable blocks in them.
fn wait_for_recovery(conn: &Connection, steps: &[Step]) -> anyhow::Result<()> {
    let _waiting = Progress::show("waiting for chunk recovery");
    for step in steps {
        let DamagedChunk { chunk, ino, index, version, .. } = step.loss.chunk;
        let served = Deadline::after(RECOVERY_TIMEOUT).wait_for(|| {
            let report = conn.call(&FileInfo { ino, from: index })?;
            let found = report.chunks.iter().find(|at| at.chunk == chunk);
            // The chunk is gone if the file was truncated meanwhile.
            let served = found.is_none_or(|at| !at.recovering && at.version > version);
            Ok(served && losses(conn, Some(ino))?.iter().all(|loss| loss.chunk.chunk != chunk))
        })?;
        ensure!(
            served,
            "chunk {chunk} was discarded but is not available yet; check `dfs file show` and `dfs damaged`"
        );
    }
    Ok(())
}
