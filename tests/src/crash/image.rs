//! Generates the images that a power cut may leave, from a recording.
//!
//! An image has all writes that precede the last flush issued before the power cut. Each later write may be present or
//! absent, independently of the others, and may be torn at any sector. Two guarantees that filesystems rely on remain:
//! writes of a sector are atomic, and so are writes of the superblock's block, which is updated in place.

use dfs_sim_disk::Rng;

use super::device::Event;

const SECTOR: usize = 512;
/// The size of the superblock's block, which is never torn.
const SUPERBLOCK: usize = 4096;

/// A power cut after this many events.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CutAt(pub usize);

/// Returns `count` power cuts in order, or more if needed to have one after every flush.
#[must_use]
pub fn cuts(events: &[Event], count: usize, rng: &mut Rng) -> Vec<CutAt> {
    let mut starts = vec![0];
    starts
        .extend(events.iter().enumerate().filter(|(_, event)| **event == Event::Flush).map(|(at, _)| at + 1));
    let ends = starts.iter().skip(1).map(|start| start - 1).chain([events.len()]);
    let windows: Vec<(usize, usize)> = starts.iter().copied().zip(ends).collect();
    let mut cuts = Vec::new();
    for number in 0..count.max(windows.len()) {
        let (start, end) = windows[number % windows.len()];
        let span = u64::try_from(end - start).unwrap_or(0);
        // Cover each whole window first, then random prefixes.
        let unflushed = if number < windows.len() { span } else { rng.below(span + 1) };
        cuts.push(CutAt(start + usize::try_from(unflushed).unwrap_or(0)));
    }
    cuts.sort_unstable();
    cuts
}

/// Builds the images of a recording, for power cuts in ascending order.
#[derive(Debug)]
pub struct ImageBuilder<'a> {
    events: &'a [Event],
    /// The contents that all later images share, after the first `upto` events.
    durable: Vec<u8>,
    upto: usize,
}

impl<'a> ImageBuilder<'a> {
    /// Starts from `base`, the device's contents before the first event.
    #[must_use]
    pub fn new(base: Vec<u8>, events: &'a [Event]) -> ImageBuilder<'a> {
        ImageBuilder { events, durable: base, upto: 0 }
    }

    /// Draws one of the images that this power cut may leave.
    ///
    /// # Panics
    /// When an earlier call was for a later cut.
    pub fn image(&mut self, cut: CutAt, rng: &mut Rng) -> Vec<u8> {
        let before = &self.events[..cut.0];
        let flushed = before.iter().rposition(|event| *event == Event::Flush).map_or(0, |at| at + 1);
        assert!(flushed >= self.upto, "cuts must be in ascending order");
        for event in &self.events[self.upto..flushed] {
            if let Event::Write { offset, data } = event {
                self.durable[*offset..*offset + data.len()].copy_from_slice(data);
            }
        }
        self.upto = flushed;
        let mut image = self.durable.clone();
        let survival = Survival::choose(rng, cut.0 - flushed);
        for (number, event) in self.events[flushed..cut.0].iter().enumerate() {
            if let Event::Write { offset, data } = event {
                survival.apply(rng, number, *offset, data, &mut image);
            }
        }
        image
    }
}

/// Selects the unflushed writes that survive.
#[derive(Clone, Copy, Debug)]
enum Survival {
    /// Each survives with this chance in 8. Unless that is 0 or 8, each is torn with a chance of 1 in 8.
    Each(u64),
    /// All survive except this one.
    Without(usize),
    /// Only this one survives.
    Only(usize),
}

impl Survival {
    fn choose(rng: &mut Rng, count: usize) -> Survival {
        let one = usize::try_from(rng.below(u64::try_from(count).unwrap_or(1))).unwrap_or(0);
        match rng.below(8) {
            0 => Survival::Each(0),
            1 => Survival::Each(8),
            2 => Survival::Without(one),
            3 => Survival::Only(one),
            _ => Survival::Each(1 + rng.below(7)),
        }
    }

    fn apply(self, rng: &mut Rng, number: usize, offset: usize, data: &[u8], image: &mut [u8]) {
        let (survives, torn) = match self {
            Survival::Each(chance) => (rng.below(8) < chance, (1..8).contains(&chance) && rng.below(8) == 0),
            Survival::Without(one) => (number != one, false),
            Survival::Only(one) => (number == one, false),
        };
        if torn && offset >= SUPERBLOCK {
            for (at, sector) in data.chunks(SECTOR).enumerate() {
                if rng.coin() {
                    let first = offset + at * SECTOR;
                    image[first..first + sector.len()].copy_from_slice(sector);
                }
            }
        } else if survives {
            image[offset..offset + data.len()].copy_from_slice(data);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(offset: usize, byte: u8) -> Event {
        Event::Write { offset, data: vec![byte; 1024] }
    }

    #[test]
    fn flushed_writes_survive_and_later_writes_may_be_lost_or_torn() {
        let events = vec![write(8192, 1), Event::Flush, write(8192, 2), write(16384, 3), Event::Flush];
        let mut rng = Rng::new(1);
        let cuts = cuts(&events, 6000, &mut rng);
        assert_eq!(cuts.len(), 6000);
        let mut builder = ImageBuilder::new(vec![0; 32768], &events);
        let mut seen = std::collections::BTreeSet::new();
        for cut in cuts {
            let image = builder.image(cut, &mut rng);
            let found = (image[8192], image[8192 + SECTOR], image[16384], image[16384 + SECTOR]);
            match cut.0 {
                0 => assert_eq!(found, (0, 0, 0, 0)),
                2 => assert_eq!(found, (1, 1, 0, 0)),
                5 => assert_eq!(found, (2, 2, 3, 3)),
                _ => drop(seen.insert((cut.0, found))),
            }
        }
        // The second write without the first, a torn write, both, and neither.
        for found in [(1, 1, 3, 3), (2, 1, 3, 3), (2, 2, 3, 3), (1, 1, 0, 0)] {
            assert!(seen.contains(&(4, found)), "{found:?} of {seen:?}");
        }
    }
}
