//! `dfs damaged`: lists the byte ranges that have no good replica, and the fault of each replica.

mod crash_losses;
mod holder;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use dfs_manage::progress::Progress;
use dfs_proto::admin::{CrashLoss, Damaged, DamagedChunk, DamagedReplica, ReplicaFault};
use dfs_proto::control::runs_of;
use dfs_proto::ids::Ino;
use dfs_proto::units::{BLOCK_SIZE, ChunkSize};
use dfs_proto::words::path_in_words;

use self::holder::{Holder, holders};
use crate::connect::{Connection, Target};
use crate::output::{Tone, bytes, colour, from_root, paint, print_json, say, span};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Check only this file on a dfs mount
    path: Option<PathBuf>,
    /// Keep the files that a crash may have left with zeros or torn blocks as they are, and stop listing them
    #[arg(long)]
    acknowledge: bool,
}

/// A chunk without a good replica, and the affected part of its file.
#[derive(Clone, Debug)]
pub(crate) struct Loss {
    pub(crate) chunk: DamagedChunk,
    /// Half-open byte ranges of the file. Empty if the chunk lies beyond the end of the file.
    pub(crate) ranges: Vec<(u64, u64)>,
}

/// Prints the damage. The exit code is 1 if there is any.
pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<ExitCode> {
    let ino = args.path.as_deref().map(|path| target.inode_of(path)).transpose()?;
    let conn = target.connection(args.path.as_deref())?;
    let (losses, crash_losses) = all_damage(&conn, ino)?;
    let mut files: BTreeMap<Ino, (Vec<Loss>, Vec<CrashLoss>)> = BTreeMap::new();
    losses.iter().for_each(|loss| files.entry(loss.chunk.ino).or_default().0.push(loss.clone()));
    crash_losses.iter().for_each(|loss| files.entry(loss.ino).or_default().1.push(*loss));
    let mut json = Vec::new();
    let holders = holders(&conn, files.keys().copied());
    for (ino, (losses, crash_losses)) in &files {
        if target.json {
            json.push(to_json(*ino, &holders[ino], losses, crash_losses));
        } else {
            print_file(&title(*ino, &holders[ino]), losses, crash_losses);
        }
    }
    if args.acknowledge {
        crash_losses::acknowledge(&conn, &crash_losses)?;
    }
    if target.json {
        print_json(&json)?;
    } else if files.is_empty() {
        say!("no damage: every chunk has a good replica");
    } else {
        if losses.iter().any(|loss| !loss.chunk.conflict) {
            let of_losses = losses.iter().map(|loss| &holders[&loss.chunk.ino]);
            print_advice(of_losses, losses.iter().any(|loss| loss.chunk.lost_runs.is_some()));
        }
        if losses.iter().any(|loss| loss.chunk.conflict) {
            say!("{}", crate::conflict::ADVICE);
        }
        if !crash_losses.is_empty() {
            say!("{}", if args.acknowledge { crash_losses::ACKNOWLEDGED } else { crash_losses::ADVICE });
        }
    }
    let is_clean = losses.is_empty() && (crash_losses.is_empty() || args.acknowledge);
    Ok(if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the chunks without a good replica, of one file or of all, sorted by inode and offset.
pub(crate) fn losses(conn: &Connection, ino: Option<Ino>) -> anyhow::Result<Vec<Loss>> {
    Ok(all_damage(conn, ino)?.0)
}

/// Returns those chunks, and the readable ranges whose data a crash may have lost.
pub(crate) fn all_damage(conn: &Connection, ino: Option<Ino>) -> anyhow::Result<(Vec<Loss>, Vec<CrashLoss>)> {
    let (mut all, mut crash_losses) = (Vec::new(), Vec::new());
    let (mut from, progress) = (Some(0), Progress::show("searching for damage"));
    while let Some(at) = from {
        let part = conn.call(&Damaged { ino, from: at })?;
        let size = part.chunk_size;
        all.extend(part.chunks.into_iter().map(|chunk| Loss { ranges: ranges(&chunk, size), chunk }));
        crash_losses.extend(part.crash_losses);
        from = part.next;
        progress.say(format!("searching for damage: {} chunks found", all.len() + crash_losses.len()));
    }
    // The master lists by chunk ID, and IDs are not assigned in offset order.
    all.sort_by_key(|loss| (loss.chunk.ino, loss.chunk.index));
    crash_losses.sort_by_key(|loss: &CrashLoss| (loss.ino, loss.index));
    Ok((all, crash_losses))
}

/// Returns the name of each file, as this command prints it.
pub(crate) fn titles(conn: &Connection, inos: impl Iterator<Item = Ino>) -> Vec<String> {
    holders(conn, inos).iter().map(|(ino, holder)| title(*ino, holder)).collect()
}

/// Returns the affected byte ranges of the file.
fn ranges(chunk: &DamagedChunk, size: ChunkSize) -> Vec<(u64, u64)> {
    let start = chunk.index.0.saturating_mul(u64::from(size.bytes()));
    let bad = chunk.replicas.iter().find_map(|replica| match &replica.why {
        ReplicaFault::Corrupt { blocks } => Some(blocks),
        ReplicaFault::Away { .. } | ReplicaFault::Missing | ReplicaFault::Failed => None,
    });
    let runs = match (&chunk.lost_runs, bad) {
        (Some(runs), _) => runs.clone(),
        (None, Some(blocks)) => runs_of(blocks),
        (None, None) => vec![(0, size.bytes() / BLOCK_SIZE)],
    };
    byte_ranges(start, &runs, chunk.size)
}

/// Converts runs of blocks in the chunk at offset `start` to byte ranges of a file of `size` bytes.
pub(crate) fn byte_ranges(start: u64, runs: &[(u32, u32)], size: u64) -> Vec<(u64, u64)> {
    let block = u64::from(BLOCK_SIZE);
    let range = |(first, count): &(u32, u32)| {
        let from = start + u64::from(*first) * block;
        (from, (from + u64::from(*count) * block).min(size))
    };
    runs.iter().map(range).filter(|(from, to)| from < to).collect()
}

fn title(ino: Ino, holder: &Holder) -> String {
    match holder {
        Holder::File(path) | Holder::Snapshot(path) => from_root(path),
        Holder::Trash(path) => format!("inode {ino} (in the trash, deleted from {})", from_root(path)),
        Holder::Deleted => format!("inode {ino} (deleted: still open, or in the trash)"),
        Holder::Unknown => format!("inode {ino} (no path)"),
    }
}

fn print_advice<'a>(holders: impl Iterator<Item = &'a Holder> + Clone, has_coded: bool) {
    say!(
        "Start any servers that are down; their replicas become available again automatically. If the data is \
         permanently lost, `dfs discard-damaged PATH` replaces it with zeros."
    );
    if has_coded {
        say!(
            "After a restore of the metadata, or if a chunk was encoded recently, first run `dfs recover --adopt-fragments`."
        );
    }
    if holders.clone().any(|holder| matches!(holder, Holder::Snapshot(_))) {
        say!(
            "Only snapshots use the chunks listed under .snapshots. `dfs snapshot remove` also removes that damage."
        );
    }
    if holders.into_iter().any(|holder| matches!(holder, Holder::Trash(_))) {
        say!(
            "Remove a damaged file from the trash with `dfs trash purge PATH`, or restore it and discard the damage."
        );
    }
}

fn print_file(path: &str, losses: &[Loss], crash_losses: &[CrashLoss]) {
    println!("{}", paint(path, Tone::Bad, colour()));
    losses.iter().for_each(|loss| say!("  {}", describe(loss)));
    crash_losses.iter().for_each(|loss| say!("  {}", crash_losses::describe(loss)));
}

/// Formats the byte ranges, the chunk and the faults of its replicas.
pub(crate) fn describe(loss: &Loss) -> String {
    let (ranges, DamagedChunk { chunk, replicas, .. }) = (format_ranges(&loss.ranges), &loss.chunk);
    if loss.chunk.conflict {
        let names: Vec<&str> = replicas.iter().map(|replica| replica.name.as_str()).collect();
        return format!("{ranges} (chunk {chunk}): the replicas on {} differ", names.join(", "));
    }
    let is_coded = loss.chunk.lost_runs.is_some();
    let (kind, piece) = if is_coded { ("coded chunk", "fragment") } else { ("chunk", "replica") };
    let why: Vec<String> = replicas.iter().map(|replica| fault(replica, piece)).collect();
    format!("{ranges} ({kind} {chunk}): {}", why.join("; "))
}

/// Formats byte ranges with inclusive ends.
pub(crate) fn format_ranges(ranges: &[(u64, u64)]) -> String {
    if ranges.is_empty() {
        return "no bytes of the file".to_owned();
    }
    let one = |(from, to): &(u64, u64)| format!("{from}-{}", to - 1);
    let total = ranges.iter().map(|(from, to)| to - from).sum();
    format!("bytes {} ({})", ranges.iter().map(one).collect::<Vec<_>>().join(", "), bytes(total))
}

fn fault(DamagedReplica { server, name, why }: &DamagedReplica, piece: &str) -> String {
    let fault = match why {
        ReplicaFault::Away { silent_ms: Some(ms) } => &format!("has been down for {}", span(*ms)),
        ReplicaFault::Away { silent_ms: None } => "has not connected since the master started",
        ReplicaFault::Missing => &format!("is missing the {piece}"),
        ReplicaFault::Failed => "reported a disk error",
        ReplicaFault::Corrupt { blocks } if blocks.is_empty() => "has corrupt blocks",
        ReplicaFault::Corrupt { blocks } => &format!("has {} corrupt blocks", blocks.len()),
    };
    format!("{name} ({server}) {fault}")
}

fn to_json(ino: Ino, holder: &Holder, losses: &[Loss], crash_losses: &[CrashLoss]) -> serde_json::Value {
    // A trashed file's former path may now name an intact file, so it has a key of its own.
    let (path, trash_path) = match holder {
        Holder::File(path) | Holder::Snapshot(path) => (Some(path_in_words(path)), None),
        Holder::Trash(path) => (None, Some(path_in_words(path))),
        Holder::Deleted | Holder::Unknown => (None, None),
    };
    let loss = |loss: &Loss| {
        serde_json::json!({
            "chunk": loss.chunk.chunk,
            "index": loss.chunk.index,
            "written": loss.chunk.written,
            "coded": loss.chunk.lost_runs.is_some(),
            "conflict": loss.chunk.conflict,
            "ranges": loss.ranges.iter().map(|(from, to)| serde_json::json!({
                "from": from,
                "to": to,
            })).collect::<Vec<_>>(),
            "replicas": loss.chunk.replicas,
        })
    };
    serde_json::json!({
        "path": path.unwrap_or_else(|| format!("inode {ino} (no path)")),
        "trash_path": trash_path,
        "in_snapshot": ino.is_in_snapshot(),
        "inode": ino,
        "size": losses.first().map(|loss| loss.chunk.size).or(crash_losses.first().map(|loss| loss.size)),
        "crash_losses": crash_losses.iter().map(crash_losses::to_json).collect::<Vec<_>>(),
        "damage": losses.iter().map(loss).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_become_ranges_within_the_file() {
        assert_eq!(runs_of(&[1, 2, 3, 7]), [(1, 3), (7, 1)]);
        assert_eq!(byte_ranges(0, &[(1, 3), (7, 1)], 30_000), [(4096, 16384), (28672, 30_000)]);
        assert_eq!(byte_ranges(65_536, &[(0, 16)], 70_000), [(65_536, 70_000)]);
        assert_eq!(byte_ranges(65_536, &[(0, 16)], 65_536), []);
        assert_eq!(format_ranges(&[]), "no bytes of the file");
        assert_eq!(format_ranges(&[(0, 4096), (8192, 8193)]), "bytes 0-4095, 8192-8192 (4.0 KiB)");
    }
}
