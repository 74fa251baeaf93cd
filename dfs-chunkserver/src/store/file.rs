//! A replica's file: its own, or a view that presents a packed replica in the same layout.
//!
//! The view lets reads, writes and repairs use one implementation. It stages changed blocks in memory, and ignores writes
//! to the header and the table. Before the operation releases the chunk's lock, [`super::packed`] appends all of it as
//! one record.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::sync::Arc;

use dfs_disk::DiskFile;
use parking_lot::Mutex;

use super::layout::{BLOCK, DATA_AT, index};
use super::pack::{DATA_MAX, Data};

#[derive(Debug)]
pub(super) enum ChunkFile<F> {
    Own(F),
    Packed(Mutex<View<F>>),
}

#[derive(Debug)]
pub(super) struct View<F> {
    /// `None` before the first record.
    pack: Option<Arc<F>>,
    pub(super) data: Data,
    /// Blocks written since the last record, by their offset in the chunk.
    staged: BTreeMap<usize, Vec<u8>>,
    /// The next record needs new data.
    pub(super) changed: bool,
}

impl<F> View<F> {
    pub(super) fn new(pack: Option<Arc<F>>, data: Data) -> View<F> {
        View { changed: pack.is_none(), pack, data, staged: BTreeMap::new() }
    }
}

impl<F> ChunkFile<F> {
    pub(super) fn packed(pack: Option<Arc<F>>, data: Data) -> ChunkFile<F> {
        ChunkFile::Packed(Mutex::new(View::new(pack, data)))
    }

    pub(super) fn view(&self) -> Option<&Mutex<View<F>>> {
        match self {
            ChunkFile::Own(_) => None,
            ChunkFile::Packed(view) => Some(view),
        }
    }
}

/// Converts an offset in a chunk file to one in the chunk. `None` for the header and the table.
fn in_chunk(offset: u64) -> Option<usize> {
    usize::try_from(offset.checked_sub(DATA_AT)?).ok()
}

/// Fills `buf` with whole blocks. `read` reads the pack, and returns `None` if it would block.
fn read_view<F>(
    view: &Mutex<View<F>>,
    buf: &mut [u8],
    offset: u64,
    read: impl Fn(&F, &mut [u8], u64) -> io::Result<Option<usize>>,
) -> io::Result<Option<usize>> {
    let start = in_chunk(offset).expect("a packed replica's header and table are read from its record");
    // Not locked during the read, so that a cached read never waits behind one that seeks.
    let (pack, data, all_staged) = {
        let view = view.lock();
        let all_staged = (start..start + buf.len()).step_by(BLOCK).all(|at| view.staged.contains_key(&at));
        (view.pack.clone(), view.data, all_staged)
    };
    let stored = index(data.len).saturating_sub(start).min(buf.len());
    let mut filled = 0;
    if let Some(pack) = pack.filter(|_| stored > 0 && !all_staged) {
        let Some(len) = read(&pack, &mut buf[..stored], u64::from(data.at) + start as u64)? else {
            return Ok(None);
        };
        filled = len;
    }
    buf[filled..].fill(0);
    for (at, block) in view.lock().staged.range(start..start + buf.len()) {
        buf[at - start..][..BLOCK].copy_from_slice(block);
    }
    Ok(Some(buf.len()))
}

impl<F: DiskFile> ChunkFile<F> {
    /// Runs an operation that means nothing for a packed replica.
    fn if_own(&self, operation: impl FnOnce(&F) -> io::Result<()>) -> io::Result<()> {
        match self {
            ChunkFile::Own(file) => operation(file),
            ChunkFile::Packed(_) => Ok(()),
        }
    }
}

impl<F: DiskFile> DiskFile for ChunkFile<F> {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        match self {
            ChunkFile::Own(file) => file.read_at(buf, offset),
            ChunkFile::Packed(view) => {
                read_view(view, buf, offset, |pack, buf, at| pack.read_at(buf, at).map(Some))?;
                Ok(buf.len())
            }
        }
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        match self {
            ChunkFile::Own(file) => file.read_cached_at(buf, offset),
            ChunkFile::Packed(view) => read_view(view, buf, offset, F::read_cached_at),
        }
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        let (Some(view), Some(start)) = (self.view(), in_chunk(offset)) else {
            return self.if_own(|file| file.write_at(bufs, offset));
        };
        let mut view = view.lock();
        for (block, at) in bufs.iter().flat_map(|buf| buf.chunks(BLOCK)).zip((start..).step_by(BLOCK)) {
            assert!(block.len() == BLOCK && at < index(DATA_MAX), "whole blocks within the pack limit");
            view.staged.insert(at, block.to_vec());
            view.changed = true;
        }
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        match self {
            ChunkFile::Own(file) => file.sync_data(),
            ChunkFile::Packed(_) => unreachable!("a packed replica is synced with its pack"),
        }
    }

    fn len(&self) -> io::Result<u64> {
        match self {
            ChunkFile::Own(file) => file.len(),
            ChunkFile::Packed(view) => Ok(DATA_AT + u64::from(view.lock().data.len)),
        }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.if_own(|file| file.set_len(len))
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.if_own(|file| file.allocate(offset, len))
    }

    /// Frees a range that the block table already marks as holes. A packed replica omits those bytes from its next record.
    fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        if let Some(view) = self.view() {
            view.lock().changed = true;
        }
        self.if_own(|file| file.punch(offset, len))
    }

    fn start_writeback(&self, offset: u64, len: u64) -> io::Result<()> {
        self.if_own(|file| file.start_writeback(offset, len))
    }

    fn start_reading(&self, offset: u64, len: u64) -> io::Result<()> {
        self.if_own(|file| file.start_reading(offset, len))
    }

    fn copy_to(&self, to: &Self, offset: u64, len: u64) -> io::Result<()> {
        if let (ChunkFile::Own(from), ChunkFile::Own(to)) = (self, to) {
            return from.copy_to(to, offset, len);
        }
        let mut bytes = vec![0; usize::try_from(len).expect("a packed replica is small")];
        self.read_at(&mut bytes, offset)?;
        to.write_at(&[IoSlice::new(&bytes)], offset)
    }
}
