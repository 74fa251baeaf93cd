//! `--fd-store`: keeps the mount in another process while the supervisor itself is replaced, as its container is.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use dfs_daemon::fd_store::Depositor;

use super::channel::has_hung_up;
use crate::mount::Device;
use crate::serve::{Held, Setup};

/// The pause between two attempts to connect.
pub(super) const RETRY: Duration = Duration::from_millis(100);

/// The supervisor's connection to the store.
#[derive(Debug)]
pub(super) struct Store {
    path: PathBuf,
    depositor: Option<Depositor>,
}

impl Store {
    pub(super) fn new(path: PathBuf) -> Store {
        Store { path, depositor: None }
    }

    /// Waits for the store, and returns the mount that it holds for `mount_point`. `log` gets each new reason for the wait.
    pub(super) fn take_over(
        &mut self,
        mount_point: &Path,
        log: impl Fn(&str),
    ) -> anyhow::Result<Option<Held>> {
        let mut reason = None;
        let fds = loop {
            match Depositor::connect(&self.path) {
                Ok((depositor, fds)) => {
                    self.depositor = Some(depositor);
                    break fds;
                }
                Err(error) if reason.replace(error.kind()) != Some(error.kind()) => {
                    log(&format!("waiting for the descriptor store at {}: {error}", self.path.display()));
                }
                Err(_) => {}
            }
            std::thread::sleep(RETRY);
        };
        let Some(device) = fds.first() else { return Ok(None) };
        if crate::device::Device::of(device)?.is_disconnected() {
            self.deposit(None);
            return Ok(None);
        }
        let cannot = "cannot take over the stored mount; run the release that made it, or unmount it and its bind mounts";
        let held = Held::new(fds, true).context(cannot)?;
        let Setup { mount, .. } = held.saved.setup().context(cannot)?;
        if mount.path() == mount_point && Device::at(mount_point) == Some(mount.device) {
            return Ok(Some(held));
        }
        // End the stored mount: no client will serve it, so processes that still use it would wait forever.
        log(&format!("ending the stored mount, because it is not mounted on {}", mount_point.display()));
        self.deposit(None);
        Ok(None)
    }

    /// Replaces what the store holds, if it is connected.
    pub(super) fn deposit(&mut self, held: Option<&Held>) {
        let fds = held.map(Held::fds).unwrap_or_default();
        self.depositor.take_if(|depositor| depositor.deposit(&fds).is_err());
    }

    /// Connects to a store that has restarted, and deposits the mount there. Returns whether the store has it.
    pub(super) fn maintain(&mut self, held: Option<&Held>) -> bool {
        self.depositor.take_if(|depositor| has_hung_up(depositor.as_fd()));
        if self.depositor.is_none() {
            self.depositor = Depositor::connect(&self.path).ok().map(|(depositor, _)| depositor);
            self.deposit(held);
        }
        self.depositor.is_some()
    }
}
