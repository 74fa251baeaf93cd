//! Translates between the cluster's cookies of 63 bits and directory offsets, which 32-bit programs need below 2^31.
//!
//! FUSE does not say which callers those are, and the kernel shares a cached listing among all. An NFS server opens the directory
//! again for each call, so an offset must also not depend on the descriptor.
//!
//! | Offset | The listing continues after |
//! |---|---|
//! | 0, 1, 2 | Nothing, `.` and `..` |
//! | From 2^29 | The cookie in the mount's table. It serves the entries that are not the last of their group: n^2 / 2^31 of n entries. |
//! | From 2^30 | The [group](COOKIE_GROUP_BITS) of cookies with these 30 high bits |
//! | Any other | The cookie that is less by 2 |

use std::collections::{HashMap, VecDeque};

use dfs_client::COOKIE_GROUP_BITS;
use parking_lot::Mutex;

const OFFSET_OF_COOKIE_0: u64 = 2;
const TABLE: u64 = 1 << 29;
const GROUPS: u64 = 1 << 30;
const END: u64 = 1 << 31;
/// A cookie's high bits are its first choice in the table.
const TABLE_SHIFT: u32 = COOKIE_GROUP_BITS + 1;
/// The table's size, which a directory of 11 million entries fills. The oldest cookie then makes room.
const KEPT_MAX: usize = 1 << 16;
/// Only names that were chosen for their hashes exhaust these choices.
const CHOICES: usize = 64;

/// The table of one mount.
#[derive(Debug, Default)]
pub(crate) struct Offsets(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    cookies: HashMap<u64, u64>,
    /// The keys of `cookies`, the oldest first, for eviction.
    order: VecDeque<u64>,
}

/// Returns the highest cookie of a cookie's group.
pub(super) fn group_end(cookie: u64) -> u64 {
    cookie | ((1 << COOKIE_GROUP_BITS) - 1)
}

impl Offsets {
    /// Returns the offset after an entry.
    pub(super) fn after(&self, cookie: u64, ends_group: bool) -> u64 {
        let whole = cookie.saturating_add(OFFSET_OF_COOKIE_0);
        if whole < TABLE {
            return whole;
        }
        if ends_group {
            return GROUPS + (cookie >> COOKIE_GROUP_BITS);
        }
        let mut table = self.0.lock();
        let mut choices = (TABLE..=TABLE + (cookie >> TABLE_SHIFT)).rev().take(CHOICES);
        let offset = choices.find(|offset| table.cookies.get(offset).is_none_or(|known| *known == cookie));
        // A whole cookie in one of the two ranges would be misread, so it takes the table's lowest offset.
        let offset = offset.or((whole < END).then_some(TABLE));
        offset.inspect(|offset| table.insert(*offset, cookie)).unwrap_or(whole)
    }

    /// Returns the cookie after which a listing continues. An offset that the table has lost leads back to the start of its group or
    /// an earlier one, so an entry can repeat, but none is skipped.
    pub(super) fn cookie_at(&self, offset: u64) -> u64 {
        match offset {
            TABLE..GROUPS => {
                let earlier = ((offset - TABLE) << TABLE_SHIFT).saturating_sub(1);
                self.0.lock().cookies.get(&offset).copied().unwrap_or(earlier)
            }
            GROUPS..END => group_end((offset - GROUPS) << COOKIE_GROUP_BITS),
            _ => offset.saturating_sub(OFFSET_OF_COOKIE_0),
        }
    }

    pub(super) fn save(&self) -> Vec<(u64, u64)> {
        let table = self.0.lock();
        table.order.iter().map(|offset| (*offset, table.cookies[offset])).collect()
    }

    pub(super) fn restore(&self, saved: Vec<(u64, u64)>) {
        saved.into_iter().for_each(|(offset, cookie)| self.0.lock().insert(offset, cookie));
    }
}

impl Table {
    fn insert(&mut self, offset: u64, cookie: u64) {
        if self.cookies.insert(offset, cookie).is_none() {
            self.order.push_back(offset);
        }
        if self.order.len() > KEPT_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.cookies.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crowded_group_stays_exact_and_a_lost_table_skips_nothing() {
        let (offsets, successor) = (Offsets::default(), Offsets::default());
        for (nth, cookie) in (u64::MAX / 2 - 99..=u64::MAX / 2).enumerate() {
            let offset = offsets.after(cookie, false);
            assert_eq!((offset < END, offsets.after(cookie, false)), (nth < CHOICES, offset));
            assert_eq!(offsets.cookie_at(offset), cookie);
            assert!(successor.cookie_at(offset) <= cookie);
        }
        assert_eq!(offsets.after(u64::MAX / 2, true), END - 1);
        assert_eq!(offsets.cookie_at(END - 1), u64::MAX / 2);
    }

    #[test]
    fn table_is_bounded() {
        let offsets = Offsets::default();
        (1..=KEPT_MAX as u64 + 9).for_each(|nth| _ = offsets.after(nth << TABLE_SHIFT, false));
        assert_eq!((offsets.save().len(), offsets.save()[0].1), (KEPT_MAX, 10 << TABLE_SHIFT));
    }
}
