//! Saves the session for a successor, and restores it there.

use dfs_proto::ids::SessionId;

use super::request_ids::RequestIds;
use super::{NO_SESSION, Session};
use crate::handover::{LiveSession, LogPosition};
use crate::net::LinkId;

impl Session {
    /// Takes the link away from requests, and keeps the connection task from dialling another. Returns the link, or `None`
    /// without an effect if there is none.
    pub(crate) fn freeze(&self) -> Option<LinkId> {
        let mut link = None;
        self.modify_view(|view| {
            link = view.link.take();
            view.frozen |= link.is_some();
        });
        link
    }

    pub(crate) fn thaw(&self) {
        self.modify_view(|view| view.frozen = false);
        self.wake.notify_one();
    }

    pub(crate) fn save(&self) -> LiveSession {
        let state = self.state.lock();
        LiveSession {
            id: state.id,
            term: state.term,
            seen: state.seen,
            durable: state.durable,
            last_request: state.requests.next().0,
            last_handle: state.next_handle,
            op_floor: state.op_floor,
            chunk_size: state.facts.chunk_size,
            lease_ms: state.facts.lease_ms,
            server_lease_ms: state.facts.server_lease_ms,
            metadata_lease_ms: state.facts.promise_ms,
        }
    }

    /// Adopts a predecessor's session, frozen and without a lease. The resume brings the other facts.
    pub(crate) fn restore(&self, saved: &LiveSession) {
        let mut state = self.state.lock();
        (state.id, state.seen, state.durable) = (saved.id, saved.seen, saved.durable);
        state.follow(saved.term);
        state.requests = RequestIds::after(saved.last_request);
        (state.next_handle, state.op_floor) = (saved.last_handle, saved.op_floor);
        let facts = &mut state.facts;
        (facts.chunk_size, facts.lease_ms) = (saved.chunk_size, saved.lease_ms);
        (facts.server_lease_ms, facts.promise_ms) = (saved.server_lease_ms, saved.metadata_lease_ms);
        drop(state);
        self.modify_view(|view| view.frozen = true);
    }

    /// Starts frozen, as the successor of a crashed client whose files have taken the first `handles` numbers.
    pub(crate) fn succeed(&self, crashed: SessionId, log: LogPosition, handles: u64) {
        let mut state = self.state.lock();
        (state.term, state.seen, state.durable) = (log.term, log.seen, log.durable);
        (state.crashed, state.next_handle) = (Some(crashed).filter(|id| *id != NO_SESSION), handles);
        drop(state);
        self.modify_view(|view| view.frozen = true);
    }

    /// Returns the session of a crashed predecessor, until [`Session::crashed_has_ended`].
    pub(crate) fn crashed(&self) -> Option<SessionId> {
        self.state.lock().crashed
    }

    pub(crate) fn crashed_has_ended(&self) {
        self.state.lock().crashed = None;
    }
}
