//! Puts a copy that the log did not count into the slot of a damaged chunk. `core/control/adoption.rs` checks the copy first.

use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, OpenNum, ServerNum};
use dfs_proto::status::Status;
use serde::{Deserialize, Serialize};

use super::State;
use super::apply::At;
use super::chunks::{ChunkMeta, ChunkSlot, ChunkState, Layout, MEMBERS_MAX, Members, Stripe};
use super::ops::{ClearChunk, NsCommand, SetChunk};

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Adoption {
    pub slot: ChunkSlot,
    /// The damaged chunk, with its fence and configuration.
    pub damaged: (ChunkId, ChunkVersion, ConfigNum),
    /// The chunk that the pieces belong to: the damaged one, or one that replaced it in lost records.
    pub chunk: ChunkId,
    pub open_num: OpenNum,
    pub pieces: Pieces,
}

/// Variants and fields are append-only.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Pieces {
    /// A recovery among these servers follows.
    Replicas {
        servers: Vec<ServerNum>,
        version: ChunkVersion,
        config: ConfigNum,
    },
    Stripe {
        stripe: Stripe,
        digest: u128,
    },
}

impl State {
    /// Returns the chunks and fragments that have received tombstones.
    pub(super) fn adopt_copy(&mut self, at: At, adoption: &Adoption) -> Result<Vec<ChunkId>, Status> {
        let &Adoption { slot: ChunkSlot { ino, index }, damaged: (damaged, fence, config), chunk, .. } =
            adoption;
        let old = self.chunks.get(damaged).filter(|meta| (meta.fence(), meta.config) == (fence, config));
        let old = old.ok_or(Status::WrongChunkVersion)?;
        let is_free = |id| self.is_unused_id(id);
        let is_valid = match &adoption.pieces {
            Pieces::Replicas { servers, .. } => (1..=MEMBERS_MAX).contains(&servers.len()),
            Pieces::Stripe { stripe, .. } => {
                chunk != damaged && stripe.is_sound() && stripe.numbered().all(|(_, it)| is_free(it.id))
            }
        };
        if !is_valid || (chunk != damaged && !is_free(chunk)) {
            return Err(Status::Invalid);
        }
        if chunk == damaged {
            let new = self.with_pieces(old.clone(), adoption);
            self.unmark_hot(chunk);
            self.chunks.update(chunk, |meta| *meta = new);
            return Ok(self.bury_fragments(at, &old));
        }
        self.ns.apply(&NsCommand::ClearChunk(ClearChunk { ino, index, chunk: damaged }))?;
        let set = self.ns.apply_without_quotas(&NsCommand::SetChunk(SetChunk { ino, index, chunk }));
        assert!(set.is_ok(), "cannot fill a slot that was just cleared: {set:?}");
        let new = self.with_pieces(ChunkMeta::new(ino, index, Members::default()), adoption);
        self.chunks.insert(chunk, &new);
        self.comparison.inherit(damaged, chunk);
        self.durability.inherit(damaged, chunk);
        Ok(self.release_chunks(at, vec![damaged]))
    }

    /// Returns the chunk's metadata after the adoption. Its numbers exceed those in the pieces' headers (I2).
    fn with_pieces(&self, meta: ChunkMeta, adoption: &Adoption) -> ChunkMeta {
        let open_num = meta.open_num.max(adoption.open_num);
        let meta = ChunkMeta {
            learners: Vec::new(),
            leaving: None,
            synced: true,
            written: true,
            open_num,
            unwritten_epochs: 0,
            ..meta
        };
        match &adoption.pieces {
            Pieces::Stripe { stripe, digest } => {
                let layout = Layout::new(Members::default(), Some(stripe.clone().into()));
                ChunkMeta { layout, open: false, digest: *digest, ..meta }
            }
            Pieces::Replicas { servers, version, config } => {
                let generation = self.cluster.map(|cluster| cluster.generation).unwrap_or_default();
                ChunkMeta {
                    state: ChunkState::Recovering(meta.fence().max(*version).raised(generation)),
                    config: ConfigNum(meta.config.max(*config).0 + 1),
                    open_num: OpenNum(open_num.0 + 1),
                    layout: Layout::replicated(Members::of(servers)),
                    open: true,
                    digest: 0,
                    ..meta
                }
            }
        }
    }
}
