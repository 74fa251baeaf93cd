//! The sequence numbers that a replica has applied, so that a duplicate FORWARD is applied once.
//!
//! A primary has fewer numbers in flight than the window holds, so a number below the window is never a live write.

use dfs_proto::ids::Seq;

/// Numbers remembered below the highest.
pub(crate) const WINDOW: u64 = 1024;
const WORDS: usize = 16;

#[derive(Clone, Debug, Default)]
pub(crate) struct SeqWindow {
    highest: Seq,
    /// The number at which this replica joined the write order. All numbers up to it count as applied.
    floor: Seq,
    bits: [u64; WORDS],
}

/// The result of looking up a sequence number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Seen {
    New,
    Applied,
    /// Below the window, so its state is unknown.
    BelowWindow,
}

impl SeqWindow {
    /// Creates the window of a replica that has every write up to `seq`.
    pub(crate) fn starting_at(seq: Seq) -> SeqWindow {
        SeqWindow { highest: seq, floor: seq, bits: [0; WORDS] }
    }

    /// Returns the highest applied number.
    pub(crate) fn highest(&self) -> Seq {
        self.highest
    }

    /// Returns whether every number up to the highest is known to be applied.
    pub(super) fn is_gapless(&self) -> bool {
        self.is_gapless_after(self.floor)
    }

    /// Returns the same for the numbers above `seq`.
    pub(super) fn is_gapless_after(&self, seq: Seq) -> bool {
        (self.floor.max(seq).0..self.highest.0).all(|before| self.lookup(Seq(before + 1)) == Seen::Applied)
    }

    pub(crate) fn lookup(&self, seq: Seq) -> Seen {
        if seq <= self.floor {
            return Seen::Applied;
        }
        if seq > self.highest {
            return Seen::New;
        }
        if seq.0 + WINDOW <= self.highest.0 {
            return Seen::BelowWindow;
        }
        let (word, bit) = position(seq);
        if self.bits[word] & bit != 0 { Seen::Applied } else { Seen::New }
    }

    /// Records that `seq` is applied.
    pub(crate) fn mark(&mut self, seq: Seq) {
        if seq > self.highest {
            let from = (self.highest.0 + 1).max((seq.0 + 1).saturating_sub(WINDOW));
            for skipped in from..=seq.0 {
                let (word, bit) = position(Seq(skipped));
                self.bits[word] &= !bit;
            }
            self.highest = seq;
        }
        if seq.0 + WINDOW > self.highest.0 {
            let (word, bit) = position(seq);
            self.bits[word] |= bit;
        }
    }
}

fn position(seq: Seq) -> (usize, u64) {
    let slot = seq.0 % WINDOW;
    // The quotient is below WORDS.
    (usize::try_from(slot / 64).unwrap_or(0), 1 << (slot % 64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracks_out_of_order_numbers() {
        let mut window = SeqWindow::starting_at(Seq(10));
        assert_eq!(window.lookup(Seq(10)), Seen::Applied);
        assert_eq!(window.lookup(Seq(11)), Seen::New);
        window.mark(Seq(13));
        assert_eq!(window.lookup(Seq(11)), Seen::New);
        assert_eq!(window.lookup(Seq(13)), Seen::Applied);
        window.mark(Seq(11));
        assert_eq!(window.lookup(Seq(11)), Seen::Applied);
        assert_eq!(window.lookup(Seq(12)), Seen::New);
        assert_eq!(window.highest(), Seq(13));
        assert!(!window.is_gapless());
        window.mark(Seq(12));
        assert!(window.is_gapless());
    }

    #[test]
    fn evicts_numbers_below_the_window() {
        let mut window = SeqWindow::default();
        window.mark(Seq(1));
        window.mark(Seq(1 + 5 * WINDOW));
        assert_eq!(window.lookup(Seq(2)), Seen::BelowWindow);
        assert_eq!(window.lookup(Seq(5 * WINDOW)), Seen::New);
        assert_eq!(window.lookup(Seq(1 + 5 * WINDOW)), Seen::Applied);
    }
}
