//! Records what the kernel was allowed to cache, so that the successor of a crashed client can invalidate it.
//!
//! The crashed session's leases protect those entries until the session ends. Without this record, the successor would have to
//! wait for them to expire, and so would its applications.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dfs_proto::ids::Ino;

use super::{CACHED_AT, Saved, Word};
use crate::clock;

/// The entries of the ring, each an inode and the expiry of its attributes. After more replies than this within one metadata
/// lease, the successor waits for the overwritten entries to expire.
const RING: u64 = 1 << 17;

/// The kernel starts a TTL when it applies the reply, a little after the client has recorded it.
const MARGIN: Duration = Duration::from_millis(100);

/// What the kernel may still have from a crashed client.
#[derive(Debug)]
pub(crate) struct Cached {
    /// The inodes with valid attributes.
    pub(crate) inos: Vec<Ino>,
    /// The time until the attributes of all other inodes have expired.
    pub(crate) others_left: Duration,
    /// The time until all names have expired.
    pub(crate) names_left: Duration,
}

fn expiry(ttl: Duration) -> u64 {
    clock::shared_micros().saturating_add(u64::try_from((ttl + MARGIN).as_micros()).unwrap_or(u64::MAX))
}

impl Saved {
    fn ring_entry(&self, position: u64) -> (&AtomicU64, &AtomicU64) {
        let at = CACHED_AT / 8 + 2 * usize::try_from(position % RING).unwrap_or(0);
        (&self.words()[at], &self.words()[at + 1])
    }

    /// Records a reply that lets the kernel cache an inode's attributes.
    pub(crate) fn note_cached_attrs(&self, ino: Ino, ttl: Duration) {
        if !self.survives_crash() || ttl.is_zero() {
            return;
        }
        let (number, expires) = self.ring_entry(self.word(Word::CachedNext).fetch_add(1, Ordering::Relaxed));
        self.word(Word::OverwrittenExpire).fetch_max(expires.load(Ordering::Relaxed), Ordering::AcqRel);
        number.store(ino.0, Ordering::Release);
        expires.store(expiry(ttl), Ordering::Release);
    }

    /// Records a reply that lets the kernel cache a name.
    pub(crate) fn note_cached_name(&self, ttl: Duration) {
        if self.survives_crash() && !ttl.is_zero() {
            self.word(Word::NamesExpire).fetch_max(expiry(ttl), Ordering::AcqRel);
        }
    }

    pub(crate) fn cached(&self) -> Cached {
        let now = clock::shared_micros();
        let entries = (0..self.get(Word::CachedNext).min(RING)).map(|position| self.ring_entry(position));
        let valid = entries.filter(|(_, expires)| expires.load(Ordering::Acquire) > now);
        let mut inos: Vec<Ino> = valid.map(|(number, _)| Ino(number.load(Ordering::Acquire))).collect();
        inos.sort_unstable();
        inos.dedup();
        let left = |word| Duration::from_micros(self.get(word).saturating_sub(now));
        Cached { inos, others_left: left(Word::OverwrittenExpire), names_left: left(Word::NamesExpire) }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::successor;
    use super::*;

    #[test]
    fn successor_waits_only_for_entries_that_the_ring_has_lost() {
        const TTL: Duration = Duration::from_secs(600);
        let saved = Saved::create(true).unwrap();
        saved.note_cached_attrs(Ino(1), Duration::ZERO);
        saved.note_cached_attrs(Ino(2), TTL);
        (1..RING).for_each(|_| saved.note_cached_attrs(Ino(3), TTL));
        let cached = successor(&saved).cached();
        assert_eq!((cached.inos, cached.others_left), (vec![Ino(2), Ino(3)], Duration::ZERO));

        saved.note_cached_attrs(Ino(4), TTL);
        saved.note_cached_name(TTL);
        let cached = successor(&saved).cached();
        assert_eq!(cached.inos, [Ino(3), Ino(4)]);
        assert!(cached.others_left > TTL / 2 && cached.names_left > TTL / 2, "{cached:?}");
    }
}
