//! S3 errors, and their mapping from errnos and from the errors of the gateway's core.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode};
use dfs_client::fs;
use s3s::{S3Error, S3ErrorCode};

use crate::gateway::Busy;
use crate::{accounts, staging, state};

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

/// An [`S3Error`] into which `?` can convert other errors.
#[derive(Debug)]
pub(super) struct Error(S3Error);

/// Builds an [`Error`] from the name of its code and a format string.
macro_rules! error {
    ($code:ident, $($message:tt)+) => {
        $crate::s3::error::Error::new(s3s::S3ErrorCode::$code, format!($($message)+))
    };
}

/// Returns from the function with such an [`Error`].
macro_rules! bail {
    ($($error:tt)+) => {
        return Err($crate::s3::error::error!($($error)+))
    };
}

/// Returns an [`Error`] unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($error:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            $crate::s3::error::bail!($($error)+);
        }
    };
}

pub(super) use {bail, ensure, error};

impl Error {
    pub(super) fn new(code: S3ErrorCode, message: String) -> Error {
        Error(S3Error::with_message(code, message))
    }

    /// Builds an error with a code that `s3s` does not know.
    pub(super) fn custom(code: &'static str, status: StatusCode, message: String) -> Error {
        let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message);
        error.set_status_code(status);
        Error(error)
    }

    /// Reports a key that needs a file where there is a directory, or the reverse.
    pub(super) fn key_conflict(cause: impl std::fmt::Display) -> Error {
        let message = format!("{cause}; keys are paths, so one name cannot be both a file and a directory");
        Error::custom("KeyConflict", StatusCode::CONFLICT, message)
    }

    /// Reports an object that met a request's conditions, but was replaced before the request took effect.
    pub(super) fn replaced_meanwhile() -> Error {
        let message = "the object was replaced during the request; retry".to_owned();
        Error::custom("ConditionalRequestConflict", StatusCode::CONFLICT, message)
    }

    pub(super) fn with_headers(mut self, mut headers: HeaderMap) -> Error {
        // s3s replaces all of its own headers.
        if self.0.status_code() != Some(StatusCode::NOT_MODIFIED) {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
        }
        self.0.set_headers(headers);
        self
    }

    /// Asks the client to repeat the request.
    pub(super) fn retry_later(self) -> Error {
        self.with_headers(HeaderMap::from_iter([(RETRY_AFTER, HeaderValue::from_static("1"))]))
    }

    pub(super) fn code(&self) -> &S3ErrorCode {
        self.0.code()
    }

    pub(super) fn message(&self) -> &str {
        self.0.message().unwrap_or_default()
    }

    pub(super) fn into_response(self) -> Response<s3s::Body> {
        self.0.to_http_response().unwrap_or_else(|_| {
            let mut response = Response::default();
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            response
        })
    }

    fn from_errno(errno: i32, message: String) -> Error {
        match errno {
            libc::EACCES | libc::EPERM | libc::EROFS => error!(AccessDenied, "{message}"),
            libc::ENOENT => error!(NoSuchKey, "{message}"),
            libc::EISDIR | libc::ENOTDIR | libc::EEXIST | libc::ELOOP => Error::key_conflict(message),
            libc::ENAMETOOLONG => error!(KeyTooLongError, "{message}"),
            libc::EFBIG => error!(EntityTooLarge, "{message}"),
            libc::EINVAL | libc::EMLINK => error!(InvalidRequest, "{message}"),
            libc::EOPNOTSUPP => error!(NotImplemented, "{message}"),
            libc::EDQUOT => Error::custom("QuotaExceeded", StatusCode::FORBIDDEN, message),
            libc::ENOSPC => Error::custom("InsufficientStorage", StatusCode::INSUFFICIENT_STORAGE, message),
            libc::ETIMEDOUT | libc::ENOTCONN | libc::ESTALE | libc::EAGAIN | libc::EBUSY | libc::EINTR => {
                error!(ServiceUnavailable, "{message}; retry shortly").retry_later()
            }
            _ => error!(InternalError, "{message}"),
        }
    }
}

impl From<Error> for S3Error {
    fn from(error: Error) -> S3Error {
        error.0
    }
}

impl From<fs::Error> for Error {
    fn from(error: fs::Error) -> Error {
        Error::from_errno(error.errno(), error.to_string())
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Error {
        match error.downcast::<fs::Error>() {
            Ok(error) => error.into(),
            Err(error) => Error::from_errno(libc::EAGAIN, error.to_string()),
        }
    }
}

impl From<state::Error> for Error {
    fn from(error: state::Error) -> Error {
        match error {
            state::Error::Cluster(error) if matches!(error.errno(), libc::ENOSPC | libc::EDQUOT) => {
                let message = "there is no space for unfinished uploads or settings";
                Error::from_errno(error.errno(), message.to_owned())
            }
            // The message can name an access key, and the request may be unauthenticated.
            error => {
                log::warn!("S3 request failed: {error}");
                Error::from_errno(libc::EAGAIN, "the gateway cannot access its state".to_owned())
            }
        }
    }
}

impl From<accounts::Error> for Error {
    fn from(error: accounts::Error) -> Error {
        match error {
            accounts::Error::State(error) => error.into(),
            accounts::Error::Root { .. } => error!(AccessDenied, "{error}"),
        }
    }
}

impl From<staging::Error> for Error {
    fn from(error: staging::Error) -> Error {
        match error {
            staging::Error::State(error) => error.into(),
            staging::Error::TooMany => error!(InvalidRequest, "{error}"),
            staging::Error::Quota => Error::from_errno(libc::EDQUOT, error.to_string()),
            staging::Error::Gone => error!(NoSuchUpload, "{error}"),
            staging::Error::Target(error) => error.into(),
        }
    }
}

impl From<Busy> for Error {
    fn from(busy: Busy) -> Error {
        error!(SlowDown, "{busy}").retry_later()
    }
}

pub(super) const WRONG_SIGNATURE: &str = "the signature is wrong; check the secret key, and that no proxy changes the host, path or signed headers. \
     Signature version 2 also covers Content-Type";

/// Messages for the errors that `s3s` sends without one.
const EXPLANATIONS: [(&str, &str); 7] = [
    ("SignatureDoesNotMatch", WRONG_SIGNATURE),
    (
        "InvalidBucketName",
        "a bucket name must have 3 to 63 lower-case letters, digits, dots and hyphens, must start and end with a \
         letter or digit, and must not be an IP address",
    ),
    (
        "IncompleteBody",
        "the document does not have its stated length, or is aws-chunked; send it as a plain body",
    ),
    ("KeyTooLongError", "the key exceeds 1024 bytes"),
    ("InvalidURI", "the path is not valid UTF-8"),
    ("MalformedXML", "the request body is not the XML document that this operation needs"),
    ("MissingContentLength", "the header Content-Length is required"),
];

/// Adds the request's ID to an error document, and a message if it has only a code.
pub(super) fn complete(document: &mut s3s::Body, status: StatusCode, id: &str) {
    let Some(bytes) = document.bytes() else { return };
    let Some(head) = str::from_utf8(&bytes).ok().and_then(|text| text.strip_suffix("</Error>")) else {
        return;
    };
    let code = head.strip_suffix("</Code>").unwrap_or_default();
    let explanation = EXPLANATIONS.iter().find(|(known, _)| code.ends_with(known));
    let message = explanation.map(|(_, message)| format!("<Message>{message}</Message>")).unwrap_or_default();
    let level =
        if status == StatusCode::INTERNAL_SERVER_ERROR { log::Level::Warn } else { log::Level::Debug };
    let details = head.split_once("<Error>").map_or(head, |(_, error)| error);
    log::log!(level, "S3 request {id} failed: {details}");
    *document = format!("{head}{message}<RequestId>{id}</RequestId></Error>").into();
}

/// Returns whether a failure means that the path names nothing.
pub(super) fn is_missing(error: &fs::Error) -> bool {
    matches!(error.errno(), libc::ENOENT | libc::ENOTDIR | libc::ELOOP)
}

/// Maps the failures of [`is_missing`] to `None`.
pub(super) fn if_present<T>(result: fs::Result<T>) -> fs::Result<Option<T>> {
    match result {
        Err(error) if is_missing(&error) => Ok(None),
        result => result.map(Some),
    }
}
