//! The only place where this crate and the gateway read the time of day.

use std::time::SystemTime;

#[expect(clippy::disallowed_methods, reason = "this is the crate's clock")]
pub fn now() -> SystemTime {
    SystemTime::now()
}

/// Returns the seconds since 1970, the form in which records store times.
pub fn unix_now() -> u64 {
    unix(now())
}

pub fn unix(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
