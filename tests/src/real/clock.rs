//! The only module of this crate that reads a clock. Tests use it for measurements and timeouts.

use std::fmt::Debug;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The bounds of the pause between two polls.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Returns the monotonic time.
#[must_use]
pub fn now() -> Duration {
    let time = clock_gettime(ClockId::Monotonic);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Converts to seconds, rounded to two decimals for display.
#[must_use]
pub fn seconds(time: Duration) -> f64 {
    (time.as_secs_f64() * 100.0).round() / 100.0
}

/// Returns the UTC date, formatted like 2026-12-31.
#[must_use]
pub fn today() -> String {
    date_of(clock_gettime(ClockId::Realtime).tv_sec.div_euclid(86_400))
}

/// Formats the date `days` after 1970-01-01. The calculation starts years in March, so that a leap day comes last.
fn date_of(days: i64) -> String {
    let days = days + 719_468;
    let (era, day) = (days.div_euclid(146_097), days.rem_euclid(146_097));
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let (day, month) = (day - (153 * month + 2) / 5 + 1, if month < 10 { month + 3 } else { month - 9 });
    format!("{:04}-{month:02}-{day:02}", year + era * 400 + i64::from(month <= 2))
}

/// Polls until `ready` returns a value. Returns `None` after `limit`.
///
/// # Errors
/// Returns the first error of `ready`.
pub fn poll<T>(
    limit: Duration,
    mut ready: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<Option<T>> {
    let until = now() + limit;
    loop {
        let began = now();
        if let Some(found) = ready()? {
            return Ok(Some(found));
        }
        let ended = now();
        let Some(left) = until.checked_sub(ended) else { return Ok(None) };
        // An expensive condition, such as one that starts a process, is checked less often.
        std::thread::sleep((8 * (ended - began)).clamp(PAUSE_MIN, PAUSE_MAX).min(left));
    }
}

/// Repeats `attempt` until it succeeds.
///
/// # Panics
/// After `limit`, with the last error.
#[track_caller]
pub fn retry<T, E: Debug>(limit: Duration, what: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let mut last = None;
    let found = poll(limit, || Ok(attempt().map_err(|error| last = Some(error)).ok()));
    let Ok(Some(found)) = found else { panic!("not within {limit:?}: {what}; last result: {last:?}") };
    found
}

/// Polls until a condition holds, and returns how long that took.
///
/// # Panics
/// After `limit`.
#[track_caller]
pub fn within(limit: Duration, what: &str, mut holds: impl FnMut() -> bool) -> Duration {
    let began = now();
    let found = poll(limit, || Ok(holds().then_some(())));
    assert!(matches!(found, Ok(Some(()))), "not within {limit:?}: {what}");
    now() - began
}

/// Polls until a condition holds.
///
/// # Panics
/// After a minute.
#[track_caller]
pub fn eventually(what: &str, holds: impl FnMut() -> bool) {
    within(Duration::from_secs(60), what, holds);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "an even number; last result: Some(7)")]
    fn retry_reports_the_last_error() {
        retry(PAUSE_MIN, "an even number", || Err::<(), _>(7));
    }

    #[test]
    fn dates() {
        for (days, date) in [
            (0, "1970-01-01"),
            (58, "1970-02-28"),
            (59, "1970-03-01"),
            (11_016, "2000-02-29"),
            (20_453, "2025-12-31"),
            (20_454, "2026-01-01"),
            (21_243, "2028-02-29"),
            (47_541, "2100-03-01"),
        ] {
            assert_eq!(date_of(days), date);
        }
    }
}
