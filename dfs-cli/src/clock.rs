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

/// Measures elapsed time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch {
    began: Instant,
}

impl Stopwatch {
    #[expect(clippy::disallowed_methods, reason = "this is the crate's clock")]
    pub(crate) fn start() -> Stopwatch {
        Stopwatch { began: Instant::now() }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }
}

/// A bound on waiting.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    until: Instant,
}

impl Deadline {
    /// Returns the deadline that is `wait` from now.
    #[expect(clippy::disallowed_methods, reason = "this is the crate's clock")]
    pub(crate) fn after(wait: Duration) -> Deadline {
        Deadline { until: Instant::now() + wait }
    }

    #[expect(clippy::disallowed_methods, reason = "this is the crate's clock")]
    pub(crate) fn passed(&self) -> bool {
        Instant::now() >= self.until
    }

    /// Polls `ready` every 10 ms until it returns a value or the deadline has passed.
    pub(crate) fn poll<T>(
        &self,
        mut ready: impl FnMut() -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<Option<T>> {
        loop {
            if let Some(found) = ready()? {
                return Ok(Some(found));
            }
            if self.passed() {
                return Ok(None);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
