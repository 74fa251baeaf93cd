//! Logs users in and out, and changes their passwords.
//!
//! The cookie is `ACCOUNT_ID.TOKEN`, and the session is the record `sessions/ACCOUNT_ID/DIGEST`, so every gateway
//! accepts it. The record holds a digest of the password hash, so any change of the password ends the session.

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Web;
use super::error::{Error, Result, bail};
use super::guard::{self, Site};
use super::scope::Scope;
use crate::accounts::{Account, User};
use crate::gateway::Cluster;
use crate::server::Peer;
use crate::state::{Collection, is_id};
use crate::{password, secret, transfer};
use dfs_accounts::logins::{self, LIFETIME_S, Session, sessions};
use dfs_proto::actor::Via;

const PASSWORD_MIN: usize = 8;
/// Names the account that a page shows. All tabs share the cookie, so another tab's login can change its account.
const USER_HEADER: &str = "dfs-user";

/// Returns the collection and the ID of the record that the request's cookie names.
fn record_of(web: &Web, site: &Site, headers: &HeaderMap) -> Option<(Collection<Session>, String)> {
    let (account_id, token) = guard::cookie(headers, site.session_cookie())?.rsplit_once('.')?;
    is_id(account_id).then(|| (sessions(&web.gateway.cluster, account_id), secret::digest(token)))
}

async fn find(web: &Web, site: &Site, headers: &HeaderMap) -> Result<Option<Arc<User>>> {
    let accounts = &web.gateway.cluster.accounts;
    let Some((sessions, digest)) = record_of(web, site, headers) else { return Ok(None) };
    // The version is always current, so a logout takes effect at once.
    let Some(version) = sessions.version(&digest).await? else { return Ok(None) };
    let key = format!("{digest} {:?}", transfer::version(&version));
    let Some(session) = web.sessions.get(&key, sessions.get(&digest)).await? else { return Ok(None) };
    let user = accounts.owner(&session.owner).await?;
    if let Some(user) = user.filter(|user| session.is_valid_for(&user.account)) {
        return Ok(Some(user));
    }
    // The session can be newer than the cached account.
    match accounts.users.get(&session.owner.name).await?.filter(|account| session.is_valid_for(account)) {
        Some(account) => Ok(Some(Arc::new(User { fs: accounts.enter(&account).await?, account }))),
        None => Ok(None),
    }
}

/// Returns the user of the request's session.
pub(super) async fn require(web: &Web, site: &Site, headers: &HeaderMap) -> Result<Arc<User>> {
    let ended = |message: &str| Error::new(StatusCode::UNAUTHORIZED, "login", message);
    let user = find(web, site, headers).await?.ok_or_else(|| ended("you are not logged in"))?;
    if headers.get(USER_HEADER).is_some_and(|shown| *shown != user.account.name) {
        return Err(ended(&format!("another tab has logged in as {}", user.account.name)));
    }
    Via::assume(&format!("user:{}", user.account.name));
    Ok(user)
}

/// Opens a session, and returns the response that sets its cookie.
async fn open(cluster: &Cluster, site: &Site, account: &Account) -> Result<impl IntoResponse + use<>> {
    let token = logins::open(cluster, account).await?;
    let cookie = site.set_cookie(site.session_cookie(), &format!("{}.{token}", account.id), "/", LIFETIME_S);
    Ok(([(SET_COOKIE, cookie)], Json(json!({ "user": account.name }))))
}

pub(super) async fn show(
    State(web): State<Arc<Web>>,
    Extension(site): Extension<Site>,
    headers: HeaderMap,
) -> Result<Json<Value>> {
    let user = find(&web, &site, &headers).await?;
    Ok(Json(json!({ "user": user.as_ref().map(|user| &user.account.name) })))
}

/// Returns the account if the password is right.
async fn verify(web: &Web, peer: &Peer, name: &str, password: &str) -> Result<Option<Account>> {
    let account = web.gateway.cluster.accounts.users.get(name).await?;
    let (subject, stored) = (format!("user {name}"), account.as_ref().and_then(|it| it.password.as_deref()));
    let is_right = web.gateway.passwords.verify(&subject, peer.addr.ip(), password, stored).await?;
    Ok(account.filter(|_| is_right))
}

pub(super) fn wrong_password(message: &str) -> Error {
    Error::new(StatusCode::FORBIDDEN, "wrong-password", message)
}

#[derive(Deserialize)]
pub(super) struct Login {
    name: String,
    password: String,
}

pub(super) async fn log_in(
    State(web): State<Arc<Web>>,
    Extension(site): Extension<Site>,
    Extension(peer): Extension<Peer>,
    Json(login): Json<Login>,
) -> Result<impl IntoResponse> {
    let account = verify(&web, &peer, &login.name, &login.password).await?;
    let account = account.ok_or_else(|| wrong_password("the name or the password is wrong"))?;
    // Reports an unusable root now, and not on every page.
    web.gateway.cluster.accounts.enter(&account).await?;
    open(&web.gateway.cluster, &site, &account).await
}

pub(super) async fn log_out(
    State(web): State<Arc<Web>>,
    Extension(site): Extension<Site>,
    headers: HeaderMap,
) -> Result<impl IntoResponse> {
    if let Some((sessions, digest)) = record_of(&web, &site, &headers) {
        sessions.remove(&digest).await?;
    }
    Ok(([(SET_COOKIE, site.set_cookie(site.session_cookie(), "", "/", 0))], Json(json!({}))))
}

/// Checks the length of a new password, and hashes it.
pub(super) async fn hash_new(web: &Web, password: &str) -> Result<String> {
    if password.chars().count() < PASSWORD_MIN || password.len() > password::LENGTH_MAX {
        let most = password::LENGTH_MAX;
        bail!(invalid, "a password needs at least {PASSWORD_MIN} characters and at most {most} bytes");
    }
    Ok(web.gateway.passwords.hash(password).await?)
}

#[derive(Deserialize)]
pub(super) struct Change {
    current: String,
    new: String,
}

/// Ends all of the account's sessions, and gives the caller a new one.
pub(super) async fn change_password(
    scope: Scope,
    Extension(site): Extension<Site>,
    Extension(peer): Extension<Peer>,
    Json(change): Json<Change>,
) -> Result<impl IntoResponse> {
    let (cluster, name) = (&scope.gateway().cluster, &scope.user.account.name);
    let verified = verify(&scope.web, &peer, name, &change.current).await?;
    let verified = verified.ok_or_else(|| wrong_password("the current password is wrong"))?;
    let hash = hash_new(&scope.web, &change.new).await?;
    // Hashing takes long, and an administrator may have changed or removed the account meanwhile.
    let account = cluster.accounts.users.get(name).await?;
    let account =
        account.filter(|account| account.id == verified.id && account.password == verified.password);
    let mut account =
        account.ok_or_else(|| Error::conflict("the account was changed meanwhile; log in again"))?;
    account.password = Some(hash);
    cluster.accounts.users.put(name, &account).await?;
    open(cluster, &site, &account).await
}
