//! `dfs goal`: shows and sets the replica count, storage class and cold layout of a file, or of the files that are created
//! in a directory.

mod storage;

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Subcommand;
use dfs_manage::progress::Progress;
use dfs_proto::admin::{GOAL_MAX, Goal, GoalReport, GoalSet, SetStorage, ShowGoal};
use dfs_proto::status::Status;
use dfs_proto::words::path_in_words;

pub(crate) use self::storage::{cold_json, describe};
use crate::connect::{Connection, Target, status_of};
use crate::output::{Pairs, from_root, print_json, say, shown};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set the goal, storage class or cold layout of a file or directory. New entries inherit their directory's
    /// settings; use --recursive to change existing ones
    Set(Set),
    /// Show the effective goal of a file or directory, its source, and the storage settings
    Show {
        /// A path on a dfs mount
        path: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("some").args(["goal", "class", "cold", "cold_after", "cold_class"]).required(true).multiple(true))]
#[command(override_usage = "dfs goal set [OPTIONS] <PATH> [N|cluster]")]
pub(crate) struct Set {
    /// A path on a dfs mount
    path: PathBuf,
    /// Replicas per chunk, or `cluster` to use the cluster default. If omitted, the goal is kept
    #[arg(value_name = "N|cluster", value_parser = number)]
    goal: Option<Number>,
    /// Maximum replicas under load. If a goal is given without it, the limit is reset to the one in `dfs policy show`
    #[arg(long, value_name = "M", requires = "goal", value_parser = clap::value_parser!(u8).range(..=i64::from(GOAL_MAX)))]
    max: Option<u8>,
    #[command(flatten)]
    storage: dfs_manage::storage::Options,
    /// Apply to the whole tree. Directories moved during the run can be missed. After an interruption, repeat the
    /// command
    #[arg(long)]
    recursive: bool,
}

/// A goal from the command line. `None` is the cluster's default.
#[derive(Clone, Copy, Debug)]
struct Number(Option<u8>);

fn number(text: &str) -> Result<Number, String> {
    match (text.to_ascii_lowercase().as_str(), text.parse()) {
        ("cluster", _) => Ok(Number(None)),
        (_, Ok(number)) if number <= GOAL_MAX => Ok(Number(Some(number))),
        (_, Ok(_) | Err(_)) => Err(format!("a goal is a number from 1 to {GOAL_MAX}, or cluster")),
    }
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Set(args) => set(target, args),
        Command::Show { path } => show(target, path),
    }
}

/// The changes so far.
#[derive(Debug, Default, serde::Serialize)]
struct Changed {
    files: u64,
    directories: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

impl Changed {
    fn counts(&self) -> String {
        format!("{} files and {} directories", self.files, self.directories)
    }
}

fn set(target: &Target, args: &Set) -> anyhow::Result<()> {
    let path = &args.path;
    let ino = target.inode_of(path)?;
    let goal = args.goal.map(|number| Goal { goal: number.0, max: args.max });
    let request = SetStorage { ino, goal, changes: args.storage.changes()?, below: None };
    let conn = target.connection(Some(path))?;
    let first = send(&conn, &request, path)?;
    let mut changed = Changed { files: first.files, directories: first.dirs, note: first.note.clone() };
    let is_dir = std::fs::symlink_metadata(path)?.is_dir();
    if args.recursive && is_dir {
        walk(&conn, &request, path, &mut changed)?;
    }
    if target.json {
        return print_json(&changed);
    }
    say!("{} changed", changed.counts());
    if let Some(note) = &changed.note {
        say!("{note}");
    }
    if is_dir && !args.recursive && !request.changes.is_empty() && has_entries(path) {
        say!("This applies to new files. Add --recursive to change the existing ones too.");
    }
    Ok(())
}

fn has_entries(dir: &Path) -> bool {
    std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}

/// Applies a request to a tree. Each directory changes before it is listed, so entries that are created meanwhile inherit
/// the change.
fn walk(conn: &Connection, request: &SetStorage, path: &Path, changed: &mut Changed) -> anyhow::Result<()> {
    let progress = Progress::show("setting goals");
    let (root, mut dirs) = (request.ino, vec![request.ino]);
    while let Some(dir) = dirs.pop() {
        let mut below = Some(0);
        while let Some(cookie) = below {
            let request = SetStorage { ino: dir, below: Some(cookie), ..request.clone() };
            let part = match send(conn, &request, path) {
                Err(gone) if dir != root && status_of(&gone) == Some(Status::NotFound) => break,
                part => part.with_context(|| {
                    format!("{} were changed; repeat the command to continue", changed.counts())
                })?,
            };
            changed.files += part.files;
            changed.directories += part.dirs;
            below = part.next;
            dirs.extend(part.inner);
            progress.say(format!("{} changed", changed.counts()));
        }
    }
    Ok(())
}

fn send(conn: &Connection, request: &SetStorage, path: &Path) -> anyhow::Result<GoalSet> {
    let set = conn.call(request).with_context(|| shown(path))?;
    if let Some(why) = &set.refused {
        bail!("nothing was changed: {why}");
    }
    Ok(set)
}

fn show(target: &Target, path: &Path) -> anyhow::Result<()> {
    let ino = target.inode_of(path)?;
    let report = target.call(&ShowGoal { ino }, Some(path)).with_context(|| shown(path))?;
    if target.json {
        return print_json(&json(&report));
    }
    let GoalReport { own, goal, max, cluster_goal, policy_max, servers, hosts, .. } = &report;
    let of_goal = if own.goal.is_some() { "set on this path" } else { "cluster default" };
    let of_max = match own.max {
        Some(wanted) if wanted != *max => format!("{wanted} set on this path, policy limit {policy_max}"),
        Some(_) => "set on this path".to_owned(),
        None => "policy limit".to_owned(),
    };
    let mut page = Pairs::default();
    page.plain("path", from_root(&report.path));
    page.plain("goal", format!("{goal} ({of_goal})"));
    page.plain("max replicas", format!("{max} ({of_max})"));
    describe(&report.settings, &mut page);
    page.plain("cluster goal", cluster_goal);
    page.plain("writable", format!("{servers} servers on {hosts} hosts"));
    page.print();
    if report.dir {
        say!("New files and subdirectories inherit the values set on this directory.");
    }
    Ok(())
}

fn json(report: &GoalReport) -> serde_json::Value {
    serde_json::json!({
        "path": path_in_words(&report.path),
        "directory": report.dir,
        "goal": report.goal,
        "max_replicas": report.max,
        "own_goal": report.own.goal,
        "own_max": report.own.max,
        "cluster_goal": report.cluster_goal,
        "policy_max": report.policy_max,
        "servers": report.servers,
        "hosts": report.hosts,
        "class": report.settings.class,
        "cold": cold_json(&report.settings),
    })
}
