//! `dfs chunk explain`: explains a chunk's layout and replica count.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use clap::Subcommand;
use dfs_proto::admin::{ChunkExplained, ExplainChunk, ExplainedRates};
use dfs_proto::conn::CallError;
use dfs_proto::ids::ChunkId;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use dfs_proto::words::path_in_words;

use crate::connect::Target;
use crate::file::fragment_list;
use crate::output::{Pairs, cost, from_root, print_json, say, shown, span};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show a chunk's load, why it has its layout and its number of replicas, and its recent changes
    Explain {
        /// Chunk ID (16 hex digits) or a path on a dfs mount. A suffix :INDEX selects a chunk of the file (default: 0),
        /// unless a file with that full name exists
        #[arg(value_name = "ID|PATH[:INDEX]")]
        chunk: PathBuf,
        /// Index of the chunk in the file, from 0. With this flag, the argument is always a plain path
        #[arg(long, value_name = "N")]
        index: Option<u64>,
    },
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    let Command::Explain { chunk, index } = command;
    let report = fetch(target, chunk, *index)?;
    if target.json {
        return print_json(&json(&report));
    }
    let heat = &report.heat;
    let holder = |(at, name): (usize, &String)| match report.utilisation.get(at) {
        Some(permille) if report.utilisation_unknown.get(at) != Some(&true) => {
            format!("{name} ({} % busy)", permille / 10)
        }
        _ => format!("{name} (utilisation unknown)"),
    };
    let holders: Vec<String> = heat.replicas.iter().enumerate().map(holder).collect();
    let rates = report.rates.clone().unwrap_or_else(|| ExplainedRates {
        total: cost(heat.recent_milli),
        per_replica: cost(heat.recent_milli / holders.len().max(1) as u64),
        max: cost(report.max_milli),
        min: cost(report.min_milli),
    });
    let goal =
        if report.stripe.is_some() { "for read load".to_owned() } else { format!("goal {}", heat.goal) };
    let mut page = Pairs::default();
    page.plain("chunk", heat.chunk);
    page.plain("file", format!("{}, chunk {}", from_root(&heat.path), heat.index.0));
    page.plain("layout", report.layout.as_deref().unwrap_or_default());
    page.plain("fragments", report.stripe.as_ref().map(fragment_list).unwrap_or_default());
    page.plain("replicas", format!("{} ({goal}, at most {})", holders.len(), report.max_replicas));
    page.plain("servers", holders.join("  "));
    page.plain("read load", format!("{} per replica, {} in total", rates.per_replica, rates.total));
    page.plain("max threshold", format!("{} per replica", rates.max));
    page.plain("min threshold", format!("{} per replica", rates.min));
    page.plain("basis", heat.thresholds.as_ref().map_or("", |own| &own.basis));
    page.plain("reason", &report.now);
    page.print_non_empty();
    println!();
    if report.past.is_empty() {
        say!("No changes since the master started.");
    }
    for (wall, change) in &report.past {
        let ago = u64::try_from(report.wall.sec.saturating_sub(wall.sec)).unwrap_or(0);
        say!("{} ago: {change}", span(ago.max(1).saturating_mul(1000)));
    }
    Ok(())
}

fn fetch(target: &Target, arg: &Path, index: Option<u64>) -> anyhow::Result<ChunkExplained> {
    let is_id = |text: &&str| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if let Some(text) = arg.to_str().filter(is_id)
        && index.is_none()
        && !arg.exists()
    {
        let id = ChunkId(u64::from_str_radix(text, 16)?);
        return target.call(&ExplainChunk::Chunk(id), None).with_context(|| format!("chunk {text}"));
    }
    // A file whose name ends in `:N` takes precedence over chunk N of another file.
    let (path, ino, index) = match (target.inode_of(arg), index, split_index(arg)) {
        (Err(error), None, Some((path, index))) if error.is::<std::io::Error>() => {
            (path, target.inode_of(path)?, index)
        }
        (ino, ..) => (arg, ino?, index.unwrap_or(0)),
    };
    let request = ExplainChunk::At(ino, ChunkIndex(index));
    target.call(&request, Some(path)).map_err(|error| match error.downcast_ref() {
        Some(CallError::Status(Status::NoChunk, _)) => {
            anyhow!("{} has no chunk {index}; `dfs file show` lists its chunks", shown(path))
        }
        _ => error.context(format!("chunk {index} of {}", shown(path))),
    })
}

/// Splits `PATH:INDEX`.
fn split_index(arg: &Path) -> Option<(&Path, u64)> {
    let mut parts = arg.as_os_str().as_bytes().rsplitn(2, |byte| *byte == b':');
    let index = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    Some((Path::new(OsStr::from_bytes(parts.next()?)), index))
}

fn json(report: &ChunkExplained) -> serde_json::Value {
    let heat = &report.heat;
    let past = |(wall, change): &(dfs_proto::units::Timespec, String)| serde_json::json!({"unix_s": wall.sec, "what": change});
    serde_json::json!({
        "chunk": heat.chunk,
        "path": path_in_words(&heat.path),
        "inode": heat.ino,
        "index": heat.index,
        "replicas": heat.replicas,
        "utilisation_permille": report.utilisation,
        "goal": heat.goal,
        "max_replicas": report.max_replicas,
        "to_come": heat.to_come,
        "read_milli": heat.read_milli,
        "recent_milli": heat.recent_milli,
        "write_milli": heat.write_milli,
        "max_milli": report.max_milli,
        "min_milli": report.min_milli,
        "read_bytes_per_s": heat.read_bytes_per_s,
        "read_requests_per_s": heat.read_requests_per_s,
        "utilisation_unknown": report.utilisation_unknown,
        "lower_in_ms": report.lower_in_ms,
        "now": report.now,
        "layout": report.layout,
        "stripe": report.stripe,
        "past": report.past.iter().map(past).collect::<Vec<_>>(),
    })
}
