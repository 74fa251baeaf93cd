//! Arithmetic on wall-clock timestamps, which may precede 1970 or exceed the range of 64-bit nanoseconds.

use dfs_proto::meta::SetTime;
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;

const NS_PER_S: i128 = 1_000_000_000;

/// Checks that the nanoseconds are below one second. Only such times enter the namespace.
pub(crate) fn check_time(time: Timespec) -> Result<(), Status> {
    if time.nsec < 1_000_000_000 { Ok(()) } else { Err(Status::Invalid) }
}

/// Checks the times that a command sets, and its own.
pub(crate) fn check_times(times: &[Option<SetTime>], now: Timespec) -> Result<(), Status> {
    times.iter().flatten().map(|time| resolve_time(*time, now)).chain([now]).try_for_each(check_time)
}

pub(crate) fn resolve_time(time: SetTime, now: Timespec) -> Timespec {
    if let SetTime::At(time) = time { time } else { now }
}

pub(crate) fn to_ns(time: Timespec) -> i128 {
    i128::from(time.sec) * NS_PER_S + i128::from(time.nsec)
}

/// Converts nanoseconds to a time. Returns `None` if the seconds do not fit in 64 bits.
pub(crate) fn from_ns(ns: i128) -> Option<Timespec> {
    // Nearly every time is within 292 years of 1970, where 64-bit division suffices.
    if let Ok(near) = i64::try_from(ns) {
        let nsec = u32::try_from(near.rem_euclid(1_000_000_000)).ok()?;
        return Some(Timespec { sec: near.div_euclid(1_000_000_000), nsec });
    }
    let sec = i64::try_from(ns.div_euclid(NS_PER_S)).ok()?;
    let nsec = u32::try_from(ns.rem_euclid(NS_PER_S)).ok()?;
    Some(Timespec { sec, nsec })
}

/// Returns `wanted`, or the nanosecond after `old` if that is later, so a changed file never keeps its time. Saturates
/// at the maximum time.
pub(crate) fn advance(old: Timespec, wanted: Timespec) -> Timespec {
    if wanted > old { wanted } else { from_ns(to_ns(old) + 1).unwrap_or(old) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extreme_times_round_trip() {
        for sec in [i64::MIN, -9_223_372_037, -1, 0, 1, 9_223_372_036, i64::MAX] {
            for nsec in [0, 1, 999_999_999] {
                let time = Timespec { sec, nsec };
                assert_eq!(from_ns(to_ns(time)), Some(time));
            }
        }
    }

    #[test]
    fn advance_increases_strictly_and_saturates() {
        let old = Timespec { sec: -1, nsec: 999_999_999 };
        assert_eq!(advance(old, Timespec { sec: -5, nsec: 0 }), Timespec { sec: 0, nsec: 0 });
        assert_eq!(advance(old, Timespec { sec: 7, nsec: 1 }), Timespec { sec: 7, nsec: 1 });
        let last = Timespec { sec: i64::MAX, nsec: 999_999_999 };
        assert_eq!(advance(last, old), last);
    }
}
