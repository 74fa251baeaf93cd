//! The client's end of `dfs-fuse --restart`: two extended attributes that it serves without the cluster.

use std::sync::{Mutex, MutexGuard, PoisonError};

use dfs_client::Caller;
use fuser::Errno;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::Shared;
use crate::procfs::{self, Capability};

/// Reading it starts a restart, and fails with EBUSY during another one. Setting an attribute would need a writable mount.
pub(crate) const RESTART_XATTR: &str = "security.dfs-restart";
/// The [`Status`] as JSON.
pub(crate) const STATUS_XATTR: &str = "security.dfs-client";

/// The client and its last restart. Other releases read this, so fields may only be added.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) version: String,
    /// The number of the last restart.
    pub(crate) attempt: u64,
    pub(crate) is_restarting: bool,
    /// Why it failed.
    pub(crate) error: Option<String>,
}

/// The progress of the last restart.
#[derive(Debug, Default)]
pub(crate) struct Control {
    /// Whether it is in progress, and why it failed.
    state: Mutex<(bool, Option<String>)>,
    requested: Notify,
}

impl Control {
    fn lock(&self) -> MutexGuard<'_, (bool, Option<String>)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a request. [`Control::end`] must follow.
    pub(crate) async fn requested(&self) {
        self.requested.notified().await;
    }

    /// Records that this process continues a predecessor's restart. [`Control::end`] must follow.
    pub(crate) fn continues(&self) {
        *self.lock() = (true, None);
    }

    pub(crate) fn end(&self, error: Option<String>) {
        *self.lock() = (false, error);
    }
}

impl Shared {
    /// Starts a restart for the mount's owner or an administrator.
    pub(super) fn request_restart(&self, caller: Caller) -> Result<(), Errno> {
        // A container's root must not pass for the machine's.
        let is_allowed = match caller.uid {
            0 => procfs::capable(caller, Capability::SysAdmin),
            uid => uid == rustix::process::geteuid().as_raw(),
        };
        if !is_allowed {
            return Err(Errno::EPERM);
        }
        let mut state = self.control.lock();
        if state.0 {
            return Err(Errno::EBUSY);
        }
        *state = (true, None);
        self.saved.count_restart_attempt();
        self.control.requested.notify_one();
        Ok(())
    }

    /// Returns the value of [`STATUS_XATTR`].
    pub(super) fn status(&self) -> Result<Vec<u8>, Errno> {
        let state = self.control.lock();
        let (version, attempt) = (env!("CARGO_PKG_VERSION").to_owned(), self.saved.restart_attempts());
        let status = Status { version, attempt, is_restarting: state.0, error: state.1.clone() };
        serde_json::to_vec(&status).map_err(|_| Errno::EIO)
    }
}
