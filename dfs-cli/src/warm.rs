//! `dfs warm`: fills, checks or empties a mount's disk cache. It opens each file itself, so the caller's rights apply.

mod files;

use std::fs::File;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{bail, ensure};
use dfs_daemon::mount_cache::{self, Action, CacheStatus, OPEN_FLAGS, RANGE_MAX};
use dfs_manage::progress::Progress;
use parking_lot::Mutex;
use serde::Serialize;

use self::files::{Listed, Reported};
use crate::clock::Deadline;
use crate::output::{bytes, counted, json_or, say};
use crate::{cache, values};

const FETCH_PASSES: usize = 3;
/// Keeps the deadline far from overflow.
const WAIT_MAX: Duration = Duration::from_hours(365 * 24);
const WAIT_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Files and directories on one mount
    #[arg(required_unless_present = "from_list")]
    paths: Vec<PathBuf>,
    /// Also take the paths in this file, separated by newlines or NUL bytes; - is standard input
    #[arg(long, value_name = "FILE")]
    from_list: Option<PathBuf>,
    /// Only report how much is cached
    #[arg(long, conflicts_with = "evict")]
    check: bool,
    /// Remove the files' data from the cache
    #[arg(long)]
    evict: bool,
    /// How long to wait for recently written files to become cacheable, such as 2m
    #[arg(long, value_name = "TIME", default_value = "0", value_parser = values::duration, conflicts_with_all = ["check", "evict"])]
    wait: Duration,
    /// The files, or parts of a large file, to work on at once
    #[arg(long, short, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
}

/// The result of a pass over the files. Holes do not count.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Totals {
    files: u64,
    /// In the cache before the command.
    cached_bytes: u64,
    fetched_bytes: u64,
    /// Bytes that could be cached, but are not in the cache after the command.
    missing_bytes: u64,
    uncacheable_bytes: u64,
    /// The paths that could not be listed, opened or read.
    failures: u64,
    /// The paths that lead to no data on dfs.
    skipped: u64,
}

pub(crate) fn run(args: &Args, json: bool) -> anyhow::Result<()> {
    let roots = files::roots(&args.paths, args.from_list.as_deref())?;
    let mount = files::mount(&roots)?;
    let action = match (args.check, args.evict) {
        (true, _) => Action::Check,
        (_, true) => Action::Evict,
        _ => Action::Fetch,
    };
    let deadline = Deadline::after(args.wait.min(WAIT_MAX));
    let (listed, mut totals, failures, skipped) = loop {
        // The writers that are awaited can add data, and add or rename files.
        let (failures, skipped) = (Reported::default(), Reported::default());
        let listed = files::list(mount, &roots, &failures, &skipped)?;
        // This also keeps the files' cached parts from being evicted for their other parts.
        let totals = pass(&listed, Action::Check, args.jobs, &failures);
        if totals.uncacheable_bytes == 0 || deadline.passed() {
            break (listed, totals, failures, skipped);
        }
        std::thread::sleep(WAIT_PAUSE);
    };
    let status = cache::status(mount)?;
    if let Some(problem) = status.problem.as_ref().filter(|_| status.capacity_bytes == 0) {
        bail!("the cache in {} is not usable: {problem}", status.directory);
    }
    match action {
        Action::Check => {}
        Action::Evict => totals = pass(&listed, action, args.jobs, &failures),
        Action::Fetch => totals = fetch(args, (&listed, &failures), &status, totals)?,
    }
    (totals.failures, totals.skipped) = (failures.print(), skipped.print());
    json_or(json, &totals, || print(&totals, action))?;
    check(&totals, action, cache::status(mount)?.problem)
}

/// Fetches what a check, whose result is `before`, has found missing.
fn fetch(
    args: &Args,
    (listed, failures): (&[Listed], &Reported),
    status: &CacheStatus,
    before: Totals,
) -> anyhow::Result<Totals> {
    let mut now = before;
    let mut needed = now.cached_bytes + now.missing_bytes;
    if needed > status.capacity_bytes {
        needed = needed.min(listed.iter().map(Listed::allocated).sum());
    }
    let remedy =
        if status.capacity_bytes < status.limit_bytes { "free space on its disk" } else { "raise cachesize" };
    ensure!(
        needed <= status.capacity_bytes,
        "{} do not fit into a cache of {}, so nothing was fetched; {remedy}, or name fewer files",
        bytes(needed),
        bytes(status.capacity_bytes)
    );
    // Data is evicted in segments, so making room can take some of the files' own data.
    for _ in 0..FETCH_PASSES {
        if now.missing_bytes > 0 {
            pass(listed, Action::Fetch, args.jobs, failures);
            now = pass(listed, Action::Check, args.jobs, failures);
        }
    }
    let cached_bytes = before.cached_bytes.min(now.cached_bytes);
    Ok(Totals { cached_bytes, fetched_bytes: now.cached_bytes - cached_bytes, ..now })
}

/// Applies an action to all files.
fn pass(listed: &[Listed], action: Action, jobs: u16, failures: &Reported) -> Totals {
    let verb = match action {
        Action::Fetch => "fetching",
        Action::Check => "checking",
        Action::Evict => "evicting",
    };
    let (progress, done) =
        (Progress::of_bytes(verb, listed.iter().map(|file| file.size).sum()), AtomicU64::new(0));
    let parts = listed
        .iter()
        .flat_map(|file| (0..file.size.div_ceil(RANGE_MAX)).map(move |part| (file, part * RANGE_MAX)));
    let (parts, sums) = (Mutex::new(parts), Mutex::new([0; 4]));
    let work = || {
        for (file, start) in std::iter::from_fn(|| parts.lock().next()) {
            let end = file.size.min(start + RANGE_MAX);
            match open(file).and_then(|opened| mount_cache::warm(&opened, action, start..end)) {
                Ok(words) => sums.lock().iter_mut().zip(words).for_each(|(sum, word)| *sum += word),
                Err(error) => failures.add(&file.path, &error),
            }
            progress.at(done.fetch_add(end - start, Ordering::Relaxed) + end - start);
        }
    };
    std::thread::scope(|scope| (0..jobs).for_each(|_| _ = scope.spawn(work)));
    let [cached_bytes, fetched_bytes, missing_bytes, uncacheable_bytes] = sums.into_inner();
    let files = listed.len() as u64;
    Totals { files, cached_bytes, fetched_bytes, missing_bytes, uncacheable_bytes, ..Totals::default() }
}

/// Opens a file, unless it was replaced by something that must not get the ioctl.
fn open(file: &Listed) -> std::io::Result<File> {
    let opened = File::options().read(true).custom_flags(OPEN_FLAGS).open(&file.path)?;
    let metadata = opened.metadata()?;
    let is_same = metadata.is_file() && metadata.dev() == file.device;
    is_same.then_some(opened).ok_or_else(|| std::io::Error::other("it was replaced"))
}

fn print(totals: &Totals, action: Action) {
    let Totals { cached_bytes, fetched_bytes, missing_bytes, uncacheable_bytes, .. } = *totals;
    let (files, cached) = (counted(totals.files, "file", "files"), bytes(cached_bytes));
    let all = bytes(cached_bytes + missing_bytes + uncacheable_bytes);
    match action {
        Action::Fetch => say!("{files}: fetched {}; {cached} were already cached", bytes(fetched_bytes)),
        Action::Check => say!("{files}: {cached} of {all} are cached"),
        Action::Evict => say!("{files}: evicted {cached}"),
    }
    if action == Action::Evict && uncacheable_bytes > 0 {
        say!("skipped {}, which cannot be cached or evicted now", bytes(uncacheable_bytes));
    }
    if totals.skipped > 0 {
        say!("skipped {} without data on dfs", counted(totals.skipped, "path", "paths"));
    }
}

/// Fails unless the action has reached its goal for all data.
fn check(totals: &Totals, action: Action, problem: Option<String>) -> anyhow::Result<()> {
    let mut reasons = Vec::new();
    if totals.failures > 0 {
        reasons.push(format!("{} failed", counted(totals.failures, "path", "paths")));
    }
    if totals.skipped > 0 && totals.files == 0 {
        reasons.push("no path leads to a file on this mount".to_owned());
    }
    if action != Action::Evict && totals.missing_bytes > 0 {
        let why = match problem {
            Some(problem) => format!(" (state of the cache: {problem})"),
            None if action == Action::Fetch => {
                ": they do not fit, or have changed meanwhile; try again, raise cachesize, or name fewer files".to_owned()
            }
            None => String::new(),
        };
        reasons.push(format!("{} are not cached{why}", bytes(totals.missing_bytes)));
    }
    if action != Action::Evict && totals.uncacheable_bytes > 0 {
        let amount = bytes(totals.uncacheable_bytes);
        reasons.push(format!(
            "{amount} cannot be cached yet: their files are open for writing, or were closed less than a minute ago; try --wait 2m"
        ));
    }
    ensure!(reasons.is_empty(), "{}", reasons.join("; "));
    Ok(())
}
