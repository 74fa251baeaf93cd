//! Maintains the block counts of sparse files. Only chunk servers know a chunk's holes, and report the count
//! at finalization. The log records it if it differs from the count that the file size implies. Quotas use the counts.

use dfs_proto::ids::Ino;
use dfs_proto::units::ChunkIndex;

use super::State;
use super::chunks::ChunkSlot;
use super::command::{BlockCount, Command, CommitFile};
use super::dir_grants::{DirCommand, Step};
use super::ops::NsCommand;

impl State {
    pub(super) fn count_blocks(&mut self, chunks: &[BlockCount]) {
        for count in chunks {
            for (slot, allocated) in self.miscounted(count) {
                self.ns.set_block_count(slot.ino, slot.index, allocated);
            }
        }
    }

    /// Returns the chunk's slots whose block count is wrong, each with the correct entry.
    pub(crate) fn miscounted(&self, count: &BlockCount) -> Vec<(ChunkSlot, Option<u32>)> {
        let meta = self.chunks.get(count.chunk).filter(|meta| meta.open_num == count.open_num);
        // Count at least one block. tar treats a file without blocks as zeros and does not read it, and a chunk that a
        // recovery has reopened can be written without a log record.
        let blocks = count.blocks.clamp(1, self.ns.chunk_size().blocks());
        let wrong = |slot: ChunkSlot| {
            // The slot may have this chunk only in a snapshot.
            self.ns.chunk_at(slot.ino, slot.index).ok()?.filter(|live| *live == count.chunk)?;
            let size = self.ns.file(slot.ino).ok()?.size;
            // A chunk that is finalized under its writer can have blocks beyond the committed size. Without an entry, the
            // commit's growth would count as holes. Logs before format 7 must replay without that entry.
            let below = self.ns.blocks_below(size, slot.index);
            let allocated = (blocks < below || (blocks > below && self.ns.uses_protection)).then_some(blocks);
            (allocated != self.ns.block_counts.get(slot.ino, slot.index)).then_some((slot, allocated))
        };
        meta.map_or(Vec::new(), |meta| meta.slots().filter_map(wrong).collect())
    }

    /// Returns the block count of the file's last chunk if that is finalized and `command` would grow the file. Call it
    /// before applying the command. The chunk gains only holes, and no finalization will report them.
    pub(crate) fn outgrown_by(&self, command: &Command) -> Vec<BlockCount> {
        let steps =
            if let Command::Dirs(DirCommand::Batch { steps, .. }) = command { &steps[..] } else { &[] };
        let queued = steps.iter().filter_map(|step| match step {
            Step::Commit(commit) => Some((commit.ino, commit.size_at_least?)),
            _ => None,
        });
        let sizes = size_set_by(command).into_iter().chain(queued);
        sizes.filter_map(|(ino, size)| self.outgrown(ino, size)).collect()
    }

    fn outgrown(&self, ino: Ino, new_size: u64) -> Option<BlockCount> {
        let size = self.ns.file(ino).ok()?.size;
        let last = self.ns.chunk_size().chunks_for(size).checked_sub(1).filter(|_| new_size > size)?;
        let index = ChunkIndex(last);
        let chunk = self.ns.chunk_at(ino, index).ok()??;
        let meta = self.chunks.get(chunk).filter(|meta| !meta.open)?;
        let blocks = self.ns.block_counts.get(ino, index).unwrap_or(self.ns.blocks_below(size, index));
        Some(BlockCount { chunk, open_num: meta.open_num, blocks })
    }
}

fn size_set_by(command: &Command) -> Option<(Ino, u64)> {
    match command {
        Command::Commit(CommitFile { commit, .. })
        | Command::Publish { commit: CommitFile { commit, .. }, .. }
        | Command::Ns(NsCommand::Commit(commit)) => Some((commit.ino, commit.size_at_least?)),
        Command::Ns(NsCommand::Truncate(truncate)) => Some((truncate.ino, truncate.size)),
        _ => None,
    }
}
