//! Routes the master's messages and the periodic timer to the folders that handle them.
//!
//! Owns no state. May use every folder below it.

mod connection;
mod dead_session;
mod reports;

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::frame::{DecodeError, Frame};
use dfs_proto::meta::{Callback, Recall, RecallDirs};
use dfs_proto::protect::QuotaNotice;
use dfs_proto::request::Op;

use crate::deadline::Until;
use crate::net::{LinkId, Net, Notice, Notices};
use crate::shared::Shared;

/// The interval of writeback checks and cache sweeps.
const TICK: Duration = Duration::from_millis(250);
/// The most messages that wait for the reply which opens or resumes the session. The client dials again rather than lose one.
const EARLY_MAX: usize = 4096;

impl<N: Net> Shared<N> {
    /// Runs the periodic work of all folders until the client is shut down.
    pub(crate) async fn run_timers(self: Arc<Self>) {
        while !self.session.view().closed {
            tokio::time::sleep(TICK).await;
            if self.env.clock.take_has_skipped(&self.env.net) {
                // The kernel times its caches by a clock that has not skipped.
                self.cache.invalidate_all();
                self.session.suspect_link();
            }
            self.files.sweep_deferred();
            self.io.write_back();
            self.pauses.expire_pauses();
            self.io.sweep_pools();
            self.dirs.sweep_grants();
            self.files.sweep_staged(false);
            let has_opens = self.files.sweep_leased();
            if self.session.view().link.is_some() && self.dirs.is_renewal_due(has_opens) {
                let shared = Arc::clone(&self);
                self.env.spawn(async move {
                    let is_due = || shared.dirs.is_renewal_due(has_opens);
                    let until = Until::within(shared.env.config.master_deadline);
                    shared.cache.renew_dirs(&shared.rpc, until, is_due).await;
                });
            }
        }
    }

    /// Returns the receiver of a link's one-way messages.
    fn notices(self: &Arc<Self>) -> Notices {
        let shared = Arc::downgrade(self);
        Arc::new(move |notice| match (shared.upgrade(), notice) {
            (Some(shared), Notice::Frame(link, frame)) => {
                let _step = shared.session.begin_step();
                shared.receive(link, frame);
            }
            (Some(shared), Notice::Closed(link)) => shared.rpc.drop_link(link),
            (None, _) => {}
        })
    }

    fn receive(self: &Arc<Self>, link: LinkId, frame: Frame) {
        match self.session.view().link {
            // The master can send messages ahead of its reply to a resume.
            None if self.early.lock().len() < EARLY_MAX => self.early.lock().push((link, frame)),
            None => self.env.net.hang_up(link),
            Some(current) if current != link => {}
            Some(_) => {
                if let Err(error) = self.apply(link, &frame) {
                    log::warn!("invalid message from the master: {error}");
                }
            }
        }
    }

    fn apply(self: &Arc<Self>, link: LinkId, frame: &Frame) -> Result<(), DecodeError> {
        match frame.header.op {
            Op::Recall => frame.decode().map(|Recall { ino, grant }| self.files.recalled(ino, grant))?,
            Op::LockGiven => self.locks.lock_granted(&frame.decode()?),
            Op::Callback => {
                let callback: Callback = frame.decode()?;
                // The tables come first, so that no lease from them is younger than the callback.
                let changed = callback.inos.iter().copied().chain(callback.names.iter().map(|(dir, _)| *dir));
                let mut unused = self.dirs.called_back(changed, &callback.ended);
                unused.extend(callback.emptied.iter().filter(|dir| !self.files.has_unregistered_in(**dir)));
                let opened = self.files.leases_called_back(&callback.inos, &callback.ended);
                self.cache.called_back(&self.rpc, callback, unused, opened);
            }
            Op::AskSize => self.io.report_size(frame.decode()?),
            Op::LocationsChanged => {
                let notice: QuotaNotice = frame.decode()?;
                if !notice.chunks.is_empty() {
                    self.chunks.relocated(&notice.chunks);
                    self.io.join_crowds();
                }
                if notice.rate_limits {
                    self.env.activity.refetch_limits();
                }
                self.files.recall_staged(&notice.staged);
                notice.offers.iter().for_each(|ino| self.files.offered(*ino));
                self.io.quotas_changed(link, notice);
            }
            Op::Pause => self.io.pause_writers(frame.decode()?),
            Op::RecallDirs => {
                let recall: RecallDirs = frame.decode()?;
                recall.dirs.iter().for_each(|dir| self.env.activity.hurry(Some(*dir)));
                self.dirs.recalled(recall);
            }
            Op::Unpause => self.pauses.unpause_writers(),
            other => log::debug!("ignoring an unexpected {other:?} message from the master"),
        }
        Ok(())
    }
}
