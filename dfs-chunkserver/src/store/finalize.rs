//! Finalization: syncs the data, then writes and syncs a header with the finalized state and the table's digest.
//!
//! A finalized header is trusted after a power cut, so it must never reach the disk before the data.

use dfs_disk::Disk;
use dfs_proto::checksum::{Digest, digest_of};
use dfs_proto::ids::{ChunkId, OpenNum, Seq};
use dfs_proto::note::FileNote;

use super::Store;
use super::error::Result;

/// One chunk for [`Store::finalize_many`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ToFinalize {
    pub chunk: ChunkId,
    pub open_num: OpenNum,
    /// The last write that the chunk contains.
    pub seq: Seq,
    /// The new back-reference for its header. `None` keeps the current one.
    pub note: Option<FileNote>,
}

/// The contents of a finalized chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Contents {
    pub digest: Digest,
    /// The number of blocks that are not holes.
    pub blocks: u32,
    /// The offset at which the written data ends.
    pub extent: u32,
}

impl<D: Disk> Store<D> {
    /// Finalizes chunks, each in the given write epoch and with the given last write. A large batch costs two syncs of
    /// the disk. Returns `None` for a chunk that was written or reopened meanwhile.
    pub fn finalize_many(&self, chunks: &[ToFinalize]) -> Vec<Result<Option<Contents>>> {
        let batch: Vec<(ChunkId, Option<Seq>)> = chunks.iter().map(|request| (request.chunk, None)).collect();
        let synced = self.sync_each(&batch);
        let write = |(request, synced): (_, Result<(), _>)| {
            synced.and_then(|()| self.write_finalized_header(request))
        };
        let mut results: Vec<_> = chunks.iter().zip(synced).map(write).collect();
        let written: Vec<usize> =
            (0..chunks.len()).filter(|at| matches!(results[*at], Ok(Some(_)))).collect();
        let batch: Vec<_> = written.iter().map(|at| (chunks[*at].chunk, Some(chunks[*at].seq))).collect();
        for (at, synced) in written.into_iter().zip(self.sync_each(&batch)) {
            match synced.and_then(|()| self.is_finalized(chunks[at].chunk, chunks[at].open_num)) {
                Ok(true) => {}
                Ok(false) => results[at] = Ok(None),
                Err(error) => results[at] = Err(error),
            }
        }
        self.limit_open_files();
        results
    }

    /// Writes the finalized header of a chunk whose data has been synced.
    fn write_finalized_header(&self, request: &ToFinalize) -> Result<Option<Contents>> {
        let (id, open_num) = (request.chunk, request.open_num);
        if let Err(error) = self.trim(id) {
            log::debug!("chunk {id}: cannot release preallocated space: {error}");
        }
        let chunk = self.find(id)?;
        let mut state = self.lock_open(&chunk)?;
        if state.dirty() || state.header.open_num > open_num {
            return Ok(None);
        }
        if state.has_altered_table() {
            return Err(self.fail_altered(&mut state));
        }
        // A replica without a file holds only zeros, and has the digest of an empty table.
        let digest = state.body.as_ref().map_or_else(|| digest_of(&[]), |body| body.table.digest());
        state.is_altered = false;
        let header = &mut state.header;
        (header.open_num, header.open, header.digest) = (open_num, false, digest);
        header.seq_synced = request.seq;
        if let Some(note) = &request.note {
            let old = header.note.replace(note.clone());
            // An unlinked file keeps its last path, which helps a rescue.
            if let (true, Some(new), Some(old)) = (note.path.is_empty(), &mut header.note, old) {
                new.path = old.path;
            }
        }
        self.header_to_file(&mut state)?;
        let blocks = state.body.as_ref().map_or(0, |body| body.table.data_blocks());
        Ok(Some(Contents { digest, blocks, extent: state.header.extent }))
    }

    fn is_finalized(&self, id: ChunkId, open_num: OpenNum) -> Result<bool> {
        let header = self.header(id)?;
        Ok(!header.open && header.open_num == open_num)
    }
}
