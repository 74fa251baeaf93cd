//! `dfs clone`: makes a writable copy of a file or tree that shares its chunks.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{Context, anyhow, ensure};
use dfs_manage::restore::name_of;
use dfs_manage::retry::new_token;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{CopyProgress, CopyTree};
use dfs_proto::status::Status;
use dfs_proto::words::in_words;

use crate::connect::{OutcomeUnknown, Target, status_of};
use crate::location::{Location, Resolver};
use crate::output::{counted, shown};
use crate::{copy_tree, signals, snapshot};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A file or directory on a dfs mount, also below DIR/.snapshots/NAME
    from: PathBuf,
    /// The path of the copy, in the same cluster. It must not exist
    to: PathBuf,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<()> {
    let mut resolver = Resolver::new(target);
    let (from, to) = (resolver.follow(&args.from)?, resolver.entry(&args.to)?);
    let source = from.inode()?;
    to.require_cluster_of(&from)?;
    to.require_parent()?;
    let names = format!("{} to {}", shown(&args.from), shown(&args.to));
    ensure!(to.path().symlink_metadata().is_err(), "cannot clone {names}: it exists; name a new path");
    let total = if source.is_in_snapshot() {
        copy(source, &to)
    } else {
        snapshot::with_temporary(&to.conn, source, |live| copy(live.ino, &to))
    };
    let total = total.with_context(|| format!("cannot clone {names}"))?;
    ensure!(total.created > 0 || total.skipped == 0, "cannot clone {names}: permission denied");
    let summary = format!("Cloned {names}: {}.", counted(total.created, "entry", "entries"));
    copy_tree::report(&total, target.json, &summary)
}

fn copy(from: Ino, to: &Location) -> anyhow::Result<CopyProgress> {
    let (conn, path, interrupted) = (&to.conn, to.path(), signals::catch()?);
    let (token, parent) = (new_token()?, to.inode_at(&to.dir)?);
    let mut request = CopyTree { token, from, parent, name: Some(name_of(&path)), exclusive: true };
    let (mut total, reconnects) = (CopyProgress::default(), conn.reconnects());
    let mut result = copy_tree::run(conn, &mut request, &mut total, &interrupted);
    let exists = result.as_ref().is_err_and(|error| status_of(error) == Some(Status::Exists));
    if exists && request.exclusive && conn.reconnects() != reconnects {
        // The previous leader may have run the first batch. It leaves an unfinished directory with mode 0700.
        let is_unfinished =
            path.symlink_metadata().is_ok_and(|found| found.is_dir() && found.mode() & 0o777 == 0o700);
        ensure!(is_unfinished, anyhow!(OutcomeUnknown));
        request.exclusive = false;
        result = copy_tree::run(conn, &mut request, &mut total, &interrupted);
    }
    match result {
        Ok(()) => Ok(total),
        Err(error) if request.exclusive => Err(error),
        Err(error) => {
            Err(anyhow!("{}; remove the incomplete copy and repeat the command", in_words(error.as_ref())))
        }
    }
}
