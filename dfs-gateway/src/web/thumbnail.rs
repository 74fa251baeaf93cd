//! Serves thumbnails of pictures, and bounds the work and the memory that they cost.
//!
//! Every request opens the picture with its own rights before any cache is consulted. A thumbnail is encoded from pixels,
//! so no byte of a user's file reaches the response.

pub(crate) mod worker;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Query;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use dfs_client::fs::{File, Metadata};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::worker::Outcome;
use super::download;
use super::error::{Error, Result};
use super::names::At;
use super::scope::Scope;
use crate::transfer;

/// The most pictures that are decoded at a time.
const WORKERS_MAX: usize = 2;
/// How long a request waits for a worker.
const WAIT_MAX: Duration = Duration::from_secs(30);
const CACHE_BYTES_MAX: usize = 32 << 20;
/// The bytes that a cache entry costs beside its thumbnail.
const ENTRY_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct Thumbnails {
    workers: Arc<Semaphore>,
    /// Each account's places in the queue for the workers, so that one account's folder cannot delay all others.
    places: Mutex<HashMap<String, Arc<Semaphore>>>,
    cache: Mutex<Cache>,
}

/// Outcomes by the entity tag of their picture. The oldest one makes space.
#[derive(Debug, Default)]
struct Cache {
    outcomes: HashMap<String, Outcome>,
    order: VecDeque<String>,
    bytes: usize,
}

impl Cache {
    fn insert(&mut self, tag: &str, outcome: Outcome) {
        let cost = |outcome: &Outcome| ENTRY_BYTES + outcome.as_ref().map_or(0, |image| image.len());
        if self.outcomes.contains_key(tag) {
            return;
        }
        self.bytes += cost(&outcome);
        self.outcomes.insert(tag.to_owned(), outcome);
        self.order.push_back(tag.to_owned());
        while self.bytes > CACHE_BYTES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.bytes -= self.outcomes.remove(&oldest).as_ref().map_or(0, cost);
        }
    }
}

impl Thumbnails {
    pub(super) fn new() -> Thumbnails {
        Thumbnails {
            workers: Arc::new(Semaphore::new(WORKERS_MAX)),
            places: Mutex::default(),
            cache: Mutex::default(),
        }
    }

    fn places_of(&self, account: &str) -> Arc<Semaphore> {
        let mut all = self.places.lock();
        all.retain(|_, places| Arc::strong_count(places) > 1);
        Arc::clone(all.entry(account.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(WORKERS_MAX))))
    }

    async fn of(&self, account: &str, tag: &str, file: File, found: Metadata) -> Result<Outcome> {
        let cached = || self.cache.lock().outcomes.get(tag).cloned();
        if let Some(outcome) = cached() {
            return Ok(outcome);
        }
        let places = self.places_of(account);
        let turn = async {
            Some((places.acquire().await.ok()?, Arc::clone(&self.workers).acquire_owned().await.ok()?))
        };
        let turn = tokio::time::timeout(WAIT_MAX, turn).await.ok().flatten();
        let (_place, permit) =
            turn.ok_or_else(|| Error::unavailable("too many thumbnails are waiting; try again shortly"))?;
        if let Some(outcome) = cached() {
            return Ok(outcome);
        }
        let outcome = worker::render(file, found, permit).await?;
        self.cache.lock().insert(tag, outcome.clone());
        Ok(outcome)
    }
}

/// Responds with status 204 and a reason if the file has no thumbnail. Browsers cache that, and log no error for it.
pub(super) async fn get(scope: Scope, Query(At { path }): Query<At>, request: HeaderMap) -> Result<Response> {
    let (file, found) = scope.open(&path).await?;
    let tag = transfer::version_tag(&found);
    let headers = [(ETAG, format!("\"{tag}\"")), (CACHE_CONTROL, "private, no-cache".to_owned())];
    if download::is_cached(&request, &tag, found.modified())? {
        return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
    }
    Ok(match scope.web.thumbnails.of(&scope.user.account.id, &tag, file, found).await? {
        Ok(image) => {
            let kind = if image.starts_with(b"\x89PNG") { "image/png" } else { "image/jpeg" };
            (headers, [(CONTENT_TYPE, kind)], image).into_response()
        }
        Err(reason) => (StatusCode::NO_CONTENT, headers, [("dfs-reason", reason)]).into_response(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_evicts_its_oldest_entry() {
        let mut cache = Cache::default();
        for tag in ["a", "b", "b"] {
            cache.insert(tag, Ok(vec![0; CACHE_BYTES_MAX / 2 - ENTRY_BYTES].into()));
        }
        assert_eq!(cache.order, ["a", "b"]);
        cache.insert("c", Err("undecodable"));
        assert_eq!(cache.order, ["b", "c"]);
        assert_eq!((cache.outcomes.len(), cache.bytes), (2, CACHE_BYTES_MAX / 2 + ENTRY_BYTES));
    }
}
