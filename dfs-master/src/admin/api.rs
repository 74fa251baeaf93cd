//! `/api/v1`: the master's reports as JSON. The structs are those that `dfs --json` prints; see
//! docs/reference/http-api.md.
//!
//! Invariant: all routes are read-only. Each requests one report, whose fields the caller cannot set.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use dfs_admin::Inside;
use dfs_proto::admin::{
    ChunkChanges, ClusterStatus, Damaged, Events, Heat, Policy, ScrubStatus, ServerList, SessionList,
};
use dfs_proto::group::{GroupReport, ListMasters, MasterRole};
use dfs_proto::ids::{Ino, NodeId};
use dfs_proto::request::Request;
use serde::{Deserialize, Serialize};

use super::role::{self, Refusal};
use crate::driver::Driver;

/// Chunks that `heat` names, and changes, if nobody says how many.
const SHOWN: u32 = 20;
/// Events on the status page, and the default for `event-log`.
pub(super) const EVENTS: u32 = 50;

/// The way to the core.
#[derive(Clone, Debug)]
pub(super) struct Asker {
    inside: Inside,
    driver: Arc<Driver>,
}

impl Asker {
    pub(super) fn new(inside: Inside, driver: &Arc<Driver>) -> Asker {
        Asker { inside, driver: Arc::clone(driver) }
    }

    /// Has a question of several parts answered at once.
    pub(super) async fn ask_all<T, F>(&self, question: impl FnOnce(Arc<Driver>) -> F) -> Result<T, Refusal>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, String>> + Send + 'static,
    {
        let (driver, asked) = (Arc::clone(&self.driver), question(Arc::clone(&self.driver)));
        let explained = async move {
            Ok(match asked.await {
                Ok(answer) => Ok(answer),
                Err(error) => Err(Refusal::of(&driver, error).await),
            })
        };
        self.inside.call(explained).await.map_err(Refusal::Failed)?
    }

    /// Asks what a tool may ask.
    pub(super) async fn ask<R: Request>(&self, request: R) -> Result<R::Reply, Refusal> {
        self.ask_all(|driver| async move { driver.ask(&request).await }).await
    }
}

/// How many of them.
#[derive(Deserialize)]
struct Most {
    most: Option<u32>,
    /// Of one file, by its inode's number.
    inode: Option<u64>,
}

/// Where a list goes on.
#[derive(Deserialize)]
struct From {
    from: Option<u64>,
    inode: Option<u64>,
}

pub(super) fn routes(asker: Asker) -> Router {
    Router::new()
        .route("/api/v1/status", report(ClusterStatus {}))
        .route("/api/v1/masters", report(ListMasters {}))
        .route("/api/v1/servers", report(ServerList {}))
        .route("/api/v1/sessions", report(SessionList {}))
        .route("/api/v1/scrub", report(ScrubStatus {}))
        .route("/api/v1/policy", report(Policy::default()))
        .route("/api/v1/heat", get(heat))
        .route("/api/v1/changes", get(changes))
        .route("/api/v1/damaged", get(damaged))
        .route("/api/v1/event-log", get(event_log))
        .with_state(asker)
}

/// A report that is asked for without more.
fn report<R: Request + Clone>(question: R) -> MethodRouter<Asker>
where
    R::Reply: Serialize,
{
    get(|State(at): State<Asker>| async move { shown(at.ask(question).await) })
}

async fn heat(State(at): State<Asker>, Query(wanted): Query<Most>) -> Response {
    let asked = Heat { ino: wanted.inode.map(Ino), most: wanted.most.unwrap_or(SHOWN) };
    shown(at.ask(asked).await.map(|report| report.shown()))
}

async fn changes(State(at): State<Asker>, Query(wanted): Query<Most>) -> Response {
    shown(at.ask(ChunkChanges { most: wanted.most.unwrap_or(SHOWN) }).await)
}

async fn event_log(State(at): State<Asker>, Query(wanted): Query<Most>) -> Response {
    shown(at.ask(Events { most: wanted.most.unwrap_or(EVENTS) }).await)
}

async fn damaged(State(at): State<Asker>, Query(wanted): Query<From>) -> Response {
    shown(at.ask(Damaged { ino: wanted.inode.map(Ino), from: wanted.from.unwrap_or(0) }).await)
}

/// Why there is no answer.
#[derive(Serialize)]
struct Refused {
    error: String,
    #[serde(flatten)]
    standby: Option<Standby>,
}

/// Directs the caller from a member that does not serve requests to the leader.
#[derive(Serialize)]
struct Standby {
    role: MasterRole,
    leader: Option<Leader>,
}

#[derive(Serialize)]
struct Leader {
    id: NodeId,
    name: String,
    address: String,
}

impl Refused {
    fn of(refusal: &Refusal) -> Refused {
        let standby = match refusal {
            Refusal::Failed(_) => None,
            Refusal::Standby(group) => Some(Standby::of(group)),
        };
        Refused { error: refusal.message(), standby }
    }
}

impl Standby {
    fn of(group: &GroupReport) -> Standby {
        let leader = role::leader(group).cloned();
        let leader =
            leader.map(|leader| Leader { id: leader.id, name: leader.name, address: leader.address });
        Standby { role: role::own_role(group), leader }
    }
}

/// A report as JSON, or why there is none.
pub(super) fn shown<T: Serialize>(report: Result<T, Refusal>) -> Response {
    let (status, body) = match report {
        Ok(report) => (StatusCode::OK, serde_json::to_vec(&report)),
        Err(refusal) => (StatusCode::SERVICE_UNAVAILABLE, serde_json::to_vec(&Refused::of(&refusal))),
    };
    match body {
        Ok(body) => (status, [(CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
