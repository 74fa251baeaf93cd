//! `dfs snapshot`: creates, lists, schedules and deletes snapshots.

mod diff;
mod limit;
mod remove;
mod restore;
pub(crate) mod space;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use clap::Subcommand;
use dfs_manage::diff::Diff;
use dfs_manage::progress::Progress;
use dfs_manage::retry::new_token;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{
    CopyingDisks, CreateSnapshot, DeleteSnapshot, ListSnapshots, Pairing, SNAPSHOTS_DIR, Schedule,
    SetSchedule, SnapshotCreated, SnapshotKind, SnapshotList, SnapshotReport,
};
use dfs_proto::words::{in_words, path_in_words, printable_bytes, shell_word};

use crate::connect::{Connection, Target};
use crate::location::{Location, Resolver};
use crate::output::{Table, bytes, counted, date, from_root, print_json, say, shown, warn};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Take an atomic snapshot. It appears read-only at DIR/.snapshots/NAME
    Create(Named),
    /// Remove snapshots, and free the data that only they use
    #[command(visible_alias = "delete")]
    Remove(remove::Args),
    /// List a directory's snapshots, oldest first, with the data that removing each would free
    List {
        /// A directory on a dfs mount
        #[arg(default_value = ".")]
        dir: PathBuf,
        /// Include the snapshots of the directories below
        #[arg(long)]
        recursive: bool,
    },
    /// List the entries that were added, removed, modified or renamed between two snapshots
    Diff(diff::Args),
    /// Show or change a directory's schedule. An omitted count keeps its value
    Schedule(ScheduleArgs),
    /// Show or set how many snapshots each user other than root may have, and show what their snapshots hold
    Limit {
        /// The new limit. 0 forbids users to take snapshots; existing ones stay
        #[arg(value_name = "COUNT")]
        per_user: Option<u32>,
    },
    /// Return a directory, or one path in it, to its state in a snapshot. Newer contents go to the trash
    Restore {
        #[command(flatten)]
        snapshot: Named,
        /// The file or directory to restore, relative to DIR or absolute (default: all of DIR)
        path: Option<PathBuf>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Named {
    /// A directory on a dfs mount
    dir: PathBuf,
    /// The snapshot's name
    name: OsString,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ScheduleArgs {
    /// A directory on a dfs mount
    dir: PathBuf,
    /// Take a snapshot every hour, and keep the last N
    #[arg(long, value_name = "N")]
    hourly: Option<u16>,
    /// Take a snapshot every day at 00:00 UTC, and keep the last N
    #[arg(long, value_name = "N")]
    daily: Option<u16>,
    /// Take a snapshot every Monday at 00:00 UTC, and keep the last N
    #[arg(long, value_name = "N")]
    weekly: Option<u16>,
    /// Take a snapshot on the first of every month at 00:00 UTC, and keep the last N
    #[arg(long, value_name = "N")]
    monthly: Option<u16>,
    /// Remove the schedule. Its snapshots stay
    #[arg(long, conflicts_with_all = ["hourly", "daily", "weekly", "monthly"])]
    off: bool,
    /// With --off, also remove the schedules of the directories below that have snapshots
    #[arg(long, requires = "off", conflicts_with_all = ["hourly", "daily", "weekly", "monthly"])]
    recursive: bool,
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    let at = |dir| Resolver::new(target).follow(dir);
    match command {
        Command::Create(Named { dir, name }) => create(target, &at(dir)?, name),
        Command::Remove(args) => remove::run(target, &at(&args.dir)?, args),
        Command::List { dir, recursive } => list(target, &at(dir)?, *recursive),
        Command::Diff(args) => diff::run(target, &at(&args.dir)?, args),
        Command::Schedule(args) => schedule(target, &at(&args.dir)?, args),
        Command::Limit { per_user } => limit::run(target, *per_user),
        Command::Restore { snapshot: Named { dir, name }, path } => {
            restore::run(target, &at(dir)?, name, path.as_deref())
        }
    }
}

/// Takes a snapshot, which is temporary if it has no name, and warns of clients that did not flush.
pub(crate) fn take(conn: &Connection, root: Ino, name: Option<Name>) -> anyhow::Result<SnapshotCreated> {
    let progress = Progress::show("waiting for writers to flush");
    let created = conn.call_protect(&CreateSnapshot { root, name, token: new_token()? })?;
    drop(progress);
    if !created.unresponsive.is_empty() {
        let clients = created.unresponsive.join(", ");
        warn(&format!("dfs: buffered writes of these unresponsive clients may be missing: {clients}"));
    }
    Ok(created)
}

/// Runs `work` on a temporary snapshot, which shows the live tree at one point in time.
pub(crate) fn with_temporary<T>(
    conn: &Connection,
    root: Ino,
    work: impl FnOnce(&SnapshotReport) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let temporary = take(conn, root, None)?.snapshot;
    let result = work(&temporary);
    if let Err(error) = conn.call_protect(&DeleteSnapshot { id: temporary.id }) {
        warn(&format!("dfs: the temporary snapshot stays until it expires: {}", in_words(error.as_ref())));
    }
    result
}

/// Compares two snapshots of `dir`, or without `new`, one with the live tree. Stops soon after `limit` entries.
pub(crate) fn compare(
    conn: &Connection,
    dir: Ino,
    (old, new): (u64, Option<u64>),
    pairing: Pairing,
    limit: usize,
) -> anyhow::Result<Diff> {
    let fetch = |new| Diff::fetch(|request| conn.call_protect(request), dir, [old, new], pairing, limit);
    new.map_or_else(|| with_temporary(conn, dir, |live| fetch(live.id)), fetch)
}

/// Returns where a snapshot of `dir` appears.
fn path_of(dir: &Path, name: &OsStr) -> PathBuf {
    dir.join(OsStr::from_bytes(SNAPSHOTS_DIR)).join(name)
}

fn create(target: &Target, dir: &Location, name: &OsStr) -> anyhow::Result<()> {
    let SnapshotCreated { snapshot, unresponsive, is_hidden } =
        take(&dir.conn, dir.directory()?, Some(name.as_bytes().into()))
            .with_context(|| format!("cannot create snapshot {} of {}", shown(name), dir.name()))?;
    if is_hidden {
        warn(&format!("dfs: an entry named .snapshots hides the snapshots of {}; rename it", dir.name()));
    }
    if target.json {
        let value = serde_json::json!({ "snapshot": json(&snapshot), "unresponsive": unresponsive, "hidden": is_hidden });
        return print_json(&value);
    }
    let inodes = counted(snapshot.inodes, "inode", "inodes");
    say!("Created {} ({inodes}, {}).", shown(path_of(&dir.given, name)), bytes(snapshot.bytes));
    Ok(())
}

/// Returns the snapshots whose id is at least `from`.
fn fetch(dir: &Location, recursive: bool, from: u64) -> anyhow::Result<SnapshotList> {
    let list = list_all(&dir.conn, ListSnapshots { dir: dir.directory()?, recursive, from });
    list.with_context(|| format!("cannot list the snapshots of {}", dir.name()))
}

/// Returns all pages of a listing.
pub(crate) fn list_all(conn: &Connection, request: ListSnapshots) -> anyhow::Result<SnapshotList> {
    let mut list = conn.call_protect(&request)?;
    while let Some(from) = list.next {
        let more = conn.call_protect(&ListSnapshots { from, ..request })?;
        list.snapshots.extend(more.snapshots);
        list.next = more.next;
    }
    Ok(list)
}

fn find(dir: &Location, name: &OsStr) -> anyhow::Result<SnapshotReport> {
    let found = fetch(dir, false, 0)?.snapshots.into_iter().find(|one| *one.name == *name.as_bytes());
    found.ok_or_else(|| not_found(dir, name))
}

fn not_found(dir: &Location, name: &OsStr) -> anyhow::Error {
    let (name, word) = (shown(name), shell_word(&dir.given));
    anyhow!("{} has no snapshot named {name}; see `dfs snapshot list {word}`", dir.name())
}

fn list(target: &Target, dir: &Location, recursive: bool) -> anyhow::Result<()> {
    let top = dir.directory()?;
    space::count(&dir.conn, &[]);
    let SnapshotList { schedule, snapshots, .. } = fetch(dir, recursive, 0)?;
    if target.json {
        let with_used = |one: &SnapshotReport| {
            let mut row = json(one);
            row["used_bytes"] = one.used_bytes.into();
            row
        };
        let snapshots = Vec::from_iter(snapshots.iter().map(with_used));
        return print_json(&serde_json::json!({ "schedule": schedule, "snapshots": snapshots }));
    }
    if snapshots.is_empty() {
        let word = shell_word(&dir.given);
        say!("{} has no snapshots. Take one with `dfs snapshot create {word} NAME`.", dir.name());
        if !recursive && !fetch(dir, true, 0)?.snapshots.is_empty() {
            say!("Directories below it have some; see `dfs snapshot list {word} --recursive`.");
        }
        let above = dir.dir.ancestors().skip(1).take_while(|above| above.starts_with(&dir.top));
        for above in above.filter(|above| above.join(OsStr::from_bytes(SNAPSHOTS_DIR)).is_dir()) {
            say!("A directory above it has some; see `dfs snapshot list {}`.", shell_word(above));
        }
    } else {
        Table::of(&snapshots)
            .plain("NAME", |one| printable_bytes(&one.name))
            .plain("KIND", |one| kind(one.kind))
            .plain("CREATED", |one| date(one.created.sec))
            .plain("INODES", |one| one.inodes)
            .plain("SIZE", |one| bytes(one.bytes))
            .plain("USED", |one| space::cell(one.used_bytes))
            .plain("DIRECTORY", |one| from_root(&one.path))
            .print();
        say!(
            "USED is the file data that removing only that snapshot frees, without replicas. Disks with reflinks free less."
        );
    }
    if snapshots.iter().any(|one| one.keeps_directory && one.ino.live() == top) {
        say!("{} is empty, but cannot be removed while it has snapshots.", dir.name());
    }
    if schedule != Schedule::default() {
        say!("{}", describe(dir, schedule));
    }
    Ok(())
}

fn schedule(target: &Target, dir: &Location, args: &ScheduleArgs) -> anyhow::Result<()> {
    let old = if args.off { SnapshotList::default() } else { fetch(dir, false, u64::MAX)? };
    let schedule = Schedule {
        hourly: args.hourly.unwrap_or(old.schedule.hourly),
        daily: args.daily.unwrap_or(old.schedule.daily),
        weekly: args.weekly.unwrap_or(old.schedule.weekly),
        monthly: args.monthly.unwrap_or(old.schedule.monthly),
    };
    let name = dir.name();
    let set = |ino, name: &str| {
        let result = dir.conn.call_protect(&SetSchedule { dir: ino, schedule });
        result.with_context(|| format!("cannot change the schedule of {name}"))
    };
    if args.off || args.hourly.or(args.daily).or(args.weekly).or(args.monthly).is_some() {
        set(dir.directory()?, &name)?;
        // A master of 0.5.0 ignores the field.
        let has_monthly = schedule.monthly == 0 || fetch(dir, false, u64::MAX)?.schedule.monthly > 0;
        ensure!(has_monthly, "the schedule of {name} keeps no monthly snapshots; upgrade the masters first");
    }
    if args.recursive {
        let mut ended = BTreeSet::from([dir.directory()?]);
        for one in fetch(dir, true, 0)?.snapshots.iter().filter(|one| ended.insert(one.ino.live())) {
            set(one.ino.live(), &from_root(&one.path))?;
        }
        if !target.json {
            say!("Removed the schedules of {name} and of the directories below it that have snapshots.");
            return Ok(());
        }
    }
    let copying = old.copying.filter(|_| schedule != Schedule::default());
    if target.json {
        let cost = copying.map(describe_cost);
        return print_json(
            &serde_json::json!({ "schedule": schedule, "without_reflinks": copying, "warning": cost }),
        );
    }
    say!("{}", describe(dir, schedule));
    copying.into_iter().for_each(|copying| say!("{}", describe_cost(copying)));
    Ok(())
}

fn describe_cost(CopyingDisks { disks, all_disks, chunk_bytes }: CopyingDisks) -> String {
    format!(
        "Disks without reflinks: {disks} of {all_disks}. On those, a small change after a snapshot copies its whole chunk, so one \
         appended line can take {} per snapshot and replica. XFS and btrfs store only the changed blocks.",
        bytes(chunk_bytes)
    )
}

fn describe(dir: &Location, Schedule { hourly, daily, weekly, monthly }: Schedule) -> String {
    let periods = [(hourly, "hourly"), (daily, "daily"), (weekly, "weekly"), (monthly, "monthly")];
    let counts = periods.iter().filter(|(count, _)| *count > 0);
    let kept = Vec::from_iter(counts.map(|(count, period)| format!("{count} {period}")));
    let (name, word) = (dir.name(), shell_word(&dir.given));
    if kept.is_empty() {
        return format!("{name} has no schedule. Set one with `dfs snapshot schedule {word} --daily 7`.");
    }
    format!("The schedule of {name} keeps {}.", kept.join(", "))
}

fn json(snapshot: &SnapshotReport) -> serde_json::Value {
    serde_json::json!({
        "id": snapshot.id,
        "name": String::from_utf8_lossy(&snapshot.name),
        "kind": snapshot.kind,
        "created": date(snapshot.created.sec),
        "directory": path_in_words(&snapshot.path),
        "inodes": snapshot.inodes,
        "bytes": snapshot.bytes,
    })
}

fn kind(kind: SnapshotKind) -> &'static str {
    match kind {
        SnapshotKind::Manual => "manual",
        SnapshotKind::Hourly => "hourly",
        SnapshotKind::Daily => "daily",
        SnapshotKind::Weekly => "weekly",
        SnapshotKind::Monthly => "monthly",
        SnapshotKind::Temporary => "temporary",
    }
}
