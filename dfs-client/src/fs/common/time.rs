//! Converts timestamps to and from [`SystemTime`].

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use dfs_proto::units::Timespec;

/// Converts a time from the master. Saturates at the limits of [`SystemTime`], which on Linux holds every value.
#[must_use]
pub fn to_system_time(time: Timespec) -> SystemTime {
    let seconds = Duration::from_secs(time.sec.unsigned_abs());
    let whole = if time.sec < 0 { UNIX_EPOCH.checked_sub(seconds) } else { UNIX_EPOCH.checked_add(seconds) };
    let nanos = Duration::from_nanos(u64::from(time.nsec));
    whole.and_then(|whole| whole.checked_add(nanos)).unwrap_or(UNIX_EPOCH)
}

/// Converts a time for the master. Nanoseconds count forward, also before 1970.
#[must_use]
pub fn to_timespec(time: SystemTime) -> Timespec {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => {
            Timespec { sec: i64::try_from(after.as_secs()).unwrap_or(i64::MAX), nsec: after.subsec_nanos() }
        }
        Err(before) => {
            let before = before.duration();
            let nsec = (1_000_000_000 - before.subsec_nanos()) % 1_000_000_000;
            let sec = 0_i64.saturating_sub_unsigned(before.as_secs()).saturating_sub(i64::from(nsec > 0));
            Timespec { sec, nsec }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(sec: i64, nsec: u32) -> Timespec {
        Timespec { sec, nsec }
    }

    #[test]
    fn kernel_times_round_trip() {
        for time in [
            at(0, 0),
            at(0, 1),
            at(5, 999_999_999),
            at(-1, 0),
            at(-1, 1),
            at(-5, 300_000_000),
            at(i64::MAX, 0),
        ] {
            assert_eq!(to_timespec(to_system_time(time)), time);
        }
        assert_eq!(to_timespec(to_system_time(at(i64::MIN, 0))), at(i64::MIN, 0));
    }

    #[test]
    fn conversion_preserves_the_instant() {
        assert_eq!(to_system_time(at(7, 5)), UNIX_EPOCH + Duration::new(7, 5));
        assert_eq!(to_system_time(at(-5, 300_000_000)), UNIX_EPOCH - Duration::from_millis(4700));
        assert_eq!(to_system_time(at(-1, 999_999_999)), UNIX_EPOCH - Duration::from_nanos(1));
        assert_eq!(to_system_time(at(i64::MIN, 0)), UNIX_EPOCH - Duration::from_secs(1 << 63));
    }
}
