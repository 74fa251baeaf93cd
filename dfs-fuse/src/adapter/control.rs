//! The client's end of `dfs-fuse --restart`: two extended attributes that it serves without the cluster.

use std::collections::HashSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use dfs_client::Caller;
use dfs_daemon::mount_status::Status;
use fuser::Errno;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::Shared;
use crate::procfs::{self, Capability};
use crate::supervise::Channel;

/// The progress of the last restart.
#[derive(Default)]
pub(crate) struct Control {
    /// Whether it is in progress, and why it failed.
    state: Mutex<(bool, Option<String>)>,
    requested: Notify,
    unmount: Mutex<Option<oneshot::Sender<Unmounting>>>,
    pub(crate) supervisor: OnceLock<Channel>,
    records_callers: AtomicBool,
    callers: Mutex<HashSet<u32>>,
}

/// Keeps the kernel's unmount waiting while it lives.
#[derive(Debug)]
pub(crate) struct Unmounting {
    _waits: std::sync::mpsc::Sender<()>,
}

impl Control {
    pub(crate) fn await_unmount(&self) -> oneshot::Receiver<Unmounting> {
        let (sender, receiver) = oneshot::channel();
        *self.unmount.lock() = Some(sender);
        receiver
    }

    /// Blocks until the client has synced and closed its session, for at most `limit`.
    pub(super) fn delay_unmount(&self, limit: std::time::Duration) {
        let (_waits, released) = std::sync::mpsc::channel();
        let receiver = self.unmount.lock().take();
        if receiver.is_some_and(|receiver| receiver.send(Unmounting { _waits }).is_ok()) {
            _ = released.recv_timeout(limit);
        }
    }

    /// Waits for a request. [`Control::end`] must follow.
    pub(crate) async fn requested(&self) {
        self.requested.notified().await;
    }

    /// Records that this process continues a predecessor's restart. [`Control::end`] must follow.
    pub(crate) fn continues(&self) {
        *self.state.lock() = (true, None);
    }

    pub(crate) fn end(&self, error: Option<String>) {
        *self.state.lock() = (false, error);
    }

    /// Returns the result of `work`, and the threads that sent requests meanwhile.
    pub(crate) async fn callers_during<T>(&self, work: impl Future<Output = T>) -> (T, HashSet<u32>) {
        self.records_callers.store(true, Ordering::SeqCst);
        let result = work.await;
        self.records_callers.store(false, Ordering::SeqCst);
        (result, std::mem::take(&mut self.callers.lock()))
    }

    pub(super) fn note_caller(&self, thread: u32) {
        if self.records_callers.load(Ordering::SeqCst) {
            self.callers.lock().insert(thread);
        }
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
        let mut state = self.control.state.lock();
        if state.0 {
            return Err(Errno::EBUSY);
        }
        *state = (true, None);
        self.saved.count_restart_attempt();
        self.control.requested.notify_one();
        Ok(())
    }

    /// Returns the [`Status`] as JSON.
    pub(super) fn status(&self) -> Result<Vec<u8>, Errno> {
        let state = self.control.state.lock();
        let (version, attempt) = (env!("CARGO_PKG_VERSION").to_owned(), self.saved.restart_attempts());
        let supervisor_lives = self.control.supervisor.get().map(Channel::is_open);
        let status = Status {
            version,
            pid: std::process::id(),
            is_supervised: supervisor_lives == Some(true),
            lost_supervisor: supervisor_lives == Some(false),
            attempt,
            is_restarting: state.0,
            error: state.1.clone(),
            cache: self.disk_cache.as_ref().map(|cache| cache.status().into()),
            kernel_limits: self.features().limits().map(str::to_owned).collect(),
        };
        serde_json::to_vec(&status).map_err(|_| Errno::EIO)
    }
}
