//! Decides which routes the sender of a request may read. Only a secure cluster restricts anything.
//!
//! | Route | On loopback | Beyond loopback |
//! |---|---|---|
//! | Health checks | Open | Open; the reason of a failure is guarded like `/metrics` |
//! | `/metrics` | Open | TLS and any ticket |
//! | Status page and JSON | A cookie or a bearer token | The same, and TLS |
//!
//! Every check reads the current security settings, so a conversion or a revocation needs no restart.

use axum::Extension;
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::{AUTHORIZATION, COOKIE};
use axum::middleware::Next;
use axum::response::Response;
use dfs_proto::conn::Keyring;
use dfs_proto::security::Mode;

use crate::clock;
use crate::denied::Denied;
use crate::ticket::{Claims, Purpose};

/// The sender of a request. Every handler can extract it as an [`Extension`].
#[derive(Clone, Debug)]
pub struct Caller {
    keyring: Keyring,
    is_local: bool,
    is_tls: bool,
    /// Has a valid signature.
    ticket: Result<Claims, Denied>,
}

impl Caller {
    pub(crate) fn new(keyring: &Keyring, headers: &HeaderMap, is_local: bool, is_tls: bool) -> Caller {
        Caller { keyring: keyring.clone(), is_local, is_tls, ticket: ticket_of(headers, keyring) }
    }

    /// Checks that the caller may read the status page and the JSON API now. A stream repeats this for each event.
    pub fn check_reports(&self) -> Result<(), Denied> {
        if self.keyring.trust().mode != Mode::Secure {
            return Ok(());
        }
        if self.current_ticket()?.purpose == Purpose::Metrics { Err(Denied::MetricsOnly) } else { Ok(()) }
    }

    pub(crate) fn check_metrics(&self) -> Result<(), Denied> {
        if self.is_local || self.keyring.trust().mode != Mode::Secure {
            return Ok(());
        }
        self.current_ticket().map(drop)
    }

    /// Checks that the network cannot read the connection.
    pub fn check_transport(&self) -> Result<(), Denied> {
        if self.is_local || self.is_tls { Ok(()) } else { Err(Denied::NeedsTls) }
    }

    /// Returns the `Set-Cookie` value that stores a ticket in the caller's browser.
    #[must_use]
    pub fn set_cookie(&self, ticket: &str, max_age_s: u64) -> String {
        let (name, secure) = (cookie_name(&self.keyring), if self.is_tls { "; Secure" } else { "" });
        // With `Strict`, a link that is opened from another site would arrive at the page without its cookie.
        format!("{name}={ticket}; Max-Age={max_age_s}; Path=/; HttpOnly; SameSite=Lax{secure}")
    }

    /// Returns the claims of the caller's ticket, if it is valid now.
    pub fn current_ticket(&self) -> Result<Claims, Denied> {
        self.check_transport()?;
        let claims = self.ticket?;
        claims.check(&self.keyring.trust(), clock::unix_s()).map(|()| claims)
    }
}

/// Guards the routes that a daemon adds.
pub(crate) async fn require_login(
    Extension(caller): Extension<Caller>,
    request: Request,
    next: Next,
) -> Response {
    match caller.check_reports() {
        Ok(()) => next.run(request).await,
        Err(denied) => denied.as_json(),
    }
}

/// Browsers share cookies between ports, so the name separates clusters that are forwarded to one host.
fn cookie_name(keyring: &Keyring) -> String {
    format!("dfs-{}", keyring.identity().map(|own| own.cluster).unwrap_or_default())
}

/// Verifies at most one signature per request. A bearer token takes precedence over a cookie.
fn ticket_of(headers: &HeaderMap, keyring: &Keyring) -> Result<Claims, Denied> {
    let (text, purposes): (_, &[_]) = match bearer_of(headers) {
        Some(token) => (token, &[Purpose::Bearer, Purpose::Metrics]),
        None => (cookie_of(headers, &cookie_name(keyring)).ok_or(Denied::Missing)?, &[Purpose::Cookie]),
    };
    let claims = Claims::verify(text, keyring)?;
    purposes.contains(&claims.purpose).then_some(claims).ok_or(Denied::Invalid)
}

fn bearer_of(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Works on bytes, because the cookies of other programs on the same host need not be ASCII.
fn cookie_of<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut pairs =
        headers.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let value = pairs.find_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
    std::str::from_utf8(value).ok()
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};
    use dfs_proto::ids::PrincipalId;
    use dfs_proto::security::Trust;

    use super::*;
    use crate::ticket::tests::cluster;

    fn header(name: HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, HeaderValue::from_bytes(value.as_bytes()).unwrap())])
    }

    #[test]
    fn each_purpose_is_accepted_only_in_its_header() {
        let (authority, keyring) = cluster();
        let invalid = Err(Denied::Invalid);
        for (purpose, as_bearer, as_cookie) in [
            (Purpose::Link, invalid, invalid),
            (Purpose::Cookie, invalid, Ok(())),
            (Purpose::Bearer, Ok(()), invalid),
            (Purpose::Metrics, Err(Denied::MetricsOnly), invalid),
        ] {
            let claims = Claims::new(purpose, PrincipalId(7), clock::unix_s(), 3600).unwrap();
            let text = claims.sign(&authority).unwrap();
            let check = |headers| Caller::new(&keyring, &headers, true, false).check_reports();
            assert_eq!(check(header(AUTHORIZATION, &format!("bearer {text}"))), as_bearer, "{purpose:?}");
            let cookies = format!("other=é; {}={text}; last=1", cookie_name(&keyring));
            assert_eq!(check(header(COOKIE, &cookies)), as_cookie, "{purpose:?}");
        }
    }

    #[test]
    fn rules_follow_the_transport_and_the_current_mode() {
        let (_, keyring) = cluster();
        let [local, tls, plain] = [(true, false), (false, true), (false, false)]
            .map(|(is_local, is_tls)| Caller::new(&keyring, &HeaderMap::new(), is_local, is_tls));
        let checks = |caller: &Caller| (caller.check_metrics(), caller.check_reports());
        assert_eq!(checks(&local), (Ok(()), Err(Denied::Missing)));
        assert_eq!(checks(&tls), (Err(Denied::Missing), Err(Denied::Missing)));
        assert_eq!(checks(&plain), (Err(Denied::NeedsTls), Err(Denied::NeedsTls)));
        for mode in [Mode::Open, Mode::Mixed] {
            keyring.set_trust(Trust { mode, ..Trust::default() });
            assert_eq!([&local, &tls, &plain].map(checks), [(Ok(()), Ok(())); 3]);
        }
    }
}
