//! `/login` exchanges a link from `dfs page` for a cookie, and `/links` returns links to the other masters.
//!
//! Only the process that a link names accepts it, so a table in memory is enough to prevent a second use. The cookie is
//! valid on every master, and survives restarts. However, a browser sends it only to the host that set it.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::http::header::SET_COOKIE;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Extension, Router};
use dfs_admin::{Caller, Claims, Denied, Purpose, clock};
use dfs_proto::group::MasterReport;
use dfs_proto::security::Mode;
use parking_lot::Mutex;
use serde::Deserialize;

use super::api::json_response;
use super::page;
use super::role::Refusal;
use super::watch::Watch;
use crate::driver::Driver;

/// The time within which a link must be used.
const LINK_S: u64 = 300;
/// The most links that can be used within that time.
const USED_MAX: usize = 4096;
/// How long a browser keeps an expired cookie, so that the page can give expiry as the reason.
const COOKIE_GRACE_S: u64 = 86_400;

struct Logins {
    driver: Arc<Driver>,
    watch: Arc<Watch>,
    used: Mutex<Used>,
}

/// The expiry times of used links, by serial number.
#[derive(Default)]
struct Used(HashMap<u64, u64>);

#[derive(Deserialize)]
struct Link {
    ticket: Option<String>,
}

pub(super) fn routes(driver: &Arc<Driver>, watch: &Arc<Watch>) -> Router {
    let logins = Logins { driver: Arc::clone(driver), watch: Arc::clone(watch), used: Mutex::default() };
    // A link checker's HEAD must not use the link up.
    Router::new()
        .route("/login", get(login).head(async || Redirect::to("/")))
        .route("/links", get(links))
        .with_state(Arc::new(logins))
}

/// Lists the other masters' pages, so that the page can offer them once this master is gone.
async fn links(State(logins): State<Arc<Logins>>, Extension(caller): Extension<Caller>) -> Response {
    if let Err(denied) = caller.check_reports() {
        return denied.as_json();
    }
    // A token must not yield a login: it can belong to a proxy, and lasts much longer.
    let login = caller.current_ticket().ok().filter(|claims| claims.purpose == Purpose::Cookie);
    let link = |master: &MasterReport| {
        let url = logins.url(master, login)?;
        io::Result::Ok(serde_json::json!({ "name": master.name, "url": url }))
    };
    let links: io::Result<Vec<_>> = logins.watch.other_masters().iter().map(link).collect();
    json_response(links.map_err(|error| Refusal::Failed(format!("cannot sign a link: {error}"))))
}

/// Returns the origin of the admin port of the master at `address`, unless only that master's own host can reach it.
fn origin(address: &str, admin: SocketAddr, is_secure: bool) -> Option<String> {
    let (host, _) = address.rsplit_once(':')?;
    if admin.ip().is_loopback() {
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        return (host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback()))
            .then(|| format!("http://{admin}"));
    }
    let scheme = if is_secure { "https" } else { "http" };
    let host =
        if admin.ip().is_unspecified() { format!("{host}:{}", admin.port()) } else { admin.to_string() };
    Some(format!("{scheme}://{host}"))
}

async fn login(
    State(logins): State<Arc<Logins>>,
    Extension(caller): Extension<Caller>,
    Query(link): Query<Link>,
) -> Response {
    if logins.driver.keyring().trust().mode == Mode::Open {
        return StatusCode::NOT_FOUND.into_response();
    }
    let now_s = clock::unix_s();
    let claims = match caller.check_transport().and_then(|()| logins.redeem(&link, now_s)) {
        Ok(claims) => Claims { purpose: Purpose::Cookie, ..claims },
        // The browser may have logged in earlier, even with this very link.
        Err(Denied::Used | Denied::Expired | Denied::OtherProcess) if caller.check_reports().is_ok() => {
            return Redirect::to("/").into_response();
        }
        Err(denied) => return page::refusal(denied),
    };
    match logins.sign(&claims) {
        Ok(ticket) => {
            log::info!("credential {} logged in to the status page", claims.principal);
            let max_age_s = claims.expires_unix_s.saturating_sub(now_s) + COOKIE_GRACE_S;
            ([(SET_COOKIE, caller.set_cookie(&ticket, max_age_s))], Redirect::to("/")).into_response()
        }
        Err(error) => {
            log::error!("cannot sign a login to the status page: {error}");
            (StatusCode::INTERNAL_SERVER_ERROR, "cannot sign the login; see the master's log\n")
                .into_response()
        }
    }
}

impl Logins {
    /// Returns the URL of a master's page. It continues `login` there, with the same credential and the same end.
    fn url(&self, master: &MasterReport, login: Option<Claims>) -> io::Result<Option<String>> {
        let is_secure = self.driver.keyring().trust().mode == Mode::Secure;
        let Some(admin) = master.admin else { return Ok(None) };
        let Some(origin) = origin(&master.address, admin.address, is_secure) else { return Ok(None) };
        let Some(login) = login.filter(|_| is_secure) else { return Ok(Some(format!("{origin}/"))) };
        let new = Claims::new(Purpose::Link, login.principal, clock::unix_s(), 0)?;
        let link = Claims { process: admin.process, expires_unix_s: login.expires_unix_s, ..new };
        Ok(Some(format!("{origin}/login?ticket={}", self.sign(&link)?)))
    }

    fn redeem(&self, link: &Link, now_s: u64) -> Result<Claims, Denied> {
        let keyring = self.driver.keyring();
        let claims = Claims::verify(link.ticket.as_deref().ok_or(Denied::Missing)?, keyring)?;
        claims.check(&keyring.trust(), now_s)?;
        self.used.lock().insert(&claims, now_s).map(|()| claims)
    }

    fn sign(&self, claims: &Claims) -> io::Result<String> {
        claims.sign(&self.driver.authority()?.ok_or_else(|| io::Error::other("the CA's key is missing"))?)
    }
}

impl Used {
    /// Records the first use of a fresh link for this process, and refuses any other ticket.
    fn insert(&mut self, link: &Claims, now_s: u64) -> Result<(), Denied> {
        let expires_s = link.issued_unix_s.saturating_add(LINK_S);
        self.0.retain(|_, expires_s| now_s < *expires_s);
        let refusals = [
            (link.purpose != Purpose::Link, Denied::Invalid),
            (!link.is_for_this_process(), Denied::OtherProcess),
            (now_s >= expires_s, Denied::Expired),
            (self.0.contains_key(&link.serial), Denied::Used),
            (self.0.len() >= USED_MAX, Denied::Busy),
        ];
        if let Some((_, denied)) = refusals.into_iter().find(|(applies, _)| *applies) {
            return Err(denied);
        }
        self.0.insert(link.serial, expires_s);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::PrincipalId;

    use super::*;

    fn link(issued_s: u64) -> Claims {
        Claims::new(Purpose::Link, PrincipalId(1), issued_s, 86_400).unwrap()
    }

    #[test]
    fn link_works_once_and_only_while_it_is_fresh() {
        let (mut used, first) = (Used::default(), link(0));
        assert_eq!(used.insert(&Claims { purpose: Purpose::Bearer, ..first }, 0), Err(Denied::Invalid));
        assert_eq!(used.insert(&Claims { process: !first.process, ..first }, 0), Err(Denied::OtherProcess));
        assert_eq!(used.insert(&first, 0), Ok(()));
        assert_eq!(used.insert(&first, LINK_S - 1), Err(Denied::Used));
        assert_eq!(used.insert(&link(0), LINK_S - 1), Ok(()));
        assert_eq!(used.insert(&first, LINK_S), Err(Denied::Expired));
    }

    #[test]
    fn origin_is_one_that_another_host_can_reach() {
        for (address, admin, is_secure, expected) in [
            ("m2:9400", "0.0.0.0:1", true, Some("https://m2:1")),
            ("[2001:db8::2]:9400", "[::]:1", false, Some("http://[2001:db8::2]:1")),
            ("m2:9400", "192.0.2.2:1", true, Some("https://192.0.2.2:1")),
            ("[::1]:9400", "127.0.0.1:1", true, Some("http://127.0.0.1:1")),
            ("m2:9400", "127.0.0.1:1", true, None),
        ] {
            assert_eq!(origin(address, admin.parse().unwrap(), is_secure).as_deref(), expected);
        }
    }

    #[test]
    fn full_table_refuses_links_until_entries_expire() {
        let mut used = Used((1..USED_MAX as u64).map(|serial| (serial, LINK_S)).collect());
        assert_eq!(used.insert(&link(0), 0), Ok(()));
        assert_eq!(used.insert(&link(1), 1), Err(Denied::Busy));
        assert_eq!(used.insert(&link(1), LINK_S), Ok(()));
    }
}
