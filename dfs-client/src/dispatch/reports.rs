//! Sends the client's activity to the master: once a second, and whenever a limited user has spent a quantum.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::users::{Pacing, ReportActivity};
use tokio::time::MissedTickBehavior;

use crate::deadline::Until;
use crate::net::Net;
use crate::rpc::Scope;
use crate::shared::Shared;

const REPORT_EVERY: Duration = Duration::from_secs(1);

impl<N: Net> Shared<N> {
    /// Reports until the client is shut down.
    pub(crate) async fn send_reports(self: Arc<Self>) {
        let (activity, mut ticks) = (&self.env.activity, tokio::time::interval(REPORT_EVERY));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !self.session.view().closed {
            tokio::select! {
                biased;
                _ = ticks.tick() => {}
                () = activity.report_due() => {}
            }
            if let Some(report) = activity.take_report() {
                activity.reported(&report, self.send_report(&report).await);
            }
        }
    }

    /// Makes one attempt, and none without a link: limited users must not wait for the master to return.
    async fn send_report(&self, report: &ReportActivity) -> Option<Pacing> {
        self.session.view().link?;
        let until = Until::within(self.env.config.master_deadline);
        self.rpc.apply_once(report, Scope::Any, until, |reply| reply.body).await.ok()?
    }
}
