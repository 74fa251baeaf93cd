//! Block repair: a member's request to its primary, and the encoding of a range that has holes and corrupt blocks. The
//! data itself is sent in FORWARD messages.

use serde::{Deserialize, Serialize};

use super::{Member, Range};
use crate::checksum::{HOLE, LOST};
use crate::ids::{ChunkId, ChunkVersion};
use crate::meta::request;
use crate::units::BLOCK_SIZE;

/// Member to primary, one-way: requests the repair of blocks that do not match their checksums. It is repeated while
/// they remain corrupt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AskMend {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    /// The sender.
    pub member: Member,
    /// Whole blocks; at most [`MEND_RANGES_MAX`] ranges.
    pub ranges: Vec<Range>,
}
request!(AskMend => crate::meta::Done);

/// The most ranges in one [`AskMend`]. Further ranges are requested once these are repaired.
pub const MEND_RANGES_MAX: usize = 16;

/// Returns whether the payload includes the block of this entry.
#[must_use]
pub fn has_bytes(entry: u32) -> bool {
    entry != HOLE && entry != LOST
}

/// Returns the payload length that these entries imply.
#[must_use]
pub fn bytes_of_entries(entries: &[u32]) -> usize {
    entries.iter().filter(|entry| has_bytes(**entry)).count() * BLOCK_SIZE as usize
}

/// Encodes entries as a reply's metadata.
#[must_use]
pub fn entries_to_bytes(entries: &[u32]) -> Vec<u8> {
    entries.iter().flat_map(|entry| entry.to_le_bytes()).collect()
}

/// Decodes the output of [`entries_to_bytes`]. Returns `None` if the payload length does not match the entries.
#[must_use]
pub fn entries_from_bytes(bytes: &[u8], payload_len: usize) -> Option<Vec<u32>> {
    let (words, []) = bytes.as_chunks::<4>() else { return None };
    let entries: Vec<u32> = words.iter().map(|word| u32::from_le_bytes(*word)).collect();
    (bytes_of_entries(&entries) == payload_len).then_some(entries)
}
