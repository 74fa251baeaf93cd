//! The API's errors: a status, a stable code for programs, and a message for people.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use axum::Json;
use axum::extract::Request;
use axum::http::header::{ACCEPT, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use dfs_client::fs;
use serde_json::{Value, json};

use super::assets;
use crate::gateway::Busy;
use crate::password::Throttled;
use crate::transfer::ReceiveError;
use crate::{accounts, shares, staging, state, tools};

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

pub(super) const UNAVAILABLE: &str = "the storage cluster is unavailable; try again shortly";

/// Returns from the function with an [`Error`], given the name of its constructor and a format string.
macro_rules! bail {
    ($constructor:ident, $($message:tt)+) => {
        return Err($crate::web::error::Error::$constructor(format!($($message)+)))
    };
}
pub(super) use bail;

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Error {
    status: StatusCode,
    code: &'static str,
    message: String,
    retry_after: Option<Duration>,
    /// Set if the message is the filesystem's, which names a system call and a path.
    errno: Option<i32>,
}

impl Error {
    pub(super) fn new(status: StatusCode, code: &'static str, message: impl Display) -> Error {
        let retry_after = (status == StatusCode::SERVICE_UNAVAILABLE).then_some(Duration::from_secs(1));
        Error { status, code, message: message.to_string(), retry_after, errno: None }
    }

    pub(super) fn invalid(message: impl Display) -> Error {
        Error::new(StatusCode::BAD_REQUEST, "invalid", message)
    }

    pub(super) fn denied(message: impl Display) -> Error {
        Error::new(StatusCode::FORBIDDEN, "denied", message)
    }

    pub(super) fn not_found(message: impl Display) -> Error {
        Error::new(StatusCode::NOT_FOUND, "not-found", message)
    }

    pub(super) fn conflict(message: impl Display) -> Error {
        Error::new(StatusCode::CONFLICT, "conflict", message)
    }

    pub(super) fn too_large(message: impl Display) -> Error {
        Error::new(StatusCode::PAYLOAD_TOO_LARGE, "too-large", message)
    }

    /// Returns a 503 error for a temporary failure, after which clients repeat the request.
    pub(super) fn unavailable(message: impl Display) -> Error {
        Error::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message)
    }

    pub(super) fn aborted(_: tokio::task::JoinError) -> Error {
        Error::new(StatusCode::INTERNAL_SERVER_ERROR, "failed", "the request failed unexpectedly")
    }

    pub(super) fn of_errno(errno: i32, message: impl Display) -> Error {
        match errno {
            libc::ENOENT => Error::not_found(message),
            libc::EACCES | libc::EPERM | libc::EROFS => Error::denied(message),
            libc::EEXIST => Error::new(StatusCode::CONFLICT, "exists", message),
            libc::ENOTDIR | libc::EISDIR | libc::ENOTEMPTY | libc::EBUSY | libc::EXDEV | libc::ELOOP => {
                Error::conflict(message)
            }
            libc::ESTALE | libc::EMLINK => Error::conflict(message),
            libc::EINVAL | libc::ENAMETOOLONG | libc::EOPNOTSUPP | libc::ENXIO => Error::invalid(message),
            libc::EFBIG | libc::E2BIG => Error::too_large(message),
            libc::EDQUOT | libc::ENOSPC => Error::new(StatusCode::INSUFFICIENT_STORAGE, "no-space", message),
            libc::EIO => Error::new(StatusCode::INTERNAL_SERVER_ERROR, "failed", message),
            _ => Error::unavailable(message),
        }
    }

    fn of_filesystem(errno: i32, message: impl Display) -> Error {
        Error { errno: Some(errno), ..Error::of_errno(errno, message) }
    }

    /// Returns a filesystem's error for another path, because its own is relative to a folder deep in a tree.
    pub(super) fn at(verb: &str, path: &Path, error: &fs::Error) -> Error {
        let (errno, path) = (error.errno(), path.display());
        Error::of_filesystem(errno, format!("cannot {verb} {path}: {}", reason(errno)))
    }

    /// Appends a consequence to the message.
    pub(super) fn and(self, consequence: impl Display) -> Error {
        Error { message: format!("{}; {consequence}", self.message), ..self }
    }

    pub(super) fn status(&self) -> StatusCode {
        self.status
    }

    pub(super) fn body(&self) -> Value {
        json!({ "code": self.code, "message": self.message })
    }

    /// Returns whether the cluster has failed, as opposed to refusing this request.
    pub(super) fn is_outage(&self) -> bool {
        self.status.is_server_error()
    }

    /// Replaces a filesystem's message with one that a link's visitor can act on.
    fn for_visitor(self) -> Error {
        let Some(errno) = self.errno else { return self };
        let message = match errno {
            libc::ENOENT | libc::ENOTDIR => {
                "this item does not exist; it may have been renamed, moved or deleted"
            }
            libc::EACCES | libc::EPERM => "the link's owner does not have the permission for this",
            libc::EEXIST => "an item with this name already exists",
            libc::EDQUOT | libc::ENOSPC => "there is not enough space; tell the link's owner",
            _ if self.status == StatusCode::SERVICE_UNAVAILABLE => UNAVAILABLE,
            _ => &reason(errno),
        };
        Error { message: message.to_owned(), ..self }
    }
}

fn reason(errno: i32) -> String {
    let text = std::io::Error::from_raw_os_error(errno).to_string().to_lowercase();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}

/// Adapts an error to its reader. A visitor gets no paths, and a browser that opens the address itself gets a page.
pub(super) async fn for_reader(request: Request, next: Next) -> Response {
    let is_visitor = request.uri().path().starts_with("/s/");
    // Java's HTTP client accepts `text/html` too.
    let accepted = request.headers().get(ACCEPT).and_then(|kinds| kinds.to_str().ok());
    let is_navigation = accepted.is_some_and(|kinds| kinds.contains("application/xhtml+xml"));
    let mut response = next.run(request).await;
    let Some(error) = response.extensions_mut().remove::<Error>() else { return response };
    let error = if is_visitor { error.for_visitor() } else { error };
    if is_navigation {
        return (error.status, assets::error_page(&error.message)).into_response();
    }
    response.map(|_| error.body().to_string().into())
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(self.body())).into_response();
        if let Some(wait) = self.retry_after {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(wait.as_secs().max(1)));
        }
        response.extensions_mut().insert(self);
        response
    }
}

impl From<fs::Error> for Error {
    fn from(error: fs::Error) -> Error {
        Error::of_filesystem(error.errno(), error)
    }
}

impl From<tools::Error> for Error {
    fn from(error: tools::Error) -> Error {
        Error::of_errno(error.errno(), error)
    }
}

/// Keeps the paths of the state directory out of the response.
impl From<state::Error> for Error {
    fn from(error: state::Error) -> Error {
        log::warn!("{error}");
        match error {
            state::Error::Cluster(error) if matches!(error.errno(), libc::ENOSPC | libc::EDQUOT) => {
                Error::of_errno(error.errno(), "the storage cluster is full; ask an administrator")
            }
            _ => Error::unavailable(UNAVAILABLE),
        }
    }
}

impl From<accounts::Error> for Error {
    fn from(error: accounts::Error) -> Error {
        match error {
            accounts::Error::State(error) => error.into(),
            error => Error::denied(error),
        }
    }
}

impl From<staging::Error> for Error {
    fn from(error: staging::Error) -> Error {
        match error {
            staging::Error::State(error) => error.into(),
            staging::Error::Quota => Error::of_errno(libc::EDQUOT, error),
            staging::Error::Gone => Error::not_found(error),
            staging::Error::Target(error) => error.into(),
            staging::Error::TooMany => Error::conflict(error),
        }
    }
}

impl From<shares::Error> for Error {
    fn from(error: shares::Error) -> Error {
        match error {
            shares::Error::State(error) => error.into(),
            shares::Error::Target(error) => error.into(),
            shares::Error::Invalid(_) => Error::invalid(error),
            shares::Error::TooMany => Error::conflict(error),
        }
    }
}

impl From<ReceiveError<axum::Error>> for Error {
    fn from(error: ReceiveError<axum::Error>) -> Error {
        match error {
            ReceiveError::Body(_) => Error::invalid(error),
            ReceiveError::TooLarge(_) => Error::too_large(error),
            ReceiveError::File(error) => error.into(),
        }
    }
}

impl From<Busy> for Error {
    fn from(busy: Busy) -> Error {
        Error::unavailable(busy)
    }
}

impl From<Throttled> for Error {
    fn from(Throttled(wait): Throttled) -> Error {
        let message = format!("too many attempts; try again in {} s", wait.as_secs().max(1));
        Error { retry_after: Some(wait), ..Error::new(StatusCode::TOO_MANY_REQUESTS, "throttled", message) }
    }
}
