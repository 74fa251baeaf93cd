//! Reports the progress of a long action in its own response, so that no gateway has to remember a job.
//!
//! A client that accepts `application/x-ndjson` gets lines of `{"progress"}`, and at last one of `{"status", "body"}`. It
//! stops the action by closing the connection. Other clients get a plain response, and their action runs to its end.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, post};
use dfs_proto::trace::carry;
use futures_util::stream;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::Web;
use super::error::{Error, Result};
use super::scope::Scope;

const LINES: &str = "application/x-ndjson";
const REPORT_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, Default, Serialize)]
struct State {
    items: u64,
    bytes: u64,
    /// The totals are estimates, and 0 if they are unknown.
    total_items: u64,
    total_bytes: u64,
    /// The request that undoes the work so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    undo: Option<Value>,
    #[serde(skip)]
    is_stopped: bool,
}

/// The progress of one action. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress(Arc<Mutex<State>>);

impl Progress {
    pub(super) fn expect(&self, items: u64, bytes: u64) {
        let mut state = self.0.lock();
        (state.total_items, state.total_bytes) = (items, bytes);
    }

    pub(super) fn advance(&self, items: u64, bytes: u64) {
        let mut state = self.0.lock();
        (state.items, state.bytes) = (state.items + items, state.bytes.saturating_add(bytes));
    }

    pub(super) fn set_undo(&self, request: Value) {
        self.0.lock().undo = Some(request);
    }

    /// Fails if the client has stopped the action.
    pub(super) fn check(&self) -> Result<()> {
        if self.0.lock().is_stopped { Err(Error::unavailable("the action was stopped")) } else { Ok(()) }
    }
}

/// Returns the route for an action that is posted with a JSON request.
pub(super) fn action<T, F>(run: fn(Scope, T, Progress) -> F) -> MethodRouter<Arc<Web>>
where
    T: DeserializeOwned + Send + 'static,
    F: Future<Output = Result<Value>> + Send + 'static,
{
    post(move |scope: Scope, headers: HeaderMap, Json(request): Json<T>| {
        report(headers, move |progress| run(scope, request, progress))
    })
}

/// Runs an action, and responds in the form that the request's headers ask for.
pub(super) async fn report<F>(headers: HeaderMap, action: impl FnOnce(Progress) -> F) -> Response
where
    F: Future<Output = Result<Value>> + Send + 'static,
{
    let progress = Progress::default();
    let action = action(progress.clone());
    if headers.get(ACCEPT).is_none_or(|kind| kind != LINES) {
        return action.await.map(Json).into_response();
    }
    let running = Running { progress, task: tokio::spawn(carry(action)) };
    let lines = stream::unfold(Some(running), |running| async {
        let (text, running) = running?.next().await;
        Some((Ok::<_, Infallible>(text), running))
    });
    // nginx would otherwise hold the lines back.
    ([("content-type", LINES), ("x-accel-buffering", "no")], Body::from_stream(lines)).into_response()
}

/// An action whose response is being sent. Dropping it stops the action at its next check.
struct Running {
    progress: Progress,
    task: JoinHandle<Result<Value>>,
}

impl Running {
    /// Returns the next lines, and the action unless it has ended.
    async fn next(mut self) -> (String, Option<Running>) {
        let ended = tokio::time::timeout(REPORT_EVERY, &mut self.task).await;
        let line = json!({ "progress": *self.progress.0.lock() });
        let Ok(ended) = ended else { return (format!("{line}\n"), Some(self)) };
        let (status, body) = match ended.map_err(Error::aborted).flatten() {
            Ok(body) => (StatusCode::OK, body),
            Err(error) => (error.status(), error.body()),
        };
        (format!("{line}\n{}\n", json!({ "status": status.as_u16(), "body": body })), None)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.progress.0.lock().is_stopped = true;
    }
}
