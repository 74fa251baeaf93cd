//! The only place in this crate that reads a clock.

use std::time::Instant;

/// Returns the monotonic time.
#[allow(clippy::disallowed_methods)]
pub(crate) fn now() -> Instant {
    Instant::now()
}
