//! Sample files for the tests that change protected data while a replica is bad. There is one sample for each pair of a
//! storage layout and a kind of change, and each knows its expected contents.

use super::stamp::{SECTOR, make_twin};

/// The name of the sample that range copies read. It never changes.
pub const SOURCE: &str = "source";
/// Keeps changes off block boundaries, so that a server must read the blocks that it modifies.
const UNALIGNED: u64 = 100;

/// A feature that keeps a sample's chunks or limits its writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// The control: ordinary files.
    None,
    Snapshot,
    /// The samples are cloned, and the clones are changed.
    Clone,
    /// The samples are deleted before the fault, and restored during it.
    Trash,
    /// The samples are under a quota that their data fits.
    Quota,
}

impl Feature {
    pub const ALL: [Feature; 5] =
        [Feature::None, Feature::Snapshot, Feature::Clone, Feature::Trash, Feature::Quota];

    /// Returns the name of the directory in which its samples are changed.
    #[must_use]
    pub fn dir(self) -> &'static str {
        match self {
            Feature::None => "plain",
            Feature::Snapshot => "snapshot",
            Feature::Clone => "clone",
            Feature::Trash => "trash",
            Feature::Quota => "quota",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Write,
    Truncate,
    Punch,
    Copy,
}

/// One call on a sample, with offsets from the start of the file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    Write {
        offset: u64,
        bytes: Vec<u8>,
    },
    Truncate {
        size: u64,
    },
    Punch {
        offset: u64,
        len: u64,
    },
    /// From the start of [`SOURCE`].
    Copy {
        offset: u64,
        len: u64,
    },
}

/// A file that is a hole up to `base`, and has `bytes` from there to its end.
#[derive(Clone, Debug)]
pub struct Sample {
    pub name: String,
    pub base: u64,
    pub bytes: Vec<u8>,
    kind: Option<Kind>,
    /// Where changes begin, from `base`.
    at: u64,
    len: u64,
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("samples are small")
}

/// Returns bytes without zeros, so that none can be mistaken for a hole.
#[must_use]
pub fn pattern(seed: u64, len: u64) -> Vec<u8> {
    (0..len).map(|at| u8::try_from(1 + (at + at / 509 + 37 * seed) % 251).unwrap_or(1)).collect()
}

/// Returns [`SOURCE`], followed by all other samples. `packed` is the size of the largest packed replica, at most half a chunk.
#[must_use]
pub fn samples(chunk: u64, packed: u64) -> Vec<Sample> {
    // Name, base, size, start and length of the change.
    let layouts = [
        ("packed", 0, packed * 3 / 4, 0, packed / 4),
        ("outgrowing", 0, packed * 3 / 4, packed / 2, packed),
        ("unpacked", 0, 2 * packed, packed, packed / 4),
        ("two-chunks", chunk - packed, packed * 3 / 2, packed / 2, packed),
    ];
    let bytes = pattern(0, 2 * packed);
    let mut all = vec![Sample { name: SOURCE.to_owned(), base: 0, bytes, kind: None, at: 0, len: 0 }];
    for (layout, base, size, at, len) in layouts {
        for kind in [Kind::Write, Kind::Truncate, Kind::Punch, Kind::Copy] {
            let (name, bytes) =
                (format!("{layout}-{kind:?}").to_lowercase(), pattern(all.len() as u64, size));
            all.push(Sample { name, base, bytes, kind: Some(kind), at: at + UNALIGNED, len });
        }
    }
    all
}

impl Sample {
    /// Returns the offset of a byte that the changes need, within the sample's chunk `index`.
    #[must_use]
    pub fn needed_byte(&self, index: u64, chunk: u64) -> u64 {
        (self.base + self.at).saturating_sub(index * chunk)
    }

    /// Returns the change of this round, counted from 1, and applies it to the expected contents.
    pub fn change(&mut self, round: u64) -> Option<Change> {
        let (kind, at) = (self.kind?, self.at - round);
        let (offset, len) = (self.base + at, self.len);
        Some(match kind {
            Kind::Write => {
                let mut bytes = pattern(100 + round, len);
                if round % 2 == 1 {
                    self.keep_checksums(index(at), &mut bytes);
                }
                self.overlay(at, &bytes);
                Change::Write { offset, bytes }
            }
            Kind::Truncate => {
                self.bytes.truncate(index(at));
                Change::Truncate { size: offset }
            }
            Kind::Punch => {
                self.bytes.iter_mut().skip(index(at)).take(index(len)).for_each(|byte| *byte = 0);
                Change::Punch { offset, len }
            }
            Kind::Copy => {
                self.overlay(at, &pattern(0, len));
                Change::Copy { offset, len }
            }
        })
    }

    /// Adjusts the bytes of a write at `at`, so that the sectors that it overwrites keep their CRC32C.
    fn keep_checksums(&self, at: usize, bytes: &mut [u8]) {
        let end = self.bytes.len().min(at + bytes.len());
        for sector in (at - at % SECTOR..end).step_by(SECTOR) {
            let (from, to) = (sector.max(at), end.min(sector + SECTOR));
            make_twin(&mut bytes[from - at..to - at], &self.bytes[from..to]);
        }
    }

    fn overlay(&mut self, at: u64, bytes: &[u8]) {
        let end = index(at) + bytes.len();
        self.bytes.resize(self.bytes.len().max(end), 0);
        self.bytes[index(at)..end].copy_from_slice(bytes);
    }

    /// Compares the bytes from `base` to the end of the file with the expected ones.
    ///
    /// # Errors
    /// Describes the first difference.
    pub fn check(&self, found: &[u8]) -> anyhow::Result<()> {
        let (name, expected) = (&self.name, &self.bytes);
        anyhow::ensure!(
            found == expected,
            "{name} has {} bytes, expected {}; the first difference is at {:?}",
            found.len(),
            expected.len(),
            found.iter().zip(expected).position(|(found, expected)| found != expected)
        );
        Ok(())
    }
}
