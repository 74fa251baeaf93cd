//! The controller's view of the export, and the steps that several calls share.

use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_client::fs::{DirBuilder, Filesystem};
use dfs_manage::leader::Leader;
use dfs_manage::retry::new_token;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{ListQuotas, QuotaReport, Subject};
use tokio::sync::Notify;
use tonic::Status;

use super::error::{Result, if_exists};
use crate::layout::{DELETED, STAGING, VOLUMES, deleted_name};
use crate::registry::Registry;

/// Volumes are writable by all users, so their parents must keep a node's other users out.
pub(super) const PRIVATE: u32 = 0o700;
/// Starts every name in [`STAGING`]. Two numbers follow: one for the process, and one for the attempt.
const STAGING_PREFIX: &str = "dfs-csi-";
/// How long a request to the leader is repeated. It covers an election, and a recount of a quota.
const RETRY_LIMIT: Duration = Duration::from_secs(45);

/// Logs that a change is about to be sent. The tests kill the controller at each of these lines.
pub(super) fn step(change: &str) {
    const TARGET: &str = "dfs_csi::step";
    if log::log_enabled!(target: TARGET, log::Level::Debug) {
        // A full log pipe holds this call, and must not hold the runtime's other tasks.
        tokio::task::block_in_place(|| log::debug!(target: TARGET, "{change}"));
    }
}

pub(super) struct Cluster {
    pub(super) fs: Filesystem,
    pub(super) leader: Leader,
    /// The names in [`STAGING`] that this process is working on.
    pub(super) building: Registry,
    /// The IDs of the snapshots that are being copied.
    pub(super) restoring: Registry,
    /// Wakes the reaper.
    pub(super) garbage: Notify,
    own_prefix: String,
}

impl Cluster {
    pub(super) fn new(fs: Filesystem) -> Result<Cluster> {
        let leader = Leader::new(&fs.masters(), fs.keyring(), |_| "dfs-csi".to_owned(), RETRY_LIMIT);
        Ok(Cluster {
            leader: leader.map_err(|error| Status::internal(error.to_string()))?,
            fs,
            building: Registry::default(),
            restoring: Registry::default(),
            garbage: Notify::new(),
            own_prefix: format!("{STAGING_PREFIX}{:016x}-", new_token()?),
        })
    }

    /// Creates the top directories that are missing.
    pub(super) async fn create_layout(&self) -> Result<()> {
        for dir in [VOLUMES, STAGING, DELETED] {
            if !self.fs.try_exists(dir).await? {
                DirBuilder::new().recursive(true).mode(PRIVATE).create(&self.fs, dir).await?;
            }
        }
        Ok(())
    }

    /// Returns a name for [`STAGING`] that no other attempt uses.
    pub(super) fn staging_name(&self) -> Result<String> {
        Ok(format!("{}{:016x}", self.own_prefix, new_token()?))
    }

    /// Returns whether a name in [`STAGING`] is from a finished attempt of this process, or from any other controller.
    pub(super) fn is_abandoned(&self, name: &str, include_others: bool) -> bool {
        name.starts_with(if include_others { STAGING_PREFIX } else { &self.own_prefix })
            && !self.building.contains(name)
    }

    /// Returns the inode of a directory, or `None` if there is none. Follows no symlink.
    pub(super) async fn directory(&self, path: &Path) -> Result<Option<Ino>> {
        let (mut at, mut found) = (PathBuf::from("/"), self.fs.metadata("/").await?);
        for name in path {
            at.push(name);
            match if_exists(self.fs.symlink_metadata(&at).await)? {
                Some(next) if next.is_dir() => found = next,
                _ => return Ok(None),
            }
        }
        Ok(Some(Ino(found.ino())))
    }

    /// Like [`Cluster::directory`], and fails with `NOT_FOUND`.
    pub(super) async fn existing(&self, path: &Path) -> Result<Ino> {
        let missing = || Status::not_found(format!("the export has no directory {}", path.display()));
        Ok(self.directory(path).await?.ok_or_else(missing)?)
    }

    /// Returns a directory's path from the cluster's root, its own limits and its usage.
    pub(super) async fn quota(&self, dir: Ino) -> Result<QuotaReport> {
        let list = self.leader.call(&ListQuotas::Of(Subject::Directory(dir))).await?;
        Ok(list.quotas.into_iter().next().ok_or_else(|| Status::internal("the master listed no quota"))?)
    }

    /// Moves a directory to [`DELETED`], unless it is gone.
    pub(super) async fn discard(&self, parent: &str, name: &str, ino: Ino) -> Result<()> {
        let (from, to) = (Path::new(parent).join(name), Path::new(DELETED).join(deleted_name(name, ino.0)));
        // `ENOENT` must mean that the source is gone.
        self.create_layout().await?;
        if_exists(self.fs.rename_noreplace(from, to).await)?;
        Ok(())
    }
}
