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
use super::api::{Asker, EVENTS, shown};
use super::elections::Elections;
use super::role::{self, Refusal};
use crate::driver::Driver;
use crate::driver::clock;

/// How often those who watch are told.
const EVERY: Duration = Duration::from_secs(1);
/// A sample each so many of those.
const SAMPLE_EVERY: u32 = 2;
/// Samples that are kept: half an hour.
const SAMPLES: usize = 900;
/// Chunks that the page shows, and changes.
const HOT: u32 = 12;
const CHANGES: u32 = 50;
/// Who watches at once; the others are refused, so that there is room for scrapes and questions of health.
const WATCHERS_MAX: usize = 64;

/// All that the page shows.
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
    master: MasterNow,
    /// When one was just taken.
    sample: Option<Sample>,
}

/// The page of a group member that does not serve requests.
#[derive(Serialize)]
struct StandbyView<'a> {
    message: String,
    alerts: Vec<Alert>,
    group: &'a GroupReport,
}

/// What the master itself does; times of what came since the last sample.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
struct MasterNow {
    queue: u64,
    snapshot_age_ms: u64,
    answer_p50_us: u64,
    answer_p99_us: u64,
    sync_p50_us: u64,
    sync_p99_us: u64,
}

/// The cluster's load at a moment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct Sample {
    /// On the master's machine's clock since it booted.
    at_ms: u64,
    bytes_in_per_s: u64,
    bytes_out_per_s: u64,
    requests_per_s: u64,
    /// Of the slowest server.
    p99_us: u32,
    /// The hottest chunks with their cost a second, in thousandths.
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

/// What those who watch are told: the name of the event and its data.
type Told = Arc<(&'static str, String)>;

/// See the module.
#[derive(Debug)]
pub(super) struct Watch {
    told: watch::Sender<Told>,
    samples: Mutex<VecDeque<Sample>>,
}

/// Times as of the last sample.
#[derive(Default)]
struct Before {
    answers: Tally,
    syncs: Tally,
    now: MasterNow,
}

impl Default for Watch {
    fn default() -> Watch {
        let nothing = Arc::new(("refused", "\"waiting for the first update\"".to_owned()));
        Watch { told: watch::Sender::new(nothing), samples: Mutex::default() }
    }
}

pub(super) fn routes(watch: &Arc<Watch>, asker: Asker) -> Router {
    Router::new()
        .route("/api/v1/events", get(events))
        .route("/api/v1/history", get(|State(watch)| history(watch, asker)))
        .with_state(Arc::clone(watch))
}

/// Streams the updates. When the caller's login ends, sends the reason as a `login` event and ends the stream.
async fn events(State(watch): State<Arc<Watch>>, Extension(caller): Extension<Caller>) -> Response {
    if watch.told.receiver_count() >= WATCHERS_MAX {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many open event streams").into_response();
    }
    // The stored view is not updated without subscribers, so it can be hours old.
    let told = WatchStream::from_changes(watch.told.subscribe());
    let mut is_denied = false;
    let events = told.map_while(move |told| {
        let event = match caller.check_reports() {
            _ if is_denied => return None,
            Ok(()) => Event::default().event(told.0).data(&told.1),
            Err(denied) => {
                is_denied = true;
                Event::default().event("login").data(serde_json::Value::from(denied.to_string()).to_string())
            }
        };
        Some(Ok::<Event, Infallible>(event))
    });
    Sse::new(events).keep_alive(KeepAlive::default()).into_response()
}

async fn history(watch: Arc<Watch>, asker: Asker) -> Response {
    // A former leader still has the samples from its term.
    if let Ok(Some(group)) = asker.ask_all(|driver| async move { Ok(role::standby(&driver).await) }).await {
        return shown::<History>(Err(Refusal::Standby(group)));
    }
    let samples = watch.samples().iter().cloned().collect();
    shown(Ok(History { samples }))
}

impl Watch {
    fn samples(&self) -> std::sync::MutexGuard<'_, VecDeque<Sample>> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks and tells, for as long as the process lives.
    pub(super) async fn run(self: Arc<Self>, asker: Asker) {
        let mut ticks = tokio::time::interval(EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut count = 0u32;
        let mut before = Before::default();
        let mut elections = Elections::default();
        loop {
            ticks.tick().await;
            count = count.wrapping_add(1);
            let samples = count.is_multiple_of(SAMPLE_EVERY);
            if !samples && self.told.receiver_count() == 0 {
                continue;
            }
            if samples && let Ok(group) = asker.ask(ListMasters {}).await {
                elections.observe(clock::mono().as_ms(), group.leader_changes);
            }
            if self.told.receiver_count() == 0 {
                // What nobody looks at is not asked for: in a large cluster the lists are long.
                if let Ok(sample) = asker.ask_all(|driver| async move { Sample::now(&driver).await }).await {
                    self.keep(sample);
                }
                continue;
            }
            let recent = elections.recent();
            let view = asker.ask_all(move |driver| async move { View::now(&driver, samples, recent).await });
            let told = match view.await {
                Ok((view, times)) => self.told_of(view, times, &mut before),
                Err(Refusal::Failed(why)) => serde_json::to_string(&why).map(|why| ("refused", why)),
                Err(Refusal::Standby(group)) => {
                    let (message, alerts) = (role::describe(&group), standby_alerts(&group, recent));
                    let view = StandbyView { message, alerts, group: &group };
                    serde_json::to_string(&view).map(|text| ("standby", text))
                }
            };
            match told {
                Ok(told) => drop(self.told.send_replace(Arc::new(told))),
                Err(error) => log::error!("cannot encode the status page update: {error}"),
            }
        }
    }

    fn keep(&self, sample: Sample) {
        let mut kept = self.samples();
        if kept.len() >= SAMPLES {
            kept.pop_front();
        }
        kept.push_back(sample);
    }

    fn told_of(
        &self,
        mut view: View,
        times: Option<Times>,
        before: &mut Before,
    ) -> serde_json::Result<(&'static str, String)> {
        if let Some(times) = times {
            before.take(times);
            let sample = Sample::of(&view.servers, &view.heat);
            self.keep(sample.clone());
            view.sample = Some(sample);
        }
        view.master = MasterNow {
            queue: view.master.queue,
            snapshot_age_ms: view.master.snapshot_age_ms,
            ..before.now
        };
        serde_json::to_string(&view).map(|text| ("view", text))
    }
}

/// How many answers and syncs took how long, since the process began.
struct Times {
    answers: Tally,
    syncs: Tally,
}

impl Before {
    fn take(&mut self, times: Times) {
        let (answers, syncs) = (times.answers.since(&self.answers), times.syncs.since(&self.syncs));
        self.now.answer_p50_us = answers.percentile_us(50);
        self.now.answer_p99_us = answers.percentile_us(99);
        self.now.sync_p50_us = syncs.percentile_us(50);
        self.now.sync_p99_us = syncs.percentile_us(99);
        (self.answers, self.syncs) = (times.answers, times.syncs);
    }
}

impl View {
    /// With times, if a sample is due.
    async fn now(
        driver: &Arc<Driver>,
        samples: bool,
        elections: usize,
    ) -> Result<(View, Option<Times>), String> {
        let status = driver.ask(&ClusterStatus {}).await?;
        let servers = driver.ask(&ServerList {}).await?;
        let sessions = driver.ask(&SessionList {}).await?;
        let stats = driver.stats();
        let view = View {
            alerts: alerts(&status, &servers, &sessions, elections),
            status,
            servers,
            heat: driver.ask(&Heat { ino: None, most: HOT }).await?.shown(),
            changes: driver.ask(&ChunkChanges { most: CHANGES }).await?,
            event_log: driver.ask(&Events { most: EVENTS }).await?,
            policy: driver.ask(&Policy::default()).await?,
            sessions,
            master: MasterNow {
                queue: driver.queue() as u64,
                snapshot_age_ms: stats.checkpoint_age_ms(),
                ..MasterNow::default()
            },
            sample: None,
        };
        let times = || Times { answers: stats.ops.tally(), syncs: stats.log_syncs.tally() };
        Ok((view, samples.then(times)))
    }
}

impl Sample {
    async fn now(driver: &Arc<Driver>) -> Result<Sample, String> {
        let servers = driver.ask(&ServerList {}).await?;
        let heat = driver.ask(&Heat { ino: None, most: HOT }).await?.shown();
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
