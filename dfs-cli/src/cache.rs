//! `dfs cache`: shows the disk caches of this machine's mounts.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail, ensure};
use dfs_daemon::mount_cache::CacheStatus;
use dfs_daemon::mount_status::{self, STATUS_XATTR};
use rustix::io::Errno;
use serde::Serialize;

use crate::mounts;
use crate::output::{Pairs, Tone, bytes, counted, print_json, shown};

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
        Ok(mount_status::Status { cache: Some(cache), .. }) => Ok(*cache),
        Ok(_) => bail!("the mount of {} has no disk cache; {HOW_TO_ENABLE}", shown(path)),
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
    let (state, tone) = cache.problem.as_deref().map_or(("working", Tone::Good), |why| (why, Tone::Bad));
    let mut page = Pairs::default();
    page.plain("Mount", path);
    page.plain("Directory", &cache.directory);
    page.toned("State", state, tone);
    page.plain("Size", size);
    page.plain("Hits", traffic(cache.hits, cache.hit_bytes) + &share);
    page.plain("Misses", traffic(cache.misses, cache.miss_bytes));
    page.plain("Errors", cache.errors);
    page.print();
}
