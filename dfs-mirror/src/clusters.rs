//! What a mirror needs from its caller: the choice of clusters and credentials, and the connections to their masters.

use std::ffi::OsStr;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use dfs_manage::diff::Diff;
use dfs_proto::conn::{Keyring, MasterList};
use dfs_proto::ids::{BootId, ClusterId, Ino};
use dfs_proto::protect::{CopyProgress, Pairing, SnapshotCreated, SnapshotReport};

/// Finds the directories that the user has named.
pub trait Clusters: Debug {
    fn target(&self, name: &OsStr) -> anyhow::Result<Place>;

    /// Finds the source directory and its cluster. Without `credential`, uses a default one.
    fn source(&self, name: &OsStr, credential: Option<&Path>) -> anyhow::Result<Place>;
}

/// A directory that need not exist, and the way to its cluster.
#[derive(Debug)]
pub struct Place {
    pub master: Rc<dyn Master>,
    pub masters: MasterList,
    pub keyring: Keyring,
    /// The keyring's file, or `None` for an open cluster.
    pub credential: Option<PathBuf>,
    /// Where `rest` starts; `None` for the root of the credential's export.
    pub start: Option<Ino>,
    pub rest: PathBuf,
}

/// A connection to a cluster's leader, with root's rights.
pub trait Master: Debug {
    /// Identifies the cluster and its leading process. A restored copy of a cluster differs only in the latter.
    fn identity(&self) -> (ClusterId, Option<BootId>);

    /// Returns a directory's snapshots, oldest first.
    fn snapshots(&self, dir: Ino) -> anyhow::Result<Vec<SnapshotReport>>;

    fn take_snapshot(&self, dir: Ino, name: &str) -> anyhow::Result<SnapshotCreated>;

    fn delete_snapshot(&self, id: u64) -> anyhow::Result<()>;

    /// Compares two snapshots of `dir`, or one with the live tree. Stops soon after `limit` entries.
    fn compare(
        &self,
        dir: Ino,
        ids: (u64, Option<u64>),
        pairing: Pairing,
        limit: usize,
    ) -> anyhow::Result<Diff>;

    /// Returns `dir` to the contents of a snapshot's root.
    fn restore(&self, snapshot: Ino, dir: Ino) -> anyhow::Result<CopyProgress>;
}
