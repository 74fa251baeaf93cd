//! The deadline of an operation across all its retries, and the wait for a condition.

use std::time::Duration;

use dfs_proto::conn::Timeouts;
use tokio::sync::Notify;

use crate::error::{Error, Result};

/// The time at which an operation fails. A `hard` mount has none.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Until(Option<tokio::time::Instant>);

impl Until {
    pub(crate) const NEVER: Until = Until(None);

    pub(crate) fn within(limit: Duration) -> Until {
        Until(Some(tokio::time::Instant::now() + limit))
    }

    pub(crate) fn check(self) -> Result<()> {
        match self.0 {
            Some(at) if tokio::time::Instant::now() >= at => Err(Error::TimedOut),
            Some(_) | None => Ok(()),
        }
    }

    /// Limits one attempt's timeout to the time that is left.
    pub(crate) fn cap(self, limit: Duration) -> Duration {
        match self.0 {
            // An attempt with a zero timeout could never succeed.
            Some(at) => limit.min(at - tokio::time::Instant::now()).max(Duration::from_millis(1)),
            None => limit,
        }
    }

    /// Works like [`Until::cap`] for a transfer of file data, which fails only after `stall` without progress.
    pub(crate) fn transfer(self, stall: Duration) -> Timeouts {
        Timeouts { stall: self.cap(stall), total: self.cap(Timeouts::while_moving(stall).total) }
    }

    pub(crate) async fn bound<T>(self, work: impl Future<Output = T>) -> Result<T> {
        match self.0 {
            Some(at) => tokio::time::timeout_at(at, work).await.map_err(|_elapsed| Error::TimedOut),
            None => Ok(work.await),
        }
    }
}

/// Waits until `test` returns a value, which may be at once. Runs it again after each signal of `changed`.
pub(crate) async fn wait_until<T>(changed: &Notify, mut test: impl FnMut() -> Option<T>) -> T {
    loop {
        let mut signal = std::pin::pin!(changed.notified());
        // From here on no change is missed.
        signal.as_mut().enable();
        if let Some(found) = test() {
            return found;
        }
        signal.await;
    }
}
