//! The extended attributes through which commands query and restart a mount's client. It serves them without the cluster.

use std::path::Path;

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

const STATUS_MAX: usize = 16 << 10;

/// Reading it starts a restart, and fails with EBUSY during another one. Setting an attribute would need a writable mount.
pub const RESTART_XATTR: &str = "security.dfs-restart";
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
    /// Why it failed.
    pub error: Option<String>,
}

/// Reads one of the two attributes at a path on a mount.
///
/// # Errors
/// Those of getxattr(2). ENODATA also stands for a value that is not a status.
pub fn read(path: &Path, name: &str) -> Result<Status, Errno> {
    let mut value = vec![0; STATUS_MAX];
    let len = rustix::fs::getxattr(path, name, &mut value[..])?;
    serde_json::from_slice(&value[..len]).map_err(|_| Errno::NODATA)
}
