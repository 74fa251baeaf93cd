//! Reads a checkpoint. Verifies each block before returning it, and checks that the blocks are in order and complete.

use bytes::Bytes;
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::ids::{ClusterId, LogIndex};

use super::format::{self, FOOTER_LEN, HEAD_LEN, Head, PREFIX_LEN, Totals};
use super::{CheckpointError, CheckpointMeta, io_at};

/// A verified block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Block {
    pub section: u16,
    pub bytes: Bytes,
}

/// A checkpoint being read.
#[derive(Debug)]
pub struct CheckpointReader<D: Disk> {
    path: String,
    file: D::File,
    len: u64,
    at: u64,
    seed: u32,
    meta: CheckpointMeta,
    totals: Totals,
    ended: bool,
}

impl<D: Disk> CheckpointReader<D> {
    pub(super) fn open(
        disk: &D,
        cluster: ClusterId,
        path: String,
        index: LogIndex,
    ) -> Result<CheckpointReader<D>, CheckpointError> {
        let io = io_at(&path);
        let damaged = |what| CheckpointError::Damaged { path: path.clone(), offset: 0, what };
        let file = disk.open(&path, Open::Existing).map_err(io)?;
        let len = file.len().map_err(io)?;
        let mut header = vec![0; PREFIX_LEN];
        if file.read_at(&mut header, 0).map_err(io)? < PREFIX_LEN {
            return Err(damaged("truncated header"));
        }
        let body = format::body_len(&header).ok_or_else(|| damaged("invalid header"))?;
        header.resize(PREFIX_LEN + body, 0);
        if file.read_at(&mut header, 0).map_err(io)? < header.len() {
            return Err(damaged("truncated header"));
        }
        let (meta, seed) = format::decode_header(&header, cluster, &path)?;
        if index != meta.id.index {
            return Err(damaged("the index does not match the file name"));
        }
        let at = header.len() as u64;
        Ok(CheckpointReader { path, file, len, at, seed, meta, totals: Totals::default(), ended: false })
    }

    /// Returns the metadata from the checkpoint's header.
    #[must_use]
    pub fn meta(&self) -> &CheckpointMeta {
        &self.meta
    }

    /// Returns the next block, or `None` once the footer has confirmed that all blocks were read.
    ///
    /// # Errors
    /// `Damaged` with the offset. The caller must then discard the blocks that it has read.
    pub fn next_block(&mut self) -> Result<Option<Block>, CheckpointError> {
        if self.ended {
            return Ok(None);
        }
        let (head, payload) = self.read_part(self.at)?;
        if head.number != self.totals.blocks {
            return Err(self.damaged(self.at, "a block is missing or repeated"));
        }
        let after = self.at + (HEAD_LEN + head.len) as u64;
        if head.footer {
            if payload != self.totals.encode()[..] || after != self.len {
                return Err(self.damaged(self.at, "the footer does not match the blocks"));
            }
            self.ended = true;
            return Ok(None);
        }
        if !self.meta.sections.iter().any(|section| section.id == head.section) {
            return Err(self.damaged(self.at, "block in an undeclared section"));
        }
        self.totals.add(head.len, head.crc);
        self.at = after;
        Ok(Some(Block { section: head.section, bytes: payload }))
    }

    /// Checks that the file ends with a footer.
    pub(super) fn check_footer(&self) -> Result<(), CheckpointError> {
        let from = self.len.saturating_sub((HEAD_LEN + FOOTER_LEN) as u64);
        let (head, _) = self.read_part(from.max(self.at))?;
        if head.footer { Ok(()) } else { Err(self.damaged(from, "missing footer")) }
    }

    fn read_part(&self, at: u64) -> Result<(Head, Bytes), CheckpointError> {
        let io = io_at(&self.path);
        let mut bytes = [0; HEAD_LEN];
        if self.file.read_at(&mut bytes, at).map_err(io)? < HEAD_LEN {
            return Err(self.damaged(at, "truncated before the footer"));
        }
        let head = Head::decode(&bytes).ok_or_else(|| self.damaged(at, "invalid block header"))?;
        // The length is not verified yet, so bound the allocation by the file's size.
        if at + (HEAD_LEN + head.len) as u64 > self.len {
            return Err(self.damaged(at, "truncated block"));
        }
        let mut payload = vec![0; head.len];
        if self.file.read_at(&mut payload, at + HEAD_LEN as u64).map_err(io)? < head.len {
            return Err(self.damaged(at, "truncated block"));
        }
        if !head.covers(self.seed, &bytes, &payload) {
            return Err(self.damaged(at, "block checksum mismatch"));
        }
        Ok((head, Bytes::from(payload)))
    }

    fn damaged(&self, offset: u64, what: &'static str) -> CheckpointError {
        CheckpointError::Damaged { path: self.path.clone(), offset, what }
    }
}
