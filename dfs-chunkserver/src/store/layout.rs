//! File names on the disk, and offsets in a chunk file. The encodings are in [`super::header`] and [`super::table`].
//!
//! ```text
//! 0        header slot A, 512 bytes
//! 4096     header slot B, 512 bytes
//! 8192     table of checksums, up to 131 sectors of 512 bytes
//! 131072   data, block 0 first
//! ```

use dfs_proto::ids::ChunkId;
use dfs_proto::units::{BLOCK_SIZE, CHUNK_SIZE_MAX};

/// The block size, as a `usize` for indexing.
pub(super) const BLOCK: usize = BLOCK_SIZE as usize;
/// The offsets of the two header slots. They are in different pages, so one lost page cannot destroy both.
pub(super) const SLOTS: [u64; 2] = [0, 4096];
/// The offset of the checksum table.
pub(super) const TABLE_AT: u64 = 8192;
/// The offset of the data: the next power of two after the largest table (8192 + 131 * 512 = 75264), so that blocks are
/// aligned for any device and filesystem.
pub(super) const DATA_AT: u64 = 128 << 10;
/// The unit that drives write atomically.
pub(super) const SECTOR: usize = 512;
/// The number of entries in a table sector: (512 - 4 binding - 4 checksum) / 4.
pub(super) const SECTOR_ENTRIES: usize = 126;
/// The number of sectors in the largest chunk's table.
pub(super) const SECTORS_MAX: usize = (CHUNK_SIZE_MAX as usize / BLOCK).div_ceil(SECTOR_ENTRIES);

const _: () = assert!(TABLE_AT + (SECTORS_MAX * SECTOR) as u64 <= DATA_AT);

pub(crate) const LABEL: &str = "disk.json";
pub(super) const MHWM: &str = "mhwm";
pub(super) const BOOT: &str = "boot";
pub(super) const CLEAN: &str = "clean";
pub(super) const FENCES: &str = "fence.log";
/// The prefix of a marker file. The rest of its name is the boot id of the kernel under which a sync failed.
pub(super) const SUSPECT: &str = "suspect-";
pub(super) const SCRUB: &str = "scrub";
pub(super) const EVIDENCE: &str = "evidence.log";
pub(super) const CONFLICTS: &str = "conflicts";
pub(super) const CHUNKS: &str = "chunks";
pub(super) const PACKS: &str = "packs";
/// An empty file with preallocated space, which a full disk uses for deletions and compaction.
pub(super) const PACK_RESERVE: &str = "packs/reserve";
pub(super) const INDEX: &str = "index";
/// Partial copies of replicas that are moving from another disk.
pub(super) const INCOMING: &str = "incoming";
/// Exists while an operator wants the disk emptied.
pub(crate) const DRAINING: &str = "draining";
pub(super) const TRASH: &str = "trash";
/// Not `lost+found`, which mkfs creates for root and which other users cannot write to.
pub(super) const STRAYS: &str = "strays";

/// Returns the file offset of a block's data.
pub(super) fn data_at(block: u32) -> u64 {
    DATA_AT + u64::from(block) * u64::from(BLOCK_SIZE)
}

/// Converts a block number or count to an index.
pub(super) fn index(value: u32) -> usize {
    usize::try_from(value).expect("usize has 32 bits or more")
}

/// Converts an index or count of blocks or bytes within a chunk, which is at most 64 Mi.
pub(super) fn small(value: usize) -> u32 {
    u32::try_from(value).expect("bounded by the chunk size")
}

/// Returns a chunk's directory. The low byte of the id selects it, so consecutive chunks spread over all 256.
pub(super) fn chunk_dir(id: ChunkId) -> String {
    format!("{CHUNKS}/{:02x}", id.0 & 0xff)
}

/// Returns the path of a chunk's file, relative to the disk's root.
#[must_use]
pub fn chunk_path(id: ChunkId) -> String {
    format!("{CHUNKS}/{:02x}/{id}.chunk", id.0 & 0xff)
}

pub(super) fn pack_path(number: u32) -> String {
    format!("{PACKS}/{number:016x}.pack")
}

/// Returns the number of a file in `packs`, from 1. `None` for any other name.
pub(super) fn pack_number(name: &str) -> Option<u32> {
    u32::try_from(parse_id(name.strip_suffix(".pack")?)?.0).ok().filter(|number| *number > 0)
}

/// Returns a pack's name in the trash, like [`trash_name`].
pub(super) fn trashed_pack_name(at_s: u64, pack: u32, n: u64) -> String {
    format!("{at_s:016x}-{pack:016x}-{n:x}.pack")
}

/// Parses the name of a file in the directory `chunks/XX`. Returns `None` unless it names a chunk of that directory.
pub(super) fn chunk_of(dir: u8, name: &str) -> Option<ChunkId> {
    let id = parse_id(name.strip_suffix(".chunk")?)?;
    (id.0 & 0xff == u64::from(dir)).then_some(id)
}

/// Returns a chunk's name in the trash: the time of the move, the chunk id, and a number that makes the name unique.
pub(super) fn trash_name(at_s: u64, id: ChunkId, n: u64) -> String {
    format!("{at_s:016x}-{id}-{n:x}.chunk")
}

/// Returns the unique number in the name of a file in the trash, or `None` for a foreign name.
pub(super) fn trash_number(name: &str) -> Option<u64> {
    let (time, rest) = name.split_once('-')?;
    let (id, n) = rest.split_once('-')?;
    parse_id(time).and(parse_id(id))?;
    u64::from_str_radix(n.strip_suffix(".chunk").or(n.strip_suffix(".pack"))?, 16).ok()
}

/// Parses exactly 16 lower-case hex digits.
fn parse_id(text: &str) -> Option<ChunkId> {
    let exact = text.len() == 16 && text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    if exact { u64::from_str_radix(text, 16).ok().map(ChunkId) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip() {
        let id = ChunkId(0x0001_0000_0000_12ab);
        assert_eq!(chunk_path(id), "chunks/ab/00010000000012ab.chunk");
        assert_eq!(chunk_of(0xab, "00010000000012ab.chunk"), Some(id));
        for wrong in ["00010000000012AB.chunk", "00010000000012ab", "x.chunk", "+0010000000012ab.chunk"] {
            assert_eq!(chunk_of(0xab, wrong), None, "{wrong}");
        }
        assert_eq!(chunk_of(0xac, "00010000000012ab.chunk"), None);
        assert_eq!(trash_number(&trash_name(77, id, 0x1a)), Some(0x1a));
        assert_eq!(trash_number("keep me"), None);
    }
}
