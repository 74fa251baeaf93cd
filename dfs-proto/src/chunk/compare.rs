//! A learner's reply to a FORWARD of kind `Compare`.

use bytes::Bytes;

use crate::contents::BlockHash;

/// Follows the bitmap, and says that no bit was cleared because of a CRC.
const BY_CONTENT: u8 = 1;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CompareReply {
    /// For each block, whether the learner needs it, unless its hash equals the primary's.
    pub missing: Vec<bool>,
    /// The hash of each of the learner's blocks. Empty if none of the missing ones can be equal.
    pub hashes: Vec<BlockHash>,
}

impl CompareReply {
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let hashes = self.hashes.iter().flat_map(|hash| hash.0.to_le_bytes());
        bits_of(&self.missing).into_iter().chain([BY_CONTENT]).chain(hashes).collect()
    }

    /// Decodes the reply for a range of `blocks` blocks. Returns `None` if it is malformed.
    #[must_use]
    pub fn from_bytes(bytes: &[u8], blocks: usize) -> Option<CompareReply> {
        let (bits, [BY_CONTENT, rest @ ..]) = bytes.split_at_checked(blocks.div_ceil(8))? else {
            return None;
        };
        let (hashes, []) = rest.as_chunks::<16>() else { return None };
        (hashes.is_empty() || hashes.len() == blocks).then(|| CompareReply {
            missing: (0..blocks).map(|at| bits[at / 8] >> (at % 8) & 1 == 1).collect(),
            hashes: hashes.iter().map(|hash| BlockHash(u128::from_le_bytes(*hash))).collect(),
        })
    }
}

/// Packs one bit per block, lowest bit first.
#[must_use]
pub fn bits_of(blocks: &[bool]) -> Bytes {
    let byte = |part: &[bool]| part.iter().rev().fold(0u8, |byte, bit| byte << 1 | u8::from(*bit));
    blocks.chunks(8).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_round_trips_and_a_truncated_one_is_refused() {
        for blocks in [1, 7, 8, 9] {
            let missing: Vec<bool> = (0..blocks).map(|at| at % 3 == 0).collect();
            let bitmap = bits_of(&missing);
            assert_eq!(CompareReply::from_bytes(&bitmap, blocks), None);
            for hashes in [Vec::new(), vec![BlockHash::of(b"a"); blocks]] {
                let reply = CompareReply { missing: missing.clone(), hashes };
                let bytes = reply.to_bytes();
                assert!(bytes.starts_with(&bitmap));
                assert_eq!(CompareReply::from_bytes(&bytes[..bytes.len() - 1], blocks), None);
                assert_eq!(CompareReply::from_bytes(&bytes, blocks), Some(reply));
            }
        }
    }
}
