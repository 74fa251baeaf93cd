//! Tells every chunk server about ended sessions.
//!
//! In a large cluster, a message per session and server would cost millions when a job's clients exit. The ends are
//! therefore collected, and travel with heartbeat replies. No guarantee depends on when they arrive: capabilities expire
//! by themselves, and writes in doubt are resolved by a finalization.

use std::sync::Arc;

use dfs_proto::control::ServerEvent;
use dfs_proto::ids::{LogIndex, SessionId};
use dfs_proto::units::Micros;

use super::{Cluster, LargePath};

/// The shortest interval between two batches.
const BATCH_MS: u64 = 500;

#[derive(Debug, Default)]
pub(super) struct SessionEnds {
    sessions: Vec<SessionId>,
    /// The record of the last one.
    index: LogIndex,
    next_batch: Micros,
}

impl Cluster {
    /// Announces that record `index` has ended a session.
    pub(crate) fn announce_session_end(&mut self, session: SessionId, index: LogIndex) {
        if self.is_large() {
            self.session_ends.sessions.push(session);
            self.session_ends.index = index;
            return self.note_path(LargePath::BatchedSessionEnd);
        }
        for server in self.servers.iter().map(|(server, _)| server).collect::<Vec<_>>() {
            self.queue_event(server, index, ServerEvent::SessionEnded { session });
        }
    }

    pub(crate) fn queue_session_ends(&mut self, now: Micros) {
        let ends = &mut self.session_ends;
        if ends.sessions.is_empty() || now < ends.next_batch {
            return;
        }
        ends.next_batch = now.plus_ms(BATCH_MS);
        let sessions: Arc<[SessionId]> = std::mem::take(&mut ends.sessions).into();
        for (_, live) in self.servers.iter_mut().filter(|(_, live)| live.boot.is_some()) {
            live.events.add(ends.index, ServerEvent::SessionsEnded { sessions: Arc::clone(&sessions) });
        }
    }
}
