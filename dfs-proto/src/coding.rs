//! Erasure coding: the geometry of a stripe, and the codec. `docs/design/erasure-coding.md` has the design.
//!
//! A stripe has k data fragments and m parity fragments. Data fragment `i` holds the chunk's blocks from `i * span` on. A
//! parity fragment holds `span` blocks of parity, and then the chunk's checksum table.

mod codec;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use self::codec::{decode, encode, matches_entries, table_digest, table_from_bytes, table_to_bytes};
use crate::chunk::{Capability, Member, Range};
use crate::ids::{ChunkId, OpenNum};
use crate::units::{BLOCK_SIZE, CHUNK_SIZE_MAX};

/// The most fragments in a stripe.
pub const FRAGMENTS_MAX: u8 = 16;
const ENTRY_BYTES: u32 = 4;

/// The numbers of data and parity fragments, written as `4+2`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Code {
    pub data: u8,
    pub parity: u8,
}

/// Why a code is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadCode {
    #[error("write it as K+M, such as 4+2")]
    Syntax,
    #[error("K must be at least 2 and M at least 1")]
    TooFew,
    #[error("M must not exceed K")]
    TooMuchParity,
    #[error("K+M must not exceed {FRAGMENTS_MAX}")]
    TooWide,
}

impl Code {
    /// Returns the number of fragments.
    #[must_use]
    pub fn width(self) -> u8 {
        self.data.saturating_add(self.parity)
    }

    /// Checks the limits of both numbers.
    ///
    /// # Errors
    /// The limit that they exceed.
    pub fn check(self) -> Result<(), BadCode> {
        if self.data < 2 || self.parity == 0 {
            Err(BadCode::TooFew)
        } else if self.parity > self.data {
            Err(BadCode::TooMuchParity)
        } else if self.width() > FRAGMENTS_MAX {
            Err(BadCode::TooWide)
        } else {
            Ok(())
        }
    }

    /// Returns whether a stripe survives as many failures as `goal` replicas.
    #[must_use]
    pub fn protects_like(self, goal: usize) -> bool {
        goal <= usize::from(self.parity) + 1
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl FromStr for Code {
    type Err = BadCode;

    fn from_str(text: &str) -> Result<Code, BadCode> {
        let number = |text: &str| match text.trim() {
            digits if !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()) => {
                digits.parse().map_err(|_| BadCode::TooWide)
            }
            _ => Err(BadCode::Syntax),
        };
        let (data, parity) = text.split_once('+').ok_or(BadCode::Syntax)?;
        let code = Code { data: number(data)?, parity: number(parity)? };
        code.check().map(|()| code)
    }
}

/// The geometry of one stripe. Validate a received one with [`Shape::is_sound`] before any other use.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Shape {
    pub code: Code,
    /// The blocks of the chunk that the stripe covers. All later ones are holes.
    pub blocks: u32,
}

impl Shape {
    #[must_use]
    pub fn is_sound(self) -> bool {
        self.code.check().is_ok() && (1..=CHUNK_SIZE_MAX / BLOCK_SIZE).contains(&self.blocks)
    }

    /// Returns the blocks per data fragment.
    #[must_use]
    pub fn span(self) -> u32 {
        self.blocks.div_ceil(self.code.data.into())
    }

    /// Returns the chunk's first block in a data fragment, and the number of its blocks, which can be 0.
    #[must_use]
    pub fn blocks_of(self, number: u8) -> (u32, u32) {
        let first = (u32::from(number) * self.span()).min(self.blocks);
        (first, self.span().min(self.blocks - first))
    }

    /// Returns the bytes of a parity fragment that hold the table entries of `count` blocks from `first` on.
    #[must_use]
    pub fn table_range(self, first: u32, count: u32) -> Range {
        Range { offset: self.span() * BLOCK_SIZE + first * ENTRY_BYTES, len: count * ENTRY_BYTES }
    }

    /// Returns the length of a fragment, in blocks.
    #[must_use]
    pub fn fragment_blocks(self, number: u8) -> u32 {
        if number < self.code.data {
            self.blocks_of(number).1
        } else {
            self.span() + self.table_range(0, self.blocks).blocks()
        }
    }

    /// Splits a range of the chunk into ranges of data fragments. Omits the bytes beyond the last fragment.
    pub fn split(self, range: Range) -> impl Iterator<Item = (u8, Range)> {
        (0..self.code.data).filter_map(move |number| {
            let (first, count) = self.blocks_of(number);
            let (start, end) = (first * BLOCK_SIZE, (first + count) * BLOCK_SIZE);
            let (from, to) = (range.offset.max(start), range.end().min(end));
            (from < to).then(|| (number, Range { offset: from - start, len: to - from }))
        })
    }
}

/// A fragment's identity, which its header stores for `dfs rebuild-namespace`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FragmentOf {
    /// The coded chunk, with its write epoch and digest.
    pub chunk: ChunkId,
    pub open_num: OpenNum,
    #[serde(with = "crate::listing::hex_digest")]
    pub digest: u128,
    pub shape: Shape,
    pub number: u8,
}

impl FragmentOf {
    /// The length of the encoding in a header.
    pub const LEN: usize = 35;

    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.shape.is_sound() && self.number < self.shape.code.width()
    }

    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let FragmentOf { chunk, open_num, digest, shape: Shape { code, blocks }, number } = *self;
        let numbers = [code.data, code.parity, number];
        [
            &chunk.0.to_le_bytes()[..],
            &open_num.0.to_le_bytes(),
            &digest.to_le_bytes(),
            &blocks.to_le_bytes(),
            &numbers,
        ]
        .concat()
    }

    /// Decodes and validates the output of [`FragmentOf::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<FragmentOf> {
        let (chunk, rest) = bytes.split_first_chunk()?;
        let (open_num, rest) = rest.split_first_chunk()?;
        let (digest, rest) = rest.split_first_chunk()?;
        let (blocks, &[data, parity, number]) = rest.split_first_chunk()? else { return None };
        let fragment = FragmentOf {
            chunk: ChunkId(u64::from_le_bytes(*chunk)),
            open_num: OpenNum(u32::from_le_bytes(*open_num)),
            digest: u128::from_le_bytes(*digest),
            shape: Shape { code: Code { data, parity }, blocks: u32::from_le_bytes(*blocks) },
            number,
        };
        fragment.is_sound().then_some(fragment)
    }
}

/// The fragments in a chunk's location.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StripePlace {
    pub shape: Shape,
    /// By number; `None` for a fragment that no server serves now.
    pub fragments: Vec<Option<FragmentPlace>>,
    /// More than m fragments are missing from servers that are up, so waiting is useless.
    pub is_lost: bool,
}

impl StripePlace {
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.shape.is_sound() && self.fragments.len() == usize::from(self.shape.code.width())
    }
}

/// A fragment's server, and the capability with that server's MAC.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FragmentPlace {
    #[serde(rename = "m")]
    pub member: Member,
    #[serde(rename = "c")]
    pub capability: Capability,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_parsed_within_their_limits() {
        assert_eq!("4+2".parse(), Ok(Code { data: 4, parity: 2 }));
        assert_eq!("8 + 8".parse(), Ok(Code { data: 8, parity: 8 }));
        for (text, why) in [
            ("4", BadCode::Syntax),
            ("4++2", BadCode::Syntax),
            ("1+1", BadCode::TooFew),
            ("4+0", BadCode::TooFew),
            ("2+3", BadCode::TooMuchParity),
            ("15+2", BadCode::TooWide),
            ("255+255", BadCode::TooWide),
            ("999+1", BadCode::TooWide),
        ] {
            assert_eq!(text.parse::<Code>(), Err(why), "{text}");
        }
    }

    #[test]
    fn ranges_split_at_fragment_boundaries_and_end_with_the_stripe() {
        let shape = Shape { code: Code { data: 4, parity: 2 }, blocks: 5 };
        let lengths: Vec<u32> = (0..6).map(|number| shape.fragment_blocks(number)).collect();
        assert_eq!(lengths, [2, 2, 1, 0, 3, 3]);
        let parts: Vec<_> = shape.split(Range { offset: 8191, len: 20_000 }).collect();
        let range = |offset, len| Range { offset, len };
        assert_eq!(parts, [(0, range(8191, 1)), (1, range(0, 8192)), (2, range(0, 4096))]);
    }

    #[test]
    fn fragment_identity_has_a_stable_encoding() {
        let shape = Shape { code: Code { data: 4, parity: 2 }, blocks: 0x4000 };
        let fragment =
            FragmentOf { chunk: ChunkId(0x0102), open_num: OpenNum(3), digest: 4, shape, number: 5 };
        let mut golden = [0; FragmentOf::LEN];
        for (at, byte) in [(0, 2), (1, 1), (8, 3), (12, 4), (29, 0x40), (32, 4), (33, 2), (34, 5)] {
            golden[at] = byte;
        }
        assert_eq!(fragment.to_bytes(), golden);
        assert_eq!(FragmentOf::from_bytes(&golden), Some(fragment));
        golden[34] = 6;
        assert_eq!(FragmentOf::from_bytes(&golden), None);
    }
}
