//! The rules for every request: the origin check, security headers, cookies, and the form of errors.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{CONTENT_TYPE, COOKIE, HOST, ORIGIN};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use dfs_proto::trace::carry;

use super::Web;
use super::error::Error;
use crate::server::Peer;

/// The headers of a response that does not set them itself. Only the application's own files have a weaker policy.
const DEFAULT_HEADERS: [(&str, &str); 7] = [
    ("content-security-policy", "sandbox; default-src 'none'; frame-ancestors 'none'"),
    ("cache-control", "no-store"),
    // A link's token is in the URL.
    ("referrer-policy", "same-origin"),
    ("x-robots-tag", "noindex"),
    ("x-frame-options", "DENY"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
];
/// The longest explanation that is taken from one of axum's refusals.
const REJECTION_MAX: usize = 4096;

/// The file browser's origin, as the client sees it.
#[derive(Clone, Debug)]
pub(super) struct Site {
    pub(super) origin: String,
    is_secure: bool,
}

impl Site {
    /// Returns the origin of `--public-url`, or else the one that the request names.
    fn of(web: &Web, request: &Request) -> (Site, String) {
        let is_tls = request.extensions().get::<Peer>().is_some_and(|peer| peer.is_tls);
        let host = request.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let direct = normalise(&format!("http{}://{host}", if is_tls { "s" } else { "" }));
        let origin = web.gateway.config.public_url.as_deref().map_or_else(|| direct.clone(), normalise);
        (Site { is_secure: is_tls || origin.starts_with("https:"), origin }, direct)
    }

    /// Returns a `Set-Cookie` value. A lifetime of 0 deletes the cookie.
    pub(super) fn set_cookie(&self, name: &str, value: &str, path: &str, lifetime_s: u64) -> String {
        let secure = if self.is_secure { "; Secure" } else { "" };
        format!("{name}={value}; Path={path}; Max-Age={lifetime_s}; HttpOnly; SameSite=Strict{secure}")
    }

    /// Returns the session cookie's name. Browsers let no other host set one with the `__Host-` prefix.
    pub(super) fn session_cookie(&self) -> &'static str {
        if self.is_secure { "__Host-dfs_session" } else { "dfs_session" }
    }
}

/// Writes an origin as browsers do.
fn normalise(url: &str) -> String {
    let url = url.trim_end_matches('/').to_ascii_lowercase();
    let default_port = if url.starts_with("https:") { ":443" } else { ":80" };
    url.strip_suffix(default_port).unwrap_or(&url).to_owned()
}

pub(super) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // Another application's cookie on this host need not be ASCII.
    let pairs = headers.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    pairs
        .filter_map(|pair| str::from_utf8(pair).ok())
        .find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

pub(super) async fn guard(State(web): State<Arc<Web>>, mut request: Request, next: Next) -> Response {
    let (site, direct) = Site::of(&web, &request);
    let is_own =
        request.headers().get(ORIGIN).is_some_and(|origin| *origin == site.origin || *origin == direct);
    request.extensions_mut().insert(site.clone());
    let response = if request.method().is_safe() {
        next.run(request).await
    } else if is_own {
        // As a task, a change runs to its end even if the client disconnects.
        tokio::spawn(carry(next.run(request))).await.map_err(Error::aborted).into_response()
    } else {
        let message = format!(
            "the request's Origin header must be {}; behind a reverse proxy, the gateway needs --public-url",
            site.origin
        );
        Error::new(StatusCode::FORBIDDEN, "origin", message).into_response()
    };
    let mut response = as_json_error(response).await;
    for (name, value) in DEFAULT_HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// Gives axum's refusals of malformed requests the form of the API's errors.
async fn as_json_error(response: Response) -> Response {
    let status = response.status();
    let is_text =
        response.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/plain"));
    if !status.is_client_error() || !is_text {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), REJECTION_MAX).await;
    let text = text.unwrap_or_else(|_| "the request is malformed".into());
    let text = String::from_utf8_lossy(&text);
    if status == StatusCode::PAYLOAD_TOO_LARGE { Error::too_large(text) } else { Error::invalid(text) }
        .into_response()
}
