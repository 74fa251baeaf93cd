//! `dfs du`: shows the usage totals that the master keeps for every directory.

use std::cmp::Reverse;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use dfs_manage::progress::Progress;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{ShowUsage, Usage, UsageReport};
use dfs_proto::status::Status;
use dfs_proto::words::in_words;

use crate::connect::{Connection, Target, status_of};
use crate::location::Resolver;
use crate::output::{Table, bytes, print_json, shown, warn};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Files or directories on a dfs mount
    #[arg(value_name = "PATH", default_value = ".")]
    paths: Vec<PathBuf>,
    /// Also show subdirectories down to this depth, largest first
    #[arg(long, short, value_name = "N", default_value_t = 0)]
    depth: u32,
}

#[derive(Default)]
struct Report {
    rows: Vec<(PathBuf, Usage)>,
    errors: Vec<anyhow::Error>,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<ExitCode> {
    let (mut resolver, mut report) = (Resolver::new(target), Report::default());
    for path in &args.paths {
        if let Err(error) = report.add(&mut resolver, path, args.depth) {
            report.errors.push(error);
        }
    }
    if !report.rows.is_empty() {
        report.print(target.json)?;
    }
    for error in &report.errors {
        warn(&format!("dfs: {}", in_words(error.as_ref())));
    }
    Ok(if report.errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Report {
    fn add(&mut self, resolver: &mut Resolver, path: &Path, depth: u32) -> anyhow::Result<()> {
        let location = resolver.follow(path)?;
        let depth = if location.rest.is_empty() { depth } else { 0 };
        let top = fetch(&location.conn, location.inode()?, depth > 0).with_context(|| shown(path))?;
        self.rows.push((path.to_owned(), top.usage));
        let _progress = Progress::show("reading the totals");
        let mut pending = children(path, top, depth);
        while let Some((path, ino, usage, depth)) = pending.pop() {
            // A directory with one inode is empty.
            if depth > 0 && usage.inodes > 1 {
                match fetch(&location.conn, ino, true) {
                    Ok(report) => pending.extend(children(&path, report, depth)),
                    Err(error) => match status_of(&error) {
                        Some(Status::NotFound | Status::Stale) => continue,
                        Some(Status::Access) => self.errors.push(error.context(shown(&path))),
                        _ => return Err(error.context(shown(&path))),
                    },
                }
            }
            self.rows.push((path, usage));
        }
        Ok(())
    }

    fn print(&self, json: bool) -> anyhow::Result<()> {
        if json {
            let row = |(path, usage): &(PathBuf, Usage)| {
                let mut row = serde_json::json!(usage);
                row["path"] = path.to_string_lossy().into();
                row
            };
            return print_json(&serde_json::json!({ "paths": Vec::from_iter(self.rows.iter().map(row)) }));
        }
        let mut table = Table::new(&["USED", "LENGTH", "INODES", "TRASH", "PATH"]);
        for (path, usage) in &self.rows {
            let trash = if usage.trash_inodes == 0 { "-".to_owned() } else { bytes(usage.trash_bytes) };
            table.plain_row([
                bytes(usage.bytes),
                bytes(usage.length),
                usage.inodes.to_string(),
                trash,
                shown(path),
            ]);
        }
        table.print();
        Ok(())
    }
}

/// Returns an inode's usage, optionally with all its subdirectories.
fn fetch(conn: &Connection, ino: Ino, with_subdirectories: bool) -> anyhow::Result<UsageReport> {
    let mut report = conn.call_protect(&ShowUsage { ino, below: with_subdirectories.then_some(0) })?;
    while report.next.is_some() {
        let page = conn.call_protect(&ShowUsage { ino, below: report.next })?;
        report.subdirectories.extend(page.subdirectories);
        report.next = page.next;
    }
    Ok(report)
}

/// Returns the subdirectories with their remaining depth, in the order of a stack: the largest is last.
fn children(path: &Path, report: UsageReport, depth: u32) -> Vec<(PathBuf, Ino, Usage, u32)> {
    let mut dirs = report.subdirectories;
    dirs.sort_by_cached_key(|(name, _, usage)| (usage.bytes, Reverse(name.clone())));
    let depth = depth.saturating_sub(1);
    dirs.into_iter()
        .map(|(name, ino, usage)| (path.join(OsStr::from_bytes(&name)), ino, usage, depth))
        .collect()
}
