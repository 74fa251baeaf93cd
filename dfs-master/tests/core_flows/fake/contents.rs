//! The fake server's part in the comparison of replicas by content.

use dfs_proto::contents::{BlockData, BlockHash, ContentHash};
use dfs_proto::control::{
    BlocksAction, BlocksReply, ContentProof, HashReplicas, ReplicaBlocks, ReplicaClass, ReplicaHash,
    ReplicaHashes,
};
use dfs_proto::status::Status;

use super::{FakeServer, Replica};

impl Replica {
    fn hashes(&self) -> Vec<BlockHash> {
        self.blocks.iter().map(|byte| BlockHash::of(&[*byte])).collect()
    }

    pub(super) fn proof(&self) -> ContentProof {
        let is_intact = self.class == ReplicaClass::Intact;
        let content = (!is_intact).then(|| ContentHash::of(&self.hashes()));
        ContentProof { is_exact: is_intact || self.closed, content, ..ContentProof::default() }
    }
}

impl FakeServer {
    pub(super) fn hash_replicas(&mut self, request: &HashReplicas) -> ReplicaHashes {
        self.hashed += request.chunks.len();
        let results = request.chunks.iter().map(|(chunk, version)| match self.replicas.get(chunk) {
            Some(replica) if replica.active && replica.version == *version => {
                ReplicaHash::Hashed { content: ContentHash::of(&replica.hashes()), is_corrupt: false }
            }
            Some(_) | None => ReplicaHash::Unavailable,
        });
        ReplicaHashes { results: results.collect() }
    }

    pub(super) fn replica_blocks(
        &mut self,
        ReplicaBlocks { chunk, version, action, .. }: ReplicaBlocks,
    ) -> Result<BlocksReply, Status> {
        let replica = self.replicas.get_mut(&chunk).ok_or(Status::NoChunk);
        match action {
            _ if (self.refuses)(&action) => return Err(Status::NoSpace),
            BlocksAction::Pause => {}
            BlocksAction::Release => _ = self.saved.remove(&(chunk, version)),
            BlocksAction::Read { blocks, is_saved } => {
                let bytes = if is_saved {
                    *self.saved.get(&(chunk, version)).ok_or(Status::NoChunk)?
                } else {
                    replica?.blocks
                };
                let read = |block| BlockData { block, data: vec![bytes[block as usize]] };
                return Ok(BlocksReply::Blocks(blocks.into_iter().map(read).collect()));
            }
            _ if self.fences.get(&chunk) != Some(&version) => return Err(Status::WrongChunkVersion),
            BlocksAction::Hash => {
                self.hashed += 1;
                return Ok(BlocksReply::Hashes(replica?.hashes()));
            }
            BlocksAction::Save(_) => _ = self.saved.insert((chunk, version), replica?.blocks),
            BlocksAction::Replace(blocks) => {
                let replica = replica?;
                blocks.iter().for_each(|it| replica.blocks[it.block as usize] = it.data[0]);
                return Ok(BlocksReply::Replaced { digest: replica.digest });
            }
        }
        Ok(BlocksReply::Done)
    }
}
