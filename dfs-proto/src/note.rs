//! A replica's back-reference ("note"): the path and size of its file, stored in addition to the inode and index. It is
//! enough to give the file a name and a length if all masters are lost.
//!
//! The master supplies it with the location of a new chunk, and when it finalizes a chunk. Only a rebuild reads it, so
//! it may be outdated: a rename does not update all replicas.

use serde::{Deserialize, Serialize};
use zerocopy::byteorder::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::admin::Goal;
use crate::coding::FragmentOf;
use crate::ids::SizeEpoch;
use crate::units::ChunkSize;

/// The longest stored path in bytes. It fills the rest of the header's sector.
pub const NOTE_PATH_MAX: usize = 368;

/// A back-reference: a file's state as last reported by the master.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileNote {
    /// The path from the root, starting with `/`. Without that slash it is only a suffix, because the path was too long
    /// or the master did not have its beginning at hand. Empty if the master knew no path.
    #[serde(rename = "p")]
    pub path: serde_bytes::ByteBuf,
    /// The file's size in bytes.
    #[serde(rename = "s")]
    pub size: u64,
    /// The size epoch to which `size` belongs.
    #[serde(rename = "e")]
    pub epoch: SizeEpoch,
    /// The cluster's chunk size.
    #[serde(rename = "c")]
    pub chunk_size: ChunkSize,
    #[serde(rename = "g", default, skip_serializing_if = "NotedGoals::is_empty")]
    pub goals: NotedGoals,
    /// Set for a fragment. Only the master supplies it, so a WRITE has no encoding for it.
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub fragment: Option<Box<FragmentOf>>,
}

/// The goals that an operator set on a file and on its directory. No other replica records the directory's goal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NotedGoals {
    #[serde(rename = "f", default)]
    pub file: Goal,
    #[serde(rename = "d", default)]
    pub dir: Goal,
}

/// The width of each of the four numbers. They range up to [`GOAL_MAX`](crate::admin::GOAL_MAX), and 0 means unset.
const NUMBER_BITS: u32 = 5;

impl NotedGoals {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == NotedGoals::default()
    }

    /// Packs the four numbers into the low 20 bits, with the file's goal lowest.
    #[must_use]
    pub fn to_bits(self) -> u32 {
        let numbers = [self.dir.max, self.dir.goal, self.file.max, self.file.goal];
        numbers.into_iter().fold(0, |bits, number| bits << NUMBER_BITS | u32::from(number.unwrap_or(0)))
    }

    /// Decodes the output of [`NotedGoals::to_bits`]. An invalid goal becomes unset.
    #[must_use]
    pub fn from_bits(bits: u32) -> NotedGoals {
        let number = |at: u32| {
            let [low, ..] = (bits >> (at * NUMBER_BITS)).to_le_bytes();
            Some(low & ((1 << NUMBER_BITS) - 1)).filter(|number| *number != 0)
        };
        let validated = |goal: Goal| if goal.is_sound() { goal } else { Goal::default() };
        NotedGoals {
            file: validated(Goal { goal: number(0), max: number(1) }),
            dir: validated(Goal { goal: number(2), max: number(3) }),
        }
    }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy)]
#[repr(C)]
struct RawNote {
    size: U64,
    epoch: U32,
    chunk_size: U32,
}

fn path_suffix(path: &[u8], most: usize) -> serde_bytes::ByteBuf {
    let end = &path[path.len().saturating_sub(most)..];
    // A truncated path must not look like an absolute one.
    let is_truncated = end.len() < path.len();
    end.strip_prefix(b"/").filter(|_| is_truncated).unwrap_or(end).to_vec().into()
}

impl FileNote {
    /// Creates the back-reference of a file. It keeps at most the last [`NOTE_PATH_MAX`] bytes of `path`.
    #[must_use]
    pub fn new(path: &[u8], size: u64, epoch: SizeEpoch, chunk_size: ChunkSize) -> FileNote {
        let path = path_suffix(path, NOTE_PATH_MAX);
        FileNote { path, size, epoch, chunk_size, goals: NotedGoals::default(), fragment: None }
    }

    /// Returns the back-reference of a fragment, whose identity takes the place of a long path's beginning.
    #[must_use]
    pub fn for_fragment(self, fragment: FragmentOf) -> FileNote {
        let path = path_suffix(&self.path, NOTE_PATH_MAX - FragmentOf::LEN);
        FileNote { path, fragment: Some(Box::new(fragment)), ..self }
    }

    /// Returns the encoded goals that follow the path, if any are set. They start with a NUL byte, which no path contains.
    fn tail(&self) -> Vec<u8> {
        if self.goals.is_empty() {
            return Vec::new();
        }
        [&[0][..], &self.goals.to_bits().to_le_bytes()].concat()
    }

    /// Returns the encoded length in bytes.
    pub(crate) fn wire_len(&self) -> u16 {
        // A path that did not come from `new` can be longer, and `put` truncates it.
        let path = self.path.len().min(NOTE_PATH_MAX);
        u16::try_from(size_of::<RawNote>() + path + self.tail().len()).unwrap_or(u16::MAX)
    }

    /// Appends the encoding that binary metadata uses.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        let raw = RawNote {
            size: self.size.into(),
            epoch: self.epoch.0.into(),
            chunk_size: self.chunk_size.bytes().into(),
        };
        out.extend_from_slice(raw.as_bytes());
        out.extend_from_slice(&self.path[self.path.len().saturating_sub(NOTE_PATH_MAX)..]);
        out.extend_from_slice(&self.tail());
    }

    /// Decodes and validates the output of [`FileNote::put`].
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<FileNote> {
        let (raw, rest) = RawNote::read_from_prefix(bytes).ok()?;
        let (path, goals) = match rest.iter().position(|byte| *byte == 0) {
            Some(end) => {
                let bits = <[u8; 4]>::try_from(&rest[end + 1..]).ok()?;
                (&rest[..end], NotedGoals::from_bits(u32::from_le_bytes(bits)))
            }
            None => (rest, NotedGoals::default()),
        };
        let chunk_size = ChunkSize::try_from(raw.chunk_size.get()).ok()?;
        let (size, epoch) = (raw.size.get(), SizeEpoch(raw.epoch.get()));
        (path.len() <= NOTE_PATH_MAX)
            .then(|| FileNote { goals, ..FileNote::new(path, size, epoch, chunk_size) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_path_is_truncated_to_a_relative_suffix() {
        let long = [b"/abcdefg".as_slice(); 60].concat();
        let note = FileNote::new(&long, 1, SizeEpoch(2), ChunkSize::DEFAULT);
        assert!(note.path.len() < NOTE_PATH_MAX && !note.path.starts_with(b"/"));
        assert!(long.ends_with(&note.path));
        let short = FileNote::new(b"/a/b", 1, SizeEpoch(2), ChunkSize::DEFAULT);
        assert_eq!(short.path[..], b"/a/b"[..]);
    }

    #[test]
    fn back_reference_round_trips_and_rejects_bad_lengths() {
        let note = FileNote::new(b"/a", u64::MAX, SizeEpoch(7), ChunkSize::DEFAULT);
        let mut bytes = Vec::new();
        note.put(&mut bytes);
        assert_eq!(bytes.len(), usize::from(note.wire_len()));
        assert_eq!(FileNote::from_bytes(&bytes), Some(note));
        assert_eq!(FileNote::from_bytes(&bytes[..15]), None);
        bytes.resize(16 + NOTE_PATH_MAX + 1, b'x');
        assert_eq!(FileNote::from_bytes(&bytes), None);
    }

    #[test]
    fn goals_fit_after_longest_path_and_take_no_space_if_unset() {
        let path = [b'p'; NOTE_PATH_MAX];
        let plain = FileNote::new(&path, 9, SizeEpoch(7), ChunkSize::DEFAULT);
        let goals = NotedGoals {
            file: Goal { goal: Some(16), max: None },
            dir: Goal { goal: Some(3), max: Some(16) },
        };
        let noted = FileNote { goals, ..plain.clone() };
        let mut bytes = Vec::new();
        noted.put(&mut bytes);
        assert_eq!((bytes.len(), plain.wire_len()), (usize::from(noted.wire_len()), noted.wire_len() - 5));
        assert_eq!(FileNote::from_bytes(&bytes), Some(noted));
        assert_eq!(FileNote::from_bytes(&bytes[..bytes.len() - 1]), None, "truncated");
        assert_eq!(NotedGoals::from_bits(goals.to_bits()), goals);
        // Both are invalid: a goal of 9 with a limit of 3, and a goal of 31.
        assert_eq!(NotedGoals::from_bits(9 | 3 << 5 | 31 << 10), NotedGoals::default());
    }
}
