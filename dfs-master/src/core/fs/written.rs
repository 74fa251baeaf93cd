//! Finalizes the chunks of closed files for a client that wants its writes on disk. They would be finalized soon anyway, and
//! one request covers hundreds of files.

use dfs_proto::ids::{ChunkId, ChunkVersion, Ino};
use dfs_proto::meta::{FINALIZE_WRITTEN_MAX, FinalizeWritten, WrittenChunk, WrittenState, WrittenStates};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::engine::request::{Client, decode};
use crate::core::replication::finalize::FinalizeReason;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::durability::DurabilityCommand;

impl Core {
    fn written_state(&self, &WrittenChunk { ino, chunk, since }: &WrittenChunk) -> WrittenState {
        // The inode is 0 if the file has left the client's export.
        let is_in_file = |meta: &ChunkMeta| ino == Ino(0) || meta.slots().any(|slot| slot.ino == ino);
        let was_in_file = |meta: &ChunkMeta| meta.header_slot().ino == ino && meta.lossy > since;
        let meta = self.state.chunks.get(chunk).filter(|meta| is_in_file(meta) || was_in_file(meta));
        let Some(meta) = meta else { return WrittenState::Durable(ChunkVersion(0)) };
        if meta.lossy > since {
            WrittenState::Lost(meta.version)
        } else if !meta.open {
            WrittenState::Durable(meta.version)
        } else if self.replication.finalizer().is_finalizing(chunk)
            || self.replication.recovery().is_running(chunk)
            || self.replicas().is_idle(chunk, &meta)
        {
            WrittenState::Pending
        } else {
            WrittenState::NeedsSync
        }
    }

    pub(crate) fn finalize_written(&mut self, client: &Client, body: &[u8]) -> Result<(), Status> {
        let request: FinalizeWritten = decode(body)?;
        if request.chunks.len() > FINALIZE_WRITTEN_MAX {
            return Err(Status::TooBig);
        }
        if request.is_advance {
            for it in &request.chunks {
                if self.written_state(it) == WrittenState::Pending {
                    self.replication.finalizer_mut().schedule_now(it.chunk, self.now.mono);
                }
            }
            return self.respond(client.caller, &WrittenStates { states: Vec::new() });
        }
        let states: Vec<WrittenState> = request.chunks.iter().map(|it| self.written_state(it)).collect();
        let mut pending: Vec<ChunkId> = Vec::new();
        for (WrittenChunk { chunk, .. }, state) in request.chunks.iter().zip(&states) {
            match state {
                WrittenState::Pending if !self.replication.finalizer().is_finalizing(*chunk) => {
                    pending.push(*chunk);
                }
                WrittenState::Lost(_) if self.state.durability.is_unsynced(*chunk) => {
                    self.propose_durability(DurabilityCommand::ReportUnsynced(*chunk));
                }
                _ => {}
            }
        }
        // As in the scan, a chunk with nothing but holes is removed.
        self.finalize_now_for(pending, FinalizeReason::Idle);
        // A finalization counts only once its record is durable.
        self.reply_when_durable(client.caller, &WrittenStates { states });
        Ok(())
    }
}
