//! `dfs sync`: makes everything that was written through a mount durable. sync(1) and syncfs(2) reach only a mount by root,
//! and have a time limit.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use dfs_daemon::mount_status::{self, STATUS_XATTR};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::mounts;
use crate::output::shown;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Any path on each mount [default: all dfs mounts that you can access]
    paths: Vec<PathBuf>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let paths = if args.paths.is_empty() { mounts::accessible()? } else { args.paths.clone() };
    // A failure of one mount must not keep the others from being synced.
    let results = paths.iter().map(|path| sync(path).with_context(|| format!("cannot sync {}", shown(path))));
    let mut errors: Vec<anyhow::Error> = results.filter_map(Result::err).collect();
    let last = errors.pop();
    errors.iter().for_each(|error| eprintln!("dfs: {error:#}"));
    last.map_or(Ok(()), Err)
}

fn sync(path: &Path) -> anyhow::Result<()> {
    let synced = mount_status::read(path, STATUS_XATTR).and_then(|_| {
        // This waits through an outage, in which syncfs would time out.
        let waited = mount_status::sync(path);
        // This writes back the pages of shared mappings, which only the kernel has.
        let opened =
            rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty());
        let written_back = opened.map_or(Ok(()), rustix::fs::syncfs);
        waited.and(mount_status::sync(path)).and(written_back)
    });
    match synced {
        Ok(()) => Ok(()),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => bail!("it is not on a dfs mount"),
        Err(Errno::IO) => {
            bail!("some writes or changes are lost or not on disk; the client's log names their inodes")
        }
        Err(error) => Err(anyhow!(std::io::Error::from(error))),
    }
}
