//! `dfs cache`: shows the disk caches of this machine's mounts.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use dfs_daemon::mount_cache::CacheStatus;
use dfs_daemon::mount_status::{self, STATUS_XATTR};
use rustix::io::Errno;
use serde::Serialize;

use crate::mounts;
use crate::output::{Tone, bytes, counted, pairs, print_json, shown};

const HOW_TO_ENABLE: &str = "mount with -o cachedir=DIR,cachesize=SIZE";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Any path on the mount [default: all dfs mounts that have a cache]
    path: Option<PathBuf>,
}

#[derive(Serialize)]
struct Report {
    path: String,
    #[serde(flatten)]
    cache: CacheStatus,
}

pub(crate) fn run(args: &Args, json: bool) -> anyhow::Result<()> {
    let report = |path: &PathBuf| anyhow::Ok(Report { path: shown(path), cache: status(path)? });
    let reports = match &args.path {
        Some(path) => vec![report(path)?],
        None => mounts::accessible()?.iter().filter_map(|path| report(path).ok()).collect(),
    };
    if json {
        return print_json(&reports);
    }
    ensure!(!reports.is_empty(), "no dfs mount has a disk cache; {HOW_TO_ENABLE}");
    for (number, report) in reports.iter().enumerate() {
        if number > 0 {
            println!();
        }
        print(report);
    }
    Ok(())
}

/// Returns the state of the cache of the mount that `path` is on.
pub(crate) fn status(path: &Path) -> anyhow::Result<CacheStatus> {
    match mount_status::read(path, STATUS_XATTR) {
        Ok(status) => status
            .cache
            .map(|cache| *cache)
            .with_context(|| format!("the mount of {} has no disk cache; {HOW_TO_ENABLE}", shown(path))),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => bail!("{} is not on a dfs mount", shown(path)),
        Err(error) => Err(anyhow!(std::io::Error::from(error)).context(shown(path))),
    }
}

fn print(Report { path, cache }: &Report) {
    let mut size = format!("{} of {}", bytes(cache.used_bytes), bytes(cache.limit_bytes));
    if (1..cache.limit_bytes).contains(&cache.capacity_bytes) {
        size += &format!("; its disk has room for {}", bytes(cache.capacity_bytes));
    }
    let traffic = |reads, amount| format!("{} in {}", bytes(amount), counted(reads, "read", "reads"));
    let percent =
        (u128::from(cache.hit_bytes) * 100).checked_div(u128::from(cache.hit_bytes + cache.miss_bytes));
    let share = percent.map(|percent| format!(" ({percent} %)")).unwrap_or_default();
    let (state, tone) =
        cache.problem.clone().map_or(("working".to_owned(), Tone::Good), |problem| (problem, Tone::Bad));
    pairs(&[
        ("Mount", path.clone(), Tone::Plain),
        ("Directory", cache.directory.clone(), Tone::Plain),
        ("State", state, tone),
        ("Size", size, Tone::Plain),
        ("Hits", traffic(cache.hits, cache.hit_bytes) + &share, Tone::Plain),
        ("Misses", traffic(cache.misses, cache.miss_bytes), Tone::Plain),
        ("Errors", cache.errors.to_string(), Tone::Plain),
    ]);
}
