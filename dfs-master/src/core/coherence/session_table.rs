//! The leader's record of each session: its connection, its last message, and its allocations that are not
//! known to be written.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, Handle, Ino, SessionId};
use dfs_proto::meta::{LockClaim, ResumePart};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Coherence;
use crate::core::engine::lease;
use crate::core::io::ConnId;
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::command::Unused;

/// The most allocations tracked per session. Any further unused chunk stays allocated until its file is deleted.
const UNWRITTEN_MAX: usize = 65_536;

/// The longest resume, with all its attempts. Until it ends, the leader finalizes no chunk and frees no orphan.
const RESUME_MAX_MS: u64 = 300_000;

/// What the earlier parts of a resume have claimed.
#[derive(Clone, Debug, Default)]
pub(super) struct Resuming {
    /// The opens below this one are reconciled.
    pub(super) next: (Ino, Handle),
    /// The locks claimed so far. They replace the session's locks in one step, when the last part arrives.
    pub(super) locks: Vec<LockClaim>,
    pub(super) opens: usize,
}

/// The leader's state of one logged session.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiveSession {
    pub(crate) conn: Option<ConnId>,
    /// The session's newest connection, even if it has closed. Requests on an older connection are stale.
    pub(crate) last_conn: ConnId,
    /// The time of its last message, or of this leader's election.
    pub(crate) heard: Micros,
    pub(super) resuming: Resuming,
    /// The time of the first part of a resume that is still incomplete.
    resuming_since: Option<Micros>,
    /// When the log may begin to track its claims, and whether that record is in flight.
    pub(super) tracking_due: Option<Micros>,
    pub(super) tracking_proposed: bool,
    /// An `EndSession` record is proposed.
    pub(crate) ending: bool,
    /// The client closed the session and reported no writes in flight.
    pub(crate) settled: bool,
    /// The session is evicted: its requests are refused, so its lease expires.
    pub(crate) evicted: bool,
    /// Chunks allocated for the session that are not known to be written.
    pub(crate) unwritten: BTreeMap<ChunkId, Unused>,
}

/// The table of all sessions.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiveSessions {
    table: BTreeMap<SessionId, LiveSession>,
    /// Sessions that have not resumed with this leader. Their opens and grants are unknown.
    unresumed: BTreeSet<SessionId>,
}

impl LiveSessions {
    #[must_use]
    pub(crate) fn get(&self, id: SessionId) -> Option<&LiveSession> {
        self.table.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: SessionId) -> Option<&mut LiveSession> {
        self.table.get_mut(&id)
    }

    /// Returns a session whose requests are served, or else `NoSession`.
    pub(super) fn active(&mut self, id: SessionId) -> Result<&mut LiveSession, Status> {
        self.table.get_mut(&id).filter(|live| !live.ending && !live.evicted).ok_or(Status::NoSession)
    }

    /// Adds a logged session that has yet to resume with this leader, and gives it a fresh lease.
    pub(crate) fn expect(&mut self, id: SessionId, now: Micros, evicted: bool) {
        self.table.insert(id, LiveSession { heard: now, evicted, ..LiveSession::default() });
        self.unresumed.insert(id);
    }

    pub(crate) fn opened(&mut self, id: SessionId, conn: ConnId, now: Micros) {
        let live = LiveSession { conn: Some(conn), last_conn: conn, heard: now, ..LiveSession::default() };
        self.table.insert(id, live);
    }

    pub(crate) fn remove(&mut self, id: SessionId) -> Option<LiveSession> {
        self.unresumed.remove(&id);
        self.table.remove(&id)
    }

    /// Notes a part of a resume. The last one attaches the session to its new connection. Returns whether the session had not
    /// resumed with this leader, and what the earlier parts have claimed.
    ///
    /// # Errors
    /// `NoSession` if the session is unknown or inactive, or its resume does not end. `Overloaded` if this leader lacks the earlier parts.
    pub(super) fn resumed(
        &mut self,
        id: SessionId,
        conn: ConnId,
        part: ResumePart,
        now: Micros,
    ) -> Result<(bool, Resuming), Status> {
        let live = self.active(id)?;
        if part.has_previous && (live.last_conn, live.conn) != (conn, None) {
            return Err(Status::Overloaded);
        }
        live.resuming_since = part.has_next.then(|| live.resuming_since.unwrap_or(now));
        if live.resuming_since.is_some_and(|since| now.ms_since(since) > RESUME_MAX_MS) {
            return Err(Status::NoSession);
        }
        (live.conn, live.last_conn, live.heard) = ((!part.has_next).then_some(conn), conn, now);
        let earlier = std::mem::take(&mut live.resuming);
        let first = if part.has_next { self.unresumed.contains(&id) } else { self.unresumed.remove(&id) };
        Ok((first, if part.has_previous { earlier } else { Resuming::default() }))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionId, &LiveSession)> {
        self.table.iter().map(|(id, live)| (*id, live))
    }

    /// Returns whether every session has resumed with this leader. Until then, any file may have unknown opens, grants
    /// and locks.
    #[must_use]
    pub(crate) fn all_resumed(&self) -> bool {
        self.unresumed.is_empty()
    }

    /// Returns the sessions that have not resumed with this leader.
    pub(crate) fn unresumed(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.unresumed.iter().copied()
    }

    /// Returns the sessions whose lease has certainly expired and whose end is not proposed yet.
    #[must_use]
    pub(super) fn expired(&self, now: Micros, lease_ms: u64) -> Vec<SessionId> {
        let lease_ms = if planted!(SessionCutShort) { lease_ms / 2 } else { lease_ms };
        let is_expired =
            |live: &LiveSession| !live.ending && now >= lease::expiry_bound(live.heard, lease_ms);
        self.table.iter().filter(|(_, live)| is_expired(live)).map(|(id, _)| *id).collect()
    }
}

impl Coherence {
    /// Extends all session leases by `ms`, the time for which this leader was stalled.
    pub(crate) fn extend_leases(&mut self, ms: u64) {
        for live in self.sessions.table.values_mut() {
            live.heard = live.heard.plus_ms(ms);
            live.resuming_since = live.resuming_since.map(|since| since.plus_ms(ms));
        }
    }

    /// Gives every session a fresh lease, after a period in which none could resume.
    pub(crate) fn restart_leases(&mut self, now: Micros) {
        self.sessions.table.values_mut().for_each(|live| (live.heard, live.resuming_since) = (now, None));
    }

    /// Stops answering a session, so that its lease runs out.
    pub(crate) fn evict(&mut self, session: SessionId) {
        self.sessions.table.entry(session).and_modify(|live| live.evicted = true);
    }

    /// Remembers a new chunk, so that it can be dropped if the session ends without writing it.
    pub(crate) fn note_allocation(&mut self, session: SessionId, at: ChunkSlot, chunk: ChunkId) {
        if let Some(live) = self.sessions.get_mut(session).filter(|live| live.unwritten.len() < UNWRITTEN_MAX)
        {
            live.unwritten.insert(chunk, Unused { ino: at.ino, index: at.index, chunk });
        }
    }

    /// Records that the session has written a chunk that was allocated for it.
    pub(crate) fn allocation_used(&mut self, session: SessionId, chunk: ChunkId) {
        self.sessions.table.entry(session).and_modify(|live| _ = live.unwritten.remove(&chunk));
    }
}
