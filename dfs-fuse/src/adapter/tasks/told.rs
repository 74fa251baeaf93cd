//! What a program is told of a failure, and one log line where that is the cluster's fault, and not its own.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use dfs_client::Error;
use fuser::Errno;

use crate::adapter::retries::Retries;
use crate::clock;
use crate::procfs;
use crate::stats::{Kind, Waiting};

/// Most lines in a while: a program may try a thousand times a second.
const LINES: u32 = 10;
const WHILE: Duration = Duration::from_secs(10);

/// Taken alone.
static PACE: Mutex<Option<Pace>> = Mutex::new(None);

#[derive(Clone, Copy, Debug)]
struct Pace {
    since: Instant,
    lines: u32,
}

/// A program's call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    /// Nothing in tests.
    pub(super) what: Option<Waiting>,
    pub(super) pid: u32,
}

impl Call {
    /// The errno for the program.
    pub(super) fn told(self, error: Error, retries: &Retries) -> Errno {
        let error = match self.what {
            Some(what) if error == Error::Stale => self.gone(what, retries),
            Some(_) | None => error,
        };
        let code = super::code(error);
        let fault = [Errno::EIO, Errno::ETIMEDOUT, Errno::ESTALE, Errno::ENOSPC].contains(&code);
        if let Some(Waiting { kind, ino, .. }) = self.what
            && fault
            && let Some(more) = may_log(clock::now())
        {
            let program = procfs::name(self.pid);
            log::warn!(op = kind.label(), ino:%, pid = self.pid, program;
                "system call failed: {error}; search the client and server logs for this request ID{more}");
        }
        code
    }

    /// The error for a request whose inode is gone. Notes the call where the kernel will repeat it.
    ///
    /// The master forgets a removed directory, also while programs are in it. On a local disk they find nothing there.
    fn gone(self, what: Waiting, retries: &Retries) -> Error {
        match what.kind {
            Kind::Lookup | Kind::Readdir | Kind::Mknod | Kind::Mkdir | Kind::Symlink => Error::NotFound,
            Kind::Link | Kind::Unlink | Kind::Rmdir | Kind::Rename => Error::NotFound,
            kind => {
                let again = retries.gone(self.pid, what.ino);
                // At first it may be the file of that name that went, and then the next try makes one.
                if again && kind == Kind::Create { Error::NotFound } else { Error::Stale }
            }
        }
    }
}

/// Whether one more may be logged, and what it has to say about those that come next.
fn may_log(now: Instant) -> Option<&'static str> {
    let mut pace = PACE.lock().unwrap_or_else(PoisonError::into_inner);
    let old = pace.filter(|pace| now.saturating_duration_since(pace.since) < WHILE);
    let Pace { since, lines } = old.unwrap_or(Pace { since: now, lines: 0 });
    *pace = Some(Pace { since, lines: lines.saturating_add(1) });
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
    fn a_flood_is_cut_and_said_to_be() {
        let now = clock::now();
        let lines: Vec<_> = (0..LINES + 5).map(|_| may_log(now)).collect();
        assert_eq!(lines.iter().flatten().count(), 10);
        assert_eq!(lines.iter().flatten().filter(|more| !more.is_empty()).count(), 1);
        assert_eq!(may_log(now + WHILE), Some(""));
    }
}
