//! The reasons for which the admin port of a secure cluster refuses a request.

use axum::http::header::{CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

/// The messages are constant, so they can reveal no ticket, and are safe in HTML and JSON without escaping.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Denied {
    #[error(
        "this cluster requires a login; run `dfs page` and open the link, or send the token from \
         `dfs page --bearer` in the header `Authorization: Bearer TOKEN`"
    )]
    Missing,
    #[error(
        "the link, login or token is incomplete, of the wrong kind, or from another cluster; get a new one with \
         `dfs page` or `dfs page --bearer`"
    )]
    Invalid,
    #[error("the link, login or token has expired; get a new one with `dfs page` or `dfs page --bearer`")]
    Expired,
    #[error(
        "the credential that requested this login or token was revoked; run `dfs page` or `dfs page --bearer` with \
         another credential"
    )]
    Revoked,
    #[error("this link was already used; run `dfs page` for a new one")]
    Used,
    #[error("this link is for another master, or this master has restarted; run `dfs page` for a new one")]
    OtherProcess,
    #[error("too many logins in the last minutes; wait, then run `dfs page` for a new link")]
    Busy,
    #[error("this token is for /metrics only; get another with `dfs page --bearer`")]
    MetricsOnly,
    #[error(
        "this cluster requires TLS beyond loopback; use https on the same port, or forward it with `ssh -L`"
    )]
    NeedsTls,
}

impl Denied {
    /// Returns the response with this reason's status, and a body in the caller's format.
    #[must_use]
    pub fn respond(self, content_type: &'static str, body: String) -> Response {
        let status = match self {
            Denied::MetricsOnly | Denied::NeedsTls => StatusCode::FORBIDDEN,
            Denied::Busy => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::UNAUTHORIZED,
        };
        let mut response = (status, [(CONTENT_TYPE, content_type)], body).into_response();
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"dfs\""));
        }
        response
    }

    pub(crate) fn as_text(self) -> Response {
        self.respond("text/plain; charset=utf-8", format!("{self}\n"))
    }

    /// Returns the response for a JSON route.
    #[must_use]
    pub fn as_json(self) -> Response {
        self.respond("application/json", format!(r#"{{"error":"{self}"}}"#))
    }
}
