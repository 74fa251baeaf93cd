//! The status page's data feed. Streams the state to subscribers every second as server-sent events, and keeps half an
//! hour of samples, taken every two seconds, and a day of minutes.
//!
//! One task polls for all subscribers. Without subscribers, it collects only the samples. A follower polls the leader.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use dfs_admin::clock::unix_s;
use dfs_admin::{Caller, Tally};
use dfs_proto::admin::ClusterStatus;
use dfs_proto::group::{GroupReport, ListMasters, MasterReport};
use dfs_proto::ids::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::WatchStream;

use super::alerts::{Alert, standby_alerts};
use super::api::{CoreClient, json_response};
use super::elections::Elections;
use super::history::{Day, Minute};
use super::role::{self, Refusal};
use super::user_names::UserNames;
use super::view::{MasterStats, Sample, Source, View};
use crate::driver::{Driver, clock};

/// The interval between updates to subscribers.
const UPDATE_EVERY: Duration = Duration::from_secs(1);
/// Updates per sample.
const SAMPLE_EVERY: u32 = 2;
/// The length of the history: half an hour.
const SAMPLES: usize = 900;
/// The limit on subscribers. It leaves connections free for metric scrapes and health checks.
const SUBSCRIBERS_MAX: usize = 64;

/// The page of a group member that does not serve requests.
#[derive(Serialize)]
struct StandbyView<'a> {
    message: String,
    alerts: Vec<Alert>,
    group: &'a GroupReport,
}

#[derive(Serialize)]
struct History {
    samples: Vec<Sample>,
    day: Vec<Minute>,
    now_unix_s: u64,
}

#[derive(Deserialize)]
struct FeedQuery {
    /// With any value, a follower replies as the leader would.
    leader: Option<String>,
}

/// A server-sent event: its name and its data.
type Update = Arc<(&'static str, String)>;

/// The latest updates and the history.
#[derive(Debug)]
pub(super) struct Watch {
    own: watch::Sender<Update>,
    /// The latest update as in `own`, except that on a follower it has the leader's view.
    relayed: watch::Sender<Update>,
    samples: Mutex<VecDeque<Sample>>,
    day: Mutex<Day>,
    /// The other members that were not down at the last update.
    others: Mutex<Vec<MasterReport>>,
}

/// The latency tallies at the last sample, and the percentiles derived from them.
#[derive(Default)]
struct LastSample {
    replies: Tally,
    syncs: Tally,
    now: MasterStats,
}

pub(super) fn routes(watch: &Arc<Watch>, client: CoreClient) -> Router {
    Router::new()
        .route("/api/v1/events", get(events))
        .route("/api/v1/history", get(|State(watch), Query(query)| history(watch, query, client)))
        .with_state(Arc::clone(watch))
}

/// Streams the updates. When the caller's login ends, sends the reason as a `login` event and ends the stream.
async fn events(
    State(watch): State<Arc<Watch>>,
    Query(query): Query<FeedQuery>,
    Extension(caller): Extension<Caller>,
) -> Response {
    if watch.subscribers() >= SUBSCRIBERS_MAX {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many open event streams").into_response();
    }
    // The stored view is not updated without subscribers, so it can be hours old.
    let feed = if query.leader.is_some() { &watch.relayed } else { &watch.own };
    let update = WatchStream::from_changes(feed.subscribe());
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

async fn history(watch: Arc<Watch>, query: FeedQuery, client: CoreClient) -> Response {
    if query.leader.is_none()
        && let Ok(Some(group)) =
            client.call_all(|driver| async move { Ok(role::standby(&driver).await) }).await
    {
        return json_response::<History>(Err(Refusal::Standby(group)));
    }
    let (samples, now_unix_s) = (watch.samples.lock().iter().cloned().collect(), unix_s());
    json_response(Ok(History { samples, day: watch.day.lock().minutes(now_unix_s), now_unix_s }))
}

fn publish(to: &watch::Sender<Update>, update: &serde_json::Result<Update>) {
    match update {
        Ok(update) => drop(to.send_replace(Arc::clone(update))),
        Err(error) => log::error!("cannot encode the status page update: {error}"),
    }
}

fn encode(name: &'static str, data: &impl Serialize) -> serde_json::Result<Update> {
    serde_json::to_string(data).map(|text| Arc::new((name, text)))
}

fn standby(group: &GroupReport, elections: usize) -> serde_json::Result<Update> {
    let (message, alerts) = (role::describe(group), standby_alerts(group, elections));
    encode("standby", &StandbyView { message, alerts, group })
}

/// Runs a fetch on the core's runtime, from the leader at that address or else from this master.
async fn fetch<T: Send + 'static, F: Future<Output = Result<T, String>> + Send + 'static>(
    client: &CoreClient,
    leader: Option<&str>,
    from: impl FnOnce(Source) -> F,
) -> Result<T, Refusal> {
    client.call_all(|driver| from(Source { driver, leader: leader.map(str::to_owned) })).await
}

impl Watch {
    /// Opens the history in the master's directory `data`. Subscribers get a placeholder until the first update.
    pub(super) fn new(data: &Path) -> Watch {
        let initial = Arc::new(("refused", "\"waiting for the first update\"".to_owned()));
        let (own, relayed) = (watch::Sender::new(Arc::clone(&initial)), watch::Sender::new(initial));
        Watch {
            own,
            relayed,
            samples: Mutex::default(),
            day: Mutex::new(Day::open(data)),
            others: Mutex::default(),
        }
    }

    pub(super) fn other_masters(&self) -> Vec<MasterReport> {
        self.others.lock().clone()
    }

    fn note_members(&self, group: &GroupReport, me: NodeId) {
        let mut others = self.others.lock();
        // Followers do not hear from each other, so keep the ports that a leader has reported.
        let with_port = |master: &MasterReport| {
            let earlier = || others.iter().find(|other| other.id == master.id)?.admin;
            MasterReport { admin: master.admin.or_else(earlier), ..master.clone() }
        };
        let alive = group.masters.iter().filter(|master| master.id != me && master.up != Some(false));
        *others = alive.map(with_port).collect();
    }

    fn subscribers(&self) -> usize {
        self.own.receiver_count() + self.relayed.receiver_count()
    }

    /// Polls and publishes updates until the process exits.
    pub(super) async fn run(self: Arc<Self>, client: CoreClient, driver: Arc<Driver>) {
        let mut ticks = tokio::time::interval(UPDATE_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut count, mut last, mut elections) = (0u32, LastSample::default(), Elections::default());
        let mut names = UserNames::default();
        loop {
            ticks.tick().await;
            count = count.wrapping_add(1);
            let samples = count.is_multiple_of(SAMPLE_EVERY);
            if !samples && self.subscribers() == 0 {
                continue;
            }
            let group = client.call(ListMasters {}).await.ok();
            group.iter().for_each(|group| elections.observe(clock::mono().as_ms(), group.leader_changes));
            let following = group
                .as_ref()
                .and_then(|group| Some((group, role::leader(group).filter(|it| it.id != group.me)?)));
            let (leader, recent) = (following.map(|(_, leader)| leader.address.as_str()), elections.recent());
            following.iter().for_each(|(group, _)| publish(&self.own, &standby(group, recent)));
            if self.relayed.receiver_count() == 0 && (leader.is_some() || self.own.receiver_count() == 0) {
                // Without subscribers, skip the full view: its lists are long in a large cluster.
                if samples
                    && let Ok(sample) =
                        fetch(&client, leader, async |source| Sample::fetch(&source).await).await
                {
                    self.record(sample, &client, leader).await;
                }
                continue;
            }
            let update =
                match fetch(&client, leader, async move |source| View::fetch(&source, recent).await).await {
                    Ok(mut view) => {
                        if samples {
                            last.take(&driver);
                            view.sample = Some(view.take_sample());
                            self.record(view.take_sample(), &client, leader).await;
                        }
                        let own = following
                            .and_then(|(group, _)| group.masters.iter().find(|master| master.id == group.me));
                        view.via = own.map(|own| own.name.clone());
                        view.master = leader.is_none().then(|| last.stats(&driver));
                        view.user_names = names.of(&view.activity).await;
                        if let Some((members, own)) = view.status.group.as_ref().zip(group.as_ref()) {
                            self.note_members(members, own.me);
                        }
                        encode("view", &view)
                    }
                    Err(Refusal::Failed(why)) => encode("refused", &why),
                    Err(Refusal::Standby(group)) => {
                        self.note_members(&group, group.me);
                        standby(&group, recent)
                    }
                };
            publish(&self.relayed, &update);
            if leader.is_none() {
                publish(&self.own, &update);
            }
        }
    }

    async fn record(&self, sample: Sample, client: &CoreClient, leader: Option<&str>) {
        let finished = self.day.lock().sample(unix_s(), sample.load);
        {
            let mut samples = self.samples.lock();
            if samples.len() >= SAMPLES {
                samples.pop_front();
            }
            samples.push_back(sample);
        }
        if let Some(minute) = finished
            && let Ok(status) =
                fetch(client, leader, async |source| source.call(&ClusterStatus {}).await).await
            && let Some(save) = self.day.lock().push(minute.with_state(&status))
        {
            tokio::task::spawn_blocking(save);
        }
    }
}

impl LastSample {
    fn take(&mut self, driver: &Driver) {
        let (all_replies, all_syncs) = (driver.stats().ops.tally(), driver.stats().log_syncs.tally());
        let (replies, syncs) = (all_replies.since(&self.replies), all_syncs.since(&self.syncs));
        self.now.answer_p50_us = replies.percentile_us(50);
        self.now.answer_p99_us = replies.percentile_us(99);
        self.now.sync_p50_us = syncs.percentile_us(50);
        self.now.sync_p99_us = syncs.percentile_us(99);
        (self.replies, self.syncs) = (all_replies, all_syncs);
    }

    fn stats(&self, driver: &Driver) -> MasterStats {
        let (queue, snapshot_age_ms) = (driver.queue() as u64, driver.stats().checkpoint_age_ms());
        MasterStats { queue, snapshot_age_ms, ..self.now }
    }
}
