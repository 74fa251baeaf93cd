//! The data path: requests from a client to a chunk server, and between chunk servers. READ, WRITE and FORWARD are the
//! hot path, so their metadata has a fixed binary format. The other messages use MessagePack.
//!
//! Header words:
//! - in a request, `word0` is the chunk ID, `word1` is `version << 32 | config`, `word2` is the offset in the chunk,
//!   and `word3` is the length in bytes of a READ, or the `since` of a [durable WRITE](durable_write);
//! - in a READ reply, see [`Stamp::to_words`];
//! - in a WRITE reply, `word1` is the sequence number.
//!
//! A READ reply carries whole 4 KiB blocks, starting with the one that contains the offset. Its metadata has the stored
//! CRC32C of each block. The reply ends early at the chunk's written extent, and the rest reads as zeros.
//!
//! A WRITE carries one CRC32C for each full or partial block that its ranges cover, in order. A WRITE of zeros carries
//! only its ranges.

mod capability;
mod compare;
mod copy;
mod block_repair;
mod durable;
mod hashes;
mod read;
mod lane;

pub use block_repair::*;
pub use capability::*;
pub use compare::*;
pub use copy::*;
pub use durable::*;
pub use hashes::HashUnit;
pub use lane::{Lane, LanePlace};
pub use read::*;

use serde::{Deserialize, Serialize};
use zerocopy::byteorder::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::header::Words;
use crate::ids::{
    BootId, ChunkId, ChunkVersion, ConfigNum, Ino, KeyId, OpId, OpenNum, Seq, ServerNum, SessionId, SizeEpoch,
};
use crate::meta::request;
use crate::note::FileNote;
use crate::status::Status;
use crate::units::{BLOCK_SIZE, ChunkIndex, MasterMs};

/// One incarnation of a server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
pub struct Member {
    #[serde(rename = "s")]
    pub server: ServerNum,
    #[serde(rename = "b")]
    pub boot: BootId,
}

/// Returns `version << 32 | config`, the `word1` of chunk requests.
#[must_use]
pub fn version_word(version: ChunkVersion, config: ConfigNum) -> u64 {
    u64::from(version.0) << 32 | u64::from(config.0)
}

/// A byte range in a chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
pub struct Range {
    pub offset: u32,
    pub len: u32,
}

impl Range {
    /// Returns the offset of the first byte after the range.
    #[must_use]
    pub fn end(self) -> u32 {
        self.offset.saturating_add(self.len)
    }

    /// Returns whether the ranges share a byte.
    #[must_use]
    pub fn overlaps(self, other: Range) -> bool {
        self.offset < other.end() && other.offset < self.end()
    }

    /// Returns the number of blocks that the range touches, which is also its number of checksums.
    #[must_use]
    pub fn blocks(self) -> u32 {
        if self.len == 0 { 0 } else { (self.end() - 1) / BLOCK_SIZE - self.offset / BLOCK_SIZE + 1 }
    }
}

/// The most ranges in one WRITE.
pub const RANGES_MAX: usize = 256;

impl OpId {
    /// From here on, a session's ids are unique per chunk slot of a file, across the chunks that replace each other there.
    pub const PER_SLOT: OpId = OpId(1 << 62);
    /// In a FORWARD that fetches blocks: the fetch has no priority over reads.
    pub const BACKGROUND_FETCH: OpId = OpId(1);
}

/// A WRITE's metadata. The payload is the concatenated data of the ranges, and is empty if `zeros` is set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteMeta {
    pub capability: Capability,
    pub op: OpId,
    /// The session's lowest operation ID on this chunk that still awaits a reply.
    pub done: OpId,
    /// At least one range. They are disjoint and in ascending order.
    pub ranges: Vec<Range>,
    /// One checksum for each full or partial block in the ranges; empty if `zeros` is set.
    pub crcs: Vec<u32>,
    /// Zeroes the ranges. Fully covered blocks become holes.
    pub zeros: bool,
    /// If the chunk is new, all its members, with the primary first. Otherwise empty.
    pub create: Vec<Member>,
    /// The back-reference of a new chunk.
    pub note: Option<FileNote>,
}

/// The operation that a FORWARD performs on a secondary or a learner, with its number on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForwardKind {
    /// A client's write.
    Write = 1,
    /// Zeroes the ranges under the given size epoch. It has no payload and no checksums.
    Zero = 2,
    /// Backfills a learner with the primary's existing data: whole blocks with their stored checksums.
    Fill = 3,
    /// Sends a learner the primary's checksum table entries for a range (0 for a hole), without a payload. The learner
    /// punches the same holes. The reply's payload is a [`CompareReply`].
    Compare = 4,
    /// Requests a member's data in a range, to repair the primary's blocks. It has no payload and no checksums. The
    /// reply's metadata has one checksum table entry per block, with 1 for a block that is corrupt there too. Its
    /// payload has the blocks that are neither corrupt nor holes.
    Fetch = 5,
    /// Repairs a member's corrupt blocks with the primary's data. The entries and payload are as in the reply to
    /// `Fetch`. It replaces only blocks that are corrupt and were not written after `seq`.
    Mend = 6,
    /// A client's write of zeros. It has no payload and no checksums.
    Punch = 7,
    /// Sends a learner the primary's entries, as `Compare` does, for ranges that the learner lacks. The learner fetches
    /// the blocks from the members in `create`. The reply's payload is a bitmap of the blocks that it still needs.
    Pull = 8,
}

/// The contents of a message besides its ranges.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Carries {
    BytesAndChecksums,
    Checksums,
    /// One checksum table entry per block, and the data of the blocks whose entries are checksums.
    Entries,
    Nothing,
}

/// A FORWARD's metadata: a write and its sequence number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForwardMeta {
    pub kind: ForwardKind,
    pub chunk: ChunkId,
    pub session: SessionId,
    pub ino: Ino,
    pub index: ChunkIndex,
    pub op: OpId,
    pub done: OpId,
    pub seq: Seq,
    /// All members have applied every write up to this one.
    pub committed: Seq,
    /// The incarnation of the intended receiver.
    pub to: BootId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub size_epoch: SizeEpoch,
    pub ranges: Vec<Range>,
    pub crcs: Vec<u32>,
    pub create: Vec<Member>,
    /// If `create` is set, the back-reference from the client's write.
    pub note: Option<FileNote>,
    /// The issue stamp of the capability in a client's write; the default for other kinds.
    pub given: Given,
}

/// A flag in a WRITE's range count: the ranges are zeroed. A FORWARD uses its kind instead.
const ZEROS: u16 = 1 << 15;

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy)]
#[repr(C)]
struct RawWrite {
    op: U64,
    done: U64,
    /// The number of ranges. In a WRITE, it may include [`ZEROS`].
    ranges: U16,
    create: U16,
    crcs: U16,
    /// The length of the back-reference in bytes; 0 if there is none.
    note: U16,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy)]
#[repr(C)]
struct RawForward {
    chunk: U64,
    session: U64,
    ino: U64,
    index: U64,
    seq: U64,
    committed: U64,
    to: U64,
    version: U32,
    config: U32,
    open_num: U32,
    size_epoch: U32,
    kind: U32,
    key: U32,
    expires: U64,
    write: RawWrite,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy)]
#[repr(C)]
struct RawRange {
    offset: U32,
    len: U32,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy)]
#[repr(C)]
struct RawMember {
    boot: U64,
    server: U32,
}

/// Why write metadata was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadMeta {
    #[error("metadata is truncated or has trailing bytes")]
    Length,
    #[error("ranges are empty, too many, overlapping, out of order or reach past the largest chunk")]
    Ranges,
    #[error("the number of checksums does not match the ranges")]
    Checksums,
    #[error("the payload length does not match the ranges")]
    Payload,
    #[error("unknown FORWARD type")]
    Kind,
}

fn put_lists(out: &mut Vec<u8>, ranges: &[Range], crcs: &[u32], create: &[Member], note: Option<&FileNote>) {
    for range in ranges {
        out.extend_from_slice(RawRange { offset: range.offset.into(), len: range.len.into() }.as_bytes());
    }
    for member in create {
        let raw = RawMember { boot: member.boot.0.into(), server: u32::from(member.server.0).into() };
        out.extend_from_slice(raw.as_bytes());
    }
    for crc in crcs {
        out.extend_from_slice(&crc.to_le_bytes());
    }
    if let Some(note) = note {
        note.put(out);
    }
}

fn raw_write(
    op: OpId,
    done: OpId,
    ranges: &[Range],
    crcs: &[u32],
    create: &[Member],
    note: Option<&FileNote>,
) -> RawWrite {
    // The counts fit for every message that this process builds: at most RANGES_MAX ranges, 16 members, one CRC per
    // block of IO_MAX plus two per range, and a short back-reference.
    RawWrite {
        op: op.0.into(),
        done: done.0.into(),
        ranges: u16::try_from(ranges.len()).unwrap_or(u16::MAX).into(),
        create: u16::try_from(create.len()).unwrap_or(u16::MAX).into(),
        crcs: u16::try_from(crcs.len()).unwrap_or(u16::MAX).into(),
        note: note.map_or(0, FileNote::wire_len).into(),
    }
}

struct Lists {
    ranges: Vec<Range>,
    crcs: Vec<u32>,
    create: Vec<Member>,
    note: Option<FileNote>,
}

/// Decodes the lists. Checks their counts against the available bytes before it allocates anything (I26).
fn take_lists(raw: &RawWrite, rest: &[u8], payload_len: usize, carries: Carries) -> Result<Lists, BadMeta> {
    let (nr, nm) = (usize::from(raw.ranges.get()), usize::from(raw.create.get()));
    let (nc, note) = (usize::from(raw.crcs.get()), usize::from(raw.note.get()));
    if rest.len() != nr * size_of::<RawRange>() + nm * size_of::<RawMember>() + nc * 4 + note {
        return Err(BadMeta::Length);
    }
    let (rest, note_bytes) = rest.split_at(rest.len() - note);
    let note = match note_bytes {
        [] => None,
        bytes => Some(FileNote::from_bytes(bytes).ok_or(BadMeta::Length)?),
    };
    if nr == 0 || nr > RANGES_MAX {
        return Err(BadMeta::Ranges);
    }
    let (range_bytes, rest) = rest.split_at(nr * size_of::<RawRange>());
    let (member_bytes, crc_bytes) = rest.split_at(nm * size_of::<RawMember>());
    let raws = <[RawRange]>::ref_from_bytes(range_bytes).map_err(|_| BadMeta::Length)?;
    let ranges: Vec<Range> =
        raws.iter().map(|r| Range { offset: r.offset.get(), len: r.len.get() }).collect();
    let mut bytes = 0usize;
    let mut blocks = 0usize;
    let mut from = 0u32;
    for range in &ranges {
        let end = range.offset.checked_add(range.len).ok_or(BadMeta::Ranges)?;
        if range.len == 0 || range.offset < from || end > crate::units::CHUNK_SIZE_MAX {
            return Err(BadMeta::Ranges);
        }
        from = end;
        bytes += usize::try_from(range.len).map_err(|_| BadMeta::Ranges)?;
        blocks += usize::try_from(range.blocks()).map_err(|_| BadMeta::Ranges)?;
    }
    let (words, _) = crc_bytes.as_chunks::<4>();
    let crcs: Vec<u32> = words.iter().map(|b| u32::from_le_bytes(*b)).collect();
    let (blocks, bytes) = match carries {
        Carries::BytesAndChecksums => (blocks, bytes),
        Carries::Checksums => (blocks, 0),
        Carries::Entries => (blocks, bytes_of_entries(&crcs)),
        Carries::Nothing => (0, 0),
    };
    if nc != blocks && carries != Carries::Nothing {
        return Err(BadMeta::Checksums);
    }
    if nc != blocks || payload_len != bytes {
        return Err(BadMeta::Payload);
    }
    let members = <[RawMember]>::ref_from_bytes(member_bytes).map_err(|_| BadMeta::Length)?;
    let mut create = Vec::with_capacity(nm);
    for m in members {
        let server = ServerNum(u16::try_from(m.server.get()).map_err(|_| BadMeta::Length)?);
        create.push(Member { server, boot: BootId(m.boot.get()) });
    }
    Ok(Lists { ranges, crcs, create, note })
}

impl WriteMeta {
    /// Encodes the metadata.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out =
            Vec::with_capacity(CAPABILITY_LEN + 24 + self.ranges.len() * 8 + self.crcs.len() * 4 + 64);
        out.extend_from_slice(&self.capability.to_bytes());
        let mut raw =
            raw_write(self.op, self.done, &self.ranges, &self.crcs, &self.create, self.note.as_ref());
        if self.zeros {
            raw.ranges = (raw.ranges.get() | ZEROS).into();
        }
        out.extend_from_slice(raw.as_bytes());
        put_lists(&mut out, &self.ranges, &self.crcs, &self.create, self.note.as_ref());
        out
    }

    /// Decodes and validates the metadata. This is the only check of its counts, order and bounds, and of their
    /// consistency with a payload of `payload_len` bytes.
    ///
    /// # Errors
    /// If the metadata is malformed or does not match the payload.
    pub fn from_bytes(bytes: &[u8], payload_len: usize) -> Result<WriteMeta, BadMeta> {
        let (capability, rest) = Capability::from_bytes(bytes).ok_or(BadMeta::Length)?;
        let (mut raw, rest) = RawWrite::read_from_prefix(rest).map_err(|_| BadMeta::Length)?;
        let zeros = raw.ranges.get() & ZEROS != 0;
        raw.ranges = (raw.ranges.get() & !ZEROS).into();
        let carries = if zeros { Carries::Nothing } else { Carries::BytesAndChecksums };
        let Lists { ranges, crcs, create, note } = take_lists(&raw, rest, payload_len, carries)?;
        let (op, done) = (OpId(raw.op.get()), OpId(raw.done.get()));
        Ok(WriteMeta { capability, op, done, ranges, crcs, zeros, create, note })
    }
}

impl ForwardMeta {
    /// Encodes the metadata.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let raw = RawForward {
            chunk: self.chunk.0.into(),
            session: self.session.0.into(),
            ino: self.ino.0.into(),
            index: self.index.0.into(),
            seq: self.seq.0.into(),
            committed: self.committed.0.into(),
            to: self.to.0.into(),
            version: self.version.0.into(),
            config: self.config.0.into(),
            open_num: self.open_num.0.into(),
            size_epoch: self.size_epoch.0.into(),
            kind: (self.kind as u32).into(),
            key: self.given.key.0.into(),
            expires: self.given.expires.0.into(),
            write: raw_write(self.op, self.done, &self.ranges, &self.crcs, &self.create, self.note.as_ref()),
        };
        let mut out =
            Vec::with_capacity(size_of::<RawForward>() + self.ranges.len() * 8 + self.crcs.len() * 4 + 64);
        out.extend_from_slice(raw.as_bytes());
        put_lists(&mut out, &self.ranges, &self.crcs, &self.create, self.note.as_ref());
        out
    }

    /// Decodes and validates the metadata, like [`WriteMeta::from_bytes`].
    ///
    /// # Errors
    /// If the metadata is malformed or does not match the payload.
    pub fn from_bytes(bytes: &[u8], payload_len: usize) -> Result<ForwardMeta, BadMeta> {
        let (raw, rest) = RawForward::read_from_prefix(bytes).map_err(|_| BadMeta::Length)?;
        let (kind, carries) = match raw.kind.get() {
            1 => (ForwardKind::Write, Carries::BytesAndChecksums),
            2 => (ForwardKind::Zero, Carries::Nothing),
            3 => (ForwardKind::Fill, Carries::BytesAndChecksums),
            4 => (ForwardKind::Compare, Carries::Checksums),
            5 => (ForwardKind::Fetch, Carries::Nothing),
            6 => (ForwardKind::Mend, Carries::Entries),
            7 => (ForwardKind::Punch, Carries::Nothing),
            8 => (ForwardKind::Pull, Carries::Checksums),
            _ => return Err(BadMeta::Kind),
        };
        let Lists { ranges, crcs, create, note } = take_lists(&raw.write, rest, payload_len, carries)?;
        Ok(ForwardMeta {
            kind,
            chunk: ChunkId(raw.chunk.get()),
            session: SessionId(raw.session.get()),
            ino: Ino(raw.ino.get()),
            index: ChunkIndex(raw.index.get()),
            op: OpId(raw.write.op.get()),
            done: OpId(raw.write.done.get()),
            seq: Seq(raw.seq.get()),
            committed: Seq(raw.committed.get()),
            to: BootId(raw.to.get()),
            version: ChunkVersion(raw.version.get()),
            config: ConfigNum(raw.config.get()),
            open_num: OpenNum(raw.open_num.get()),
            size_epoch: SizeEpoch(raw.size_epoch.get()),
            ranges,
            crcs,
            create,
            note,
            given: Given { key: KeyId(raw.key.get()), expires: MasterMs(raw.expires.get()) },
        })
    }
}

/// Makes writes durable on every member of each chunk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Sync {
    pub chunks: Vec<SyncChunk>,
}
request!(Sync => Synced);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SyncChunk {
    pub capability: Capability,
    /// The lowest version under which a write since the last sync was acknowledged.
    pub since: ChunkVersion,
}

/// One status per chunk, in request order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Synced {
    pub results: Vec<Status>,
}

/// Primary to secondary: make everything applied so far durable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForwardSync {
    pub chunks: Vec<ForwardSyncChunk>,
}
request!(ForwardSync => Synced);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForwardSyncChunk {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    /// All writes up to this one must become durable.
    pub seq: Seq,
    /// All members have applied every write up to this one. Synced data is thus readable at once, even if the primary
    /// fails.
    pub committed: Seq,
    pub to: BootId,
}

/// Primary to secondaries, one-way: all members have applied every write up to the given sequence number, so those
/// ranges are no longer pending. It is sent within 20 ms, unless another message carries the information first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Committed {
    pub chunks: Vec<(ChunkId, ChunkVersion, Seq)>,
}
request!(Committed => crate::meta::Done);

/// Returns the header words of a WRITE reply. See [`cut_of`] for `truncated_epoch`.
#[must_use]
pub fn written_words(chunk: ChunkId, seq: Seq, truncated_epoch: Option<SizeEpoch>) -> Words {
    Words {
        word0: chunk.0,
        word1: seq.0,
        word2: truncated_epoch.map_or(0, |epoch| epoch.0),
        word3: u32::from(truncated_epoch.is_some()),
    }
}

/// Returns the size epoch of an earlier attempt of this write, if that attempt was applied and a truncation followed.
/// `words` are from [`written_words`].
#[must_use]
pub fn cut_of(words: &Words) -> Option<SizeEpoch> {
    (words.word3 == 1).then_some(SizeEpoch(words.word2))
}
