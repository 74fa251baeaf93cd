//! `dfs du`: shows the usage totals that the master keeps for every directory, and how much of them is old.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow};
use dfs_manage::progress::Progress;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{ShowUsage, USAGE_XATTR, Usage, UsageReport};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;

use crate::clock;
use crate::connect::{Connection, Target, status_of};
use crate::location::{Location, Resolver};
use crate::output::{Table, bytes, complain, counted, print_json, shown};
use crate::snapshot::space;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Files or directories on a dfs mount
    #[arg(value_name = "PATH", default_value = ".")]
    paths: Vec<PathBuf>,
    /// Also show subdirectories down to this depth, largest first [default: 0, or any with --top]
    #[arg(long, short, value_name = "N")]
    depth: Option<u32>,
    /// Also show the N largest directories below each path
    #[arg(long, value_name = "N")]
    top: Option<usize>,
    /// Also show the data that has not changed for this long (by ctime), such as 180d, and sort by it. This walks the tree
    #[arg(long, value_name = "DURATION", value_parser = crate::values::age)]
    older: Option<Duration>,
}

struct Row {
    path: PathBuf,
    ino: Ino,
    usage: Usage,
    /// Set with `--older`.
    unchanged: Option<Usage>,
    /// The data that only snapshots hold, if known.
    held: Option<u64>,
    /// The levels of subdirectories to show below it.
    depth: u32,
}

#[derive(Default)]
struct Report {
    changed_before: Option<Timespec>,
    rows: Vec<Row>,
    errors: Vec<anyhow::Error>,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<ExitCode> {
    let mut report = Report { changed_before: args.older.map(clock::ago), ..Report::default() };
    let mut resolver = Resolver::new(target);
    for path in &args.paths {
        if let Err(error) = resolver.follow(path).and_then(|location| report.add(&location, args)) {
            report.errors.push(error);
        }
    }
    if !report.rows.is_empty() {
        report.print(target.json)?;
    }
    report.errors.iter().for_each(complain);
    Ok(if report.errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl Report {
    fn add(&mut self, location: &Location, args: &Args) -> anyhow::Result<()> {
        let (conn, path, ino) = (&*location.conn, &location.given, location.inode()?);
        send_queued_changes(location);
        let _progress = Progress::show("reading the totals");
        let depth = args.depth.unwrap_or(if args.top.is_some() { u32::MAX } else { 0 });
        let usage = fetch(conn, ino, None).with_context(|| shown(path))?.usage;
        let mut row = Row { path: path.clone(), ino, usage, unchanged: None, held: None, depth };
        let unreadable = self.walk(conn, &mut row).with_context(|| shown(path))?;
        if unreadable > 0 {
            let dirs = counted(unreadable, "directory", "directories");
            self.errors.push(anyhow!("{}: the unchanged data omits {dirs}: permission denied", shown(path)));
        }
        // No directory is larger than its parent, so --top lists only those that it shows. Without it, a directory's
        // subdirectories come before its siblings, because their level is higher.
        let mut queue = BTreeMap::from([((0, 0, Reverse(path.clone())), row)]);
        let (mut left, first) = (args.top.unwrap_or(usize::MAX), self.rows.len());
        while let Some((_, row)) = queue.pop_last() {
            let children = if left > 0 { self.children(conn, &row) } else { Ok(Vec::new()) };
            for child in children.with_context(|| shown(&row.path))? {
                let level = if args.top.is_some() { 0 } else { depth - child.depth };
                let size = child.unchanged.unwrap_or(child.usage).bytes;
                queue.insert((level, size, Reverse(child.path.clone())), child);
            }
            self.rows.push(row);
            let Some(fewer) = left.checked_sub(1) else { break };
            left = fewer;
        }
        let rows = &mut self.rows[first..];
        let held = space::count(conn, &Vec::from_iter(rows.iter().map(|row| row.ino)));
        rows.iter_mut().zip(held).for_each(|(row, held)| row.held = held);
        Ok(())
    }

    /// Returns the subdirectories that are within the row's depth.
    fn children(&mut self, conn: &Connection, row: &Row) -> anyhow::Result<Vec<Row>> {
        // A directory with one inode is empty.
        let (mut rows, mut next) = (Vec::new(), (row.depth > 0 && row.usage.inodes > 1).then_some(0));
        while next.is_some() {
            let page = match fetch(conn, row.ino, next) {
                Err(error) if is_gone(&error) => break,
                Err(error) if is_denied(&error) => {
                    self.errors.push(error.context(shown(&row.path)));
                    break;
                }
                page => page?,
            };
            for (name, ino, usage) in page.subdirectories {
                let path = row.path.join(OsStr::from_bytes(&name));
                let mut child = Row { path, ino, usage, unchanged: None, held: None, depth: row.depth - 1 };
                match self.walk(conn, &mut child) {
                    // The walk of the whole path has reported it.
                    Err(error) if is_denied(&error) => child.unchanged = Some(Usage::default()),
                    Err(error) if is_gone(&error) => continue,
                    result => _ = result?,
                }
                rows.push(child);
            }
            next = page.next;
        }
        Ok(rows)
    }

    /// Sums the row's inodes that are older than `--older`, if given. Returns how many directories below it the caller may not list.
    fn walk(&self, conn: &Connection, row: &mut Row) -> anyhow::Result<u64> {
        let Some(before) = self.changed_before else { return Ok(0) };
        let (mut sum, mut linked, mut unreadable) = (Usage::default(), BTreeSet::new(), 0);
        let mut pending = vec![(row.ino, None)];
        while let Some((ino, below)) = pending.pop() {
            let request = ShowUsage { ino, below, may_lag: true, changed_before: Some(before) };
            let page = match conn.call_protect(&request) {
                Err(error) if below.is_some() && is_gone(&error) => continue,
                Err(error) if below.is_some() && is_denied(&error) => {
                    unreadable += 1;
                    continue;
                }
                report => report?.unchanged.context("the master's reply lacks the usage by age")?,
            };
            sum.add_live(page.usage);
            for (_, usage) in page.linked.iter().filter(|(ino, _)| linked.insert(*ino)) {
                sum.add_live(*usage);
            }
            unreadable += page.unreadable;
            pending.extend(page.rest.into_iter().map(|(dir, cookie)| (dir, Some(cookie))));
        }
        row.unchanged = Some(sum);
        Ok(unreadable)
    }

    fn print(&self, json: bool) -> anyhow::Result<()> {
        if json {
            let paths = Vec::from_iter(self.rows.iter().map(Row::json));
            return print_json(&serde_json::json!({ "paths": paths }));
        }
        let mut table = match self.changed_before {
            Some(_) => Table::new(&["UNCHANGED", "UNCHANGED INODES", "USED", "INODES", "PATH"]),
            None => Table::new(&["USED", "LENGTH", "INODES", "TRASH", "SNAPSHOTS", "PATH"]),
        };
        for Row { path, usage, unchanged, held, .. } in &self.rows {
            let (used, inodes, path) = (bytes(usage.bytes), usage.inodes.to_string(), shown(path));
            let trash = if usage.trash_inodes == 0 { "-".to_owned() } else { bytes(usage.trash_bytes) };
            let held = if *held == Some(0) { "-".to_owned() } else { space::cell(*held) };
            match unchanged {
                Some(old) => table.plain_row([bytes(old.bytes), old.inodes.to_string(), used, inodes, path]),
                None => table.plain_row([used, bytes(usage.length), inodes, trash, held, path]),
            }
        }
        table.print();
        Ok(())
    }
}

impl Row {
    fn json(&self) -> serde_json::Value {
        let mut row = serde_json::json!(self.usage);
        row["path"] = self.path.to_string_lossy().into();
        row["snapshot_bytes"] = self.held.into();
        if let Some(Usage { inodes, length, bytes, .. }) = self.unchanged {
            row["unchanged"] = serde_json::json!({ "inodes": inodes, "length": length, "bytes": bytes });
        }
        row
    }
}

/// Makes the path's mount send its queued changes, which it does before it reads the usage attribute.
///
/// The kernel demands read permission for that. Without it on the path or the mount point, the totals only lag.
fn send_queued_changes(location: &Location) {
    let read = |path: &Path| rustix::fs::getxattr(path, USAGE_XATTR, &mut [0_u8; 256][..]);
    _ = read(&location.path()).or_else(|_| read(&location.top));
}

/// Returns an inode's usage, and with a cookie a page of its subdirectories.
fn fetch(conn: &Connection, ino: Ino, below: Option<u64>) -> anyhow::Result<UsageReport> {
    conn.call_protect(&ShowUsage { ino, below, may_lag: true, changed_before: None })
}

fn is_gone(error: &anyhow::Error) -> bool {
    matches!(status_of(error), Some(Status::NotFound | Status::Stale))
}

fn is_denied(error: &anyhow::Error) -> bool {
    status_of(error) == Some(Status::Access)
}
