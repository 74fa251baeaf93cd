//! The requests about share links: those of their owners, and a visitor's entry with a password.
//!
//! Entering the password stores nothing. The cookie holds an expiry and its MAC, keyed by the link's salted hash.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Query, State};
use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use ring::hmac;
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::{Error, Result, UNAVAILABLE, bail};
use super::guard::{self, Site};
use super::names::{WebPath, encode};
use super::scope::Scope;
use super::{Web, session};
use crate::accounts::User;
use crate::server::Peer;
use crate::shares::{self, Stored, Target, Terms};
use crate::{clock, secret};

const COOKIE: &str = "dfs_link";
/// How long a visitor is not asked for the password again.
const UNLOCKED_S: u64 = 86_400;

/// Returns the error for every share link that does not work, so that a visitor learns nothing about its owner or target.
pub(super) fn gone() -> Error {
    let message = "this link has expired or was revoked, or its item was removed";
    Error::new(StatusCode::NOT_FOUND, "link-gone", message)
}

/// Replaces an error that could name a path above the shared item.
pub(super) fn hide(error: impl Into<Error>) -> Error {
    if error.into().is_outage() { Error::unavailable(UNAVAILABLE) } else { gone() }
}

/// Returns a token's link, its owner, and its current item.
pub(super) async fn open(web: &Web, token: &str) -> Result<(Stored, Arc<User>, Target)> {
    let stored = web.shares.find(token).await?.ok_or_else(gone)?;
    let owner =
        web.gateway.cluster.accounts.owner(&stored.link.owner).await.map_err(hide)?.ok_or_else(gone)?;
    let target = web.shares.locate(&owner, &stored).await.map_err(hide)?.ok_or_else(gone)?;
    Ok((stored, owner, target))
}

fn pass(stored: &Stored, hash: &str, expires: u64) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, hash.as_bytes());
    format!("{expires}.{}", hex::encode(hmac::sign(&key, format!("{} {expires}", stored.digest).as_bytes())))
}

pub(super) fn require_unlocked(stored: &Stored, headers: &HeaderMap) -> Result<()> {
    let Some(hash) = &stored.link.password else { return Ok(()) };
    let given = guard::cookie(headers, COOKIE).unwrap_or_default();
    let expires = given.split('.').next().and_then(|text| text.parse().ok()).unwrap_or(0);
    if clock::unix_now() < expires && secret::equal(given.as_bytes(), pass(stored, hash, expires).as_bytes())
    {
        return Ok(());
    }
    Err(Error::new(StatusCode::UNAUTHORIZED, "login", "this link needs a password"))
}

/// Describes a link to its visitor. A locked one reveals nothing.
pub(super) async fn show(
    State(web): State<Arc<Web>>,
    Path(token): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Value>> {
    let (stored, _, target) = open(&web, &token).await?;
    if require_unlocked(&stored, &headers).is_err() {
        return Ok(Json(json!({ "link": null })));
    }
    let link = stored.link;
    let name = target.path.file_name().map_or(link.name, encode);
    Ok(Json(json!({ "link": {
        "name": name, "folder": link.is_dir, "owner": link.owner.name, "upload": link.upload, "expires": link.expires,
    }})))
}

#[derive(Deserialize)]
pub(super) struct Unlock {
    password: String,
}

pub(super) async fn unlock(
    State(web): State<Arc<Web>>,
    Path(token): Path<String>,
    Extension(site): Extension<Site>,
    Extension(peer): Extension<Peer>,
    Json(Unlock { password }): Json<Unlock>,
) -> Result<impl IntoResponse> {
    let (stored, ..) = open(&web, &token).await?;
    let hash = stored.link.password.as_deref().ok_or_else(|| Error::invalid("this link has no password"))?;
    let subject = format!("link {}", stored.digest);
    if !web.gateway.passwords.verify(&subject, peer.addr.ip(), &password, Some(hash)).await? {
        return Err(session::wrong_password("the password is wrong"));
    }
    let pass = pass(&stored, hash, clock::unix_now() + UNLOCKED_S);
    Ok(([(SET_COOKIE, site.set_cookie(COOKIE, &pass, &format!("/s/{token}"), UNLOCKED_S))], Json(json!({}))))
}

async fn describe(scope: &Scope, site: &Site, stored: &Stored) -> Result<Value> {
    let link = &stored.link;
    let target = scope.web.shares.locate(&scope.user, stored).await?;
    Ok(json!({
        "id": stored.id(), "path": target.map(|target| encode(target.path)), "name": link.name,
        "url": scope.web.shares.token(stored).await?.map(|token| shares::url(&site.origin, &token)),
        "folder": link.is_dir, "upload": link.upload, "password": link.password.is_some(),
        "created": link.created, "expires": link.expires,
    }))
}

pub(super) async fn list(scope: Scope, Extension(site): Extension<Site>) -> Result<Json<Value>> {
    let mut links = Vec::new();
    for stored in scope.web.shares.list(&scope.user.account.owner()).await? {
        links.push(describe(&scope, &site, &stored).await?);
    }
    Ok(Json(json!({ "links": links })))
}

/// Unknown fields are refused, so that a misspelt `password` does not make a public link.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Create {
    path: WebPath,
    /// Seconds.
    expires_in: u64,
    password: Option<String>,
    #[serde(default)]
    upload: bool,
}

pub(super) async fn create(
    scope: Scope,
    Extension(site): Extension<Site>,
    Json(create): Json<Create>,
) -> Result<Json<Value>> {
    let mut terms =
        Terms { lifetime: Duration::from_secs(create.expires_in), upload: create.upload, password: None };
    if let Some(password) = &create.password {
        terms.password = Some(session::hash_new(&scope.web, password).await?);
    }
    let (_, stored) = scope.web.shares.create(&scope.user, &create.path, terms).await?;
    Ok(Json(describe(&scope, &site, &stored).await?))
}

#[derive(Debug, Deserialize)]
pub(super) struct Revoke {
    id: String,
}

pub(super) async fn revoke(scope: Scope, Query(Revoke { id }): Query<Revoke>) -> Result<Json<Value>> {
    if !scope.web.shares.revoke(&scope.user.account.owner(), &id).await? {
        bail!(not_found, "you have no such link; it may have expired");
    }
    Ok(Json(json!({})))
}
