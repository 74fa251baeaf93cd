//! Looks up ranges, and reads and verifies them.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::chunk;
use dfs_proto::ids::ContentId;
use parking_lot::Mutex;

use crate::format::{BLOCK, CHECKSUM_LEN, Entry, Key, ZEROS, checksums_len, data_file};
use crate::index::{Hit, Index, Usage};

/// The reading side of a store. Clones share it.
#[derive(Clone, Debug)]
pub struct Reader<D> {
    pub(crate) disk: D,
    pub(crate) index: Arc<Mutex<Index>>,
}

impl<D: Disk> Reader<D> {
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.index.lock().usage()
    }

    /// Finds a range without disk I/O. Its segments become the last to be evicted.
    #[must_use]
    pub fn find(&self, content: ContentId, range: chunk::Range) -> Option<Hit> {
        let mut index = self.index.lock();
        let hit = index.find(Key::new(content, range.offset), range.offset.checked_add(range.len)?)?;
        index.note_use(&hit);
        Some(hit)
    }

    /// Reads a range. Returns `None` if it was evicted since it was found.
    ///
    /// # Errors
    /// `InvalidData` for a checksum mismatch, or the error of a failed call. The record is dropped, so that it can be stored again.
    pub fn read(&self, hit: &Hit) -> io::Result<Option<Bytes>> {
        let mut parts = Vec::with_capacity(hit.records.len());
        for record in &hit.records {
            let entry = record.entry;
            let [from, to] = [hit.range.start.max(entry.key.offset), hit.range.end.min(entry.end())]
                .map(|at| (at - entry.key.offset) as usize);
            if entry.position == ZEROS {
                parts.push(vec![0; to - from].into());
                continue;
            }
            // Opened for each read, so that the store holds few descriptors, and none that keeps a deleted file's space.
            let file = self.disk.open(&data_file(record.segment), Open::Existing);
            match file.and_then(|file| read_part(&file, entry, from..to)) {
                Ok(part) => parts.push(part),
                Err(error) => {
                    let mut index = self.index.lock();
                    if !index.overlapping(entry.key, entry.end()).contains(record) {
                        return Ok(None);
                    }
                    index.remove(record);
                    if error.kind() == io::ErrorKind::NotFound {
                        index.forget_records(record.segment);
                    }
                    return Err(error);
                }
            }
        }
        Ok(Some(if parts.len() == 1 { parts.swap_remove(0) } else { parts.concat().into() }))
    }
}

/// Reads and verifies the bytes at `part` of a record's data.
fn read_part(file: &impl DiskFile, entry: Entry, part: Range<usize>) -> io::Result<Bytes> {
    let blocks = part.start / BLOCK..part.end.div_ceil(BLOCK);
    let checksums = blocks.start * CHECKSUM_LEN..blocks.end * CHECKSUM_LEN;
    let data_start = checksums_len(entry.len);
    let data = data_start + blocks.start * BLOCK..data_start + (blocks.end * BLOCK).min(entry.len as usize);
    let read = |range: Range<usize>| {
        let mut bytes = vec![0; range.len()];
        let len = file.read_at(&mut bytes, u64::from(entry.position) + range.start as u64)?;
        if len == bytes.len() { Ok(Bytes::from(bytes)) } else { Err(corrupt()) }
    };
    let (stored, data) = if blocks.start == 0 {
        let both = read(0..data.end)?;
        (both.slice(checksums), both.slice(data))
    } else {
        (read(checksums)?, read(data)?)
    };
    if stored != entry.key.checksums(blocks.start, &data) {
        return Err(corrupt());
    }
    let skipped = blocks.start * BLOCK;
    Ok(data.slice(part.start - skipped..part.end - skipped))
}

fn corrupt() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a cached block fails its checksum")
}
