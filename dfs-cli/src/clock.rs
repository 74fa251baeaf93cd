//! Timers and deadlines. No other module of this crate reads a clock.

use std::time::{Duration, Instant, SystemTime};

use dfs_proto::units::Timespec;

/// Returns the wall-clock time that was `age` ago, but none before 1970.
#[expect(clippy::disallowed_methods, reason = "this is the crate's clock")]
pub(crate) fn ago(age: Duration) -> Timespec {
    let time =
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().saturating_sub(age);
    Timespec { sec: time.as_secs().try_into().unwrap_or(i64::MAX), nsec: time.subsec_nanos() }
}

#[expect(clippy::disallowed_methods, reason = "this is the crate's clock")]
fn now() -> Instant {
    Instant::now()
}

/// Runs a blocking call on a thread of its own. Returns `None` if it has not ended after `limit`.
pub(crate) fn within<T: Send + 'static>(
    limit: Duration,
    call: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(call()).ok());
    receiver.recv_timeout(limit).ok()
}

/// Measures elapsed time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch(Instant);

impl Stopwatch {
    pub(crate) fn start() -> Stopwatch {
        Stopwatch(now())
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }
}

/// A bound on waiting.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline(Instant);

impl Deadline {
    /// Returns the deadline that is `wait` from now.
    pub(crate) fn after(wait: Duration) -> Deadline {
        Deadline(now() + wait)
    }

    pub(crate) fn passed(&self) -> bool {
        now() >= self.0
    }

    /// Like [`Deadline::poll`], for a condition. Returns whether it was met.
    pub(crate) fn wait_for(&self, mut is_met: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<bool> {
        Ok(self.poll(|| Ok(is_met()?.then_some(())))?.is_some())
    }

    /// Polls `ready` every 10 ms until it returns a value or the deadline has passed.
    pub(crate) fn poll<T>(
        &self,
        mut ready: impl FnMut() -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<Option<T>> {
        loop {
            match ready()? {
                None if !self.passed() => std::thread::sleep(Duration::from_millis(10)),
                result => return Ok(result),
            }
        }
    }
}
