//! The checkpoint format: encodes and decodes the header, block headers and footer. It does no file I/O.
//!
//! Little-endian. Header: `dfs-snp\n`, format u32 = 1, CRC32C u32 of all other header bytes, body length
//! u32, zero u32, body (postcard: the cluster ID and a [`CheckpointMeta`]).
//! Then blocks, then one footer, and the file ends there. Block or footer, at any offset:
//!
//! | bytes | field |
//! |---|---|
//! | 0..4 | length of the payload |
//! | 4..8 | CRC32C of the header's CRC, the length, and everything from byte 8 to the payload's end |
//! | 8..16 | number, counted from 0 |
//! | 16..18 | section |
//! | 18 | 1 block, 2 footer |
//! | 19..24 | zero |
//! | 24.. | payload |
//!
//! The footer's payload: block count u64, total payload bytes u64, a chain over the blocks' CRCs u32, zero u32. The
//! chain starts at 0, and each link is the CRC32C of the previous link and the block's CRC.

use dfs_proto::checksum::{crc32c, crc32c_of_two};
use dfs_proto::ids::ClusterId;
use serde::{Deserialize, Serialize};

use super::super::record::{u32_at, u64_at};
use super::{BLOCK_MAX, CheckpointError, CheckpointMeta};

const MAGIC: &[u8; 8] = b"dfs-snp\n";
const FORMAT: u32 = 1;
/// The length of the header before its body.
pub(super) const PREFIX_LEN: usize = 24;
/// The maximum length of the body. Seven masters and a hundred sections take 600 bytes.
pub(super) const BODY_MAX: usize = 64 << 10;
/// The length of a block header.
pub(super) const HEAD_LEN: usize = 24;
/// The length of the footer's payload.
pub(super) const FOOTER_LEN: usize = 24;

const KIND_BLOCK: u8 = 1;
const KIND_FOOTER: u8 = 2;

/// A table of the state machine, and the version in which its blocks are encoded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Section {
    pub id: u16,
    pub version: u16,
}

/// Returns the encoded header and its CRC, which seeds every block's checksum.
pub(super) fn encode_header(cluster: ClusterId, meta: &CheckpointMeta) -> (Vec<u8>, u32) {
    let body = postcard::to_vec(&(cluster, meta)).expect("a header serialises");
    let words = [FORMAT, 0, u32::try_from(body.len()).unwrap_or(u32::MAX), 0].map(u32::to_le_bytes);
    let mut out = [MAGIC, words.as_flattened(), &body].concat();
    let crc = crc32c_of_two(&out[..12], &out[16..]).0;
    out[12..16].copy_from_slice(&crc.to_le_bytes());
    (out, crc)
}

/// Returns the body length in `prefix` if the magic and the length are plausible. The checksum is not verified yet.
pub(super) fn body_len(prefix: &[u8]) -> Option<usize> {
    let len = usize::try_from(u32_at(prefix, 16)).ok()?;
    (&prefix[..8] == MAGIC && len <= BODY_MAX).then_some(len)
}

/// Verifies a complete header, and returns its metadata and the checksum seed.
pub(super) fn decode_header(
    bytes: &[u8],
    ours: ClusterId,
    path: &str,
) -> Result<(CheckpointMeta, u32), CheckpointError> {
    let damaged = || CheckpointError::Damaged { path: path.to_owned(), offset: 0, what: "invalid header" };
    let crc = u32_at(bytes, 12);
    if crc32c_of_two(&bytes[..12], &bytes[16..]).0 != crc {
        return Err(damaged());
    }
    let format = u32_at(bytes, 8);
    if format != FORMAT {
        return Err(CheckpointError::Newer { path: path.to_owned(), format });
    }
    let (found, meta): (ClusterId, CheckpointMeta) =
        postcard::from_bytes(&bytes[PREFIX_LEN..]).map_err(|_invalid| damaged())?;
    if found != ours {
        return Err(CheckpointError::Foreign { path: path.to_owned(), found, ours });
    }
    if meta.id.is_plausible() { Ok((meta, crc)) } else { Err(damaged()) }
}

/// The header of a block or of the footer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Head {
    pub(super) len: usize,
    pub(super) crc: u32,
    pub(super) number: u64,
    pub(super) section: u16,
    pub(super) footer: bool,
}

impl Head {
    /// Encodes the header for `payload`.
    pub(super) fn encode(
        seed: u32,
        number: u64,
        section: u16,
        footer: bool,
        payload: &[u8],
    ) -> [u8; HEAD_LEN] {
        let mut out = [0; HEAD_LEN];
        out[..4].copy_from_slice(&u32::try_from(payload.len()).unwrap_or(u32::MAX).to_le_bytes());
        out[8..16].copy_from_slice(&number.to_le_bytes());
        out[16..18].copy_from_slice(&section.to_le_bytes());
        out[18] = if footer { KIND_FOOTER } else { KIND_BLOCK };
        let crc = checksum(seed, &out, payload);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a header. Do not trust it until [`Head::covers`] has verified the checksum.
    pub(super) fn decode(bytes: &[u8; HEAD_LEN]) -> Option<Head> {
        let len = usize::try_from(u32_at(bytes, 0)).ok()?;
        let footer = bytes[18] == KIND_FOOTER;
        let known = footer || bytes[18] == KIND_BLOCK;
        let zeros = bytes[19..].iter().all(|b| *b == 0);
        let section = u16::from_le_bytes([bytes[16], bytes[17]]);
        let head = Head { len, crc: u32_at(bytes, 4), number: u64_at(bytes, 8), section, footer };
        (known && zeros && len <= BLOCK_MAX).then_some(head)
    }

    /// Returns whether the checksum matches the header and the payload.
    pub(super) fn covers(&self, seed: u32, bytes: &[u8; HEAD_LEN], payload: &[u8]) -> bool {
        checksum(seed, bytes, payload) == self.crc
    }
}

fn checksum(seed: u32, head: &[u8; HEAD_LEN], payload: &[u8]) -> u32 {
    let mut first = *head;
    first[..4].copy_from_slice(&seed.to_le_bytes());
    first[4..8].copy_from_slice(&head[..4]);
    crc32c_of_two(&first, payload).0
}

/// The totals in the footer. They detect a file that was truncated between two blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Totals {
    pub(super) blocks: u64,
    pub(super) bytes: u64,
    chain: u32,
}

impl Totals {
    /// Counts one block.
    pub(super) fn add(&mut self, len: usize, crc: u32) {
        self.blocks += 1;
        self.bytes += len as u64;
        self.chain = crc32c([self.chain, crc].map(u32::to_le_bytes).as_flattened()).0;
    }

    /// Encodes the footer's payload.
    pub(super) fn encode(&self) -> [u8; FOOTER_LEN] {
        let mut out = [0; FOOTER_LEN];
        out[..8].copy_from_slice(&self.blocks.to_le_bytes());
        out[8..16].copy_from_slice(&self.bytes.to_le_bytes());
        out[16..20].copy_from_slice(&self.chain.to_le_bytes());
        out
    }
}
