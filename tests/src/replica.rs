//! Reads a replica's bytes straight from its disk, so that oracles can compare members without trusting a digest.
//!
//! It follows the documented formats and bypasses the store. It thus works beside a running server, and changes nothing there.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use dfs_chunkserver::store::Stored;
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::checksum::{HOLE, LOST, crc32c, entry_of};

use crate::model::stamp::SECTOR;
use crate::rot::{BLOCK, BLOCK_LEN, DATA_AT, TABLE_AT};

const SECTOR_ENTRIES: usize = 126;
/// The offsets of the number of blocks, and of their checksums, in the head of a packed record.
const HEAD_BLOCKS_AT: usize = 15;
const HEAD_TABLE_AT: usize = 44;
const ZEROS: &[u8] = &[0; BLOCK_LEN];

/// The blocks that are not all zeros, by number. `None` is a block that fails its checksum, which no server would serve.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Replica(BTreeMap<u64, Option<Vec<u8>>>);

/// Reads a range, with zeros beyond the end of the file.
fn read(file: &impl DiskFile, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes =
        vec![0; usize::try_from(range.end.saturating_sub(range.start)).map_err(io::Error::other)?];
    file.read_at(&mut bytes, range.start)?;
    Ok(bytes)
}

fn words(bytes: &[u8]) -> impl Iterator<Item = u32> {
    bytes.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word))
}

impl Replica {
    #[must_use]
    pub fn of_bytes(bytes: &[u8]) -> Replica {
        let blocks = (0..).zip(bytes.chunks(BLOCK_LEN)).filter(|(_, block)| *block != ZEROS);
        Replica(blocks.map(|(number, block)| (number, Some(block.to_vec()))).collect())
    }

    /// Reads a replica that has its own file.
    ///
    /// # Errors
    /// When the file is missing or unreadable.
    pub fn in_file(disk: &impl Disk, path: &str) -> io::Result<Replica> {
        let file = disk.open(path, Open::Existing)?;
        let data = DATA_AT..file.len()?.max(DATA_AT);
        let sectors = (data.end - data.start).div_ceil(BLOCK * SECTOR_ENTRIES as u64);
        let table = read(&file, TABLE_AT..TABLE_AT + sectors * SECTOR as u64)?;
        let entries = table.chunks(SECTOR).flat_map(|sector| {
            let is_intact = sector.ends_with(&crc32c(&sector[..SECTOR - 4]).0.to_le_bytes());
            words(sector).take(SECTOR_ENTRIES).map(move |entry| if is_intact { entry } else { LOST })
        });
        Replica::read_blocks(&file, &data, entries)
    }

    /// Reads a packed replica.
    ///
    /// # Errors
    /// When a pack is missing or unreadable, or the record's head is damaged.
    pub fn in_pack(disk: &impl Disk, stored: &Stored) -> io::Result<Replica> {
        let pack = disk.open(&stored.head_file, Open::Existing)?;
        let head = read(&pack, stored.heads[0].clone())?;
        if head.len() < HEAD_TABLE_AT || head != read(&pack, stored.heads[1].clone())? {
            return Err(io::Error::other(format!("the head of {stored:?} is damaged")));
        }
        let entries = words(&head[HEAD_TABLE_AT..]).take(head[HEAD_BLOCKS_AT].into());
        Replica::read_blocks(&disk.open(&stored.data_file, Open::Existing)?, &stored.data, entries)
    }

    fn read_blocks(
        file: &impl DiskFile,
        data: &Range<u64>,
        entries: impl Iterator<Item = u32>,
    ) -> io::Result<Replica> {
        let mut blocks = BTreeMap::new();
        for (number, entry) in (0..).zip(entries).filter(|(_, entry)| *entry != HOLE) {
            let at = data.start + number * BLOCK;
            let mut block = read(file, at..data.end.min(at + BLOCK))?;
            block.resize(BLOCK_LEN, 0);
            let block = Some(block).filter(|block| entry_of(crc32c(block)) == entry);
            if block.as_deref() != Some(ZEROS) {
                blocks.insert(number, block);
            }
        }
        Ok(Replica(blocks))
    }

    fn block(&self, number: u64) -> Option<&[u8]> {
        self.0.get(&number).map_or(Some(ZEROS), Option::as_deref)
    }

    /// Returns a block for which the two replicas would serve different bytes.
    #[must_use]
    pub fn differing_block(&self, other: &Replica) -> Option<u64> {
        let differs =
            |number: &u64| self.block(*number).zip(other.block(*number)).is_some_and(|(a, b)| a != b);
        self.0.keys().chain(other.0.keys()).copied().find(differs)
    }
}
