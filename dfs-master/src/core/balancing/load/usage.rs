//! Infers how a chunk is used from its load reports: whether it is being written, and whether its readers are making a
//! single pass over it.

use dfs_proto::units::Micros;

/// A chunk counts as being written for this long after a write.
const QUIET_MS: u64 = 5_000;
/// Each time a write removes surplus replicas again, the quiet period doubles, up to 320 s. Otherwise a chunk that is
/// written every few seconds would be copied without end.
const DOUBLINGS_MAX: u32 = 6;
/// The doubling is reset after this long without a write.
const FORGIVEN_MS: u64 = 600_000;

/// Mean lifetime of a request in the decayed rate: the half-life of 10 s divided by ln 2.
pub(super) const LIFETIME_MS: u64 = 14_427;
/// After a pause this long, reads begin a new pass.
const PAUSE_MS: u64 = 30_000;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Writes {
    last: Option<Micros>,
    sheds: u32,
}

impl Writes {
    pub(super) fn note_write(&mut self, now: Micros) {
        if self.last.replace(now).is_some_and(|last| now.ms_since(last) >= FORGIVEN_MS) {
            self.sheds = 0;
        }
    }

    /// Records that a write cost the chunk its surplus replicas.
    pub(super) fn note_shed(&mut self) {
        self.sheds = self.sheds.saturating_add(1);
    }

    /// Returns how much longer the chunk counts as being written.
    pub(super) fn quiet_in_ms(&self, now: Micros) -> u64 {
        let quiet_ms = QUIET_MS << self.sheds.saturating_sub(1).min(DOUBLINGS_MAX);
        self.last.map_or(0, |last| quiet_ms.saturating_sub(now.ms_since(last)))
    }
}

/// The bytes read since the last pause, and the most clients that streamed them at once.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pass {
    /// The previous observation's time and decayed byte rate.
    last: Option<(Micros, u64)>,
    /// Bytes that have decayed out of the rate.
    decayed: u64,
    /// Bytes of earlier passes.
    earlier: u64,
    active: Micros,
    readers: u16,
}

impl Pass {
    /// Records the chunk's decayed byte rate and its current number of streaming clients.
    pub(super) fn observe(&mut self, bytes_per_s: u64, readers: u16, now: Micros) {
        if now.ms_since(self.active) >= PAUSE_MS {
            (self.earlier, self.readers) = (self.total(), 0);
        }
        if let Some((at, before)) = self.last.replace((now, bytes_per_s)) {
            let mean = before.midpoint(bytes_per_s);
            self.decayed = self.decayed.saturating_add(mean.saturating_mul(now.ms_since(at)) / 1000);
        }
        if readers > 0 {
            (self.active, self.readers) = (now, self.readers.max(readers));
        }
    }

    /// Returns the bytes left if each client reads the chunk once. Returns `None` if they have already read clearly more.
    pub(super) fn remaining(&self, chunk_bytes: u64) -> Option<u64> {
        let (once, read) = (chunk_bytes * u64::from(self.readers), self.total().saturating_sub(self.earlier));
        (read < once + once / 8).then(|| once.saturating_sub(read))
    }

    fn total(&self) -> u64 {
        self.decayed.saturating_add(self.last.map_or(0, |(_, rate)| rate.saturating_mul(LIFETIME_MS) / 1000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn quiet_period_doubles_with_repeated_sheds() {
        let mut writes = Writes::default();
        writes.note_write(Micros(0));
        let periods = [(); 8].map(|()| {
            writes.note_shed();
            writes.quiet_in_ms(Micros(0)) / 1000
        });
        assert_eq!(periods, [5, 10, 20, 40, 80, 160, 320, 320]);
        let later = Micros(0).plus_ms(FORGIVEN_MS);
        writes.note_write(later);
        assert_eq!(writes.quiet_in_ms(later), QUIET_MS);
    }

    #[test]
    fn single_pass_is_distinguished_from_loop() {
        let (mut pass, mut rate, mut now) = (Pass::default(), 0, Micros(0));
        let mut read = |seconds, mb_per_s: u64, readers| {
            for _ in 0..seconds {
                (rate, now) = ((rate * 933 + mb_per_s * MB * 67) / 1000, now.plus_ms(1000));
                pass.observe(rate, readers, now);
            }
            pass.remaining(50 * MB).map(|bytes| (bytes + 5 * MB) / (10 * MB) * 10)
        };
        assert_eq!(read(5, 20, 8), Some(300));
        assert_eq!(read(15, 20, 8), Some(0));
        assert_eq!(read(5, 20, 8), None, "they have started over");
        assert_eq!(read(40, 0, 0), None);
        assert_eq!(read(5, 20, 4), Some(100), "another crowd");
    }
}
