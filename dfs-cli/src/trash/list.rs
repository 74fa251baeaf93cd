//! `dfs trash list`: shows entries, with each deleted tree summarised in one row.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_manage::restore::plan::Item;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::Cause;

use super::entries::{Listing, Retention};
use crate::accounts::user_name;
use crate::connect::Target;
use crate::location::{Location, Resolver};
use crate::output::{Table, bytes, counted, date, or_dash, print_json, say, shown, span};

/// The most rows without `--all`. Above the master's limit of versions per name.
const ROWS_MAX: usize = 200;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A path on a dfs mount. It need not exist
    #[arg(default_value = ".")]
    path: PathBuf,
    /// Only entries deleted within this time, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = crate::values::age)]
    since: Option<Duration>,
    /// Show every entry, as --json does. By default, a deleted tree is one row, and only the newest 200 rows are shown
    #[arg(long)]
    all: bool,
}

/// An entry, with the entries below it that have no row.
struct Row<'a> {
    item: &'a Item,
    below: u64,
    size: u64,
}

pub(super) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let location = Resolver::new(target).entry(&args.path)?;
    let listing = Listing::fetch(&location, &location.path(), args.since)?;
    if target.json {
        let mut report = serde_json::json!(Retention::fetch(&location)?);
        report["entries"] = listing.items.iter().map(json).collect();
        return print_json(&report);
    }
    if listing.items.is_empty() {
        say!("{}", listing.explain_empty(&location)?);
        return Ok(());
    }
    let mut rows = if args.all {
        listing.items.iter().map(|item| Row { item, below: 0, size: size(item) }).collect()
    } else {
        summarise(&listing.items, &location.path())
    };
    let omitted = if args.all { 0 } else { rows.len().saturating_sub(ROWS_MAX) };
    rows.drain(..omitted);
    print(&location, &rows);
    if omitted > 0 {
        let rows = counted(omitted as u64, "older row is", "older rows are");
        say!("{rows} not shown; use --all, --since or a longer path.");
    }
    Ok(())
}

fn size(item: &Item) -> u64 {
    if item.entry.kind == FileKind::File { item.entry.size } else { 0 }
}

/// Folds the contents of deleted directories into their rows. The entries directly in `path` keep their own.
fn summarise<'a>(items: &'a [Item], path: &Path) -> Vec<Row<'a>> {
    let dirs = items.iter().filter(|item| item.entry.kind == FileKind::Dir);
    let dirs: HashMap<Ino, &Item> = dirs.map(|item| (item.entry.ino, item)).collect();
    let (mut totals, mut counted_inodes) = (HashMap::<Ino, (u64, u64)>::new(), HashSet::new());
    let mut rows = Vec::new();
    for item in items {
        let (below, size_below) = totals.remove(&item.entry.ino).unwrap_or_default();
        let parent = dirs.get(&item.entry.parent);
        if parent.is_some() {
            let own_size = if counted_inodes.insert(item.entry.ino) { size(item) } else { 0 };
            let total = totals.entry(item.entry.parent).or_default();
            *total = (total.0 + below + 1, total.1.saturating_add(size_below).saturating_add(own_size));
        }
        if parent.is_none_or(|parent| parent.path == path) {
            rows.push(Row { item, below, size: size_below.saturating_add(size(item)) });
        }
    }
    rows
}

fn print(location: &Location, rows: &[Row]) {
    let mut users = HashMap::new();
    let path = |Row { item: Item { path, entry }, below, .. }: &Row| {
        let mut name = shown(location.spell(path));
        if entry.kind == FileKind::Dir && !name.ends_with('/') {
            name.push('/');
        }
        if *below > 0 {
            name.push_str(&format!(" (and {} below)", counted(*below, "entry", "entries")));
        }
        name
    };
    let mut user = |uid| users.entry(uid).or_insert_with(|| user_name(uid)).clone();
    Table::of(rows)
        .plain("ID", |row| row.item.entry.id)
        .plain("TIME", |row| date(row.item.entry.deleted.sec))
        .plain("CAUSE", |row| match row.item.entry.cause {
            Cause::Deleted => "deleted",
            Cause::Replaced => "replaced",
            Cause::Truncated => "truncated",
            Cause::SnapshotRestore => "snapshot-restore",
        })
        .plain("BY", |row| user(row.item.entry.deleted_by))
        .plain("EXPIRES IN", |row| span(row.item.entry.expires_in_s.max(1).saturating_mul(1000)))
        .plain("SIZE", |row| bytes(row.size))
        .plain("CLIENT", |row| or_dash(row.item.entry.client.as_ref()))
        .plain("PATH", path)
        .print();
}

fn json(Item { path, entry }: &Item) -> serde_json::Value {
    let kind = match entry.kind {
        FileKind::File => "file",
        FileKind::Dir => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::BlockDev => "block-device",
        FileKind::CharDev => "character-device",
    };
    serde_json::json!({
        "id": entry.id,
        "path": path.to_string_lossy(),
        "type": kind,
        "inode": entry.ino.0,
        "mode": entry.mode,
        "uid": entry.uid,
        "gid": entry.gid,
        "size": entry.size,
        "modified": date(entry.mtime.sec),
        "deleted": date(entry.deleted.sec),
        "deleted_by": entry.deleted_by,
        "client": entry.client,
        "cause": entry.cause,
        "expires_in_s": entry.expires_in_s,
    })
}
