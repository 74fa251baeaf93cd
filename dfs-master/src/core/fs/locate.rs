//! Serves chunk locations, and decides who gets a capability.
//!
//! Invariant (I11): a write capability is issued only for a chunk that is Active, is open in the log, and has
//! only confirmed members.

use dfs_proto::chunk::Member;
use dfs_proto::ids::{ChunkId, ChunkVersion, Ino, LogIndex, OpenNum, ServerNum, SessionId};
use dfs_proto::meta::{ChunkPlace, MAP_MAX, MapRead, MapWrite, OpenChunkList, OpenChunks, ReadMap};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use super::allocation::is_unused;
use super::capabilities::{build_location, content_id, lane_locations, stripe_location};
use super::context::Context;
use super::size_query::WriterSize;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::{Caller, Client, decode};
use crate::core::replication::recovery::MemberState;
use crate::core::state::chunks::{ChunkMeta, ChunkSlot};
use crate::core::state::command::{Command, Unused};
use crate::core::state::{State, min_write_for};

/// The most chunks that one `OpenChunks` request examines: 256 GiB of a file.
const OPEN_CHUNKS_SCAN_MAX: usize = 4096;
/// Preceding chunks whose servers a new chunk avoids. Clients prefetch from about as many.
const SPREAD_CHUNKS: u64 = 11;

/// Checks that the session may write to the file now, and returns the chunk in the slot.
fn chunk_to_write(
    cx: &Context<'_>,
    session: SessionId,
    request: &MapWrite,
) -> Result<Option<ChunkId>, Status> {
    let MapWrite { ino, index, only, .. } = *request;
    if !cx.coherence.grants().may_write(ino, session) {
        cx.state.ns.getattr(ino)?;
        return Err(Status::BadHandle);
    }
    if cx.state.ns.intent(ino).is_some() {
        return Err(Status::Recovering);
    }
    let current = cx.state.ns.chunk_at(ino, index)?;
    if only.is_some() && current != only {
        return Err(Status::Stale);
    }
    Ok(current)
}

/// Returns the servers of the chunks that precede `index`, nearest first.
fn servers_before(state: &State, ino: Ino, index: ChunkIndex) -> Result<Vec<ServerNum>, Status> {
    let count = index.0.min(SPREAD_CHUNKS);
    let chunks = state.ns.chunks(ino, ChunkIndex(index.0 - count), count)?;
    let metas = chunks.into_iter().rev().filter_map(|(_, chunk)| state.chunks.get(chunk));
    Ok(metas.flat_map(|meta| meta.layout.replicas().as_slice().to_vec()).collect())
}

/// Returns whether no write to the chunk has been committed.
fn is_unwritten(state: &State, ino: Ino, index: ChunkIndex, chunk: ChunkId) -> Result<bool, Status> {
    let beyond = index.0 >= state.ns.chunk_size().chunks_for(state.ns.getattr(ino)?.size);
    Ok(beyond && state.chunks.get(chunk).is_some_and(|meta| !meta.written && !meta.synced))
}

impl Core {
    /// Serves a [`MapRead`]. `flushed` is the result of a query to the file's writer.
    pub(crate) fn map_read(
        &mut self,
        client: &Client,
        body: &[u8],
        flushed: WriterSize,
    ) -> Result<(), Status> {
        let MapRead { ino, first, count, follow } = decode(body)?;
        let attr = self.state.ns.getattr(ino)?;
        let Some(size) = self.readable_size(client, body, &attr, follow, flushed)? else { return Ok(()) };
        let mut chunks = self.state.ns.chunks(ino, first, u64::from(count.min(MAP_MAX)))?;
        if let Some(intent) = self.state.ns.intent(ino) {
            // Like the size, the map must be that of the new epoch. The truncating client keeps its grant, and caches
            // this map beyond the end of the truncation.
            let end = self.state.ns.chunk_size().chunks_for(intent.size);
            chunks.retain(|(index, _)| index.0 < end);
        }
        let mut places = Vec::with_capacity(chunks.len());
        for (index, chunk) in chunks {
            // Every chunk in the file table is in the chunk map (I18).
            let place =
                self.read_location(client.session, ChunkSlot { ino, index }, chunk).ok_or(Status::Io)?;
            assert_eq!(
                place.capability.size_epoch, attr.size_epoch,
                "I21: the map of {ino} is not of its size"
            );
            if index == first {
                let failed = |meta: ChunkMeta| {
                    self.replicas().is_failed_everywhere(chunk, &meta)
                        || (place.members.is_empty() && self.replicas().is_lost(chunk, &meta))
                };
                if place.stripe.is_none() && self.state.chunks.get(chunk).is_some_and(failed) {
                    return Err(Status::DiskFailed);
                }
                // The client decides whether the fragments that serve suffice for its range.
                if place.members.is_empty() && place.stripe.is_none() {
                    return Err(Status::Recovering);
                }
            }
            places.push(place);
        }
        let mut next = None;
        if places.is_empty() {
            let later = self.state.ns.chunks_after(ino, first, 1)?;
            next = Some(later.first().map_or(ChunkIndex(u64::MAX), |(index, _)| *index));
        }
        // The data that the client reads may enter its page cache.
        self.coherence.note_refresh(ino, client.session, None);
        let map = ReadMap { size, size_epoch: attr.size_epoch, places, next };
        self.reply(client.caller, &map);
        self.offer_grant(ino, client.session);
        Ok(())
    }

    /// Lists the open chunks that an fsync must sync in addition to its own client's writes (F3).
    pub(crate) fn open_chunks(&mut self, client: &Client, request: &OpenChunks) -> Result<(), Status> {
        let OpenChunks { ino, first } = *request;
        if self.coherence.grants().is_followed(ino)
            || self.awaits_appender(ino)
            || self.coherence.grants().buffering_writer(ino, client.session).is_some()
        {
            self.await_buffered_writes(ino, client.session, None)?;
        }
        let found = self.state.ns.chunks_after(ino, first, OPEN_CHUNKS_SCAN_MAX + 1)?;
        let next = found.get(OPEN_CHUNKS_SCAN_MAX).map(|(index, _)| *index);
        let mut chunks = Vec::new();
        for (index, chunk) in found.into_iter().take(OPEN_CHUNKS_SCAN_MAX) {
            let Some(meta) = self.state.chunks.get(chunk).filter(|meta| meta.open) else { continue };
            if !self.replication.finalizer().others_wrote(chunk, client.session) {
                continue;
            }
            chunks.push((index, chunk));
            // Every member has to sync.
            if self.serving(chunk, &meta).len() < meta.layout.replicas().len() {
                self.recover_on_demand(chunk, &meta);
            }
        }
        self.respond(client.caller, &OpenChunkList { chunks, next })
    }

    pub(crate) fn map_write(&mut self, client: &Client, request: &MapWrite) -> Result<(), Status> {
        let result = self.locate_for_write(client, request).map_err(|status| self.defer_no_space(status));
        // Another request's truncation delays this one.
        let truncated = self.state.ns.intent(request.ino).map(|intent| intent.size);
        let index = truncated.map_or(request.index, |size| self.state.ns.chunk_size().locate(size).0);
        let (slot, status) = (ChunkSlot { ino: request.ino, index }, result.err().unwrap_or(Status::Ok));
        self.note_stall(client.caller, slot, status, request.failed);
        result.inspect_err(|status| self.note_refused_write(request, *status))
    }

    fn locate_for_write(&mut self, client: &Client, request: &MapWrite) -> Result<(), Status> {
        let MapWrite { ino, index, failed, only, acked, since } = *request;
        let session = client.session;
        if ino.is_in_snapshot() {
            return Err(Status::ReadOnly);
        }
        if let Some((chunk, since)) = only.zip(since) {
            self.check_needs_sync(ChunkSlot { ino, index }, chunk, since)?;
        }
        let current = chunk_to_write(&self.fs_context(), session, request)?;
        if failed.is_some_and(|failed| Some(failed.chunk) != current) {
            self.fs.truncations.give_turn(ino, session, self.now.mono);
        }
        match current {
            Some(chunk) => {
                match failed.filter(|failed| failed.chunk == chunk) {
                    Some(failed) if failed.full => self.leave_full(&failed)?,
                    Some(failed) => self.location_failed(&failed),
                    None => {}
                }
                if acked.is_some_and(|acked| acked < chunk)
                    && self.replace_unwritten(Unused { ino, index, chunk }, session)?
                {
                    return Err(Status::Recovering);
                }
                let place =
                    self.reply_write_location(client.caller, session, ino, (index, only), self.state.applied);
                if place == Err(Status::DiskFailed)
                    && acked.is_none()
                    && is_unwritten(&self.state, ino, index, chunk)?
                    && self.has_servers_for(ino)
                {
                    // The retry reports the client's acknowledged writes, and may then get another chunk.
                    return Err(Status::Recovering);
                }
                place
            }
            None => {
                self.fs.check_unfrozen(&self.state.ns, ino)?;
                let (ns, chunk_size) = (&self.state.ns, self.state.ns.chunk_size());
                if chunk_size.start_of(index) >= ns.allocated_length(ino, &ns.inode(ino)?) {
                    self.check_room_for_chunk(index)?;
                    self.fs_decide(|fs, cx| fs.check_quota_for_chunk(cx, ino, session))?;
                }
                let before = servers_before(&self.state, ino, index)?;
                let chunk = self.new_chunk(ino, &before)?;
                let then = Then::WriteLocation { caller: client.caller, session, ino, index, only };
                self.propose(client.origin, Command::Allocate { ino, index, chunk }, then).map(drop)
            }
        }
    }

    /// Ends a sync of a chunk that is immutable or has left its slot. See [`MapWrite::since`].
    fn check_needs_sync(
        &mut self,
        slot: ChunkSlot,
        chunk: ChunkId,
        since: ChunkVersion,
    ) -> Result<(), Status> {
        let made_here = |meta: &ChunkMeta| meta.header_slot() == slot || meta.slots().any(|at| at == slot);
        let Some(meta) = self.state.chunks.get(chunk).filter(made_here) else { return Ok(()) };
        let is_immutable = self.state.is_immutable(chunk, &meta);
        let has_left = self.state.ns.chunk_at(slot.ino, slot.index)? != Some(chunk);
        if (is_immutable || has_left) && meta.lossy > since {
            return Err(Status::Lost);
        }
        if is_immutable && !has_left && meta.open && self.replication.finalizer().may_be_written(chunk) {
            // A snapshot has suspended it, so only its finalization makes the writes durable.
            self.check_disks(chunk, &meta)?;
            self.finalize_source(chunk)?;
            return Err(Status::Recovering);
        }
        // A truncation moves a chunk to the trash without finalizing it, so a write may have reached it afterwards.
        let is_of_slot = meta.slots().any(|at| at == slot);
        if is_immutable && is_of_slot { Err(Status::Exists) } else { Ok(()) }
    }

    /// Returns whether enough servers could take a new chunk of the file.
    fn has_servers_for(&mut self, ino: Ino) -> bool {
        let goal = self.state.goal_at(ino);
        self.cluster.choose(&[], goal, min_write_for(goal)).is_ok()
    }

    /// Drops a new chunk whose servers are all unavailable, and returns whether it did. Its only writer has no data
    /// there. The retry allocates another chunk on available servers.
    fn replace_unwritten(&mut self, unused: Unused, session: SessionId) -> Result<bool, Status> {
        let Unused { ino, index, chunk } = unused;
        let Some(meta) = self.state.chunks.get(chunk) else { return Ok(false) };
        let can_take = |server: ServerNum| {
            self.cluster.servers().is_up(server, self.now.mono)
                && !self.replicas().has_failed(chunk, &meta, server)
        };
        let gone = !meta.layout.holders().any(can_take);
        // A client that has not resumed with this leader may have written to the chunk.
        let is_past_grace = !self.is_in_grace(ino);
        let is_new = is_unwritten(&self.state, ino, index, chunk)?
            && is_past_grace
            && is_unused(&self.fs_context(), &unused, session);
        let droppable = gone && is_new && !self.fs.dropping.contains(&chunk);
        if !droppable || !self.has_servers_for(ino) {
            return Ok(false);
        }
        let dropped = self.propose_own(Command::DropUnused { chunks: vec![unused] });
        if dropped {
            let members = *meta.layout.replicas();
            log::warn!(chunk:%, members:?; "the servers of an unwritten chunk are down; allocating a replacement");
            self.fs.dropping.extend([chunk]);
        }
        Ok(dropped)
    }

    /// Replies with the write location of the chunk now at index `at`. If `only` is set, it must be that chunk.
    pub(crate) fn reply_write_location(
        &mut self,
        caller: Caller,
        session: SessionId,
        ino: Ino,
        (at, only): (ChunkIndex, Option<ChunkId>),
        index: LogIndex,
    ) -> Result<(), Status> {
        self.check_session_exists(session)?;
        if self.state.ns.intent(ino).is_some() {
            return Err(Status::Recovering);
        }
        let chunk = self.state.ns.chunk_at(ino, at)?.ok_or(Status::Recovering)?;
        if only.is_some_and(|only| only != chunk) {
            return Err(Status::Stale);
        }
        let meta = self.state.chunks.get(chunk).ok_or(Status::NoChunk)?;
        self.check_disks(chunk, &meta)?;
        self.fs.check_unfrozen(&self.state.ns, ino)?;
        if self.state.is_immutable(chunk, &meta) {
            return Err(self.unshare(ChunkSlot { ino, index: at }, chunk, &meta));
        }
        if self.shed(chunk, &meta) {
            return Err(Status::Recovering);
        }
        if self.replication.finalizer().must_reopen(chunk, &meta) {
            self.fs.recounts.check_not_recounted(chunk)?;
            if meta.content_epoch().is_some() {
                self.replication.finalizer_mut().note_synced(chunk);
            }
            let open_num = OpenNum(meta.open_num.0 + 1);
            let then = Then::WriteLocation { caller, session, ino, index: at, only };
            return self.propose(None, Command::Reopen { chunk, open_num }, then).map(drop);
        }
        let place = self.write_location(session, chunk)?;
        let after = self.after_write_epoch(chunk);
        self.reply_at(caller, &place, index, after);
        Ok(())
    }

    /// Returns a read location with the members that serve now, which may be none. Returns `None` if the chunk does not
    /// exist.
    pub(super) fn read_location(
        &mut self,
        session: SessionId,
        at: ChunkSlot,
        chunk: ChunkId,
    ) -> Option<ChunkPlace> {
        let meta = self.state.chunks.get(chunk)?;
        let place = self.serving_location(session, at, chunk, &meta);
        if place.members.is_empty() {
            self.recover_on_demand(chunk, &meta);
        }
        Some(place)
    }

    /// Returns a read location with the members that serve now, and starts no recovery if there are none.
    pub(super) fn serving_location(
        &self,
        session: SessionId,
        at: ChunkSlot,
        chunk: ChunkId,
        meta: &ChunkMeta,
    ) -> ChunkPlace {
        let mut members = if meta.is_active() { self.serving(chunk, meta) } else { Vec::new() };
        members.retain(|member| meta.leaving != Some(member.server));
        let mut place = build_location(&self.fs_context(), session, at, chunk, meta, members, false);
        place.new = self.replicas().is_new(chunk, meta);
        if let Some(stripe) = meta.layout.stripe() {
            let health = self.replicas().health(chunk, meta, stripe);
            place.stripe = Some(Box::new(stripe_location(&self.fs_context(), &place, stripe, &health)));
        }
        if !meta.learners.is_empty()
            && !meta.open
            && meta.is_active()
            && !self.state.comparison.is_disputed(chunk)
        {
            place.lanes = lane_locations(&self.fs_context(), &place.capability, meta);
        }
        // A cache would keep the zeros of a lost range.
        place.content = content_id(&self.fs_context(), &place, meta).filter(|_| place.lost.is_none());
        place
    }

    /// Returns a write location. [`Core::after_write_epoch`] gives the record that must be durable before it is sent.
    ///
    /// # Errors
    /// `Recovering` while the chunk is finalized or a member does not serve. `NoServers` if there are too few servers.
    pub(super) fn write_location(
        &mut self,
        session: SessionId,
        chunk: ChunkId,
    ) -> Result<ChunkPlace, Status> {
        let meta = self.state.chunks.get(chunk).ok_or(Status::NoChunk)?;
        if self.fs.dropping.contains(&chunk)
            || self.replication.finalizer().must_reopen(chunk, &meta)
            || self.state.is_immutable(chunk, &meta)
        {
            return Err(Status::Recovering);
        }
        self.fs.check_unfrozen(&self.state.ns, meta.ino)?;
        self.replication.finalizer_mut().note_writer(chunk, session);
        let mut members = self.serving(chunk, &meta);
        if !meta.is_active() || members.len() < meta.layout.replicas().len() {
            self.recover_on_demand(chunk, &meta);
            let is_lost = self.replicas().is_lost(chunk, &meta);
            return Err(if is_lost { Status::DiskFailed } else { Status::Recovering });
        }
        if members.len() < self.state.min_write(&meta) {
            return Err(self.repair_on_demand(chunk, &meta));
        }
        assert!(
            meta.open && !meta.is_shared(),
            "I11, I19: a capability for {chunk}, which may not be written"
        );
        let primary = members.first().map(|member| member.server);
        assert_eq!(
            primary,
            meta.layout.replicas().primary(),
            "I11: writes to {chunk} would miss its primary"
        );
        members.retain(|member| meta.leaving != Some(member.server));
        let at = ChunkSlot { ino: meta.ino, index: meta.index };
        let mut place = build_location(&self.fs_context(), session, at, chunk, &meta, members, true);
        place.new = self.replicas().is_new(chunk, &meta);
        place.under_quota = self.state.ns.byte_quotas(meta.ino).next().is_some();
        if place.new {
            place.note = self.replication.backref_of(&self.state, meta.ino);
            self.coherence.note_allocation(session, at, chunk);
        }
        Ok(place)
    }

    /// Returns the members that serve now, each with its confirmed incarnation. The primary is first if it serves.
    fn serving(&self, chunk: ChunkId, meta: &ChunkMeta) -> Vec<Member> {
        let serving = |(at, server)| match self.replicas().member_state(chunk, meta, at, server) {
            MemberState::Serving(boot) => Some(Member { server, boot }),
            MemberState::Waiting | MemberState::Unconfirmed | MemberState::Gone => None,
        };
        meta.layout.replicas().iter().enumerate().filter_map(serving).collect()
    }
}
