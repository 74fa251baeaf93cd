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
use dfs_admin::DaemonRuntime;
use dfs_proto::admin::{
    ChunkChanges, ClusterStatus, Damaged, Events, Heat, Policy, ScrubStatus, ServerList, SessionList,
};
use dfs_proto::group::{ListMasters, MasterRole};
use dfs_proto::ids::{Ino, NodeId};
use dfs_proto::protect::{CountSnapshots, ListSnapshots, SnapshotReport};
use dfs_proto::request::Request;
use dfs_proto::users::{GroupBy, ListRateLimits, ShowActivity};
use dfs_proto::words::path_in_words;
use serde::{Deserialize, Serialize};

use super::role::{self, Refusal};
use crate::driver::Driver;

/// The default number of entries that `heat` and `changes` return.
const DEFAULT_LIMIT: u32 = 20;
/// Events on the status page, and the default for `event-log`.
pub(super) const EVENTS: u32 = 50;

/// Sends requests from the admin port to the core.
#[derive(Clone, Debug)]
pub(super) struct CoreClient {
    pub(super) runtime: DaemonRuntime,
    pub(super) driver: Arc<Driver>,
}

impl CoreClient {
    /// Runs several requests in a single call to the core's runtime.
    pub(super) async fn call_all<T, F>(&self, request: impl FnOnce(Arc<Driver>) -> F) -> Result<T, Refusal>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, String>> + Send + 'static,
    {
        let (driver, pending) = (Arc::clone(&self.driver), request(Arc::clone(&self.driver)));
        let explained = async move {
            Ok(match pending.await {
                Ok(reply) => Ok(reply),
                Err(error) => Err(Refusal::of(&driver, error).await),
            })
        };
        self.runtime.call(explained).await.map_err(Refusal::Failed)?
    }

    /// Sends one admin request.
    pub(super) async fn call<R: Request>(&self, request: R) -> Result<R::Reply, Refusal> {
        self.call_all(|driver| async move { driver.call(&request).await }).await
    }
}

/// The query parameters of a list with a length limit.
#[derive(Deserialize)]
struct LimitQuery {
    most: Option<u32>,
    /// Restricts the list to the file with this inode number.
    inode: Option<u64>,
}

#[derive(Deserialize)]
struct ActivityQuery {
    by: Option<GroupBy>,
    most: Option<u32>,
}

/// The query parameters of a paged list.
#[derive(Deserialize)]
struct PageQuery {
    from: Option<u64>,
    inode: Option<u64>,
}

pub(super) fn routes(client: CoreClient) -> Router {
    Router::new()
        .route("/api/v1/status", report(ClusterStatus {}))
        .route("/api/v1/masters", report(ListMasters {}))
        .route("/api/v1/servers", report(ServerList {}))
        .route("/api/v1/sessions", report(SessionList {}))
        .route("/api/v1/scrub", report(ScrubStatus {}))
        .route("/api/v1/policy", report(Policy::default()))
        .route("/api/v1/heat", get(heat))
        .route("/api/v1/activity", get(activity))
        .route("/api/v1/limits", report(ListRateLimits {}))
        .route("/api/v1/changes", get(changes))
        .route("/api/v1/damaged", get(damaged))
        .route("/api/v1/snapshots", get(snapshots))
        .route("/api/v1/event-log", get(event_log))
        .with_state(client)
}

/// Returns the route of a report that takes no parameters.
fn report<R: Request + Clone>(request: R) -> MethodRouter<CoreClient>
where
    R::Reply: Serialize,
{
    get(|State(client): State<CoreClient>| async move { json_response(client.call(request).await) })
}

async fn heat(State(client): State<CoreClient>, Query(query): Query<LimitQuery>) -> Response {
    let request = Heat { ino: query.inode.map(Ino), most: query.most.unwrap_or(DEFAULT_LIMIT) };
    json_response(client.call(request).await.map(|report| report.shown()))
}

async fn activity(State(client): State<CoreClient>, Query(query): Query<ActivityQuery>) -> Response {
    let request =
        ShowActivity { by: query.by.unwrap_or(GroupBy::User), most: query.most.unwrap_or(DEFAULT_LIMIT) };
    json_response(client.call(request).await)
}

async fn changes(State(client): State<CoreClient>, Query(query): Query<LimitQuery>) -> Response {
    json_response(client.call(ChunkChanges { most: query.most.unwrap_or(DEFAULT_LIMIT) }).await)
}

async fn event_log(State(client): State<CoreClient>, Query(query): Query<LimitQuery>) -> Response {
    json_response(client.call(Events { most: query.most.unwrap_or(EVENTS) }).await)
}

async fn damaged(State(client): State<CoreClient>, Query(query): Query<PageQuery>) -> Response {
    json_response(client.call(Damaged { ino: query.inode.map(Ino), from: query.from.unwrap_or(0) }).await)
}

async fn snapshots(State(client): State<CoreClient>, Query(query): Query<PageQuery>) -> Response {
    let (dir, from) = (query.inode.map_or(Ino::ROOT, Ino), query.from.unwrap_or(0));
    let list = ListSnapshots { dir, recursive: true, from };
    let row = |it: &SnapshotReport| {
        serde_json::json!({
            "id": it.id, "name": String::from_utf8_lossy(&it.name), "kind": it.kind, "created_s": it.created.sec,
            "directory": path_in_words(&it.path), "inodes": it.inodes, "bytes": it.bytes, "used_bytes": it.used_bytes,
        })
    };
    let replies = client.call_all(|driver| async move {
        Ok((driver.call(&CountSnapshots::default()).await?, driver.call(&list).await?))
    });
    json_response(replies.await.map(|(space, page)| {
        let snapshots = Vec::from_iter(page.snapshots.iter().map(row));
        serde_json::json!({ "snapshots": snapshots, "counted_ago_ms": space.age_ms, "next": page.next })
    }))
}

/// The body of an error response.
#[derive(Serialize)]
struct ErrorBody {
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

impl ErrorBody {
    fn of(refusal: &Refusal) -> ErrorBody {
        let error = refusal.message();
        let Refusal::Standby(group) = refusal else { return ErrorBody { error, standby: None } };
        let leader =
            role::leader(group).cloned().map(|it| Leader { id: it.id, name: it.name, address: it.address });
        ErrorBody { error, standby: Some(Standby { role: role::own_role(group), leader }) }
    }
}

/// Returns a JSON response with the report, or with the reason why it is unavailable.
pub(super) fn json_response<T: Serialize>(report: Result<T, Refusal>) -> Response {
    let (status, body) = match report {
        Ok(report) => (StatusCode::OK, serde_json::to_vec(&report)),
        Err(refusal) => (StatusCode::SERVICE_UNAVAILABLE, serde_json::to_vec(&ErrorBody::of(&refusal))),
    };
    match body {
        Ok(body) => (status, [(CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
