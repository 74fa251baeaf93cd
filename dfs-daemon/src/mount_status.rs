//! The extended attributes through which commands query, restart and sync a mount's client.

use std::path::Path;

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

const STATUS_MAX: usize = 16 << 10;

/// Reading it starts a restart, and fails with EBUSY during another one. Setting an attribute would need a writable mount.
pub const RESTART_XATTR: &str = "security.dfs-restart";
/// Reading it makes all of the mount's writes and changes durable. Unlike the other two, it needs the cluster.
pub const SYNC_XATTR: &str = "security.dfs-sync";
/// The [`Status`] as JSON.
pub const STATUS_XATTR: &str = "security.dfs-client";

/// The client and its last restart. Other releases read this, so fields may only be added.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Status {
    pub version: String,
    pub pid: u32,
    pub is_supervised: bool,
    /// It had a supervisor, which has died.
    #[serde(default)]
    pub lost_supervisor: bool,
    /// The number of the last restart.
    pub attempt: u64,
    pub is_restarting: bool,
    /// Why the last restart failed.
    pub error: Option<String>,
    /// The limitations of this mount that are due to FUSE features which the kernel lacks.
    #[serde(default)]
    pub kernel_limits: Vec<String>,
    /// Present with the mount option `cachedir`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<Box<crate::mount_cache::CacheStatus>>,
}

/// Reads [`RESTART_XATTR`] or [`STATUS_XATTR`] at a path on a mount. The client serves them without the cluster.
///
/// # Errors
/// Those of getxattr(2). ENODATA also stands for a value that is not a status.
pub fn read(path: &Path, name: &str) -> Result<Status, Errno> {
    let mut value = vec![0; STATUS_MAX];
    let len = rustix::fs::getxattr(path, name, &mut value[..])?;
    serde_json::from_slice(&value[..len]).map_err(|_| Errno::NODATA)
}

/// Syncs the mount that a path is on.
///
/// # Errors
/// Those of getxattr(2). EIO means that writes or changes were lost, and ENODATA that the client predates this request.
pub fn sync(path: &Path) -> Result<(), Errno> {
    rustix::fs::getxattr(path, SYNC_XATTR, &mut [0; 1][..]).map(drop)
}
