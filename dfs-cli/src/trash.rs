//! `dfs trash`: sets the retention, and lists, restores and purges deleted entries.

mod entries;
mod list;
mod restore;

use std::io::IsTerminal;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Subcommand;
use dfs_manage::progress::Progress;
use dfs_proto::protect::{PurgeTrash, SetTrash, TRASH_BATCH};

use self::entries::{Listing, Retention};
use crate::connect::Target;
use crate::location::{Location, Resolver};
use crate::output::{confirm, counted, json_or, say};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set how long later deletions in a directory and below it can be restored
    Set {
        /// A directory on a dfs mount
        path: PathBuf,
        /// A duration such as 7d, `off`, or `inherit` to use the parent directory's setting
        #[arg(long, value_name = "DURATION|off|inherit", value_parser = keep)]
        keep: Keep,
    },
    /// List deleted entries and earlier versions at or below a path. Users see their own, and root sees all
    List(list::Args),
    /// Restore a deleted file or tree, or an earlier version. Never overwrites
    ///
    /// A directory gets back one deletion, such as an `rm -rf`. Journals, locks and temporary files that programs removed
    /// in the course of their work are left out.
    Restore(restore::Args),
    /// Permanently delete the entries at or below a path
    Purge {
        /// A path on a dfs mount. It need not exist
        path: PathBuf,
        /// Do not ask for confirmation. The command asks only on a terminal
        #[arg(long)]
        yes: bool,
    },
}

/// A retention in seconds; `None` inherits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keep(Option<u64>);

fn keep(text: &str) -> anyhow::Result<Keep> {
    match text.to_ascii_lowercase().as_str() {
        "off" | "0" => Ok(Keep(Some(0))),
        "inherit" => Ok(Keep(None)),
        _ => {
            let keep = crate::values::age(text)?;
            ensure!(keep.subsec_nanos() == 0, "use whole seconds, such as 90s or 7d");
            Ok(Keep(Some(keep.as_secs())))
        }
    }
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Set { path, keep } => set(target, &Resolver::new(target).follow(path)?, *keep),
        Command::List(args) => list::run(target, args),
        Command::Restore(args) => restore::run(target, args),
        Command::Purge { path, yes } => purge(target, &Resolver::new(target).entry(path)?, *yes),
    }
}

fn set(target: &Target, dir: &Location, keep: Keep) -> anyhow::Result<()> {
    let set = dir.conn.call_protect(&SetTrash { dir: dir.directory()?, keep_s: keep.0 });
    set.with_context(|| format!("cannot set the retention of {}", dir.name()))?;
    let retention = Retention::fetch(dir)?;
    json_or(target.json, &retention, || say!("{}", retention.describe(dir)))
}

fn purge(target: &Target, location: &Location, yes: bool) -> anyhow::Result<()> {
    let (items, path) = (Listing::fetch(location, &location.path(), None)?.items, location.name());
    let count = counted(items.len() as u64, "entry", "entries");
    if !items.is_empty() && !yes && std::io::stdin().is_terminal() && std::io::stdout().is_terminal() {
        say!("This permanently deletes {count} at or below {path} from the trash.");
        confirm("the number of entries", &items.len().to_string())?;
    }
    let progress = Progress::of("purging", items.len() as u64);
    for (index, batch) in items.chunks(TRASH_BATCH).enumerate() {
        progress.at((index * TRASH_BATCH) as u64);
        let purged =
            location.conn.call_protect(&PurgeTrash { ids: batch.iter().map(|item| item.entry.id).collect() });
        purged.with_context(|| format!("cannot purge the trash of {path}"))?;
    }
    drop(progress);
    let value = serde_json::json!({ "purged": items.len() });
    json_or(target.json, &value, || say!("Purged {count} at or below {path}."))
}
