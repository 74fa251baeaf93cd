//! Routes the master's messages, the RPC layer's events and the periodic timer to the folders that handle them.
//!
//! Owns no state. May use every other folder.

mod connection;
mod takeover;

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::frame::Frame;
use dfs_proto::meta::{AskSize, Callback, LockGiven, Recall};
use dfs_proto::protect::{Pause, QuotaNotice};
use dfs_proto::request::Op;
use tokio::sync::mpsc;

use crate::net::{LinkId, Net, Notice};
use crate::rpc::RpcEvents;
use crate::session::View;
use crate::shared::Shared;

/// The interval of writeback checks and cache sweeps.
const TICK: Duration = Duration::from_millis(250);

impl<N: Net> RpcEvents for Shared<N> {
    fn on_link_lost(&self) {
        self.forget_absent();
        self.end_promises();
        self.expire_pauses();
    }

    fn on_outcome_unknown(&self) {
        self.doubt_all();
    }
}

impl<N: Net> Shared<N> {
    /// Runs the periodic work of all folders until the client is shut down.
    pub(crate) async fn run_timers(self: Arc<Self>) {
        while !self.session.view().closed {
            tokio::time::sleep(TICK).await;
            self.sweep_kept();
            self.sweep_listings();
            self.write_back();
            self.expire_pauses();
            self.sweep_pools();
        }
    }

    /// Processes the master's one-way messages until the client is shut down or the network is gone.
    pub(crate) async fn serve_notices(self: Arc<Self>, mut notices: mpsc::Receiver<Notice>) {
        while let Some(notice) = notices.recv().await {
            match notice {
                Notice::Closed(link) => {
                    self.drop_link(link);
                }
                Notice::Frame(link, frame) => {
                    // It can come right behind the answer that takes the session up, before that was taken in. A callback is sent
                    // once, and somebody's change waits for it.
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
                Ok(recall) => self.recalled(recall.ino, recall.grant),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::LockGiven => match frame.decode::<LockGiven>() {
                Ok(given) => self.lock_given(&given),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::Callback => match frame.decode::<Callback>() {
                Ok(callback) => self.called_back(callback),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::AskSize => match frame.decode::<AskSize>() {
                Ok(question) => self.size_asked(question),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::LocationsChanged => match frame.decode::<QuotaNotice>() {
                Ok(notice) => {
                    self.relocated(&notice.chunks);
                    self.quotas_changed(link, notice);
                }
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::Pause => match frame.decode::<Pause>() {
                Ok(pause) => self.pause_writers(link, pause),
                Err(error) => log::warn!("invalid message from the master: {error}"),
            },
            Op::Unpause => self.unpause_writers(),
            other => log::debug!("ignoring an unexpected {other:?} message from the master"),
        }
    }
}
