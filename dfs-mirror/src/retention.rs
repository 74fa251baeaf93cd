//! Deletes the copies that are no longer wanted. Other snapshots of the target, and copies of another source, always stay.

use std::collections::BTreeSet;

use anyhow::Context;
use dfs_proto::protect::DirectoryId;

use crate::site::Site;

const DAY_S: i64 = 24 * 3600;
/// 1970 began on a Thursday, and a week begins on Monday.
const WEEK_OFFSET_DAYS: i64 = 3;

/// The copies to keep. Without any limit, all are kept.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// The last so many.
    pub keep: Option<u16>,
    /// The last one of each of so many days (UTC) that have one.
    pub keep_daily: Option<u16>,
    /// The last one of each of so many weeks that have one.
    pub keep_weekly: Option<u16>,
}

impl Retention {
    /// Returns the names of the deleted copies.
    pub(crate) fn apply(self, target: &Site, source: DirectoryId) -> anyhow::Result<Vec<String>> {
        let copies = target.copies_of(source)?;
        // The target's own times count, so that a source with a wrong clock cannot make copies expire.
        let kept = self.kept(&Vec::from_iter(copies.iter().map(|copy| copy.snapshot.created.sec)));
        let expired = copies.into_iter().enumerate().filter(|(index, _)| !kept.contains(index));
        let delete = |(_, copy): (usize, super::state::Copy)| {
            let (name, deleted) = (copy.state.next.name, target.master.delete_snapshot(copy.snapshot.id));
            deleted.with_context(|| {
                format!("the copy is complete, but the old copy {name} cannot be deleted")
            })?;
            Ok(name)
        };
        expired.map(delete).collect()
    }

    /// Returns the indexes of the copies to keep, given their times, oldest first.
    fn kept(self, times: &[i64]) -> BTreeSet<usize> {
        let Retention { keep, keep_daily, keep_weekly } = self;
        let last = keep.or(keep_daily.or(keep_weekly).map(|_| 1)).map_or(usize::MAX, usize::from);
        let mut kept = BTreeSet::from_iter((0..times.len()).rev().take(last));
        for (count, days) in [(keep_daily, 1), (keep_weekly, 7)] {
            let mut periods = BTreeSet::new();
            let period = |index: usize| (times[index].div_euclid(DAY_S) + WEEK_OFFSET_DAYS).div_euclid(days);
            let newest = (0..times.len()).rev().filter(|index| periods.insert(period(*index)));
            kept.extend(newest.take(count.unwrap_or(0).into()));
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periods_keep_their_last_copy() {
        // Twice a day, from Monday 1970-01-05 to noon on the Tuesday two weeks later.
        let times = Vec::from_iter((0..32).map(|index| 4 * DAY_S + index * DAY_S / 2));
        let kept = |keep, keep_daily, keep_weekly| {
            Vec::from_iter(Retention { keep, keep_daily, keep_weekly }.kept(&times))
        };
        assert_eq!(kept(None, None, None).len(), 32);
        assert_eq!(kept(Some(2), None, None), [30, 31]);
        assert_eq!(kept(None, Some(0), None), [31]);
        assert_eq!(kept(None, Some(3), None), [27, 29, 31]);
        assert_eq!(kept(Some(2), Some(2), Some(9)), [13, 27, 29, 30, 31]);
    }
}
