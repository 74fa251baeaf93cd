//! Routes the master's messages and the periodic timer to the folders that handle them.
//!
//! Owns no state. May use every folder below it.

mod connection;
mod dead_session;
mod reports;

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::frame::Frame;
use dfs_proto::meta::{AskSize, Callback, LockGiven, Recall, RecallDirs};
use dfs_proto::protect::{Pause, QuotaNotice};
use dfs_proto::request::Op;
use tokio::sync::mpsc;

use crate::deadline::Until;
use crate::net::{LinkId, Net, Notice};
use crate::session::View;
use crate::shared::Shared;

/// The interval of writeback checks and cache sweeps.
const TICK: Duration = Duration::from_millis(250);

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
                    shared
                        .cache
                        .renew_dirs(&shared.rpc, Until::within(shared.env.config.master_deadline), is_due)
                        .await;
                });
            }
        }
    }

    fn called_back(&self, link: LinkId, callback: Callback) {
        // The tables come first, so that no lease from them is younger than the callback.
        let changed = callback.inos.iter().copied().chain(callback.names.iter().map(|(dir, _)| *dir));
        let unused = self.dirs.called_back(link, changed, &callback.ended);
        let opened = self.files.leases_called_back(&callback.inos, &callback.ended);
        self.cache.called_back(&self.rpc, callback, unused, opened);
    }

    /// Processes the master's one-way messages until the client is shut down or the network is gone.
    pub(crate) async fn serve_notices(self: Arc<Self>, mut notices: mpsc::Receiver<Notice>) {
        while let Some(notice) = notices.recv().await {
            match notice {
                Notice::Closed(link) => {
                    self.rpc.drop_link(link);
                }
                Notice::Frame(link, frame) => {
                    // A message can arrive right after the reply to a resume, before that reply is applied. It must not
                    // be dropped: a callback is sent once, and another client's change waits for it.
                    let up = |view: &View| (view.closed || view.link.is_some()).then_some(view.link);
                    if self.session.wait_for(up).await == Some(link) {
                        self.notice(link, &frame);
                    }
                }
            }
            if self.session.view().closed {
                return;
            }
        }
    }

    fn notice(self: &Arc<Self>, link: LinkId, frame: &Frame) {
        match frame.header.op {
            Op::Recall => match frame.decode::<Recall>() {
                Ok(recall) => self.files.recalled(recall.ino, recall.grant),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::LockGiven => match frame.decode::<LockGiven>() {
                Ok(granted) => self.locks.lock_granted(&granted),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::Callback => match frame.decode::<Callback>() {
                Ok(callback) => self.called_back(link, callback),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::AskSize => match frame.decode::<AskSize>() {
                Ok(query) => self.io.report_size(query),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::LocationsChanged => match frame.decode::<QuotaNotice>() {
                Ok(notice) => {
                    if !notice.chunks.is_empty() {
                        self.chunks.relocated(&notice.chunks);
                    }
                    if notice.rate_limits {
                        self.env.activity.refetch_limits();
                    }
                    self.files.recall_staged(&notice.staged);
                    notice.offers.iter().for_each(|ino| self.files.offered(*ino));
                    self.io.quotas_changed(link, notice);
                }
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::Pause => match frame.decode::<Pause>() {
                Ok(pause) => self.io.pause_writers(link, pause),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::RecallDirs => match frame.decode::<RecallDirs>() {
                Ok(recall) => {
                    recall.dirs.iter().for_each(|dir| self.env.activity.hurry(Some(*dir)));
                    self.dirs.recalled(recall);
                }
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::Unpause => self.pauses.unpause_writers(),
            other => log::debug!("ignoring an unexpected {other:?} message from the master"),
        }
    }
}
