//! Shares a saturated link between reads, backfills and forwarded writes.
//!
//! TCP divides a link by connection, so a crowd of readers starves the other two. Reads therefore yield, but only
//! while the other traffic is waiting for the network:
//!
//! - For an urgent backfill, read replies are paced to leave it up to half of the link.
//! - For forwarded writes, reads of raised chunks are sent to other replicas. The rest are paced to half of the link.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dfs_proto::ids::{ChunkId, SessionId};
use dfs_proto::units::Micros;

/// Bounds of the share of a saturated link that reads leave to other traffic.
const RESERVED_MIN_PERMILLE: u64 = 125;
const RESERVED_MAX_PERMILLE: u64 = 500;
/// A backlog counts for this long after it was seen, which bridges the gaps between requests.
const BACKLOG_MS: u64 = 500;
const LASTING_MS: u64 = 80;
/// Longest delay of a reply. It is well below a client's request deadline.
const DELAY_MAX_MS: u64 = 2_500;
/// Smaller replies do not queue behind larger ones.
const SMALL_BYTES: usize = 64 << 10;
/// A client that repeats a refused read within this time has no better replica. It is then served for as long.
const INSIST_MS: u64 = 1_000;
const REFUSED_MAX: usize = 256;

/// Identifies a read across retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReadId {
    pub(crate) session: SessionId,
    pub(crate) chunk: ChunkId,
    pub(crate) offset: u32,
}

#[derive(Debug, Default)]
pub(crate) struct LinkShare {
    backfill_permille: u64,
    backfill_until: Micros,
    writes_until: Micros,
    /// The first and the latest of the consecutive checks that found writes waiting.
    write_backlog: Option<(Micros, Micros)>,
    /// When the paced replies will have left: all of them, and the small ones.
    all_sent: Micros,
    small_sent: Micros,
    refused: VecDeque<(Micros, ReadId)>,
    /// Clients that repeated a refused read, and when.
    insisted: BTreeMap<SessionId, Micros>,
}

impl LinkShare {
    /// Records that `learners` wait for data. Each can receive one link's worth, fetched from `sources` servers.
    pub(crate) fn backfill_waits(&mut self, now: Micros, learners: usize, sources: usize) {
        let demand = (learners * 1000 / sources.max(1)) as u64;
        self.backfill_permille = demand.clamp(RESERVED_MIN_PERMILLE, RESERVED_MAX_PERMILLE);
        self.backfill_until = now.plus_ms(BACKLOG_MS);
    }

    /// Records whether forwarded writes are waiting. Any large write waits briefly, so only a lasting backlog counts.
    pub(crate) fn check_writes(&mut self, now: Micros, is_backlogged: bool) {
        let ongoing = self.write_backlog.filter(|(_, latest)| now.ms_since(*latest) < BACKLOG_MS);
        let since = ongoing.map_or(now, |(since, _)| since);
        self.write_backlog = is_backlogged.then_some((since, now));
        if is_backlogged && now.ms_since(since) >= LASTING_MS {
            self.writes_until = now.plus_ms(BACKLOG_MS);
        }
    }

    /// Returns how long to hold a read reply on a link of `bytes_per_s`.
    pub(crate) fn read_delay(&mut self, now: Micros, bytes: usize, bytes_per_s: u64) -> Option<Duration> {
        let for_backfill = if now < self.backfill_until { self.backfill_permille } else { 0 };
        let reserved = if now < self.writes_until { RESERVED_MAX_PERMILLE } else { for_backfill };
        if reserved == 0 || bytes_per_s == 0 {
            return None;
        }
        let rate = (bytes_per_s / 1000).saturating_mul(1000 - reserved).max(1);
        let reserve = |sent: &mut Micros| {
            let start = (*sent).clamp(now, now.plus_ms(DELAY_MAX_MS));
            *sent = Micros(start.0 + (bytes as u64).saturating_mul(1_000_000) / rate);
            start.0 - now.0
        };
        let behind_all = reserve(&mut self.all_sent);
        let delay_us = if bytes < SMALL_BYTES { reserve(&mut self.small_sent) } else { behind_all };
        (delay_us > 0).then(|| Duration::from_micros(delay_us))
    }

    /// Returns whether to send a read of a raised chunk to another replica.
    pub(crate) fn deflects(&mut self, now: Micros, read: ReadId) -> bool {
        self.refused.retain(|(at, _)| now.ms_since(*at) < INSIST_MS);
        self.insisted.retain(|_, at| now.ms_since(*at) < INSIST_MS);
        if now >= self.writes_until
            || self.insisted.contains_key(&read.session)
            || self.refused.len() >= REFUSED_MAX
        {
            return false;
        }
        if self.refused.iter().any(|(_, refused)| *refused == read) {
            self.insisted.insert(read.session, now);
            return false;
        }
        self.refused.push_back((now, read));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: u64 = 50_000_000;

    #[test]
    fn reads_leave_backfills_their_share() {
        for (learners, sources, delay_ms) in [(1, 2, 400), (4, 1, 400), (1, 5, 250)] {
            let mut share = LinkShare::default();
            assert_eq!(share.read_delay(Micros(0), 1_000_000, LINK), None);
            share.backfill_waits(Micros(0), learners, sources);
            let last = (0..11).filter_map(|_| share.read_delay(Micros(0), 1_000_000, LINK)).max();
            assert_eq!(last, Some(Duration::from_millis(delay_ms)));
            assert_eq!(share.read_delay(Micros(0), 4096, LINK), None, "a small read overtakes");
        }
    }

    #[test]
    fn delay_is_bounded_and_ends_with_the_backfill() {
        let mut share = LinkShare::default();
        share.backfill_waits(Micros(0), 1, 1);
        let longest = (0..1000).filter_map(|_| share.read_delay(Micros(0), 1 << 20, LINK)).max();
        assert_eq!(longest, Some(Duration::from_millis(DELAY_MAX_MS)));
        assert_eq!(share.read_delay(Micros(0), 1 << 20, 0), None);
        assert_eq!(share.read_delay(Micros(0).plus_ms(BACKLOG_MS), 1 << 20, LINK), None);
    }

    #[test]
    fn only_a_lasting_write_backlog_slows_reads() {
        for (backlogged_checks, is_paced) in [(3, false), (6, true)] {
            let mut share = LinkShare::default();
            (0..20)
                .for_each(|check| share.check_writes(Micros(check * 20_000), check % 10 < backlogged_checks));
            assert_eq!((0..2).any(|_| share.read_delay(Micros(400_000), 1 << 20, LINK).is_some()), is_paced);
        }
    }

    #[test]
    fn reads_are_deflected_until_their_client_insists() {
        let (mut share, now) = (LinkShare::default(), Micros(100_000));
        let read = |session, offset| ReadId { session: SessionId(session), chunk: ChunkId(1), offset };
        share.check_writes(Micros(0), true);
        assert!(!share.deflects(Micros(0), read(1, 0)));
        share.check_writes(now, true);
        let reads = [read(1, 0), read(1, 9), read(1, 0), read(1, 5), read(2, 0)];
        assert_eq!(reads.map(|read| share.deflects(now, read)), [true, true, false, false, true]);
    }
}
