//! The contents of the status page, from this master's core or from the leader.

use std::sync::Arc;

use dfs_proto::admin::{
    ChangeReport, ChunkChanges, ChunkHeatShown, ClusterReport, ClusterStatus, EventList, Events, Heat,
    HeatShown, Policy, PolicyReport, ServerList, ServerReports, SessionList, SessionReports,
};
use dfs_proto::ids::ChunkId;
use dfs_proto::request::Request;
use dfs_proto::users::{ActivityReport, GroupBy, ShowActivity};
use serde::Serialize;

use super::alerts::{Alert, alerts};
use super::api::EVENTS;
use super::history::Load;
use super::user_names::Names;
use crate::driver::{Driver, clock};

/// The numbers of hot chunks and of replica changes that the page shows.
const HOT: u32 = 12;
const CHANGES: u32 = 50;
/// The number of users, of clients and of jobs that it shows.
const BUSIEST: u32 = 20;

/// The master that has the reports.
pub(super) struct Source {
    pub(super) driver: Arc<Driver>,
    /// The leader's address, if this master follows it.
    pub(super) leader: Option<String>,
}

impl Source {
    pub(super) async fn call<R: Request>(&self, request: &R) -> Result<R::Reply, String> {
        match &self.leader {
            Some(address) => self.driver.call_at(address, request).await,
            None => self.driver.call(request).await,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct View {
    alerts: Vec<Alert>,
    pub(super) status: ClusterReport,
    servers: ServerReports,
    heat: HeatShown,
    changes: ChangeReport,
    event_log: EventList,
    policy: PolicyReport,
    sessions: SessionReports,
    /// By user, client and job.
    pub(super) activity: Vec<ActivityReport>,
    pub(super) user_names: Names,
    /// `None` on a follower.
    pub(super) master: Option<MasterStats>,
    /// The name of the follower that serves the page.
    pub(super) via: Option<String>,
    /// Set if a sample was taken with this update.
    pub(super) sample: Option<Sample>,
}

/// The master's own statistics. The latencies cover the last sampling interval.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub(super) struct MasterStats {
    pub(super) queue: u64,
    pub(super) snapshot_age_ms: u64,
    pub(super) answer_p50_us: u64,
    pub(super) answer_p99_us: u64,
    pub(super) sync_p50_us: u64,
    pub(super) sync_p99_us: u64,
}

/// The cluster's load at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(super) struct Sample {
    /// Time since the master's machine booted.
    pub(super) at_ms: u64,
    #[serde(flatten)]
    pub(super) load: Load,
    /// The hottest chunks, with their load in thousandths of a unit per second.
    hot: Vec<Hot>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
struct Hot {
    chunk: ChunkId,
    milli: u64,
    read_bytes_per_s: u64,
}

impl View {
    /// Collects the reports and alerts for the status page. `elections` is the number of recent leader changes.
    pub(super) async fn fetch(source: &Source, elections: usize) -> Result<View, String> {
        let status = source.call(&ClusterStatus {}).await?;
        let servers = source.call(&ServerList {}).await?;
        let sessions = source.call(&SessionList {}).await?;
        let mut activity = Vec::new();
        for by in [GroupBy::User, GroupBy::Client, GroupBy::Job] {
            activity.push(source.call(&ShowActivity { by, most: BUSIEST }).await?);
        }
        Ok(View {
            activity,
            user_names: Names::new(),
            alerts: alerts(&status, &servers, &sessions, elections),
            status,
            servers,
            heat: source.call(&Heat { ino: None, most: HOT }).await?.shown(),
            changes: source.call(&ChunkChanges { most: CHANGES }).await?,
            event_log: source.call(&Events { most: EVENTS }).await?,
            policy: source.call(&Policy::default()).await?,
            sessions,
            master: None,
            via: None,
            sample: None,
        })
    }

    pub(super) fn take_sample(&self) -> Sample {
        Sample::of(&self.servers, &self.heat)
    }
}

impl Sample {
    pub(super) async fn fetch(source: &Source) -> Result<Sample, String> {
        let servers = source.call(&ServerList {}).await?;
        Ok(Sample::of(&servers, &source.call(&Heat { ino: None, most: HOT }).await?.shown()))
    }

    fn of(servers: &ServerReports, heat: &HeatShown) -> Sample {
        let up = || servers.servers.iter().filter(|server| server.up).map(|server| server.traffic);
        let hot = |chunk: &ChunkHeatShown| Hot {
            chunk: chunk.chunk,
            milli: chunk.read_milli + chunk.write_milli,
            read_bytes_per_s: chunk.read_bytes_per_s,
        };
        let load = Load {
            bytes_in_per_s: up().map(|traffic| traffic.bytes_in_per_s).sum(),
            bytes_out_per_s: up().map(|traffic| traffic.bytes_out_per_s).sum(),
            requests_per_s: up().map(|traffic| traffic.requests_per_s).sum(),
            p99_us: up().map(|traffic| traffic.service_p99_us).max().unwrap_or(0),
        };
        Sample { at_ms: clock::mono().as_ms(), load, hot: heat.chunks.iter().map(hot).collect() }
    }
}
