//! fsync: makes a file's chunks and metadata durable, including the writes of other clients.

use std::collections::BTreeSet;
use std::sync::Arc;

use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::meta::{OpenChunkList, OpenChunks};
use dfs_proto::units::ChunkIndex;

use crate::deadline::Until;
use crate::dirs::Ticket;
use crate::error::{Error, Result};
use crate::inode::{Inode, Unsynced};
use crate::io::Io;
use crate::io::writeback::Extra;
use crate::net::Net;

impl<N: Net> Io<N> {
    /// Makes a file durable (F1 to F4).
    pub(crate) async fn sync_inode(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        datasync: bool,
        until: Until,
    ) -> Result<()> {
        if inode.ino.is_in_snapshot() {
            // A snapshot is durable from its creation.
            return Ok(());
        }
        let writes = inode.lock().writeback.writes();
        let queued = self.dirs.send_now();
        let mut synced = self.sync_open(inode, datasync, until).await;
        if let (Ok(()), Some(last)) = (synced, queued) {
            synced = Box::pin(self.sync_queued(inode, last, until)).await;
        }
        if synced.is_ok() {
            inode.lock().writeback.note_flushed(writes);
        }
        // The session's capabilities ended with it, so this handle has not synced the remaining writes.
        if inode.lock().is_dead() { Err(Error::Io) } else { synced }
    }

    /// Waits for the queued changes up to `last`, and makes those of this file durable. The file reports their loss.
    async fn sync_queued(&self, inode: &Arc<Inode>, last: Ticket, until: Until) -> Result<()> {
        _ = until.bound(self.dirs.outcome(last)).await?;
        if inode.lock().sync.last_change() <= self.session.log_seen().1 {
            return Ok(());
        }
        self.commit(inode, Extra::DURABLE, until).await
    }

    async fn sync_open(self: &Arc<Self>, inode: &Arc<Inode>, datasync: bool, until: Until) -> Result<()> {
        self.write_dirty(inode, datasync, until).await?;
        let (chunks, size, is_overwrite, shared, metadata) = {
            let state = inode.lock();
            let (_, durable) = self.session.log_seen();
            let chunks = state.sync.unsynced();
            let known = state.sync.unrecorded().is_empty()
                && chunks.iter().all(|chunk| state.sync.is_recorded(chunk));
            let (grows, shared) = (state.size.needs_commit(), state.is_shared());
            let is_changed = state.sync.last_change() > durable || (state.attrs.need_commit() && !datasync);
            // This client may not have seen the log index of other clients' commits.
            let metadata = grows || shared || is_changed;
            (chunks, state.size.acknowledged(), known && !grows, shared, metadata)
        };
        let own: BTreeSet<ChunkId> = chunks.iter().map(|unsynced| unsynced.chunk).collect();
        let others = async { if shared { self.sync_others(inode, own, until).await } else { Ok(()) } };
        if is_overwrite {
            // The commit does not depend on this data, so the three steps can run concurrently.
            let commit =
                async { if metadata { self.commit(inode, Extra::DURABLE, until).await } else { Ok(()) } };
            let sync = self.chunks.sync_chunks(inode, chunks, until);
            let (synced, committed, others) = tokio::join!(biased; sync, commit, others);
            return synced.map(drop).and(committed).and(others);
        }
        let (own, others) = tokio::join!(biased; self.sync_and_record(inode, chunks, size, until), others);
        others.and(own)
    }

    /// Syncs the data of a file that is about to be published. The master learns of that only if one request could not list the chunks.
    pub(crate) async fn sync_unnamed(self: &Arc<Self>, inode: &Arc<Inode>, until: Until) -> Result<()> {
        self.drain_durably(inode, until).await?;
        let (chunks, unrecorded, size) = {
            let state = inode.lock();
            (state.sync.unsynced(), state.sync.unrecorded().len(), state.size.acknowledged())
        };
        if chunks.len() + unrecorded > self.env.config.items_per_request {
            return Box::pin(self.sync_and_record(inode, chunks, size, until)).await;
        }
        let synced = self.chunks.sync_chunks(inode, chunks, until).await?;
        inode.lock().sync.note_unrecorded(synced);
        Ok(())
    }

    /// Syncs chunks, and reports to the master that they are durable up to `synced_size`.
    pub(crate) async fn sync_and_record(
        &self,
        inode: &Arc<Inode>,
        chunks: Vec<Unsynced>,
        synced_size: u64,
        until: Until,
    ) -> Result<()> {
        let synced = self.chunks.sync_chunks(inode, chunks, until).await?;
        let (mut synced, most) =
            ([inode.lock().sync.unrecorded(), synced].concat(), self.env.config.items_per_request);
        while synced.len() > most {
            let synced = synced.split_off(synced.len() - most);
            Box::pin(self.commit(inode, Extra { durable: true, synced, synced_size }, until)).await?;
        }
        self.commit(inode, Extra { durable: true, synced, synced_size }, until).await
    }

    /// Sends the dirty data (F1). If it only overwrites, the commit does not depend on it and travels at the same time.
    async fn write_dirty(self: &Arc<Self>, inode: &Arc<Inode>, datasync: bool, until: Until) -> Result<()> {
        let commits = {
            let mut state = inode.lock();
            let (_, durable) = self.session.log_seen();
            let overwrites = !state.buffer.is_clean() && state.visible_size() <= state.size.committed();
            // fdatasync does not need the mtime, but a stat or close would wait for a commit of its own.
            let wants_mtime = state.sync.count_sync() || !datasync;
            let is_due = state.sync.last_change() > durable || (state.attrs.need_commit() && wants_mtime);
            // In the other cases, a commit must follow the write anyway.
            overwrites && is_due && state.sync.is_up_to_date() && !state.is_shared()
        };
        if !commits {
            return self.drain_durably(inode, until).await;
        }
        let commit = self.commit(inode, Extra::DURABLE, until);
        let (written, committed) = tokio::join!(biased; self.drain_durably(inode, until), Box::pin(commit));
        written.and(committed)
    }

    /// Syncs the unsynced writes of other clients (F3). The caller syncs the chunks in `own`.
    async fn sync_others(&self, inode: &Arc<Inode>, own: BTreeSet<ChunkId>, until: Until) -> Result<()> {
        let grant = inode.lock().grant().id;
        let mut chunks = Vec::new();
        let mut first = Some(ChunkIndex(0));
        while let Some(from) = first {
            let request = OpenChunks { ino: inode.ino, first: from };
            let OpenChunkList { chunks: found, next } =
                self.rpc.call_in(&request, inode.scope(), until).await?;
            chunks.extend(found.into_iter().filter(|(_, chunk)| !own.contains(chunk)));
            first = next;
        }
        // A location from before another client's truncation does not describe the slot's current chunk.
        for (index, chunk) in &chunks {
            inode.lock().locations_mut().invalidate_unless(*index, *chunk);
        }
        // This client does not report the loss of other clients' writes.
        let unsynced = |(index, chunk)| Unsynced { chunk, index, since: ChunkVersion(u32::MAX), last: 0 };
        let others = chunks.into_iter().map(unsynced).collect();
        self.chunks.sync_chunks(inode, others, until).await?;
        let mut state = inode.lock();
        if state.may_buffer() && state.grant().id == grant {
            state.sync.note_alone(grant);
        }
        Ok(())
    }
}
