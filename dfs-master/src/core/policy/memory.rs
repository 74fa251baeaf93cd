//! The policy's per-chunk history: when the chunk became hot, its peak read load, and the direction of its last change.
//!
//! Its size is bounded: it stores one peak for each tenth of the delay after which replicas are removed.

use dfs_proto::units::Micros;

use super::{CostRate, Direction, Limits};

/// Ten slots for the look-back period, and one for the current interval.
const SLOTS: usize = 11;
/// Heartbeats come once a second, so a sample sooner than this would repeat the previous one.
const STEP_MS: u64 = 500;
/// After this long without a sample, the load in between is unknown.
const GAP_MS: u64 = 5_000;
/// The share of a measured load, in permille, that is left after each second without requests. Its half-life is 10 s.
const LEFT_PERMILLE: [u64; 6] = [1000, 933, 871, 812, 758, 707];
/// The recent load is derived from the current sample and one that is at least this old.
const RECENT_MS: u64 = 2_500;
/// A load that falls by more than this per second has ended. Without requests it falls by 67 permille, so this
/// corresponds to a quarter of the requests.
const FALLING_PERMILLE: u64 = 50;

/// A chunk's load history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Memory {
    seen: Option<Sample>,
    /// The samples before the latest, newest first.
    before: [Option<(Micros, CostRate)>; 4],
    hot_since: Option<Micros>,
    peaks: [CostRate; SLOTS],
    last: Option<Change>,
    /// When a change last reversed the direction of the previous one.
    reversed: Option<Micros>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Sample {
    at: Micros,
    read: CostRate,
    replicas: usize,
    /// The start of the unbroken series of samples.
    since: Micros,
    /// When the interval of `peaks[0]` began.
    slot: Micros,
}

/// A decided change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Change {
    direction: Direction,
    at: Micros,
}

/// Limits per-second updates to once a second, however often the policy runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Seconds {
    last: Option<Micros>,
}

impl Seconds {
    /// Returns whether this step is the first of its second.
    pub fn is_new(&mut self, now: Micros) -> bool {
        let new = self.last.is_none_or(|last| now.ms_since(last) >= STEP_MS);
        if new {
            self.last = Some(now);
        }
        new
    }
}

/// Records a chunk's current load. Call it once a second, with the chunk's own `limits`.
#[must_use]
pub fn observe_load(memory: Memory, read: CostRate, replicas: usize, limits: &Limits, now: Micros) -> Memory {
    let begins = Sample { at: now, read, replicas, since: now, slot: now };
    let Some(seen) = memory.seen.filter(|seen| now.ms_since(seen.at) <= GAP_MS) else {
        let mut peaks = [CostRate(0); SLOTS];
        peaks[0] = read;
        let hot_since = read.exceeds(limits.max, replicas).then_some(now);
        return Memory { seen: Some(begins), before: [None; 4], hot_since, peaks, ..memory };
    };
    let past_ms = now.ms_since(seen.at);
    if past_ms < STEP_MS {
        // This is the extra step after a completed change. Keep the spacing of the samples that give the recent load.
        let hot_since = memory.hot_since.filter(|_| seen.replicas == replicas);
        return Memory { seen: Some(Sample { replicas, ..seen }), hot_since, ..memory };
    }
    let since = memory.hot_since.filter(|_| seen.replicas == replicas).unwrap_or(now);
    let mut before = memory.before;
    before.rotate_right(1);
    before[0] = Some((seen.at, seen.read));
    let recent = recent(&before, begins).unwrap_or(read);
    // The decayed rate takes seconds to follow a sudden crowd.
    let hot = recent.max(read).exceeds(limits.max, replicas) && !falls(seen.read, read, past_ms);
    let mut peaks = memory.peaks;
    let slot = note_peak(&mut peaks, seen.slot, recent, limits, now);
    let seen = Sample { slot, since: seen.since, ..begins };
    Memory { seen: Some(seen), before, hot_since: hot.then_some(since), peaks, ..memory }
}

fn falls(before: CostRate, now: CostRate, past_ms: u64) -> bool {
    // Both sides are scaled by a million.
    let kept = 1_000_000_u64.saturating_sub(FALLING_PERMILLE * past_ms);
    u128::from(now.0) * 1_000_000 < u128::from(before.0) * u128::from(kept)
}

/// Derives the read load of the last three seconds from the current decayed rate and an earlier one.
fn recent(before: &[Option<(Micros, CostRate)>; 4], seen: Sample) -> Option<CostRate> {
    let samples = before.iter().flatten();
    let then = samples.map(|(at, read)| (seen.at.ms_since(*at), read)).find(|(ms, _)| *ms >= RECENT_MS);
    then.filter(|(ms, _)| *ms <= GAP_MS).map(|(ms, read)| {
        let left = left_permille(ms);
        let came = (u128::from(seen.read.0) * 1000).saturating_sub(u128::from(read.0) * u128::from(left));
        CostRate(u64::try_from(came / u128::from(1000 - left)).unwrap_or(u64::MAX))
    })
}

/// Returns the share of a decayed rate that is left after `ms`, interpolated between whole seconds.
pub(crate) fn left_permille(ms: u64) -> u64 {
    let at = usize::try_from(ms / 1000).unwrap_or(usize::MAX).min(LEFT_PERMILLE.len() - 1);
    let (from, to) = (LEFT_PERMILLE[at], LEFT_PERMILLE[(at + 1).min(LEFT_PERMILLE.len() - 1)]);
    from - (from - to) * (ms % 1000) / 1000
}

/// Adds a load to the peaks, whose newest interval began at `slot`. Returns when the newest one begins now.
fn note_peak(peaks: &mut [CostRate], slot: Micros, read: CostRate, limits: &Limits, now: Micros) -> Micros {
    let length = slot_ms(limits);
    let begun = now.ms_since(slot) / length;
    for _ in 0..begun.min(SLOTS as u64) {
        peaks.rotate_right(1);
        peaks[0] = CostRate(0);
    }
    peaks[0] = peaks[0].max(read);
    slot.plus_ms(begun * length)
}

fn slot_ms(limits: &Limits) -> u64 {
    limits.lower_after_ms.div_ceil(SLOTS as u64 - 1).max(1)
}

impl Memory {
    /// Records a decision for the chunk.
    #[must_use]
    pub fn changed(self, direction: Direction, now: Micros) -> Memory {
        let turned = self.last.is_some_and(|last| last.direction != direction);
        let reversed = if turned { Some(now) } else { self.reversed };
        Memory { last: Some(Change { direction, at: now }), reversed, hot_since: None, ..self }
    }

    /// Returns how long the chunk has been continuously hot.
    #[must_use]
    pub fn hot_ms(&self, now: Micros) -> u64 {
        self.hot_since.map_or(0, |since| now.ms_since(since))
    }

    /// Returns the higher of the recent load and the decayed rate. The decayed rate alone lags, so a sudden crowd would
    /// get its replicas bit by bit.
    #[must_use]
    pub fn load(&self) -> CostRate {
        let Some(seen) = self.seen else { return CostRate(0) };
        self.recent().max(seen.read)
    }

    /// Returns the read load of the last three seconds, or the decayed rate if the samples do not reach back that far.
    #[must_use]
    pub fn recent(&self) -> CostRate {
        let Some(seen) = self.seen else { return CostRate(0) };
        recent(&self.before, seen).unwrap_or(seen.read)
    }

    /// Like [`Self::recent`], but returns the decayed rate `read` if the chunk has no samples yet.
    #[must_use]
    pub fn now(&self, read: CostRate) -> CostRate {
        self.seen.map_or(read, |_| self.recent())
    }

    /// Returns how long the load has been sampled without a gap.
    #[must_use]
    pub fn sampled_ms(&self, now: Micros) -> u64 {
        self.seen.map_or(0, |seen| now.ms_since(seen.since))
    }

    /// Returns the highest three-second load within `lower_after`, or since sampling began. The decayed rate would show
    /// a departed crowd for minutes.
    #[must_use]
    pub fn peak(&self) -> CostRate {
        self.peaks.iter().copied().max().unwrap_or_default()
    }

    /// Returns the time until `lower_after` has passed without a load that `fewer` replicas would carry at or above `min`.
    #[must_use]
    pub fn cold_in_ms(&self, limits: &Limits, fewer: usize, now: Micros) -> u64 {
        let newest = self.peaks.iter().position(|peak| !peak.is_under(limits.min, fewer));
        let expires = |(age, seen): (usize, Sample)| {
            let lasts_ms = ((SLOTS - age) as u64).saturating_mul(slot_ms(limits));
            lasts_ms.saturating_sub(now.ms_since(seen.slot)).max(1)
        };
        let unsampled_ms = limits.lower_after_ms.saturating_sub(self.sampled_ms(now));
        newest.zip(self.seen).map_or(0, expires).max(unsampled_ms)
    }

    /// Returns the remaining cooldown for a change in this direction, or 0 if the change is allowed.
    #[must_use]
    pub fn cooldown_left_ms(&self, direction: Direction, cooldown_ms: u64, now: Micros) -> u64 {
        let reverses = self.last.is_some_and(|last| last.direction != direction);
        let until = self.reversed.filter(|_| reverses).map(|at| at.plus_ms(cooldown_ms));
        until.map_or(0, |until| until.ms_since(now))
    }

    /// Returns whether the history of an unread chunk at its goal can be dropped. Past load matters only for surplus
    /// replicas.
    #[must_use]
    pub fn is_evictable(&self, cooldown_ms: u64, now: Micros) -> bool {
        self.last.is_none_or(|last| now.ms_since(last.at) >= cooldown_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::policy::tests::{chunk, limits, observe, secs, whole};

    fn watch(memory: Memory, read: u64, replicas: u16, from: u64, to: u64) -> Memory {
        let chunk = chunk(1, read, &(1..=replicas).collect::<Vec<_>>());
        (from..=to).fold(memory, |memory, at| observe(memory, &chunk, &limits(300, 100), secs(at)))
    }

    #[test]
    fn each_second_is_new_only_once() {
        let mut seconds = Seconds::default();
        let new: Vec<u64> = [0, 300, 499, 1_000, 1_300, 2_000]
            .into_iter()
            .filter(|ms| seconds.is_new(secs(1).plus_ms(*ms)))
            .collect();
        assert_eq!(new, [0, 1_000, 2_000]);
    }

    #[test]
    fn extra_sample_after_change_preserves_recent_load() {
        // A crowd has left: the rate decays by its half-life, and nothing was read in the last three seconds.
        let mut memory = Memory::default();
        for (at, read) in [(10, 1000), (11, 933), (12, 871), (13, 812), (14, 758)] {
            memory = observe(memory, &chunk(1, read, &[1, 2, 3]), &limits(300, 100), secs(at));
        }
        let before = memory.recent();
        assert!(before.0 < 20_000, "{before:?}");
        for ms in [100, 200, 300, 400] {
            memory = observe(memory, &chunk(1, 700, &[1, 2]), &limits(300, 100), secs(14).plus_ms(ms));
        }
        assert_eq!(memory.recent(), before);
    }

    #[test]
    fn hot_time_resets_on_gap_or_replica_change() {
        let hot = watch(Memory::default(), 1000, 3, 10, 14);
        assert_eq!(hot.hot_ms(secs(14)), 4_000);
        assert_eq!(watch(hot, 1000, 2, 15, 16).hot_ms(secs(16)), 1_000, "other replicas");
        assert_eq!(watch(hot, 800, 3, 15, 16).hot_ms(secs(16)), 0, "less");
        assert_eq!(watch(hot, 1000, 3, 30, 31).hot_ms(secs(31)), 1_000, "a gap between samples");
        assert_eq!(hot.changed(Direction::Up, secs(14)).hot_ms(secs(14)), 0);
    }

    #[test]
    fn decaying_load_is_not_hot() {
        let (mut memory, mut read) = (watch(Memory::default(), 10_000, 3, 0, 1), 10_000.0_f64);
        for at in 2..6 {
            read *= 0.933;
            memory = watch(memory, whole(read), 3, at, at);
            assert_eq!(memory.hot_ms(secs(at)), 0);
        }
    }

    #[test]
    fn decayed_rate_of_departed_crowd_does_not_extend_peak() {
        let limits = limits(300, 100);
        let (mut memory, mut read) = (watch(Memory::default(), 10_000, 3, 0, 20), 10_000.0_f64);
        let mut cold = None;
        for at in 21..=21 + limits.lower_after_ms / 1000 + 70 {
            read *= 0.933;
            memory = watch(memory, whole(read), 3, at, at);
            if memory.peak() < CostRate::per_second(100) {
                cold = cold.or(Some(at - 20));
            }
        }
        let after_s = limits.lower_after_ms / 1000;
        // The look-back period has a resolution of a tenth.
        assert!(cold.is_some_and(|s| s > after_s && s <= after_s + after_s / 10 + 5), "{cold:?}");
    }

    #[test]
    fn sudden_load_is_detected_before_decayed_rate_catches_up() {
        let mut memory = watch(Memory::default(), 100, 3, 0, 1);
        let mut read = 100.0_f64;
        for at in 2..=6 {
            read = read * 0.933 + 4000.0 * 0.067;
            memory = watch(memory, whole(read), 3, at, at);
        }
        assert!(read < 1300.0 && (3_900..=4_100).contains(&(memory.load().0 / 1000)), "{}", memory.load());
        assert_eq!(watch(memory, 800, 3, 7, 20).load(), CostRate::per_second(800));
    }

    #[test]
    fn sample_sooner_than_heartbeat_is_ignored() {
        let memory = watch(Memory::default(), 1000, 3, 0, 3);
        let chunk = chunk(1, 0, &[1, 2, 3]);
        assert_eq!(observe(memory, &chunk, &limits(300, 100), secs(3).plus_ms(400)), memory);
    }

    #[test]
    fn peak_is_kept_for_lower_after() {
        let memory = watch(watch(Memory::default(), 900, 3, 0, 10), 30, 3, 11, 610);
        assert_eq!(memory.peak(), CostRate::per_second(900));
        let memory = watch(memory, 30, 3, 611, 671);
        assert_eq!((memory.peak(), memory.sampled_ms(secs(671))), (CostRate::per_second(30), 671_000));
        assert_eq!(watch(memory, 30, 3, 700, 700).sampled_ms(secs(700)), 0);
    }

    #[test]
    fn history_without_changes_is_evictable_at_once() {
        assert!(watch(Memory::default(), 900, 3, 0, 10).is_evictable(60_000, secs(11)));
    }

    #[test]
    fn reversal_starts_cooldown() {
        let up = Memory::default().changed(Direction::Up, secs(0));
        assert_eq!(up.cooldown_left_ms(Direction::Down, 60_000, secs(1)), 0, "the first time");
        let down = up.changed(Direction::Down, secs(10));
        assert_eq!(down.cooldown_left_ms(Direction::Up, 60_000, secs(20)), 50_000);
        assert_eq!(down.cooldown_left_ms(Direction::Down, 60_000, secs(20)), 0, "same direction");
        let on = down.changed(Direction::Down, secs(20));
        assert_eq!(on.cooldown_left_ms(Direction::Up, 60_000, secs(70)), 0);
        assert!(!on.is_evictable(60_000, secs(70)) && on.is_evictable(60_000, secs(80)));
    }
}
