//! `dfs snapshot remove`: removes snapshots, or says what their removal would free.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::Context;
use dfs_manage::progress::Progress;
use dfs_proto::protect::{CountSnapshots, DeleteSnapshot, Freed, Schedule, SnapshotList, SnapshotReport};
use dfs_proto::words::{printable_bytes, shell_word};

use super::{fetch, json, not_found, path_of};
use crate::connect::Target;
use crate::location::Location;
use crate::output::{bytes, complain, counted, from_root, print_json, say, shown, warn};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A directory on a dfs mount
    pub(super) dir: PathBuf,
    /// The snapshots' names
    #[arg(value_name = "NAME", required_unless_present = "all")]
    names: Vec<OsString>,
    /// Remove all snapshots of the directory
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Do the same in the directories below
    #[arg(long)]
    recursive: bool,
    /// Remove nothing, and show how much data removing them together would free
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(target: &Target, dir: &Location, args: &Args) -> anyhow::Result<()> {
    let SnapshotList { mut snapshots, schedule, .. } = fetch(dir, args.recursive, 0)?;
    let is_named = |one: &SnapshotReport, name: &OsString| *one.name == *name.as_bytes();
    if let Some(name) = args.names.iter().find(|name| !snapshots.iter().any(|one| is_named(one, name))) {
        return Err(not_found(dir, name));
    }
    snapshots.retain(|one| args.all || args.names.iter().any(|name| is_named(one, name)));
    let top = dir.directory()?;
    let label = |one: &SnapshotReport| {
        if one.ino.live() == top {
            shown(path_of(&dir.given, std::ffi::OsStr::from_bytes(&one.name)))
        } else {
            format!("snapshot {} of {}", printable_bytes(&one.name), from_root(&one.path))
        }
    };
    if snapshots.is_empty() && !target.json {
        say!("{} has no snapshots.", dir.name());
        return Ok(());
    }
    if args.dry_run {
        return dry_run(target, dir, &snapshots, label);
    }
    let (mut removed, mut errors) = (Vec::new(), Vec::new());
    for one in &snapshots {
        let result = dir.conn.call_protect(&DeleteSnapshot { id: one.id });
        match result.with_context(|| format!("cannot delete {}", label(one))) {
            Ok(_) if target.json => removed.push(json(one)),
            Ok(_) => say!("Deleted {}.", label(one)),
            // Without a master, each further attempt would wait for its timeout.
            Err(error) if !is_refusal(&error) => {
                errors.push(error);
                break;
            }
            Err(error) => errors.push(error),
        }
    }
    if target.json && (errors.is_empty() || !removed.is_empty()) {
        print_json(&serde_json::json!({ "snapshot": removed.first(), "snapshots": removed }))?;
    }
    if args.all && errors.is_empty() && schedule != Schedule::default() {
        let (word, below) = (shell_word(&dir.given), if args.recursive { " --recursive" } else { "" });
        warn(&format!(
            "dfs: the schedule takes new snapshots; end it with `dfs snapshot schedule {word} --off{below}`"
        ));
    }
    let last = errors.pop();
    errors.iter().for_each(complain);
    last.map_or(Ok(()), Err)
}

fn is_refusal(error: &anyhow::Error) -> bool {
    crate::connect::status_of(error) == Some(dfs_proto::status::Status::NotPermitted)
}

fn dry_run(
    target: &Target,
    dir: &Location,
    snapshots: &[SnapshotReport],
    label: impl Fn(&SnapshotReport) -> String,
) -> anyhow::Result<()> {
    let progress = Progress::show("counting the data in snapshots");
    let request = CountSnapshots { inos: Vec::new(), removed: snapshots.iter().map(|one| one.id).collect() };
    let space = dir.conn.call_protect(&request);
    drop(progress);
    let Freed { bytes: freed, trash_bytes } =
        space.with_context(|| format!("cannot do a dry run of the removal in {}", dir.name()))?.freed;
    if target.json {
        let snapshots = Vec::from_iter(snapshots.iter().map(json));
        return print_json(
            &serde_json::json!({ "snapshots": snapshots, "freed_bytes": freed, "trash_bytes": trash_bytes }),
        );
    }
    snapshots.iter().for_each(|one| say!("Would delete {}.", label(one)));
    let count = counted(snapshots.len() as u64, "snapshot", "snapshots");
    let freed = bytes(freed);
    say!(
        "Removing {count} would free {freed} of file data, without replicas. Disks with reflinks free less."
    );
    if trash_bytes > 0 {
        say!("Another {} is freed once it has left the trash.", bytes(trash_bytes));
    }
    Ok(())
}
