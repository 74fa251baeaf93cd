//! Encodes READ requests and decodes their replies.

use bytes::{Bytes, BytesMut};

use super::{Capability, Range, version_word};
use crate::checksum::{Crc, block_crcs};
use crate::frame::{Frame, Outgoing};
use crate::header::Words;
use crate::ids::{ChunkId, Term};
use crate::request::Op;
use crate::units::{BLOCK_SIZE, IO_MAX, MasterMs};

/// The byte that follows the capability if [`ReadRequest::at_rest`] is set.
const AT_REST: u8 = 1;
/// The byte for [`ReadRequest::is_of_lane`].
const OF_LANE: u8 = 2;

static ZEROS: [u8; IO_MAX as usize] = [0; IO_MAX as usize];

/// A READ, READ_HASHES or DATA_MAP request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadRequest {
    pub capability: Capability,
    pub range: Range,
    /// The reader's grant implies that every write to the chunk was acknowledged, so a secondary may return pending
    /// data too.
    pub at_rest: bool,
    /// The reader follows a [`LanePlace`](super::LanePlace), so a learner may reply. It excludes `at_rest`.
    pub is_of_lane: bool,
}

impl ReadRequest {
    /// Encodes the request. `op` is `Read`, `ReadHashes` or `DataMap`.
    #[must_use]
    pub fn to_message(&self, op: Op) -> Outgoing {
        let cap = &self.capability;
        let words = Words {
            word0: cap.chunk.0,
            word1: version_word(cap.version, cap.config),
            word2: self.range.offset,
            word3: self.range.len,
        };
        let flags: &[u8] = match (self.is_of_lane, self.at_rest) {
            (true, _) => &[OF_LANE],
            (_, true) => &[AT_REST],
            _ => &[],
        };
        Outgoing::new(op).with_words(words).with_meta(Bytes::from([&cap.to_bytes(), flags].concat()))
    }

    /// Decodes a request. Returns `None` if it has no capability.
    #[must_use]
    pub fn from_frame(frame: &Frame) -> Option<ReadRequest> {
        let (capability, flags) = Capability::from_bytes(&frame.meta)?;
        let range = Range { offset: frame.header.words.word2, len: frame.header.words.word3 };
        Some(ReadRequest { capability, range, at_rest: flags == [AT_REST], is_of_lane: flags == [OF_LANE] })
    }
}

/// In the reply to a large READ: a rotating disk had to seek for it. The reader should then take each aligned run of
/// [`RUN_BYTES`] from one replica, whose server reads that run ahead.
pub const SEEKED: crate::header::Flags = crate::header::Flags(1 << 8);
/// A rotating disk takes about five times as long to read this much as to seek.
pub const RUN_BYTES: u32 = 8 << 20;
/// Smaller reads are not part of a run.
pub const RUN_READ_MIN: u32 = 512 << 10;

/// The basis of a read reply. The receiver must check it before using the data (R4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stamp {
    /// The low 32 bits of the term of the server's lease. `granted` is that lease's grant time.
    pub term: u32,
    pub granted: MasterMs,
    /// The reply includes pending data. Only the reader's claim ([`ReadRequest::at_rest`]) shows that all members have
    /// it.
    pub pending: bool,
}

impl Stamp {
    /// Returns the stamp of a lease.
    #[must_use]
    pub fn new(term: Term, granted: MasterMs) -> Stamp {
        let term = u32::try_from(term.0 & u64::from(u32::MAX)).unwrap_or(0);
        Stamp { term, granted, pending: false }
    }

    /// Returns the header words of the reply.
    #[must_use]
    pub fn to_words(self, chunk: ChunkId) -> Words {
        Words { word0: chunk.0, word1: self.granted.0, word2: self.term, word3: u32::from(self.pending) }
    }

    /// Decodes the output of [`Stamp::to_words`].
    #[must_use]
    pub fn from_words(words: &Words) -> Stamp {
        Stamp { term: words.word2, granted: MasterMs(words.word1), pending: words.word3 != 0 }
    }
}

/// Extracts `range` from the reply to its READ, padded with zeros if the reply is short. Returns `None` on a checksum
/// mismatch.
#[must_use]
pub fn bytes_read(reply: &Frame, range: Range) -> Option<Bytes> {
    blocks_match(&reply.payload, &reply.meta).then(|| extract_range(&reply.payload, range))
}

/// Returns `len` zeros without allocating. `len` must not exceed [`IO_MAX`].
#[must_use]
pub fn zeros(len: u32) -> Bytes {
    Bytes::from_static(&ZEROS[..len as usize])
}

/// Returns whether the blocks in `data` match `crcs`. The last block may be short.
fn blocks_match(data: &[u8], crcs: &[u8]) -> bool {
    let (crcs, rest) = crcs.as_chunks::<4>();
    let mut blocks = block_crcs(data);
    rest.is_empty()
        && crcs.iter().all(|want| blocks.next() == Some(Crc(u32::from_le_bytes(*want))))
        && blocks.next().is_none()
}

fn extract_range(blocks: &Bytes, range: Range) -> Bytes {
    let skip = (range.offset % BLOCK_SIZE) as usize;
    let len = range.len as usize;
    let have = blocks.slice(skip.min(blocks.len())..(skip + len).min(blocks.len()));
    if have.len() == len {
        return have;
    }
    if have.is_empty() {
        return zeros(range.len);
    }
    let mut out = BytesMut::with_capacity(len);
    out.extend_from_slice(&have);
    out.resize(len, 0);
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_replies_are_padded_with_zeros() {
        let range = |offset, len| Range { offset, len };
        let blocks = Bytes::from((0..4200u32).map(|i| (i % 200) as u8).collect::<Vec<u8>>());
        assert_eq!(extract_range(&blocks, range(8192 + 10, 20)), blocks.slice(10..30));
        let over = extract_range(&blocks, range(4090, 300));
        assert_eq!((over.len(), over[0], over[105], over[106]), (300, 90, 195, 196));
        let short = extract_range(&blocks, range(100, 4200));
        assert_eq!((short.len(), short[4099], short[4100]), (4200, 199, 0));
        assert_eq!(extract_range(&Bytes::new(), range(0, 5)), Bytes::from_static(&[0; 5]));
    }

    #[test]
    fn stored_blocks_are_checked() {
        let data = vec![7u8; 5000];
        let crcs: Vec<u8> = block_crcs(&data).flat_map(|crc| crc.0.to_le_bytes()).collect();
        assert!(blocks_match(&data, &crcs));
        assert!(!blocks_match(&data[..4999], &crcs));
        assert!(!blocks_match(&data, &crcs[..4]));
        assert!(!blocks_match(&data[..4096], &crcs));
    }
}
