//! The status page's data feed. Streams the state to subscribers every second as server-sent events, and keeps half an
//! hour of samples, taken every two seconds.
//!
//! One task polls the core for all subscribers. Without subscribers, it collects only the samples.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use dfs_admin::{Caller, Tally};
use dfs_proto::admin::{
    ChangeReport, ChunkChanges, ChunkHeatShown, ClusterReport, ClusterStatus, EventList, Events, Heat,
    HeatShown, Policy, PolicyReport, ServerList, ServerReports, SessionList, SessionReports,
};
use dfs_proto::group::{GroupReport, ListMasters};
use dfs_proto::ids::ChunkId;
use serde::Serialize;
use tokio::sync::watch;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::WatchStream;

use super::alerts::{Alert, alerts, standby_alerts};
use super::api::{CoreClient, EVENTS, json_response};
use super::elections::Elections;
use super::role::{self, Refusal};
use crate::driver::Driver;
use crate::driver::clock;

/// The interval between updates to subscribers.
const UPDATE_EVERY: Duration = Duration::from_secs(1);
/// Updates per sample.
const SAMPLE_EVERY: u32 = 2;
/// The length of the history: half an hour.
const SAMPLES: usize = 900;
/// The numbers of hot chunks and of replica changes that the page shows.
const HOT: u32 = 12;
const CHANGES: u32 = 50;
/// The limit on subscribers. It leaves connections free for metric scrapes and health checks.
const SUBSCRIBERS_MAX: usize = 64;

/// The contents of the status page.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct View {
    alerts: Vec<Alert>,
    status: ClusterReport,
    servers: ServerReports,
    heat: HeatShown,
    changes: ChangeReport,
    event_log: EventList,
    policy: PolicyReport,
    sessions: SessionReports,
    master: MasterStats,
    /// Set if a sample was taken with this update.
    sample: Option<Sample>,
}

/// The page of a group member that does not serve requests.
#[derive(Serialize)]
struct StandbyView<'a> {
    message: String,
    alerts: Vec<Alert>,
    group: &'a GroupReport,
}

/// The master's own statistics. The latencies cover the last sampling interval.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
struct MasterStats {
    queue: u64,
    snapshot_age_ms: u64,
    answer_p50_us: u64,
    answer_p99_us: u64,
    sync_p50_us: u64,
    sync_p99_us: u64,
}

/// The cluster's load at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct Sample {
    /// Time since the master's machine booted.
    at_ms: u64,
    bytes_in_per_s: u64,
    bytes_out_per_s: u64,
    requests_per_s: u64,
    /// The p99 service time of the slowest server.
    p99_us: u32,
    /// The hottest chunks, with their load in thousandths of a unit per second.
    hot: Vec<Hot>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
struct Hot {
    chunk: ChunkId,
    milli: u64,
    read_bytes_per_s: u64,
}

#[derive(Serialize)]
struct History {
    samples: Vec<Sample>,
}

/// A server-sent event: its name and its data.
type Update = Arc<(&'static str, String)>;

/// The latest update and the history of samples.
#[derive(Debug)]
pub(super) struct Watch {
    updates: watch::Sender<Update>,
    samples: Mutex<VecDeque<Sample>>,
}

/// The latency tallies at the last sample, and the percentiles derived from them.
#[derive(Default)]
struct LastSample {
    replies: Tally,
    syncs: Tally,
    now: MasterStats,
}

impl Default for Watch {
    fn default() -> Watch {
        let initial = Arc::new(("refused", "\"waiting for the first update\"".to_owned()));
        Watch { updates: watch::Sender::new(initial), samples: Mutex::default() }
    }
}

pub(super) fn routes(watch: &Arc<Watch>, client: CoreClient) -> Router {
    Router::new()
        .route("/api/v1/events", get(events))
        .route("/api/v1/history", get(|State(watch)| history(watch, client)))
        .with_state(Arc::clone(watch))
}

/// Streams the updates. When the caller's login ends, sends the reason as a `login` event and ends the stream.
async fn events(State(watch): State<Arc<Watch>>, Extension(caller): Extension<Caller>) -> Response {
    if watch.updates.receiver_count() >= SUBSCRIBERS_MAX {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many open event streams").into_response();
    }
    // The stored view is not updated without subscribers, so it can be hours old.
    let update = WatchStream::from_changes(watch.updates.subscribe());
    let mut is_denied = false;
    let events = update.map_while(move |update| {
        let event = match caller.check_reports() {
            _ if is_denied => return None,
            Ok(()) => Event::default().event(update.0).data(&update.1),
            Err(denied) => {
                is_denied = true;
                Event::default().event("login").data(serde_json::Value::from(denied.to_string()).to_string())
            }
        };
        Some(Ok::<Event, Infallible>(event))
    });
    Sse::new(events).keep_alive(KeepAlive::default()).into_response()
}

async fn history(watch: Arc<Watch>, client: CoreClient) -> Response {
    // A former leader still has the samples from its term.
    if let Ok(Some(group)) = client.call_all(|driver| async move { Ok(role::standby(&driver).await) }).await {
        return json_response::<History>(Err(Refusal::Standby(group)));
    }
    let samples = watch.samples().iter().cloned().collect();
    json_response(Ok(History { samples }))
}

impl Watch {
    fn samples(&self) -> std::sync::MutexGuard<'_, VecDeque<Sample>> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Polls the core and publishes updates until the process exits.
    pub(super) async fn run(self: Arc<Self>, client: CoreClient) {
        let mut ticks = tokio::time::interval(UPDATE_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut count = 0u32;
        let mut last = LastSample::default();
        let mut elections = Elections::default();
        loop {
            ticks.tick().await;
            count = count.wrapping_add(1);
            let samples = count.is_multiple_of(SAMPLE_EVERY);
            if !samples && self.updates.receiver_count() == 0 {
                continue;
            }
            if samples && let Ok(group) = client.call(ListMasters {}).await {
                elections.observe(clock::mono().as_ms(), group.leader_changes);
            }
            if self.updates.receiver_count() == 0 {
                // Without subscribers, skip the full view: its lists are long in a large cluster.
                if let Ok(sample) = client.call_all(|driver| async move { Sample::now(&driver).await }).await
                {
                    self.push_sample(sample);
                }
                continue;
            }
            let recent = elections.recent();
            let view =
                client.call_all(move |driver| async move { View::now(&driver, samples, recent).await });
            let update = match view.await {
                Ok((view, latencies)) => self.encode_update(view, latencies, &mut last),
                Err(Refusal::Failed(why)) => serde_json::to_string(&why).map(|why| ("refused", why)),
                Err(Refusal::Standby(group)) => {
                    let (message, alerts) = (role::describe(&group), standby_alerts(&group, recent));
                    let view = StandbyView { message, alerts, group: &group };
                    serde_json::to_string(&view).map(|text| ("standby", text))
                }
            };
            match update {
                Ok(update) => drop(self.updates.send_replace(Arc::new(update))),
                Err(error) => log::error!("cannot encode the status page update: {error}"),
            }
        }
    }

    fn push_sample(&self, sample: Sample) {
        let mut samples = self.samples();
        if samples.len() >= SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    fn encode_update(
        &self,
        mut view: View,
        latencies: Option<Latencies>,
        last: &mut LastSample,
    ) -> serde_json::Result<(&'static str, String)> {
        if let Some(latencies) = latencies {
            last.take(latencies);
            let sample = Sample::of(&view.servers, &view.heat);
            self.push_sample(sample.clone());
            view.sample = Some(sample);
        }
        view.master = MasterStats {
            queue: view.master.queue,
            snapshot_age_ms: view.master.snapshot_age_ms,
            ..last.now
        };
        serde_json::to_string(&view).map(|text| ("view", text))
    }
}

/// The latency histograms of replies and log syncs since startup.
struct Latencies {
    replies: Tally,
    syncs: Tally,
}

impl LastSample {
    fn take(&mut self, latencies: Latencies) {
        let (replies, syncs) = (latencies.replies.since(&self.replies), latencies.syncs.since(&self.syncs));
        self.now.answer_p50_us = replies.percentile_us(50);
        self.now.answer_p99_us = replies.percentile_us(99);
        self.now.sync_p50_us = syncs.percentile_us(50);
        self.now.sync_p99_us = syncs.percentile_us(99);
        (self.replies, self.syncs) = (latencies.replies, latencies.syncs);
    }
}

impl View {
    /// Fetches the view. Also returns the latencies if a sample is due.
    async fn now(
        driver: &Arc<Driver>,
        samples: bool,
        elections: usize,
    ) -> Result<(View, Option<Latencies>), String> {
        let status = driver.call(&ClusterStatus {}).await?;
        let servers = driver.call(&ServerList {}).await?;
        let sessions = driver.call(&SessionList {}).await?;
        let stats = driver.stats();
        let view = View {
            alerts: alerts(&status, &servers, &sessions, elections),
            status,
            servers,
            heat: driver.call(&Heat { ino: None, most: HOT }).await?.shown(),
            changes: driver.call(&ChunkChanges { most: CHANGES }).await?,
            event_log: driver.call(&Events { most: EVENTS }).await?,
            policy: driver.call(&Policy::default()).await?,
            sessions,
            master: MasterStats {
                queue: driver.queue() as u64,
                snapshot_age_ms: stats.checkpoint_age_ms(),
                ..MasterStats::default()
            },
            sample: None,
        };
        let latencies = || Latencies { replies: stats.ops.tally(), syncs: stats.log_syncs.tally() };
        Ok((view, samples.then(latencies)))
    }
}

impl Sample {
    async fn now(driver: &Arc<Driver>) -> Result<Sample, String> {
        let servers = driver.call(&ServerList {}).await?;
        let heat = driver.call(&Heat { ino: None, most: HOT }).await?.shown();
        Ok(Sample::of(&servers, &heat))
    }

    fn of(servers: &ServerReports, heat: &HeatShown) -> Sample {
        let up = || servers.servers.iter().filter(|server| server.up).map(|server| server.traffic);
        let hot = |chunk: &ChunkHeatShown| Hot {
            chunk: chunk.chunk,
            milli: chunk.read_milli + chunk.write_milli,
            read_bytes_per_s: chunk.read_bytes_per_s,
        };
        Sample {
            at_ms: clock::mono().as_ms(),
            bytes_in_per_s: up().map(|traffic| traffic.bytes_in_per_s).sum(),
            bytes_out_per_s: up().map(|traffic| traffic.bytes_out_per_s).sum(),
            requests_per_s: up().map(|traffic| traffic.requests_per_s).sum(),
            p99_us: up().map(|traffic| traffic.service_p99_us).max().unwrap_or(0),
            hot: heat.chunks.iter().map(hot).collect(),
        }
    }
}
