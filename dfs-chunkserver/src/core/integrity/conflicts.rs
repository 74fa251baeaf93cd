//! Executes the steps with which the master compares a fenced replica's blocks, saves those that differ, and replaces them. The
//! master makes all decisions.

use dfs_proto::chunk::Range;
use dfs_proto::contents::BLOCK_DATA_MAX;
use dfs_proto::control::{BlocksAction, BlocksReply, ReplicaBlocks};
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskIx, DiskOp, Reply};
use crate::core::replica::primary_state::PrimaryState;
use crate::core::replica::{MemberState, check_serving};
use crate::core::work::DiskWork;

impl Core {
    pub(crate) fn compare_step(
        &mut self,
        now: Micros,
        call: CallToken,
        body: ReplicaBlocks,
    ) -> Result<(), Status> {
        let ReplicaBlocks { term, chunk, version, action } = body;
        self.node.obey(term)?;
        let me = self.node.me().filter(|_| !self.node.is_stopped()).ok_or(Status::NotServing)?;
        let op = match action {
            BlocksAction::Pause => {
                self.pause_writes(now, chunk, version)?;
                self.work.reply(call, reply_of(DiskDone::Done));
                return Ok(());
            }
            BlocksAction::Hash => DiskOp::Hash {
                chunk,
                range: Range { offset: 0, len: self.node.chunk_size() },
                past_cache: false,
            },
            BlocksAction::Save(blocks) => {
                if self.replicas.get(&chunk).is_some_and(|replica| replica.is_primary(me.server)) {
                    self.scrubs.count_diverged();
                }
                self.check_writable(chunk).map(|()| DiskOp::SaveBlocks { chunk, version, blocks })?
            }
            BlocksAction::Replace(blocks) => {
                self.check_writable(chunk).map(|()| DiskOp::ReplaceBlocks { chunk, blocks })?
            }
            BlocksAction::Read { blocks, .. } if blocks.len() > BLOCK_DATA_MAX => {
                return Err(Status::TooLarge);
            }
            BlocksAction::Read { blocks, is_saved } => {
                DiskOp::ReadContents { chunk, saved: is_saved.then_some(version), blocks }
            }
            BlocksAction::Release => DiskOp::ReleaseBlocks { chunk, version },
        };
        if matches!(op, DiskOp::ReleaseBlocks { .. } | DiskOp::ReadContents { saved: Some(_), .. }) {
            // The replica may have left the disk that has the file.
            self.search_saved_blocks(call, DiskIx(0), op);
            return Ok(());
        }
        let fence = self.replicas.fence(chunk);
        let replica = self.replicas.get_mut(&chunk).ok_or(Status::NoChunk)?;
        let is_allowed = match op {
            DiskOp::ReadContents { .. } => !replica.learner,
            _ => fence == Some(version) && replica.state == MemberState::Fenced,
        };
        if !is_allowed {
            return Err(Status::WrongChunkVersion);
        }
        replica.disk_ops += 1;
        self.work.disk(replica.disk, DiskWork::Blocks { call, chunk }, op);
        Ok(())
    }

    fn pause_writes(&mut self, now: Micros, chunk: ChunkId, version: ChunkVersion) -> Result<(), Status> {
        let replica = self.replicas.get(&chunk).ok_or(Status::NoChunk)?;
        check_serving(&replica, version)?;
        self.restrictions.pause(now, chunk, version);
        let is_busy = replica.primary.as_deref().is_some_and(PrimaryState::has_writes);
        if is_busy { Err(Status::Busy) } else { Ok(()) }
    }

    pub(crate) fn blocks_on_disk(&mut self, call: CallToken, chunk: ChunkId, done: DiskDone) {
        // Blocks were replaced, or some may have been.
        if let (DiskDone::Digest(_) | DiskDone::Failed(_), Some(replica)) =
            (&done, self.replicas.get_mut(&chunk))
        {
            replica.set_verified(None);
        }
        self.work.reply(call, reply_of(done));
    }

    fn search_saved_blocks(&mut self, call: CallToken, disk: DiskIx, op: DiskOp) {
        self.work.disk(disk, DiskWork::SavedBlocks { call, disk, op: Box::new(op.clone()) }, op);
    }

    pub(crate) fn saved_blocks_searched(
        &mut self,
        call: CallToken,
        disk: DiskIx,
        op: DiskOp,
        done: DiskDone,
    ) {
        match (self.disks.all().find(|next| *next > disk), done) {
            (Some(next), DiskDone::Failed(DiskFault::Missing | DiskFault::Io)) => {
                self.search_saved_blocks(call, next, op)
            }
            (_, done) => self.work.reply(call, reply_of(done)),
        }
    }
}

fn reply_of(done: DiskDone) -> Reply {
    match done {
        DiskDone::Done => Reply::Blocks(BlocksReply::Done),
        DiskDone::Hashes(hashes) => Reply::Blocks(BlocksReply::Hashes(hashes)),
        DiskDone::Contents(blocks) => Reply::Blocks(BlocksReply::Blocks(blocks)),
        DiskDone::Digest(digest) => Reply::Blocks(BlocksReply::Replaced { digest }),
        DiskDone::Failed(fault) => Reply::Failed(fault.status()),
        _ => Reply::Failed(Status::Io),
    }
}
