//! Applies log records to the state. Chunk membership changes are in [`super::membership`].
//!
//! Applying never fails: a rejected command returns its rejection as the result and changes nothing. A record that only
//! a faulty leader could produce stops the process (I1, I2, I14, I15).

use std::collections::BTreeSet;
use std::sync::Arc;

use dfs_proto::checksum::is_of_nothing;
use dfs_proto::control::FRAGMENT_VERSION;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, LogIndex, OpenNum, ServerNum};
use dfs_proto::meta::Attr;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Timespec};

use super::chunks::{ChunkMeta, ChunkSlot, Members};
use super::command::{Command, CommandResult, CommitFile, FinalizedChunk, NewChunk, Record, Unshare, Unused};
use super::dir_grants::DirCommand;
use super::namespace::Namespace;
use super::ops::{ClearChunk, NsCommand, NsOutcome, Publish, SetChunk, Share, Stage, TruncateStep};
use super::servers::Maintenance;
use super::storage::StorageCommand;
use super::table::set_entry;
use super::tombstones::Tombstone;
use super::{Cluster, State, namespace};

/// The effect of applying a record.
#[derive(Clone, PartialEq, Debug)]
pub struct Outcome {
    pub result: CommandResult,
    /// The chunks for which this record created a tombstone.
    pub dropped: Vec<ChunkId>,
}

impl Outcome {
    pub(super) fn of(result: CommandResult) -> Outcome {
        Outcome { result, dropped: Vec::new() }
    }

    pub(super) fn done(dropped: Vec<ChunkId>) -> Outcome {
        Outcome { result: CommandResult::Done, dropped }
    }

    /// Returns the files that the command created. Its session claims them without a further record.
    #[must_use]
    pub fn created_by(&self, command: &Command) -> &[Ino] {
        match (&self.result, command) {
            (CommandResult::Staged(inos), _) => inos,
            (CommandResult::Created(attr), _)
            | (
                CommandResult::Attr(attr),
                Command::Ns(NsCommand::CreateUnnamed(_))
                | Command::Stage { .. }
                | Command::Dirs(DirCommand::Stage { .. })
                | Command::Upload(_),
            ) => std::slice::from_ref(&attr.ino),
            _ => &[],
        }
    }
}

/// The log index and time of the record being applied. Tombstones store both.
#[derive(Clone, Copy)]
pub(super) struct At {
    index: LogIndex,
    wall: Timespec,
}

impl State {
    /// Applies a record.
    ///
    /// # Panics
    /// If the record violates an invariant that a correct leader maintains.
    pub fn apply(&mut self, index: LogIndex, record: &Record) -> Outcome {
        let before = self.applied;
        assert!(index > before, "record {index} applied after {before}");
        self.applied = index;
        let outcome = self.apply_record(index, record);
        self.running_hash.add_record(before, index, &outcome, self.chunks.sum());
        outcome
    }

    fn apply_record(&mut self, index: LogIndex, record: &Record) -> Outcome {
        let at = At { index, wall: record.wall };
        if let Some(origin) = &record.origin
            && self.sessions.get(origin.session).is_none()
        {
            // The session ended while the record was in flight. Its client has been or will be notified.
            return Outcome::of(CommandResult::Failed(Status::NoSession));
        }
        let first_trashed = self.ns.trash.clock.next_id;
        let applied = self.apply_command(at, &record.command);
        let outcome = applied.unwrap_or_else(|status| Outcome::of(CommandResult::Failed(status)));
        if let Some(origin) = &record.origin {
            self.note_deleter(origin.session, first_trashed);
            for ino in outcome.created_by(&record.command) {
                self.claims.add(origin.session, *ino);
            }
            match (&outcome.result, &record.command) {
                // The client's reply comes from the truncation's final record.
                (CommandResult::Intended, Command::Ns(NsCommand::TruncateIntent(intent))) => {
                    Arc::make_mut(&mut self.truncations).insert(intent.ino, *origin);
                }
                // Do not cache a transient failure, so that the client's retry is executed. The command passed its
                // check against a state that another record has changed since.
                (CommandResult::Failed(status), _) if status.passes() => {}
                _ => self.sessions.cache_reply(origin, &outcome.result),
            }
        }
        outcome
    }

    /// Applies a command, or returns the status with which it is rejected.
    #[expect(clippy::too_many_lines, reason = "a table; a new record has to take its place in it")]
    fn apply_command(&mut self, at: At, command: &Command) -> Result<Outcome, Status> {
        let (mut result, mut dropped) = (CommandResult::Done, Vec::new());
        match command {
            Command::Genesis { cluster, generation, chunk_size, goal } => {
                assert!(self.cluster.is_none(), "a second genesis at {}", at.index);
                let (id, generation) = (*cluster, *generation);
                self.cluster =
                    Some(Cluster { id, generation, chunk_size: *chunk_size, goal: *goal, ids_below: 0 });
                self.ns = Namespace { audit: self.ns.audit.take(), ..namespace(*chunk_size, at.wall) };
            }
            Command::Ns(command) => {
                self.ns.uses_protection |= matches!(command, NsCommand::UnlinkIf(..));
                return self.apply_ns(at, command);
            }
            Command::Remove { command, remover } => {
                let id = self.ns.trash.clock.next_id;
                let outcome = self.apply_ns(at, command);
                // There is no entry if the removal failed, or if the trash was turned off meanwhile.
                self.ns.trash.set_remover(id, *remover);
                return outcome;
            }
            Command::Dirs(command) => return self.apply_dirs(at, command),
            Command::Storage(command) => {
                dropped = self.apply_storage(at, command)?;
                if matches!(command, StorageCommand::Adopt { .. }) {
                    self.renew_content_ids(at.wall);
                }
            }
            Command::Comparison(command) => self.apply_comparison(command, at.wall)?,
            Command::Durability(command) => dropped = self.apply_durability(at, command)?,
            Command::KeepContentEpochs => self.keeps_content_epochs = true,
            Command::Users(command) => self.users.apply(*command)?,
            Command::Upload(command) => result = self.apply_upload(command)?,
            Command::Create { create, first } => {
                let attr = self.create(&NsCommand::Create(create.clone()), first.as_ref())?;
                result = CommandResult::Created(self.ns.getattr(attr.ino).unwrap_or(attr));
            }
            Command::Stage { stage, first } => {
                result = CommandResult::Attr(self.stage(stage, first.as_ref())?)
            }
            Command::Publish { commit, publish } => return self.publish(at, commit, publish),
            Command::Allocate { ino, index, chunk } => {
                result = CommandResult::Placed(self.allocate(*ino, *index, chunk)?)
            }
            Command::Commit(commit) => return self.commit(at, commit),
            Command::DropUnused { chunks } => dropped = self.drop_unused(at, chunks),
            Command::OpenSession { name, os_boot } => {
                result = CommandResult::Session(self.sessions.open(name.clone(), *os_boot));
            }
            Command::EndSession { session } => {
                self.claims.end_session(*session);
                self.dir_grants.end_session(*session);
                self.group.evicted.remove(session);
                Arc::make_mut(&mut self.session_owners).remove(session);
                self.sessions.end(*session).ok_or(Status::NoSession)?;
            }
            Command::RegisterServer(info) => {
                result = CommandResult::Server(self.servers.register(info.clone()).ok_or(Status::TooBig)?);
            }
            Command::ServerReconciled { server, boot } => {
                self.servers.mark_reconciled(*server, *boot);
                if self.servers.get(*server).is_some_and(|known| known.info.boot == *boot) {
                    self.durability.note_reconciled(*server);
                }
            }
            Command::NewGeneration { generation } => {
                if let Some(cluster) = &mut self.cluster {
                    assert!(*generation > cluster.generation, "I1: the generation falls at {}", at.index);
                    cluster.generation = *generation;
                }
                self.running_hash.accept();
                self.group.detached = false;
            }
            Command::ReserveIds { below } => {
                if let Some(cluster) = &mut self.cluster {
                    assert!(*below >= cluster.ids_below, "I1: the id range shrinks at {}", at.index);
                    cluster.ids_below = *below;
                }
            }
            Command::SkipSessions { last } => self.sessions.restore_last(self.sessions.last().max(*last)),
            Command::SkipInodes { below } => self.ns.skip_inodes(*below),
            Command::Recovering { chunks } => self.recovering(chunks),
            Command::Activate { chunks } => self.activate(chunks),
            Command::AddLearners { learners } => self.add_learners(learners, 1),
            Command::Raise { learners } => self.raise(learners, 1),
            Command::RaiseParallel { learners } => self.raise(learners, usize::MAX),
            Command::DropLearners { learners } => self.drop_learners(learners),
            Command::CommitLearner { chunk, version, config, server } => {
                self.commit_learner(*chunk, *version, *config, *server)?;
            }
            Command::BeginRemovals { leaving } => self.begin_removals(leaving),
            Command::FinishRemovals { left } => self.finish_removals(left),
            Command::DrainServer { server, drain } => {
                self.servers.drain(*server, *drain).ok_or(Status::NotFound)?
            }
            Command::MaintainServer { server, for_ms } => {
                let maintenance = for_ms.map(|for_ms| Maintenance { since: at.wall, for_ms });
                self.servers.maintain(*server, maintenance).ok_or(Status::NotFound)?;
            }
            Command::RemoveServer { server, removed } => self.servers.set_removed(*server, *removed),
            Command::SetLogMirrors { servers } => self.servers.set_log_mirrors(servers.clone()),
            Command::LogEvents { events } => events.iter().for_each(|event| self.add_event(event.clone())),
            Command::Group(command) => self.apply_group(command)?,
            Command::Security(command) => result = self.apply_security(command, at.wall.sec),
            Command::Protect(command) => {
                let released = self.apply_protect(command, at.wall)?;
                dropped = self.release_chunks(at, released);
            }
            Command::DeleteUnknown { chunks } => dropped = self.delete_unknown(at, chunks),
            Command::SetPolicy(policy) => self.policy = *policy,
            Command::SetGoal(set) => set.apply(&mut self.ns)?,
            Command::FinalizeChunks { chunks } => self.finalize(chunks),
            Command::CountBlocks { chunks } => self.count_blocks(chunks),
            Command::Dismiss(removal) => self.dismiss(removal)?,
            Command::Unshare(unshare) => dropped = self.unshare(at, unshare)?,
            Command::DropHoles { chunks } => dropped = self.drop_holes(at, chunks),
            Command::Reopen { chunk, open_num } => self.reopen(*chunk, *open_num)?,
            Command::AcceptDataLoss(order) => self.accept_data_loss(at, order)?,
            Command::StateHash(mark) => self.running_hash.compare(*mark),
            Command::FreeInodes(free) => return self.apply_ns(at, &NsCommand::FreeInodes(free.clone())),
            Command::Tombstones { done, forget } => {
                done.iter().for_each(|chunk| self.tombstones.finish(*chunk));
                forget.iter().for_each(|chunk| self.tombstones.remove(*chunk));
            }
        }
        Ok(Outcome { result, dropped })
    }

    pub(super) fn apply_ns(&mut self, at: At, command: &NsCommand) -> Result<Outcome, Status> {
        self.check_sharing(command)?;
        let next_ino = self.ns.next_ino();
        Ok(match self.ns.apply(command)? {
            NsOutcome::Done => Outcome::of(CommandResult::Done),
            NsOutcome::Attr(attr) => Outcome::of(CommandResult::Attr(attr)),
            NsOutcome::Removed(removed) => {
                self.dir_grants.remove(removed.ino);
                Outcome::of(CommandResult::Removed(removed))
            }
            NsOutcome::Renamed(renamed) => {
                renamed.replaced.iter().for_each(|replaced| self.dir_grants.remove(replaced.ino));
                Outcome::of(CommandResult::Renamed(renamed))
            }
            NsOutcome::Intended(boundary) => {
                // The boundary chunk is about to be zeroed. A new write epoch invalidates any finalization in progress,
                // whose digest covers the old bytes.
                if let Some(meta) = self.chunks.get(boundary.chunk) {
                    _ = self.reopen(boundary.chunk, OpenNum(meta.open_num.0 + 1));
                }
                Outcome::of(CommandResult::Intended)
            }
            NsOutcome::Truncated { attr, dropped } => {
                set_entry(&mut self.truncations, attr.ino, None);
                if let NsCommand::Share(share) = command {
                    self.share(share);
                }
                if self.ns.next_ino() > next_ino {
                    // The trash keeps the old contents under that number.
                    self.reference_chunks(next_ino);
                }
                Outcome { result: CommandResult::Attr(attr), dropped: self.release_chunks(at, dropped) }
            }
            NsOutcome::Freed { inos, dropped } => {
                inos.into_iter().for_each(|ino| set_entry(&mut self.truncations, ino, None));
                Outcome::done(self.release_chunks(at, dropped))
            }
        })
    }

    /// Applies a command that creates a file, and allocates its first chunk. Returns the attributes from before that allocation.
    fn create(&mut self, command: &NsCommand, first: Option<&NewChunk>) -> Result<Attr, Status> {
        let attr = self.ns.apply(command)?.into_attr();
        if let Some(chunk) = first {
            // This cannot fail, because a new file has a hole at index 0.
            _ = self.allocate(attr.ino, ChunkIndex(0), chunk);
        }
        Ok(attr)
    }

    pub(super) fn stage(&mut self, stage: &Stage, first: Option<&NewChunk>) -> Result<Attr, Status> {
        self.ns.uses_protection = true;
        self.create(&NsCommand::Stage(stage.clone()), first)
    }

    fn publish(&mut self, at: At, file: &CommitFile, publish: &Publish) -> Result<Outcome, Status> {
        self.ns.uses_protection = true;
        let is_in_file = |chunk: &ChunkId| {
            self.chunks.get(*chunk).is_some_and(|meta| meta.slots().any(|slot| slot.ino == publish.ino))
        };
        if !file.synced.iter().all(is_in_file) {
            // The record that allocated it was lost, so the file has a hole in place of its data.
            return Err(Status::Io);
        }
        let committed = self.commit(at, file)?;
        let named = self.apply_ns(at, &NsCommand::Publish(Box::new(publish.clone())));
        Ok(Outcome { result: named.map_or_else(CommandResult::Failed, |named| named.result), ..committed })
    }

    /// Fills a hole with a new chunk. Returns the chunk that is in the slot afterwards.
    fn allocate(&mut self, ino: Ino, index: ChunkIndex, chunk: &NewChunk) -> Result<ChunkId, Status> {
        assert!(self.knows_id(chunk.id), "I1: {} is outside the reserved ids", chunk.id);
        assert!(self.tombstones.get(chunk.id).is_none(), "I1: {} was deleted once", chunk.id);
        if let Ok(Some(existing)) = self.ns.chunk_at(ino, index) {
            return Ok(existing);
        }
        self.ns.apply(&NsCommand::SetChunk(SetChunk { ino, index, chunk: chunk.id }))?;
        let meta = ChunkMeta::new(ino, index, Members::of(&chunk.members));
        self.chunks.insert(chunk.id, &meta);
        self.note_allocation(chunk.id, &meta);
        Ok(chunk.id)
    }

    pub(super) fn commit(&mut self, at: At, file: &CommitFile) -> Result<Outcome, Status> {
        // An inode flag blocks the attributes but must not lose the acknowledged data.
        let set = file.set.clone().map(NsCommand::Setattr).filter(|set| self.ns.check_flags(set).is_ok());
        // Check the setattr first, so that both commands apply or neither does.
        set.iter().try_for_each(|set| self.ns.check_without_quotas(set))?;
        let size_before = self.ns.inode(file.commit.ino).map_or(0, |inode| inode.size);
        let mut attr = self.ns.apply_without_quotas(&NsCommand::Commit(file.commit.clone()))?.into_attr();
        if let Some(set) = &set {
            attr = self.ns.apply_without_quotas(set)?.into_attr();
        }
        let ino = file.commit.ino;
        let chunks = self.ns.chunk_size().chunks_for(attr.size);
        self.note_growth(ino, size_before, attr.size);
        for chunk in &file.synced {
            if self.chunks.get(*chunk).is_some_and(|meta| meta.ino == ino) {
                self.durability.note_synced(*chunk);
            }
            self.mark(*chunk, ino, |meta| {
                // A chunk beyond the file's size holds only bytes of writes that are not committed, and may never be.
                if meta.index.0 < chunks {
                    (meta.synced, meta.written) = (true, true);
                }
            });
        }
        if let Some(last) = file.commit.size_at_least.and_then(|size| size.checked_sub(1)) {
            // The committed writes end in this chunk, so it has data.
            let (index, _) = self.ns.chunk_size().locate(last);
            if let Ok(Some(chunk)) = self.ns.chunk_at(ino, index) {
                self.mark(chunk, ino, |meta| meta.written = true);
            }
        }
        let unused: Vec<Unused> =
            file.unused.iter().map(|(index, chunk)| Unused { ino, index: *index, chunk: *chunk }).collect();
        let dropped = self.drop_unused(at, &unused);
        let attr = if dropped.is_empty() { attr } else { self.ns.getattr(ino).unwrap_or(attr) };
        Ok(Outcome { result: CommandResult::Attr(attr), dropped })
    }

    /// Updates the flags of a chunk if it belongs to `ino`. Skips the update if nothing changes.
    fn mark(&mut self, chunk: ChunkId, ino: Ino, change: impl FnOnce(&mut ChunkMeta)) {
        let Some(old) = self.chunks.get(chunk).filter(|meta| meta.ino == ino) else { return };
        let mut new = old.clone();
        change(&mut new);
        if new != old {
            self.chunks.update(chunk, |meta| *meta = new);
        }
    }

    /// Drops allocated chunks that hold no data of their file. A chunk with data stays, even if it is listed in
    /// `unused`.
    fn drop_unused(&mut self, at: At, unused: &[Unused]) -> Vec<ChunkId> {
        let mut dropped = Vec::new();
        for Unused { ino, index, chunk } in unused {
            let empty = self.chunks.get(*chunk).is_some_and(|meta| !meta.synced && !meta.written);
            let chunk_size = self.ns.chunk_size();
            let beyond = self.ns.getattr(*ino).is_ok_and(|attr| index.0 >= chunk_size.chunks_for(attr.size));
            // The close of a failed client may have returned.
            let may_be_closed = self.dir_grants.unconfirmed(*ino).is_some();
            if !empty || !beyond || may_be_closed {
                continue;
            }
            let clear = ClearChunk { ino: *ino, index: *index, chunk: *chunk };
            if let Ok(NsOutcome::Freed { dropped: gone, .. }) = self.ns.apply(&NsCommand::ClearChunk(clear)) {
                dropped.extend(gone);
            }
        }
        self.release_chunks(at, dropped)
    }

    /// Replaces chunks that consist only of holes with a hole in their file. Keeps a chunk that has changed since its
    /// finalization, or whose file is being truncated.
    fn drop_holes(&mut self, at: At, chunks: &[FinalizedChunk]) -> Vec<ChunkId> {
        let mut dropped = Vec::new();
        for FinalizedChunk { chunk, version, open_num, .. } in chunks {
            let meta = self.chunks.get(*chunk).filter(|meta| meta.can_finalize_at(*version, *open_num));
            let Some(meta) = meta.filter(|meta| !self.is_immutable(*chunk, meta)) else { continue };
            let clear = ClearChunk { ino: meta.ino, index: meta.index, chunk: *chunk };
            if let Ok(NsOutcome::Freed { dropped: gone, .. }) = self.ns.apply(&NsCommand::ClearChunk(clear)) {
                dropped.extend(gone);
            }
        }
        self.release_chunks(at, dropped)
    }

    /// Takes chunks that have each lost a reference. Creates tombstones for those with no reference left, and returns
    /// them.
    pub(super) fn release_chunks(&mut self, at: At, mut chunks: Vec<ChunkId>) -> Vec<ChunkId> {
        // A chunk can be listed several times. Keep the order, because the state hash depends on it.
        let mut seen = BTreeSet::new();
        chunks.retain(|chunk| seen.insert(*chunk) && !self.drop_stale_references(*chunk));
        let mut fragments = Vec::new();
        for chunk in &chunks {
            let meta = self.chunks.remove(*chunk);
            let meta = meta.unwrap_or_else(|| panic!("I18: a file pointed to {chunk}, which is not there"));
            self.unmark_hot(*chunk);
            self.durability.remove_chunk(*chunk);
            let servers = meta.layout.replicas().iter().chain(meta.learners.iter().copied()).collect();
            self.bury(at, *chunk, meta.fence(), servers);
            fragments.extend(self.bury_fragments(at, &meta));
        }
        chunks.append(&mut fragments);
        chunks
    }

    /// Creates the tombstones of a chunk's fragments, and returns their IDs.
    pub(super) fn bury_fragments(&mut self, at: At, meta: &ChunkMeta) -> Vec<ChunkId> {
        meta.layout.fragments().for_each(|it| self.bury(at, it.id, FRAGMENT_VERSION, [it.server].into()));
        meta.layout.fragments().map(|fragment| fragment.id).collect()
    }

    /// Creates the tombstone of a chunk or fragment that has replicas on these servers.
    pub(super) fn bury(&mut self, at: At, id: ChunkId, version: ChunkVersion, servers: Box<[ServerNum]>) {
        self.tombstones
            .insert(id, Tombstone { index: at.index, sec: at.wall.sec, version, servers, done: false });
    }

    /// Creates tombstones for the chunks that have neither a map entry nor a tombstone.
    fn delete_unknown(&mut self, at: At, chunks: &[(ChunkId, Vec<ServerNum>)]) -> Vec<ChunkId> {
        let mut dropped = Vec::new();
        for (chunk, servers) in chunks {
            if self.is_unused_id(*chunk) {
                // A tombstone deletes replicas of any version.
                self.bury(at, *chunk, ChunkVersion(1), servers.as_slice().into());
                dropped.push(*chunk);
            }
        }
        dropped
    }

    /// Checks a namespace command against the chunk map.
    fn check_sharing(&self, command: &NsCommand) -> Result<(), Status> {
        match command {
            NsCommand::Share(share) => {
                let meta = self.chunks.get(share.chunk);
                if meta.is_some_and(|meta| meta.can_be_shared()) { Ok(()) } else { Err(Status::Busy) }
            }
            // The chunk became immutable after the leader's check. The file must get a private copy first.
            NsCommand::TruncateIntent(intent) => match self.ns.truncate_step(intent.ino, intent.size) {
                Ok(TruncateStep::Boundary { chunk, .. })
                    if self.chunks.get(chunk).is_some_and(|meta| self.is_immutable(chunk, &meta)) =>
                {
                    Err(Status::Recovering)
                }
                Ok(_) | Err(_) => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Adds the new slot to the references of the shared chunk.
    fn share(&mut self, share: &Share) {
        let slot = ChunkSlot { ino: share.ino, index: share.index };
        if self.chunks.get(share.chunk).is_some_and(|meta| meta.slots().all(|other| other != slot)) {
            self.chunks.update(share.chunk, |meta| meta.others.push(slot));
        }
    }

    /// Updates the references of a chunk that has lost one. Returns whether any is left.
    fn drop_stale_references(&mut self, chunk: ChunkId) -> bool {
        let Some(meta) = self.chunks.get(chunk) else { return false };
        if meta.others.is_empty() {
            return self.is_referenced(chunk, ChunkSlot { ino: meta.ino, index: meta.index });
        }
        let left: Vec<ChunkSlot> = meta.slots().filter(|slot| self.is_referenced(chunk, *slot)).collect();
        let Some((first, others)) = left.split_first() else { return false };
        let header_slot = meta.header_slot();
        self.chunks.update(chunk, |meta| {
            (meta.ino, meta.index, meta.others) = (first.ino, first.index, others.to_vec());
            meta.made_for = (header_slot != *first).then_some(header_slot);
        });
        self.unmark_hot_unless_above_goal(chunk);
        true
    }

    fn unshare(&mut self, at: At, unshare: &Unshare) -> Result<Vec<ChunkId>, Status> {
        let Unshare { ino, index, own, digest } = *unshare;
        let at_index = |index| self.ns.chunk_at(ino, index).ok().flatten();
        let (shared, spare) = (at_index(index), at_index(index.spare()));
        let is_finalized = |chunk: &ChunkId| {
            let meta = self.chunks.get(*chunk);
            meta.is_some_and(|meta| self.is_immutable(*chunk, &meta) && !meta.open && meta.digest == digest)
        };
        let fresh = |meta: ChunkMeta| {
            (meta.version, meta.config, meta.open_num) == (ChunkVersion(1), ConfigNum(1), OpenNum(1))
                && meta.is_active()
                && meta.learners.is_empty()
                && meta.leaving.is_none()
        };
        let is_made = spare == Some(own) && self.chunks.get(own).is_some_and(fresh);
        let shared = shared.filter(is_finalized).filter(|_| is_made && self.ns.intent(ino).is_none());
        let shared = shared.ok_or(Status::Recovering)?;
        let mut change = |command: &NsCommand| {
            let done = self.ns.apply(command);
            assert!(done.is_ok(), "{command:?} failed on a validated slot: {done:?}");
        };
        let clear = |index, chunk| NsCommand::ClearChunk(ClearChunk { ino, index, chunk });
        change(&clear(index.spare(), own));
        change(&clear(index, shared));
        if is_of_nothing(digest) {
            // The private chunk has only holes. It may never be written, and then no finalization would drop it.
            return Ok(self.release_chunks(at, vec![own, shared]));
        }
        change(&NsCommand::SetChunk(SetChunk { ino, index, chunk: own }));
        self.comparison.inherit(shared, own);
        self.durability.inherit(shared, own);
        self.chunks.update(own, |meta| {
            (meta.index, meta.open, meta.digest) = (index, false, digest);
            (meta.synced, meta.written) = (true, true);
        });
        Ok(self.release_chunks(at, vec![shared]))
    }
}
