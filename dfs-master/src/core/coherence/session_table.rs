//! The leader's record of each session: its connection, its last message, and its allocations that are not
//! known to be written.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, Ino, SessionId};
use dfs_proto::planted;
use dfs_proto::units::{ChunkIndex, Micros};

use crate::core::engine::lease;
use crate::core::io::ConnId;
use crate::core::state::command::Unused;

/// Allocations of one session that are remembered; what is beyond stays allocated until its file goes.
const FRESH_MAX: usize = 65_536;

/// A session that is logged, as this leader knows it.
#[derive(Clone, Debug)]
pub(crate) struct LiveSession {
    pub(crate) conn: Option<ConnId>,
    /// The newest that it was on, also when that is gone: what comes over an older one is late.
    pub(crate) last_conn: ConnId,
    /// The last message from it, or this leader's beginning.
    pub(crate) heard: Micros,
    /// When the log may begin to track its claims, and whether that record is in flight.
    pub(super) tracking_due: Option<Micros>,
    pub(super) tracking_proposed: bool,
    /// Its end is proposed.
    pub(crate) ending: bool,
    /// Its client said, when it closed it, that nothing of it is under way.
    pub(crate) settled: bool,
    /// An operator wants it to end: it is not heard any more, and its lease runs out.
    pub(crate) evicted: bool,
    /// Allocated for it; by chunk.
    pub(crate) fresh: BTreeMap<ChunkId, Unused>,
}

impl LiveSession {
    fn new(now: Micros, conn: Option<ConnId>) -> LiveSession {
        LiveSession {
            conn,
            last_conn: conn.unwrap_or(ConnId(0)),
            heard: now,
            tracking_due: None,
            tracking_proposed: false,
            ending: false,
            settled: false,
            evicted: false,
            fresh: BTreeMap::new(),
        }
    }

    /// Whether it is answered.
    #[must_use]
    pub(super) fn goes_on(&self) -> bool {
        !self.ending && !self.evicted
    }

    /// Remembers an allocation.
    pub(crate) fn allocated(&mut self, ino: Ino, index: ChunkIndex, chunk: ChunkId) {
        if self.fresh.len() < FRESH_MAX {
            self.fresh.insert(chunk, Unused { ino, index, chunk });
        }
    }
}

/// All of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiveSessions {
    table: BTreeMap<SessionId, LiveSession>,
    /// Those that have not resumed with this leader: their opens and grants are unknown.
    silent: BTreeSet<SessionId>,
}

impl LiveSessions {
    #[must_use]
    pub(crate) fn get(&self, id: SessionId) -> Option<&LiveSession> {
        self.table.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: SessionId) -> Option<&mut LiveSession> {
        self.table.get_mut(&id)
    }

    /// A session of the log that this leader has not heard of yet gets a fresh lease.
    pub(crate) fn expect(&mut self, id: SessionId, now: Micros, evicted: bool) {
        self.table.insert(id, LiveSession { evicted, ..LiveSession::new(now, None) });
        self.silent.insert(id);
    }

    pub(crate) fn opened(&mut self, id: SessionId, conn: ConnId, now: Micros) {
        self.table.insert(id, LiveSession::new(now, Some(conn)));
    }

    pub(crate) fn remove(&mut self, id: SessionId) -> Option<LiveSession> {
        self.silent.remove(&id);
        self.table.remove(&id)
    }

    /// A session is there again on a connection. Whether for the first time since this leader began.
    pub(super) fn resumed(&mut self, id: SessionId, conn: ConnId, now: Micros) -> Option<bool> {
        let live = self.table.get_mut(&id).filter(|live| live.goes_on())?;
        (live.conn, live.last_conn, live.heard) = (Some(conn), conn, now);
        Some(self.silent.remove(&id))
    }

    /// This leader has heard nobody for so long, because it stood still.
    pub(super) fn stood_still(&mut self, ms: u64) {
        self.table.values_mut().for_each(|live| live.heard = live.heard.plus_ms(ms));
    }

    /// Nobody could take a session up until now: each has a fresh lease.
    pub(crate) fn begin_anew(&mut self, now: Micros) {
        self.table.values_mut().for_each(|live| live.heard = now);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SessionId, &LiveSession)> {
        self.table.iter().map(|(id, live)| (*id, live))
    }

    /// Whether every session has spoken to this leader: until then one that has not may hold anything.
    #[must_use]
    pub(crate) fn all_spoke(&self) -> bool {
        self.silent.is_empty()
    }

    /// Returns the sessions that have not resumed with this leader.
    pub(super) fn silent(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.silent.iter().copied()
    }

    /// Sessions whose lease has surely ended and whose end is not under way.
    #[must_use]
    pub(super) fn expired(&self, now: Micros, lease_ms: u64) -> Vec<SessionId> {
        let lease_ms = if planted!(SessionCutShort) { lease_ms / 2 } else { lease_ms };
        let over = |live: &LiveSession| !live.ending && now >= lease::surely_over(live.heard, lease_ms);
        self.table.iter().filter(|(_, live)| over(live)).map(|(id, _)| *id).collect()
    }

    /// Forgets an allocation that turned out to be used.
    pub(crate) fn used(&mut self, session: SessionId, chunk: ChunkId) {
        if let Some(live) = self.table.get_mut(&session) {
            live.fresh.remove(&chunk);
        }
    }
}
