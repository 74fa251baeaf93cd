//! Saves a disk's scrub progress for the next process, in one small file that is replaced atomically. It only
//! determines where the scrub resumes. If the file is lost or corrupt, the scrub restarts.

use dfs_disk::{Disk, read_file, replace_file};
use dfs_proto::checksum::crc32c;
use dfs_proto::ids::ChunkId;

use super::Store;
use super::error::{Result, StoreError};
use super::layout::SCRUB;

const MAGIC: [u8; 8] = *b"DFSSCRUB";
/// The most corrupt blocks in the file. The next scrub finds the others again.
pub(crate) const DAMAGED_SAVED: usize = 256;
const WORDS: usize = 6;
const LEN_MAX: usize = 8 + WORDS * 8 + 4 + DAMAGED_SAVED * 12 + 4;

/// The saved state of a scrub.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScrubMark {
    /// The number of completed passes.
    pub passes: u64,
    /// The duration of this pass so far, and that of the previous pass (0 if there was none).
    pub elapsed_ms: u64,
    pub last_ms: u64,
    /// The last replica that this pass has scrubbed, or 0 if none.
    pub cursor: ChunkId,
    /// The number of replicas that this pass has scrubbed.
    pub done: u64,
    /// Known corrupt blocks.
    pub damaged: Vec<(ChunkId, u32)>,
}

impl<D: Disk> Store<D> {
    /// Saves the progress durably. `now_s` is the wall-clock time, from which the next process computes the downtime.
    ///
    /// # Errors
    /// If the file cannot be written. The previous progress remains.
    pub fn save_progress(&self, progress: &ScrubMark, now_s: u64) -> Result<()> {
        replace_file(&self.disk, SCRUB, &encode(progress, now_s))
            .map_err(StoreError::full_or_io("cannot save the scrub progress"))
    }

    /// Returns the saved progress, with the time since it was saved added to the elapsed time.
    #[must_use]
    pub fn progress(&self, now_s: u64) -> ScrubMark {
        let Ok(bytes) = read_file(&self.disk, SCRUB, LEN_MAX) else { return ScrubMark::default() };
        match decode(&bytes) {
            Some((progress, saved_s)) => {
                let downtime_ms = now_s.saturating_sub(saved_s).saturating_mul(1000);
                ScrubMark { elapsed_ms: progress.elapsed_ms.saturating_add(downtime_ms), ..progress }
            }
            None => {
                log::error!("the progress file {SCRUB} is corrupt; restarting the scrub");
                ScrubMark::default()
            }
        }
    }
}

fn encode(progress: &ScrubMark, now_s: u64) -> Vec<u8> {
    let ScrubMark { passes, elapsed_ms, last_ms, cursor, done, damaged } = progress;
    let damaged = &damaged[..damaged.len().min(DAMAGED_SAVED)];
    let mut bytes = MAGIC.to_vec();
    for word in [*passes, now_s, *elapsed_ms, *last_ms, cursor.0, *done] {
        bytes.extend_from_slice(&word.to_le_bytes());
    }
    bytes.extend_from_slice(&u32::try_from(damaged.len()).unwrap_or(0).to_le_bytes());
    for (chunk, block) in damaged {
        bytes.extend_from_slice(&chunk.0.to_le_bytes());
        bytes.extend_from_slice(&block.to_le_bytes());
    }
    bytes.extend_from_slice(&crc32c(&bytes).0.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<(ScrubMark, u64)> {
    let (body, crc) = bytes.split_last_chunk::<4>()?;
    let rest = body.strip_prefix(&MAGIC)?;
    if crc32c(body).0 != u32::from_le_bytes(*crc) {
        return None;
    }
    let (words, rest) = rest.split_at_checked(WORDS * 8)?;
    let (words, _) = words.as_chunks::<8>();
    let word = |at: usize| u64::from_le_bytes(words[at]);
    let (count, rest) = rest.split_first_chunk::<4>()?;
    let (entries, []) = rest.as_chunks::<12>() else { return None };
    if usize::try_from(u32::from_le_bytes(*count)).ok()? != entries.len() {
        return None;
    }
    let entry = |bytes: &[u8; 12]| {
        let (chunk, block) = bytes.split_first_chunk::<8>()?;
        Some((ChunkId(u64::from_le_bytes(*chunk)), u32::from_le_bytes(*block.first_chunk()?)))
    };
    let damaged = entries.iter().map(entry).collect::<Option<Vec<_>>>()?;
    let progress = ScrubMark {
        passes: word(0),
        elapsed_ms: word(2),
        last_ms: word(3),
        cursor: ChunkId(word(4)),
        done: word(5),
        damaged,
    };
    Some((progress, word(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> ScrubMark {
        ScrubMark {
            passes: 3,
            elapsed_ms: 1_000,
            last_ms: 2_000,
            cursor: ChunkId(0x0001_0000_0000_002a),
            done: 7,
            damaged: vec![(ChunkId(5), 6), (ChunkId(7), 8)],
        }
    }

    #[test]
    fn golden_progress() {
        let bytes = encode(&sample(), 0x1122);
        let hex: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
        let golden = include_str!("../../tests/fixtures/scrub-v1.hex");
        assert_eq!(hex, golden.split_whitespace().collect::<String>());
        assert_eq!(decode(&bytes), Some((sample(), 0x1122)));
    }

    #[test]
    fn every_flipped_bit_and_truncation_is_detected() {
        let bytes = encode(&sample(), 1);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&flipped), None, "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert_eq!(decode(&bytes[..len]), None, "length {len}");
        }
        let many = ScrubMark { damaged: vec![(ChunkId(1), 2); DAMAGED_SAVED + 9], ..sample() };
        let bytes = encode(&many, 1);
        assert_eq!(
            (bytes.len(), decode(&bytes).map(|(p, _)| p.damaged.len())),
            (LEN_MAX, Some(DAMAGED_SAVED))
        );
    }
}
