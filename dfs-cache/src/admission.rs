//! Decides whether a miss may displace cached data.
//!
//! With plain LRU, repeated passes over a data set that exceeds the cache would get few hits or none. A range is therefore admitted only
//! at its third miss since the last use of the data that it displaces. Three misses span a whole pass in any order, so a data set never
//! displaces itself. A new one replaces an unused one in its third pass.
//!
//! A large cache remembers only a sample of the misses. Each sampled miss that qualifies admits as many as it stands for.

use crate::format::Key;

/// One offer in this many is admitted anyway. A single popular record would otherwise keep its whole segment forever.
const ADMIT_ONE_IN: u64 = 32;
/// The misses that are remembered, in 1.5 MiB.
const SLOTS: u64 = 1 << 16;
/// A data set of the cache's size takes at most this fraction of the slots, so that few of its misses collide.
const SLOT_PARTS: u64 = 32;

#[derive(Debug)]
pub(crate) struct Admission {
    /// The hashes of recently missed ranges, with the times of their last two misses. A collision replaces the older one.
    misses: Vec<(u64, [u64; 2])>,
    offers: u64,
    /// The next offers that are admitted.
    credit: u64,
}

impl Admission {
    pub(crate) fn new() -> Admission {
        Admission { misses: (0..SLOTS).map(|_| (0, [0; 2])).collect(), offers: 0, credit: 0 }
    }

    /// Records a miss at `now`, in a cache of so many `records`. Returns whether it may displace data that was last used at
    /// `victim_used`.
    pub(crate) fn admits(
        &mut self,
        (key, len): (Key, u32),
        records: u64,
        now: u64,
        victim_used: u64,
    ) -> bool {
        // A stream's first read and its first window begin alike, and must not count as a repetition.
        let hash = key.hash() ^ u64::from(len);
        let one_in = (records * SLOT_PARTS).div_ceil(SLOTS).next_power_of_two();
        if (hash / SLOTS).is_multiple_of(one_in) {
            let slot = usize::try_from(hash % SLOTS).unwrap_or(0);
            let (other, times) = self.misses[slot];
            let [earlier, last] = if other == hash { times } else { [0; 2] };
            self.misses[slot] = (hash, [last, now]);
            self.credit += if earlier > victim_used { one_in } else { 0 };
        }
        self.offers += 1;
        let has_credit = self.credit > 0;
        self.credit -= u64::from(has_credit);
        has_credit || self.offers.is_multiple_of(ADMIT_ONE_IN)
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::ContentId;

    use super::*;

    #[test]
    fn data_set_with_more_records_than_slots_is_admitted_in_its_third_pass() {
        const RECORDS: u64 = 8 * SLOTS;
        let mut admission = Admission::new();
        let mut pass = |start: u64, victim_used: u64| {
            let mut admits = |nth: &u64| {
                admission.admits(
                    (Key::new(ContentId((*nth).into()), 0), 1),
                    RECORDS,
                    start + nth,
                    victim_used,
                )
            };
            100 * (0..RECORDS).filter(&mut admits).count() as u64 / RECORDS
        };
        assert_eq!([pass(10, 5), pass(10 + RECORDS, 5)], [3, 3]);
        assert!(pass(10 + 2 * RECORDS, 5) >= 85);
        assert!(pass(10 + 3 * RECORDS, 10 + 2 * RECORDS) <= 5, "the cached data was used in the last pass");
    }
}
