//! Removes data beyond the end of a file, which a later extension would show in place of zeros.
//!
//! Servers have such data if its writer died before it committed the size, or if the master lost that commit. Both leave the
//! file's writes in doubt. The file is then truncated to its own size: when a finalization finds such data, and at the latest
//! before it gets a writer or is extended.

use dfs_proto::ids::Ino;
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use super::Truncation;
use crate::core::Core;
use crate::core::coherence::tails::Tail;
use crate::core::dispatch::continuations::Then;
use crate::core::replication::finalize::abandoned::GrantReadiness;
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::command::{Command, FinalizedChunk};
use crate::core::state::namespace::Caller as By;
use crate::core::state::ops::{NsCommand, Trim, TruncateBy, TruncateIntent, TruncateStep};

impl Core {
    /// Returns whether a chunk may have data that its file's size does not cover, and that no later log can make part of the file.
    fn is_beyond_end(&self, ((ino, chunk), extent): Tail) -> bool {
        let (ns, chunk_size) = (&self.state.ns, self.state.ns.chunk_size());
        let (Ok(inode), Some(meta)) = (ns.inode(ino), self.state.chunks.get(chunk)) else { return false };
        let extent = extent.unwrap_or(chunk_size.bytes());
        ns.chunk_at(ino, meta.index) == Ok(Some(chunk))
            && extent > 0
            && chunk_size.start_of(meta.index).saturating_add(extent.into()) > inode.size
            && chunk.generation() >= self.generation()
    }

    /// Returns whether a size may be pending or in the log's unapplied records.
    fn awaits_size(&self, ino: Ino, tails: &[Tail]) -> bool {
        self.engine.may_resize(ino)
            || tails.iter().any(|((_, chunk), _)| self.state.dir_grants.expects(ino, *chunk))
    }

    /// Delays a file's first writer or its extension until no data lies beyond its end. The caller has cleared the grants of other
    /// sessions, and the request has recalled the file's directory.
    ///
    /// # Errors
    /// `Recalling` while the file is finalized or truncated, and those of a truncation.
    pub(in crate::core::fs) fn await_trim(&mut self, ino: Ino) -> Result<(), Status> {
        if self.coherence.has_active_writer(ino) {
            return Ok(());
        }
        if self.may_have_abandoned_writes(ino) && self.prepare_grant(ino, true) == GrantReadiness::Wait {
            return Err(Status::Recalling);
        }
        let tails = self.coherence.tails().of(ino);
        if !tails.iter().any(|tail| self.is_beyond_end(*tail)) {
            return Ok(());
        }
        match if self.awaits_size(ino, &tails) { Ok(()) } else { self.trim(ino) } {
            Ok(()) => Err(Status::Recalling),
            // The file's end cannot be written either, a flag keeps the file from having a gap, or the masters are being upgraded.
            Err(Status::Io | Status::DiskFailed | Status::NotPermitted | Status::NotSupported) => Ok(()),
            Err(status) => Err(status),
        }
    }

    /// Truncates a file to its own size.
    fn trim(&mut self, ino: Ino) -> Result<(), Status> {
        let inode = self.state.ns.inode(ino)?;
        let (size, now, by) =
            (inode.size, self.now.wall, TruncateBy { caller: By::default(), by_handle: true });
        let last = NsCommand::Trim(Trim { ino, size_epoch: inode.size_epoch });
        if !self.state.group.accepts(Command::Ns(last.clone()).version()) {
            return Err(Status::NotSupported);
        }
        let command = match self.state.ns.truncate_step(ino, size)? {
            TruncateStep::Direct => last,
            TruncateStep::Boundary { chunk, index, from } => {
                let meta = self.state.chunks.get(chunk).ok_or(Status::Io)?;
                self.check_can_zero(chunk, &meta, from)?;
                if self.state.is_immutable(chunk, &meta) {
                    return Err(self.unshare(ChunkSlot { ino, index }, chunk, &meta));
                }
                NsCommand::TruncateIntent(TruncateIntent { ino, size, now, by })
            }
        };
        self.state.ns.check(&command)?;
        let truncation = Truncation { is_trim: true, ..Truncation::without_caller(ino) };
        let index = self.propose(None, Command::Ns(command), Then::Truncation(Box::new(truncation)))?;
        log::info!(ino:%; "removing uncommitted data beyond the end of the file");
        self.fs.truncations.begin(ino, index);
        for (key, _) in self.coherence.tails().of(ino) {
            self.coherence.tails().remove(key);
        }
        Ok(())
    }

    /// Trims a file in which a finalization has found data beyond the end, unless a client may rely on the file as it is.
    fn trim_if_idle(&mut self, tail @ ((ino, chunk), _): Tail) {
        let grants = self.coherence.grants();
        // A file gets no grant while its writes are in doubt.
        let has_no_grant =
            !grants.is_in_use(ino) || self.coherence.abandoned().chunks_of(ino).any(|other| other == chunk);
        let is_queueable =
            self.state.ns.inode(ino).is_ok_and(|inode| self.state.dir_grants.holder(inode.parent).is_some());
        let is_shared = self.state.chunks.get(chunk).is_none_or(|meta| self.state.is_immutable(chunk, &meta));
        if has_no_grant
            && !(grants.is_written(ino) || is_queueable || is_shared || self.awaits_size(ino, &[tail]))
            && let Err(status) = self.trim(ino)
        {
            log::debug!("inode {ino}: cannot remove the data beyond the end of the file yet: {status}");
        }
    }

    /// Compares the extents of newly finalized chunks with the sizes of their files. Call it before their writes stop being in doubt.
    pub(crate) fn trim_tails(&mut self, chunks: &[FinalizedChunk]) {
        for &FinalizedChunk { chunk, .. } in chunks {
            let Some(meta) = self.state.chunks.get(chunk).filter(|meta| !meta.open) else { continue };
            let Some(extent) = self.replication.finalizer().extent(chunk) else { continue };
            let (key, size) =
                ((meta.ino, chunk), self.state.ns.inode(meta.ino).map_or(0, |inode| inode.size));
            // A server that has crashed rounds the extent up to a block.
            let (index, end) = self.state.ns.chunk_size().locate(size);
            let is_rounded = meta.index == index && extent == end.next_multiple_of(BLOCK_SIZE);
            let was_in_doubt = self.coherence.tails().remove(key);
            let tail = (key, (!is_rounded).then_some(extent));
            if (was_in_doubt || !is_rounded) && self.is_beyond_end((key, Some(extent))) {
                self.coherence.tails().insert(tail);
                tail.1.iter().for_each(|_| self.trim_if_idle(tail));
            }
        }
    }

    /// Drops the entries of chunks that end within their files, and trims the files that have become idle.
    pub(super) fn tails_tick(&mut self) {
        for tail @ (key, extent) in self.coherence.tails().next_slice() {
            if !self.is_beyond_end(tail) {
                self.coherence.tails().remove(key);
            } else if extent.is_some() {
                self.trim_if_idle(tail);
            }
        }
    }
}
