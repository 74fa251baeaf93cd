//! Maps a failure to the application's errno, and logs it if the cluster is at fault rather than the application.

use std::time::{Duration, Instant};

use dfs_client::Error;
use fuser::Errno;
use parking_lot::Mutex;

use crate::adapter::retries::Retries;
use crate::clock;
use crate::procfs;
use crate::stats::{Kind, RequestInfo};

/// The most log lines per period. An application may retry a thousand times a second.
const LINES: u32 = 10;
const PERIOD: Duration = Duration::from_secs(10);

/// The start of the current period, and its log lines so far. Never held together with another lock.
static RATE_LIMIT: Mutex<Option<(Instant, u32)>> = Mutex::new(None);

/// An application's system call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    /// `None` in tests.
    pub(super) request: Option<RequestInfo>,
    pub(super) pid: u32,
}

impl Call {
    /// Returns the errno for the application, and logs a fault of the cluster.
    pub(super) fn report(self, error: Error, retries: &Retries) -> Errno {
        let error = match self.request {
            Some(request) if error == Error::Stale => self.gone(request, retries),
            Some(_) | None => error,
        };
        let is_program =
            |request: RequestInfo| matches!(request.kind, Kind::Open | Kind::Create | Kind::Setattr);
        if error == Error::Busy && self.request.is_some_and(is_program) {
            return Errno::ETXTBSY;
        }
        let code = super::code(error);
        let fault = [Errno::EIO, Errno::ETIMEDOUT, Errno::ESTALE, Errno::ENOSPC].contains(&code);
        if let Some(RequestInfo { kind, ino, .. }) = self.request
            && fault
            && let Some(more) = may_log(clock::now())
        {
            let program = procfs::name(self.pid);
            log::warn!(op = kind.label(), ino:%, pid = self.pid, program;
                "system call failed: {error}; search the client and server logs for this request ID{more}");
        }
        code
    }

    /// Returns the error for a request whose inode is gone, and records the call if the kernel will retry it.
    ///
    /// The master drops a removed directory even while it is a working directory. On a local disk, lookups in it find
    /// nothing.
    fn gone(self, request: RequestInfo, retries: &Retries) -> Error {
        match request.kind {
            Kind::Lookup | Kind::Readdir | Kind::Mknod | Kind::Mkdir | Kind::Symlink => Error::NotFound,
            Kind::Link | Kind::Unlink | Kind::Rmdir | Kind::Rename => Error::NotFound,
            kind => {
                let again = retries.gone(self.pid, request.ino);
                // The first time, the missing inode may be the file of that name, and then the retry creates a new one.
                if again && kind == Kind::Create { Error::NotFound } else { Error::Stale }
            }
        }
    }
}

/// Returns the suffix for the next log line, or `None` if the line must be suppressed.
fn may_log(now: Instant) -> Option<&'static str> {
    let mut limit = RATE_LIMIT.lock();
    let current = limit.filter(|(since, _)| now.saturating_duration_since(*since) < PERIOD);
    let (since, lines) = current.unwrap_or((now, 0));
    *limit = Some((since, lines.saturating_add(1)));
    match lines + 1 {
        ..LINES => Some(""),
        LINES => Some("; suppressing further failures for up to 10 s"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_log_is_rate_limited_with_one_notice() {
        let now = clock::now();
        let lines: Vec<_> = (0..LINES + 5).map(|_| may_log(now)).collect();
        assert_eq!(lines.iter().flatten().count(), 10);
        assert_eq!(lines.iter().flatten().filter(|more| !more.is_empty()).count(), 1);
        assert_eq!(may_log(now + PERIOD), Some(""));
    }
}
