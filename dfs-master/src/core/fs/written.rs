//! Finalizes the chunks of closed files for a client that wants its writes on disk. They would be finalized soon anyway, and
//! one request covers hundreds of files.

use dfs_proto::ids::{ChunkId, ChunkVersion, Ino};
use dfs_proto::meta::{FINALIZE_WRITTEN_MAX, FinalizeWritten, WrittenChunk, WrittenState, WrittenStates};
use dfs_proto::status::Status;

use super::context::Context;
use crate::core::Core;
use crate::core::engine::request::Client;
use crate::core::replication::finalize::FinalizeReason;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::durability::DurabilityCommand;

fn written_state(
    cx: &Context<'_>,
    &WrittenChunk { ino, chunk, since }: &WrittenChunk,
    is_idle: impl Fn(&ChunkMeta) -> bool,
) -> WrittenState {
    // The inode is 0 if the file has left the client's export.
    let is_in_file = |meta: &ChunkMeta| ino == Ino(0) || meta.slots().any(|slot| slot.ino == ino);
    let meta = cx.state.chunks.get(chunk);
    let meta = meta.filter(|meta| is_in_file(meta) || (meta.header_slot().ino == ino && meta.lossy > since));
    let Some(meta) = meta else { return WrittenState::Durable(ChunkVersion(0)) };
    if meta.lossy > since {
        WrittenState::Lost(meta.version)
    } else if !meta.open {
        WrittenState::Durable(meta.version)
    } else if cx.replication.finalizer().is_finalizing(chunk)
        || cx.replication.recovery().is_running(chunk)
        || is_idle(&meta)
    {
        WrittenState::Pending
    } else {
        WrittenState::NeedsSync
    }
}

impl Core {
    pub(crate) fn finalize_written(
        &mut self,
        client: &Client,
        request: &FinalizeWritten,
    ) -> Result<(), Status> {
        if request.chunks.len() > FINALIZE_WRITTEN_MAX {
            return Err(Status::TooBig);
        }
        if request.is_advance {
            for it in &request.chunks {
                let is_idle = |meta: &ChunkMeta| self.replicas().is_idle(it.chunk, meta);
                if written_state(&self.fs_context(), it, is_idle) == WrittenState::Pending {
                    self.replication.finalizer_mut().schedule_now(it.chunk, self.now.mono);
                }
            }
            self.reply(client.caller, &WrittenStates { states: Vec::new() });
            return Ok(());
        }
        let states: Vec<WrittenState> = request
            .chunks
            .iter()
            .map(|it| written_state(&self.fs_context(), it, |meta| self.replicas().is_idle(it.chunk, meta)))
            .collect();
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
        let (index, reply) = (self.state.applied, WrittenStates { states });
        let after = self.after_durable(index);
        self.reply_at(client.caller, &reply, index, after);
        Ok(())
    }
}
