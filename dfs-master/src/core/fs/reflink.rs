//! Shares chunks between files, and copies them on write.
//!
//! A shared chunk is never written (I19: it gets no write capability). A client that wants to write or
//! truncate it is told to retry. Meanwhile each member clones its own replica on its own disk. When all have
//! finished, the clone takes the chunk's slot in that file.
//!
//! The clone is allocated first, at a spare index beyond any file size, so that no replica belongs to a chunk
//! that the log does not know. If the leader fails, it remains as an unwritten allocation, which the chunk
//! scan drops.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::checksum::is_of_nothing;
use dfs_proto::control::CloneChunk;
use dfs_proto::ids::{ChunkId, LogIndex, Seq, ServerNum};
use dfs_proto::meta::{Done, GrantKind, ShareChunk};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::dispatch::continuations::{Asked, Then};
use crate::core::engine::request::Client;
use crate::core::replication::finalize::Why;
use crate::core::state::chunks::{ChunkMeta, Pointer};
use crate::core::state::command::{Answer, Command, NewChunk, Unshare, Unused};
use crate::core::state::ops::{self, NsCommand};

/// A disk may have to copy a whole chunk, and to sync it.
const CLONE_DEADLINE_MS: u32 = 60_000;
/// How long a failure is told before it is tried again: somebody who waits asks many times a second.
const AGAIN_MS: u64 = 500;
/// Failures that are remembered; more are tried again at once.
const FAILED_MAX: usize = 1024;

/// The making of a place's own chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Job {
    /// Its allocation is proposed.
    Placing(ChunkId),
    /// These have not said yet that they have it.
    Cloning {
        own: ChunkId,
        digest: u128,
        waits: BTreeSet<ServerNum>,
    },
    /// The record that gives it the place is proposed.
    Placed(ChunkId),
    Failed {
        status: Status,
        until: Micros,
    },
}

/// Those under way.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unsharing {
    jobs: BTreeMap<Pointer, Job>,
}

impl Unsharing {
    fn is_running(&self, place: Pointer) -> bool {
        self.jobs.get(&place).is_some_and(|job| !matches!(job, Job::Failed { .. }))
    }
}

impl Core {
    pub(crate) fn share_chunk(&mut self, client: &Client, request: &ShareChunk) -> Result<(), Status> {
        let ShareChunk { ino, index, size_epoch, size_at_least, from, from_index } = *request;
        let grants = self.coherence.grants();
        if !grants.is_open(ino, client.session, true) || !grants.is_open(from, client.session, false) {
            return Err(Status::BadHandle);
        }
        // Nobody else may know what was at the place, and nobody may be about to repeat a write to what comes there.
        let alone = grants.held(ino, client.session).kind == GrantKind::Write;
        if !alone || grants.is_written(from) {
            return Err(Status::Busy);
        }
        let chunk = self.state.ns.chunk_at(from, from_index)?.ok_or(Status::Busy)?;
        // Servers of another version may not know how to make a chunk out of another: nobody could write to it.
        let knows = |server| {
            self.state.servers.get(server).is_some_and(|server| server.info.version == self.config.version)
        };
        let meta = self.state.chunks.get(chunk).filter(|meta| meta.can_be_shared());
        if !meta.is_some_and(|meta| meta.members.iter().all(knows)) {
            return Err(Status::Busy);
        }
        let now = self.now.wall;
        let share = ops::Share { ino, index, size_epoch, size_at_least, from, from_index, chunk, now };
        let command = NsCommand::Share(share);
        self.check_share(&command)?;
        self.rewind_future_mtime(ino)?;
        self.propose(client.origin, Command::Ns(command), Then::Reply(client.caller))?;
        Ok(())
    }

    /// Has the chunk's members make the place one of its own. Returns what whoever waits for it is told.
    pub(super) fn unshare(&mut self, place: Pointer, chunk: ChunkId, meta: &ChunkMeta) -> Status {
        match self.fs.unsharing.jobs.get(&place) {
            Some(Job::Failed { status, until }) if self.now.mono < *until => return *status,
            Some(Job::Failed { .. }) | None => {}
            Some(Job::Cloning { own, waits, .. })
                if waits.iter().any(|server| !self.cluster.servers().is_up(*server, self.now.mono)) =>
            {
                // It may be long until it answers, or never. A recovery goes on without it.
                let own = *own;
                self.not_unshared(place, own, Status::Recovering);
                return Status::Recovering;
            }
            Some(_) => return Status::Recovering,
        }
        if meta.open || !self.all_serve(chunk, meta, None) {
            // A change of its members has opened it. What they have is compared before it is copied.
            self.close_shared(chunk, meta);
            return Status::Recovering;
        }
        let goal = self.state.goal_at(place.ino).max(1);
        let stays = meta.members.iter().filter(|server| meta.leaving != Some(*server));
        let members: Vec<ServerNum> = stays.take(goal).collect();
        let own = match self.new_id() {
            Ok(own) => own,
            Err(status) => return status,
        };
        let allocate = Command::Allocate {
            ino: place.ino,
            index: place.index.spare(),
            chunk: NewChunk { id: own, members },
        };
        if self.propose_own(allocate) {
            self.fs.unsharing.jobs.insert(place, Job::Placing(own));
        }
        Status::Recovering
    }

    fn close_shared(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        let primary = if self.can_close(chunk, meta) && !self.engine.hold().stands() {
            self.begin_close(chunk, meta, Why::Idle)
        } else {
            None
        };
        match primary {
            Some(primary) => self.ask_to_close(BTreeMap::from([(primary, vec![chunk])])),
            None => self.recover_on_demand(chunk, meta),
        }
    }

    /// A chunk was allocated. If it is to take this place, its members make it.
    pub(crate) fn spare_allocated(&mut self, index: LogIndex, place: Pointer, own: ChunkId) {
        if self.fs.unsharing.jobs.get(&place) != Some(&Job::Placing(own)) {
            return;
        }
        let Pointer { ino, index: at } = place;
        let shared = self.state.ns.chunk_at(ino, at).ok().flatten();
        let source = shared.and_then(|chunk| Some((chunk, self.state.chunks.get(chunk)?)));
        // An allocation that a leader before has left may be there still.
        let ours = self.state.chunks.get(own);
        let (Some((from, source)), Some(meta)) = (source.filter(|(_, meta)| !meta.open), ours) else {
            return self.not_unshared(place, own, Status::Recovering);
        };
        let (version, digest) = (source.version, source.digest);
        if is_of_nothing(digest) {
            // The members may have no file to copy, and the slot becomes a hole anyway.
            return self.place_copy(place, own, digest);
        }
        let mut to = self.active_config(own, &meta, Vec::new(), Seq(1));
        (to.index, to.closed) = (at, true);
        let note = self.note_of(ino);
        let waits: BTreeSet<ServerNum> = meta.members.iter().collect();
        self.fs.unsharing.jobs.insert(place, Job::Cloning { own, digest, waits: waits.clone() });
        for server in waits {
            let (term, to, note) = (self.term(), to.clone(), note.clone());
            let request = CloneChunk { term, from, version, digest, to, note };
            let asked = Asked::Clone { place, own, server };
            if !self.call(server, &request, asked, CLONE_DEADLINE_MS, index) {
                return self.not_unshared(place, own, Status::Recovering);
            }
        }
    }

    /// A member has made the chunk, or could not.
    pub(crate) fn cloned(
        &mut self,
        place: Pointer,
        chunk: ChunkId,
        server: ServerNum,
        result: Result<Done, Status>,
    ) {
        let Some(Job::Cloning { own, digest, waits }) = self.fs.unsharing.jobs.get_mut(&place) else {
            return;
        };
        if *own != chunk {
            return;
        }
        if let Err(status) = result {
            log::warn!(chunk:%, server:%, ino:% = place.ino; "copy-on-write failed: {status}");
            let is_final = status == Status::NoSpace && !self.awaits_space_for_clone(server);
            let told = if is_final { status } else { Status::Recovering };
            return self.not_unshared(place, chunk, told);
        }
        waits.remove(&server);
        if waits.is_empty() {
            let digest = *digest;
            self.place_copy(place, chunk, digest);
        }
    }

    /// Proposes that the slot gets its private copy.
    fn place_copy(&mut self, place: Pointer, chunk: ChunkId, digest: u128) {
        let Pointer { ino, index } = place;
        let unshare = Unshare { ino, index, own: chunk, digest };
        if self.propose_own(Command::Unshare(unshare)) {
            self.fs.unsharing.jobs.insert(place, Job::Placed(chunk));
        } else {
            self.not_unshared(place, chunk, Status::Recovering);
        }
    }

    /// A place has a chunk of its own, or has not got it.
    pub(crate) fn unshared(&mut self, unshare: &Unshare, answer: &Answer) {
        let Unshare { ino, index, own, .. } = *unshare;
        let place = Pointer { ino, index };
        if *answer == Answer::Done {
            self.fs.unsharing.jobs.remove(&place);
        } else {
            self.not_unshared(place, own, Status::Recovering);
        }
    }

    fn not_unshared(&mut self, place: Pointer, own: ChunkId, status: Status) {
        let now = self.now.mono;
        let jobs = &mut self.fs.unsharing.jobs;
        jobs.remove(&place);
        jobs.retain(|_, job| !matches!(job, Job::Failed { until, .. } if *until <= now));
        if jobs.len() < FAILED_MAX {
            jobs.insert(place, Job::Failed { status, until: now.plus_ms(AGAIN_MS) });
        }
        self.drop_spare(place, own);
    }

    /// Drops an allocation at a spare index that nobody is at, if it is there.
    pub(crate) fn drop_spare(&mut self, place: Pointer, own: ChunkId) {
        if !self.fs.unsharing.is_running(place) {
            let unused = Unused { ino: place.ino, index: place.index.spare(), chunk: own };
            self.propose_own(Command::DropUnused { chunks: vec![unused] });
        }
    }
}
