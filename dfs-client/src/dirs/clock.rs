//! The timestamps of queued changes: a lower bound on the master's time of day.
//!
//! A reply takes at least as long as the fastest one, on which the bound rests. A queued change is therefore not older than a
//! change that the master has stamped and acknowledged before it.

use dfs_proto::units::{Micros, Timespec};

const NS_PER_S: i128 = 1_000_000_000;

#[derive(Debug, Default)]
pub(super) struct WallClock {
    /// The master's time less the local clock, in nanoseconds.
    offset: Option<i128>,
    last: i128,
}

fn ns_of(local: Micros) -> i128 {
    i128::from(local.0) * 1000
}

impl WallClock {
    /// Records a time that the master read between `sent` and `received`.
    pub(super) fn observe(&mut self, wall: Timespec, sent: Micros, received: Micros) {
        let wall = i128::from(wall.sec) * NS_PER_S + i128::from(wall.nsec);
        let (low, high) = (wall - ns_of(received), wall - ns_of(sent));
        // An offset above `high` is left from a clock that has drifted, was set back, or belongs to another master.
        self.offset = Some(self.offset.filter(|offset| (low..=high).contains(offset)).unwrap_or(low));
    }

    /// Returns the time for a change. It increases strictly, unless the master's clock was set back by more than a second.
    pub(super) fn stamp(&mut self, now: Micros) -> Option<Timespec> {
        let time = ns_of(now) + self.offset?;
        self.last = if (time..time + NS_PER_S).contains(&self.last) { self.last + 1 } else { time };
        let sec = i64::try_from(self.last.div_euclid(NS_PER_S)).ok()?;
        Some(Timespec { sec, nsec: u32::try_from(self.last.rem_euclid(NS_PER_S)).ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u32) -> Timespec {
        Timespec { sec: 1000, nsec: ms * 1_000_000 }
    }

    #[test]
    fn slow_reply_does_not_lower_the_bound() {
        let mut clock = WallClock::default();
        assert_eq!(clock.stamp(Micros(0)), None);
        clock.observe(ms(1), Micros(0), Micros(2_000));
        clock.observe(ms(11), Micros(10_000), Micros(50_000));
        assert_eq!(clock.stamp(Micros(50_000)), Some(ms(49)));
    }

    #[test]
    fn stamps_increase_across_a_small_step_back_and_follow_a_large_one() {
        let mut clock = WallClock::default();
        clock.observe(ms(500), Micros(0), Micros(0));
        let first = clock.stamp(Micros(0));
        clock.observe(ms(100), Micros(0), Micros(0));
        assert!(clock.stamp(Micros(0)) > first);
        let earlier = Timespec { sec: 900, nsec: 0 };
        clock.observe(earlier, Micros(0), Micros(0));
        assert_eq!(clock.stamp(Micros(0)), Some(earlier));
    }
}
