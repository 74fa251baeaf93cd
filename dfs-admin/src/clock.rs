//! The only place in this crate that reads a clock.

use std::time::SystemTime;

/// Returns the wall time in seconds since 1970.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "this is the crate's clock")]
pub fn unix_s() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
