//! A replica's header: its metadata, and the encoding in a header slot.
//!
//! A slot is one 512-byte sector, so a drive writes it atomically. A file has two slots, and the next write avoids the
//! one that the last sync covered. The header carries enough (inode, index, path) to rebuild a namespace from the chunk
//! servers alone. This module makes no policy decisions.

use std::mem::offset_of;
use std::ops::Range;

use dfs_proto::checksum::{Digest, crc32c};
use dfs_proto::coding::FragmentOf;
use dfs_proto::ids::{ChunkId, ChunkVersion, ClusterId, ConfigNum, Ino, OpenNum, OsBootId, Seq, SizeEpoch};
use dfs_proto::note::{FileNote, NOTE_PATH_MAX, NotedGoals};
use dfs_proto::units::{ChunkIndex, ChunkSize};
use zerocopy::byteorder::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::layout::SECTOR;

const MAGIC: [u8; 8] = *b"DFSCHUNK";
/// Incremented when a release writes headers that an older one would misread.
const FORMAT: u32 = 1;
/// The format of a fragment's header, whose identity follows the path.
const FORMAT_FRAGMENT: u32 = 2;

const FLAG_OPEN: u32 = 1;
const FLAG_LEARNER: u32 = 1 << 1;
const FLAG_FAILED: u32 = 1 << 2;
const FLAG_NOTE: u32 = 1 << 3;
const FLAG_FRAGMENT: u32 = 1 << 4;
/// The back-reference's goals are stored in the bits above the flags.
const GOALS_SHIFT: u32 = 8;

/// A replica's metadata.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Header {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub size_epoch: SizeEpoch,
    /// Not finalized: its data may differ from that of other members.
    pub open: bool,
    /// Still being backfilled, so its data must not be trusted.
    pub learner: bool,
    /// A write or sync has failed, so its data must not be trusted.
    pub failed: bool,
    /// Every write up to this one was durable when the header was written, or is covered by the same sync.
    pub seq_synced: Seq,
    /// The kernel boot under which the replica joined its configuration or took the first write of this write epoch.
    pub os_boot: OsBootId,
    pub ino: Ino,
    pub index: ChunkIndex,
    /// The table's digest at the last finalization. An own file erases it before its data changes.
    pub digest: Digest,
    /// The end of the written bytes, as of this header. Rounded up to a block if the blocks came from another replica.
    pub extent: u32,
    /// The number of members in the configuration, or 0 if unknown.
    pub members: u8,
    /// The back-reference to the file, as the master last reported it. Used by operators and for rescue.
    pub note: Option<FileNote>,
    /// Wall-clock seconds of a packed replica's last change. 0 for an own file, which has its mtime.
    pub written_s: u32,
}

impl Header {
    /// Returns the header of a new replica.
    #[must_use]
    pub fn new(chunk: ChunkId, version: ChunkVersion, config: ConfigNum, open_num: OpenNum) -> Header {
        Header { chunk, version, config, open_num, open: true, ..Header::default() }
    }

    #[must_use]
    pub fn is_fragment(&self) -> bool {
        self.note.as_ref().is_some_and(|note| note.fragment.is_some())
    }
}

/// Changes to a header. `None` leaves a field unchanged. The version and the configuration never decrease (I2).
#[derive(Clone, Debug, Default)]
pub struct HeaderChange {
    pub version: Option<ChunkVersion>,
    pub config: Option<ConfigNum>,
    pub open_num: Option<OpenNum>,
    pub size_epoch: Option<SizeEpoch>,
    pub seq_synced: Option<Seq>,
    pub open: Option<bool>,
    pub learner: Option<bool>,
    pub os_boot: Option<OsBootId>,
    pub members: Option<u8>,
    /// The configuration and the write epoch may decrease, because the master's log was rolled back.
    pub rewinds: bool,
}

impl HeaderChange {
    /// Applies the change. Returns false and changes nothing if the version or the configuration would decrease.
    pub(super) fn apply(&self, header: &mut Header) -> bool {
        let is_older_config = !self.rewinds && self.config.is_some_and(|c| c < header.config);
        if self.version.is_some_and(|v| v < header.version) || is_older_config {
            return false;
        }
        // A slow disk can apply changes out of order. An earlier write epoch must not return, and a finalized one must
        // not reopen.
        let is_stale =
            |write_epoch| write_epoch < header.open_num || (write_epoch == header.open_num && !header.open);
        let same_version = self.version.is_none_or(|version| version == header.version);
        if self.rewinds || !(same_version && self.open_num.is_some_and(is_stale)) {
            header.open_num = self.open_num.unwrap_or(header.open_num);
            header.open = self.open.unwrap_or(header.open);
        }
        header.version = self.version.unwrap_or(header.version);
        header.config = self.config.unwrap_or(header.config);
        header.size_epoch = self.size_epoch.unwrap_or(header.size_epoch);
        header.seq_synced = self.seq_synced.unwrap_or(header.seq_synced);
        header.learner = self.learner.unwrap_or(header.learner);
        header.os_boot = self.os_boot.unwrap_or(header.os_boot);
        header.members = self.members.unwrap_or(header.members);
        true
    }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 8],
    format: U32,
    flags: U32,
    cluster: U128,
    chunk: U64,
    version: U32,
    config: U32,
    open_num: U32,
    size_epoch: U32,
    seq_synced: U64,
    os_boot: U128,
    ino: U64,
    index: U64,
    digest: U128,
    slot_gen: U64,
    extent: U32,
    path_len: U16,
    members: u8,
    chunk_shift: u8,
    size: U64,
    size_as_of: U32,
    path: [u8; NOTE_PATH_MAX],
    crc: U32,
}

const _: () = assert!(size_of::<RawHeader>() == SECTOR);

/// The contents of a slot.
#[derive(Debug)]
pub(super) enum SlotContent {
    /// All zeros: the slot was never written.
    Empty,
    /// Not a valid header for this cluster and chunk. A sector is never torn, so the cause is corruption or a
    /// misdirected write.
    Damaged,
    /// A header, and the number that orders the two slots.
    Valid { header: Header, slot_gen: u64 },
}

/// Returns the base-2 logarithm of a chunk size, which is a power of two.
fn shift_of(size: ChunkSize) -> u8 {
    u8::try_from(size.bytes().trailing_zeros()).unwrap_or(0)
}

fn format_of(flags: u32) -> u32 {
    if flags & FLAG_FRAGMENT == 0 { FORMAT } else { FORMAT_FRAGMENT }
}

/// Returns the end of the path, followed by the identity of a fragment.
fn path_field(header: &Header) -> Vec<u8> {
    let Some(note) = &header.note else { return Vec::new() };
    let identity = note.fragment.as_ref().map(|fragment| fragment.to_bytes()).unwrap_or_default();
    [&note.path[note.path.len().saturating_sub(NOTE_PATH_MAX - identity.len())..], &identity].concat()
}

fn split_path_field(field: &[u8], flags: u32) -> Option<(&[u8], Option<FragmentOf>)> {
    if flags & FLAG_FRAGMENT == 0 {
        return Some((field, None));
    }
    let (path, identity) = field.split_at(field.len().checked_sub(FragmentOf::LEN)?);
    Some((path, Some(FragmentOf::from_bytes(identity)?)))
}

/// Encodes a header as a slot.
pub(super) fn encode(header: &Header, cluster: ClusterId, slot_gen: u64) -> [u8; SECTOR] {
    let flag = |set: bool, flag: u32| if set { flag } else { 0 };
    let flags = flag(header.open, FLAG_OPEN)
        | flag(header.learner, FLAG_LEARNER)
        | flag(header.failed, FLAG_FAILED)
        | flag(header.note.is_some(), FLAG_NOTE)
        | flag(header.is_fragment(), FLAG_FRAGMENT)
        | header.note.as_ref().map_or(0, |note| note.goals.to_bits() << GOALS_SHIFT);
    let note = header.note.as_ref();
    let tail = path_field(header);
    let mut path = [0; NOTE_PATH_MAX];
    path[..tail.len()].copy_from_slice(&tail);
    let mut raw = RawHeader {
        magic: MAGIC,
        format: format_of(flags).into(),
        flags: flags.into(),
        cluster: cluster.0.into(),
        chunk: header.chunk.0.into(),
        version: header.version.0.into(),
        config: header.config.0.into(),
        open_num: header.open_num.0.into(),
        size_epoch: header.size_epoch.0.into(),
        seq_synced: header.seq_synced.0.into(),
        os_boot: header.os_boot.0.into(),
        ino: header.ino.0.into(),
        index: header.index.0.into(),
        digest: header.digest.0.into(),
        slot_gen: slot_gen.into(),
        extent: header.extent.into(),
        path_len: u16::try_from(tail.len()).unwrap_or(0).into(),
        members: header.members,
        chunk_shift: note.map_or(0, |note| shift_of(note.chunk_size)),
        size: note.map_or(0, |note| note.size).into(),
        size_as_of: note.map_or(0, |note| note.epoch.0).into(),
        path,
        crc: 0.into(),
    };
    raw.crc = crc32c(&raw.as_bytes()[..SECTOR - 4]).0.into();
    zerocopy::transmute!(raw)
}

/// Decodes a slot. This is the only place that validates headers.
pub(super) fn decode(bytes: &[u8; SECTOR], cluster: ClusterId, chunk: ChunkId) -> SlotContent {
    if bytes.iter().all(|&b| b == 0) {
        return SlotContent::Empty;
    }
    let raw: RawHeader = zerocopy::transmute!(*bytes);
    let path_len = usize::from(raw.path_len.get());
    let is_valid = raw.magic == MAGIC
        && raw.format.get() == format_of(raw.flags.get())
        && raw.crc.get() == crc32c(&bytes[..SECTOR - 4]).0
        && raw.cluster.get() == cluster.0
        && raw.chunk.get() == chunk.0
        && path_len <= NOTE_PATH_MAX;
    if !is_valid {
        return SlotContent::Damaged;
    }
    let flags = raw.flags.get();
    let Some((path, fragment)) = split_path_field(&raw.path[..path_len], flags) else {
        return SlotContent::Damaged;
    };
    let size_of = |shift: u8| ChunkSize::try_from(1_u32.checked_shl(shift.into()).unwrap_or(0)).ok();
    let note = match (flags & FLAG_NOTE != 0, size_of(raw.chunk_shift)) {
        (true, Some(chunk_size)) => Some(FileNote {
            path: path.to_vec().into(),
            fragment: fragment.map(Box::new),
            size: raw.size.get(),
            epoch: SizeEpoch(raw.size_as_of.get()),
            chunk_size,
            goals: NotedGoals::from_bits(flags >> GOALS_SHIFT),
        }),
        // The checksum matches, so a back-reference without a valid chunk size comes from a release that does not know
        // this format.
        (true, None) | (false, _) => None,
    };
    let header = Header {
        chunk,
        version: ChunkVersion(raw.version.get()),
        config: ConfigNum(raw.config.get()),
        open_num: OpenNum(raw.open_num.get()),
        size_epoch: SizeEpoch(raw.size_epoch.get()),
        open: flags & FLAG_OPEN != 0,
        learner: flags & FLAG_LEARNER != 0,
        failed: flags & FLAG_FAILED != 0,
        seq_synced: Seq(raw.seq_synced.get()),
        os_boot: OsBootId(raw.os_boot.get()),
        ino: Ino(raw.ino.get()),
        index: ChunkIndex(raw.index.get()),
        digest: Digest(raw.digest.get()),
        extent: raw.extent.get(),
        members: raw.members,
        note,
        written_s: 0,
    };
    SlotContent::Valid { header, slot_gen: raw.slot_gen.get() }
}

/// The bytes of a slot that a pack's record keeps before the path: the flags, `version` to `digest`, and `extent` to
/// `size_as_of`.
const COMPACT: [Range<usize>; 3] = [
    offset_of!(RawHeader, flags)..offset_of!(RawHeader, cluster),
    offset_of!(RawHeader, version)..offset_of!(RawHeader, slot_gen),
    offset_of!(RawHeader, extent)..PATH_AT,
];
const PATH_AT: usize = offset_of!(RawHeader, path);

fn path_len(header: &Header) -> usize {
    let identity = if header.is_fragment() { FragmentOf::LEN } else { 0 };
    header.note.as_ref().map_or(0, |note| (note.path.len() + identity).min(NOTE_PATH_MAX))
}

pub(super) fn compact_len(header: &Header) -> usize {
    COMPACT.iter().map(Range::len).sum::<usize>() + path_len(header)
}

/// Appends the header as a pack's record holds it.
pub(super) fn encode_compact(header: &Header, out: &mut Vec<u8>) {
    let slot = encode(header, ClusterId(0), 0);
    COMPACT.into_iter().for_each(|range| out.extend_from_slice(&slot[range]));
    out.extend_from_slice(&slot[PATH_AT..PATH_AT + path_len(header)]);
}

/// Decodes it by rebuilding the slot, so that headers have one validator.
pub(super) fn decode_compact(mut bytes: &[u8], chunk: ChunkId) -> Option<Header> {
    let mut slot = encode(&Header::new(chunk, ChunkVersion(0), ConfigNum(0), OpenNum(0)), ClusterId(0), 0);
    for range in COMPACT {
        let field = bytes.split_off(..range.len())?;
        slot[range].copy_from_slice(field);
    }
    let flags = u32::from_le_bytes(slot[COMPACT[0].clone()].try_into().ok()?);
    slot[offset_of!(RawHeader, format)..offset_of!(RawHeader, flags)]
        .copy_from_slice(&format_of(flags).to_le_bytes());
    let path = &bytes[..bytes.len().min(NOTE_PATH_MAX)];
    slot[PATH_AT..PATH_AT + path.len()].copy_from_slice(path);
    let crc = crc32c(&slot[..SECTOR - 4]).0;
    slot[SECTOR - 4..].copy_from_slice(&crc.to_le_bytes());
    match decode(&slot, ClusterId(0), chunk) {
        SlotContent::Valid { header, .. } => Some(header),
        SlotContent::Empty | SlotContent::Damaged => None,
    }
}

/// Generations wrap around, so that any value read from a disk has a successor.
fn is_newer(slot_gen: u64, other: u64) -> bool {
    slot_gen.wrapping_sub(other).cast_signed() > 0
}

/// Tracks the two slots of a file, and which of them may be written next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slots {
    /// The generation in the newest slot, or 0 before the first write.
    pub(super) slot_gen: u64,
    current: usize,
    /// The newest slot was written after the last sync.
    unsynced: bool,
    /// No sync has covered either slot yet.
    fresh: bool,
}

impl Slots {
    /// The state of a file without a header.
    pub(super) const NONE: Slots = Slots { slot_gen: 0, current: 1, unsynced: false, fresh: true };

    /// Returns the newest header in the two slots of a file, and the number of corrupt slots.
    pub(super) fn choose(slots: [SlotContent; 2]) -> (Option<(Header, Slots)>, u32) {
        let mut best: Option<(Header, Slots)> = None;
        let mut damaged = 0;
        for (current, slot) in slots.into_iter().enumerate() {
            match slot {
                SlotContent::Empty => {}
                SlotContent::Damaged => damaged += 1,
                SlotContent::Valid { header, slot_gen } => {
                    if best.as_ref().is_none_or(|(_, slots)| is_newer(slot_gen, slots.slot_gen)) {
                        best = Some((header, Slots { slot_gen, current, unsynced: false, fresh: false }));
                    }
                }
            }
        }
        (best, damaged)
    }

    /// Chooses the slot for the next header. If the newest slot is unsynced and a sync has covered the other, the
    /// newest is overwritten: only the synced slot is sure to survive a power cut.
    pub(super) fn next(self) -> (usize, Slots) {
        let current = if self.unsynced && !self.fresh { self.current } else { 1 - self.current };
        Slots { current, ..self }.again()
    }

    /// Chooses the newest slot again for the next header.
    pub(super) fn again(self) -> (usize, Slots) {
        (self.current, Slots { slot_gen: self.slot_gen.wrapping_add(1), unsynced: true, ..self })
    }

    /// Returns whether finding `slot_gen` in this slot shows that the last write to it was lost.
    pub(super) fn is_lost(self, slot: usize, slot_gen: u64) -> bool {
        if slot == self.current { slot_gen != self.slot_gen } else { !is_newer(self.slot_gen, slot_gen) }
    }

    /// Records that a sync covered all headers up to `slot_gen`.
    pub(super) fn synced(&mut self, slot_gen: u64) {
        self.fresh = false;
        if self.slot_gen == slot_gen {
            self.unsynced = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Header {
        Header {
            version: ChunkVersion(0x0102_0304),
            config: ConfigNum(5),
            open_num: OpenNum(6),
            size_epoch: SizeEpoch(7),
            learner: true,
            seq_synced: Seq(0x1122_3344_5566_7788),
            os_boot: OsBootId(0xaabb),
            ino: Ino(9),
            index: ChunkIndex(10),
            digest: Digest(0xccdd),
            extent: 0x0102_0304,
            members: 3,
            note: Some(FileNote::new(b"/a/b", 0x0506_0708, SizeEpoch(6), ChunkSize::DEFAULT)),
            ..Header::new(ChunkId(0x0001_0000_0000_002a), ChunkVersion(0), ConfigNum(0), OpenNum(0))
        }
    }

    const CLUSTER: ClusterId = ClusterId(0x00ff);

    #[test]
    fn golden_fragment_header_slot() {
        let shape = dfs_proto::coding::Shape { code: "4+2".parse().unwrap(), blocks: 0x0102 };
        let identity =
            FragmentOf { chunk: ChunkId(0x11), open_num: OpenNum(0x12), digest: 0x13, shape, number: 5 };
        let fragment = Header { note: sample().note.map(|note| note.for_fragment(identity)), ..sample() };
        let bytes = encode(&fragment, CLUSTER, 3);
        let hex: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(
            hex,
            include_str!("../../tests/fixtures/header-v2.hex").split_whitespace().collect::<String>()
        );
        assert!(
            matches!(decode(&bytes, CLUSTER, fragment.chunk), SlotContent::Valid { header, .. } if header == fragment)
        );
    }

    #[test]
    fn golden_header_slot() {
        let golden = include_str!("../../tests/fixtures/header-v1.hex");
        let bytes = encode(&sample(), CLUSTER, 3);
        let hex: String = bytes.iter().map(|b| format!("{b:02x}")).collect();
        assert_eq!(hex, golden.split_whitespace().collect::<String>());
        let SlotContent::Valid { header, slot_gen } = decode(&bytes, CLUSTER, sample().chunk) else {
            panic!("not valid")
        };
        assert_eq!((header, slot_gen), (sample(), 3));
    }

    #[test]
    fn goals_are_encoded_above_the_flags() {
        let goal = |goal, max| dfs_proto::admin::Goal { goal: Some(goal), max: Some(max) };
        let goals = NotedGoals { file: goal(2, 3), dir: goal(15, 16) };
        let note = sample().note.map(|note| FileNote { goals, ..note });
        let header = Header { note, ..sample() };
        let bytes = encode(&header, CLUSTER, 3);
        assert_eq!(bytes[12..16], (11_u32 | (2 | 3 << 5 | 15 << 10 | 16 << 15) << 8).to_le_bytes());
        let SlotContent::Valid { header: back, .. } = decode(&bytes, CLUSTER, header.chunk) else {
            panic!("not valid")
        };
        assert_eq!(back, header);
    }

    #[test]
    fn every_flipped_bit_of_a_slot_is_detected() {
        let bytes = encode(&sample(), CLUSTER, 3);
        for bit in 0..SECTOR * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(decode(&flipped, CLUSTER, sample().chunk), SlotContent::Damaged), "bit {bit}");
        }
        assert!(matches!(decode(&bytes, ClusterId(1), sample().chunk), SlotContent::Damaged));
        assert!(matches!(decode(&bytes, CLUSTER, ChunkId(1)), SlotContent::Damaged));
        assert!(matches!(decode(&[0; SECTOR], CLUSTER, ChunkId(1)), SlotContent::Empty));
    }

    #[test]
    fn long_path_keeps_its_suffix() {
        let path: Vec<u8> = (0..=255).chain(0..=255).collect();
        let note =
            FileNote { path: path.clone().into(), ..FileNote::new(b"", 0, SizeEpoch(0), ChunkSize::DEFAULT) };
        let header = Header { note: Some(note), ..sample() };
        let SlotContent::Valid { header: back, .. } =
            decode(&encode(&header, CLUSTER, 1), CLUSTER, header.chunk)
        else {
            panic!("not valid")
        };
        assert_eq!(back.note.unwrap().path[..], path[512 - NOTE_PATH_MAX..]);
    }

    #[test]
    fn synced_slot_is_never_overwritten() {
        let (first, mut slots) = Slots::NONE.next();
        assert_eq!(first, 0);
        slots.synced(1);
        let (second, slots) = slots.next();
        let (third, mut slots) = slots.next();
        assert_eq!((second, third), (1, 1));
        slots.synced(2);
        assert_eq!(slots.next().0, 1, "an older sync covers nothing newer");
        slots.synced(3);
        assert_eq!(slots.next().0, 0);
    }

    #[test]
    fn slot_generation_wraps_around() {
        let valid = |slot_gen| SlotContent::Valid { header: sample(), slot_gen };
        let newest = |slots| Slots::choose(slots).0.unwrap().1;
        let (slot, next) = newest([valid(u64::MAX), valid(u64::MAX - 1)]).next();
        assert_eq!((slot, next.slot_gen), (1, 0));
        assert_eq!(newest([valid(u64::MAX), valid(0)]).current, 1);
        assert!(!next.is_lost(0, u64::MAX) && next.is_lost(0, 0) && next.is_lost(0, 1));
    }

    #[test]
    fn change_to_an_older_config_is_refused() {
        let mut header = sample();
        let older = HeaderChange { config: Some(ConfigNum(4)), open: Some(false), ..HeaderChange::default() };
        assert!(!older.apply(&mut header));
        assert_eq!(header, sample());
        let newer = HeaderChange { config: Some(ConfigNum(8)), ..HeaderChange::default() };
        assert!(newer.apply(&mut header));
        assert_eq!(header.config, ConfigNum(8));
    }
}
