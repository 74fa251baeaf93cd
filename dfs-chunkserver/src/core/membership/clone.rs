//! Clones the replica of a finalized chunk into a new chunk on the same disk, for copy-on-write. If that disk is full, the
//! replica first moves to another.
//!
//! The master asks the members that it chose, and then puts the clone into the file. Until then, no capability names it. A failed
//! clone leaves a replica that serves nothing, and the master deletes its chunk.
//!
//! Blocks are copied with their checksums and without verification, so the clone's members can repair each other as the
//! source's can. A clone with fewer members may lack the only good copy of a block. Its source is therefore verified and
//! repaired first.

use dfs_proto::control::CloneChunk;
use dfs_proto::ids::ChunkId;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskIx, DiskOp, Input, Reply};
use crate::core::replica::dedup::Done;
use crate::core::replica::{MemberState, Replica, check_serving};
use crate::core::work::{Cloning, DiskWork};

impl Core {
    pub(crate) fn clone_chunk(&mut self, now: Micros, call: CallToken, body: CloneChunk) {
        let disk = match self.begin_clone(now, &body) {
            Ok(Some(disk)) => disk,
            Ok(None) => return self.park_for_move(body.from, Input::CloneChunk { call, body }),
            Err(status) => return self.refuse_write(now, call, body.from, status),
        };
        let CloneChunk { from, digest, to, note, .. } = body;
        let mut replica = Replica::empty(to.chunk, disk);
        replica.adopt(&to, self.node.term());
        // It serves nothing until its data is on disk.
        replica.state = MemberState::Unconfirmed;
        replica.disk_ops = 1;
        replica.note = note.map(Box::new);
        // Operation ids are unique only within one slot of one file.
        if let Some(source) =
            self.replicas.get(&from).filter(|source| (source.ino, source.index) == (to.ino, to.index))
        {
            replica.ops =
                source.ops.for_clone(source.size_epoch, Done { seq: to.seq, size_epoch: to.size_epoch });
        }
        let is_reduced =
            self.replicas.get(&from).is_some_and(|source| source.members.len() > to.members.len());
        let op = if is_reduced && !self.damage.is_damaged(from) {
            DiskOp::Examine { chunk: from }
        } else {
            DiskOp::Clone { from, header: replica.header(), seq: to.seq }
        };
        self.replicas.insert(replica);
        self.replicas.index_sessions(to.chunk);
        self.work.disk(disk, DiskWork::Clone(Cloning { call, from, digest, to: to.chunk }), op);
    }

    /// Returns the disk for the clone, or `None` while the source moves to another disk.
    fn begin_clone(&mut self, now: Micros, body: &CloneChunk) -> Result<Option<DiskIx>, Status> {
        self.node.obey_while_serving(now, body.term)?;
        self.check_writable(body.from)?;
        if self.awaits_block_repair(body.from) {
            return Err(Status::Corrupt);
        }
        let to = body.to.chunk;
        // The request is repeated after a verification has found corrupt blocks.
        let has_begun = self.replicas.get(&to).is_some_and(|own| own.has_file || own.disk_ops > 0);
        if has_begun || self.replicas.is_trashing(to) {
            return Err(Status::Busy);
        }
        let source = self.replicas.get(&body.from).ok_or(Status::NoChunk)?;
        check_serving(&source, body.version)?;
        if !source.has_file || source.digest != Some(body.digest) {
            return Err(Status::Recovering);
        }
        let disk = source.disk;
        if self.make_room(now, body.from)?
            || self.is_moving(body.from)
            || self.move_to_reflinks(now, body.from, disk)
        {
            return Ok(None);
        }
        self.disks.check_space(disk)?;
        if let Some(source) = self.replicas.get_mut(&body.from) {
            source.disk_ops += 1;
        }
        Ok(Some(disk))
    }

    /// Returns whether the replica has corrupt blocks that another member may still repair. Unrecoverable blocks keep their
    /// checksums in a finalized chunk and in its clone, so they fail only the reads and writes that touch them.
    pub(super) fn awaits_block_repair(&self, chunk: ChunkId) -> bool {
        self.damage.is_repairable(chunk, None)
    }

    pub(crate) fn cloned_on_disk(&mut self, now: Micros, clone: Cloning, done: &DiskDone) {
        let Cloning { call, from, digest, to } = clone;
        if let DiskDone::Examined { bad, .. } = done
            && bad.is_empty()
            && let Some(own) = self.replicas.get(&to)
        {
            let op = DiskOp::Clone { from, header: own.header(), seq: own.applied.highest() };
            return self.work.disk(own.disk, DiskWork::Clone(clone), op);
        }
        for chunk in [from, to] {
            self.replicas.finish_disk_op(chunk);
            self.drained(chunk);
        }
        let result = match done {
            DiskDone::Examined { bad, .. } => {
                let seq = self.replicas.get(&from).map(|source| source.applied.highest()).unwrap_or_default();
                self.damage_found(now, from, bad, seq);
                return self.work.refuse(call, Status::Corrupt);
            }
            DiskDone::Digest(found) if *found == digest => Ok(()),
            // The disk returned different data than was written, which a scrub also detects.
            DiskDone::Digest(_) => Err(DiskFault::BadChecksum),
            DiskDone::Failed(fault) => Err(*fault),
            _ => Err(DiskFault::Io),
        };
        let Some(replica) = self.replicas.get_mut(&to) else {
            return self.work.refuse(call, Status::NoChunk);
        };
        match result {
            Ok(()) => {
                replica.mark_on_disk();
                (replica.state, replica.digest) = (MemberState::Active, Some(digest));
                self.work.reply(call, Reply::Done);
            }
            Err(fault) => {
                // On a full disk, the store has removed the file again.
                replica.has_file = fault != DiskFault::NoSpace;
                self.work.refuse(call, fault.status());
            }
        }
    }
}
