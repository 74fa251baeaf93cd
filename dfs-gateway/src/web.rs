//! The file browser: an embedded single-page application and its JSON API.
//!
//! The API is served at `/api` for sessions. The part that a share link's visitor may use is also served at
//! `/s/TOKEN/api`. [`scope::Scope`] authenticates both, and is the only way in which a handler reaches files.

mod archive;
mod assets;
mod copy;
mod delete;
mod download;
mod edit;
mod error;
mod guard;
mod links;
mod listing;
mod names;
mod progress;
mod resumable;
mod scope;
mod session;
mod snapshots;
pub(crate) mod thumbnail;
mod trash;
mod tree;
mod upload;
mod versions;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::routing::{get, post};
use dfs_accounts::logins::Session;
use tokio::sync::Semaphore;

use crate::accounts::Cache;
use crate::gateway::Gateway;
use crate::shares::Shares;
use error::Error;
use progress::action;

/// The largest JSON request. Two paths fit, even if every byte is escaped.
const JSON_MAX: usize = 128 << 10;

/// The state of the handlers.
#[derive(Debug)]
struct Web {
    gateway: Arc<Gateway>,
    shares: Shares,
    /// The records of logins, by their version.
    sessions: Cache<Session>,
    /// The bytes that are free for the indexes of archives.
    archive_memory: Arc<Semaphore>,
    completions: resumable::Completions,
    thumbnails: thumbnail::Thumbnails,
    /// Turns for the requests that hold trash entries in memory.
    trash_turns: Semaphore,
}

pub(crate) fn routes(gateway: Arc<Gateway>) -> anyhow::Result<Router> {
    let web = Arc::new(Web {
        shares: Shares::new(&gateway.cluster.state),
        sessions: Cache::default(),
        archive_memory: Arc::new(Semaphore::new(archive::MEMORY_MAX)),
        completions: resumable::Completions::default(),
        thumbnails: thumbnail::Thumbnails::new(),
        trash_turns: Semaphore::new(trash::REQUESTS_MAX),
        gateway,
    });
    let router = Router::new()
        .route("/", get(assets::page))
        .route("/s/{token}", get(assets::page))
        .route("/s/{token}/", get(assets::without_slash))
        .route("/assets/{name}", get(assets::asset))
        .route("/api/session", get(session::show).post(session::log_in).delete(session::log_out))
        .route("/api/password", post(session::change_password))
        .route("/api/space", get(listing::space))
        .route("/api/move", post(edit::rename))
        .route("/api/copy", action(copy::copy))
        .route("/api/delete", action(delete::delete))
        .route("/api/delete/undo", action(delete::undo))
        .route("/api/trash", get(trash::list).delete(trash::empty))
        .route("/api/trash/restore", action(trash::restore))
        .route("/api/trash/purge", action(trash::purge))
        .route("/api/versions", get(versions::list).merge(action(versions::restore)))
        .route("/api/versions/terms", get(versions::terms))
        .route("/api/snapshots", get(snapshots::list).post(snapshots::create).delete(snapshots::delete))
        .route("/api/snapshots/restore", action(snapshots::restore))
        .route("/api/links", get(links::list).post(links::create).delete(links::revoke))
        .route("/api/uploads", get(resumable::list))
        .route("/s/{token}/api/session", get(links::show).post(links::unlock))
        .merge(shared_routes("/api"))
        .merge(shared_routes("/s/{token}/api"))
        .fallback(async || Error::not_found("there is no such page"))
        .layer(DefaultBodyLimit::max(JSON_MAX))
        .layer(axum::middleware::from_fn(error::for_reader))
        .layer(axum::middleware::from_fn_with_state(Arc::clone(&web), guard::guard));
    Ok(router.with_state(web))
}

/// Returns the routes that both sessions and visitors have.
fn shared_routes(prefix: &str) -> Router<Arc<Web>> {
    let at = |name| format!("{prefix}/{name}");
    let archive = get(archive::of_folder).post(archive::of_selection);
    let upload =
        post(resumable::start).get(resumable::show).put(resumable::put_part).delete(resumable::abort);
    Router::new()
        .route(&at("stat"), get(listing::stat))
        .route(&at("list"), get(listing::list))
        .route(&at("search"), get(listing::search))
        .route(&at("file"), get(download::get).put(upload::put))
        .route(&at("thumbnail"), get(thumbnail::get))
        .route(&at("zip"), archive.layer(DefaultBodyLimit::max(archive::SELECTION_MAX)))
        .route(&at("folder"), post(edit::create_folder))
        .route(&at("upload"), upload)
        .route(&at("upload/folder"), get(upload::folder))
        .route(&at("upload/path"), get(upload::path))
        .route(&at("upload/complete"), post(resumable::complete))
}

/// Records the file browser's URL, with which `dfs share create` prints links.
pub(crate) async fn announce(gateway: &Gateway, listening_at: &str) {
    let url = gateway.config.public_url.as_deref().unwrap_or(listening_at);
    if let Err(error) = Shares::new(&gateway.cluster.state).set_site(url).await {
        log::warn!("cannot record the file browser's URL; `dfs share create` may need --url: {error}");
    }
}
