//! Recalls the grants that conflict with an open or a truncation, and offers those that have become available.

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{self, Recall};
use dfs_proto::protect::QuotaNotice;
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Coherence;
use super::grants::RecallOf;
use crate::core::Core;

impl Core {
    /// Checks that no grant conflicts with the session's access, and recalls those that do.
    ///
    /// # Errors
    /// `Recalling`: the client retries. It counts as a waiter until the caller ends the wait.
    pub(crate) fn clear_grants(&mut self, ino: Ino, session: SessionId, writes: bool) -> Result<(), Status> {
        // A session that has not resumed yet may hold a grant on any inode that predates the election.
        if self.is_in_grace(ino) {
            return Err(Status::Recalling);
        }
        let conflicts = self.coherence.grants.conflicts(ino, session, writes);
        conflicts.iter().for_each(|recall| self.send_recall(recall));
        if conflicts.is_empty() {
            return Ok(());
        }
        if self.state.ns.getattr(ino).is_ok_and(|attr| !self.coherence.may_be_freed(&attr)) {
            self.coherence.grants.add_waiter(ino, session, writes, self.now.mono);
        }
        Err(Status::Recalling)
    }

    /// Checks that it is the turn of the session's appenders.
    ///
    /// # Errors
    /// `Recalling`: the session waits for its turn.
    pub(crate) fn await_append_turn(&mut self, ino: Ino, session: SessionId) -> Result<(), Status> {
        if self.is_in_grace(ino) || !self.coherence.blocks_appender(ino, session, self.now.mono) {
            return Ok(());
        }
        self.recall_for_turn(ino, session);
        Err(Status::Recalling)
    }

    /// Checks that the session may ask for the append lock. A session that has met another's turn comes before the next one. Any other
    /// comes after a turn that `is_turn_due`, so that the lock's queue drains.
    ///
    /// # Errors
    /// `Recalling`: the client retries.
    pub(crate) fn await_append_lock(
        &mut self,
        ino: Ino,
        session: SessionId,
        is_turn_due: bool,
    ) -> Result<(), Status> {
        let Coherence { grants, locks, .. } = &mut self.coherence;
        if grants.has_other_write_grant(ino, session) {
            grants.add_locker(ino, session, self.now.mono);
            grants.conflicts(ino, session, false).iter().for_each(|recall| self.send_recall(recall));
            return Err(Status::Recalling);
        }
        // The repetition of a queued request is no progress.
        if locks.has_any(ino, session) {
            return Ok(());
        }
        let is_ahead =
            grants.has_write_grant(ino, session) || grants.waiting_lockers(ino).any(|it| it == session);
        if is_turn_due && !is_ahead {
            return Err(Status::Recalling);
        }
        grants.note_append_lock(ino, self.now.mono);
        Ok(())
    }

    /// Recalls the grants for which an appender waits. A recall that overtook its grant would void it, so that no turn made progress.
    pub(crate) fn recall_for_turn(&mut self, ino: Ino, session: SessionId) {
        let grants = &mut self.coherence.grants;
        grants.add_appender(ino, session, self.now.mono);
        let mut recalls = grants.conflicts(ino, session, true);
        // The recall of its own grant may have been lost.
        recalls.extend(grants.is_recalled(ino, session).then(|| RecallOf {
            session,
            ino,
            grant: grants.held(ino, session).id,
        }));
        let is_held = |of: SessionId| {
            grants.sent_with(ino, of).is_some_and(|open| self.engine.replies().is_held((of, open)))
        };
        recalls.retain(|recall| !is_held(recall.session));
        recalls.iter().for_each(|recall| self.send_recall(recall));
    }

    /// Recalls the session's Write grant on the inode, if it has one.
    pub(crate) fn recall_write_grant(&mut self, ino: Ino, session: SessionId) {
        if self.coherence.grants.has_write_grant(ino, session) {
            self.send_recall(&RecallOf { session, ino, grant: self.coherence.grants.held(ino, session).id });
        }
    }

    /// Offers a grant to a session that has just used the file without one, if it is no longer shared.
    pub(crate) fn offer_grant(&mut self, ino: Ino, session: SessionId) {
        if self.coherence.grants.take_offer(ino, session, self.now.mono) && !self.is_in_grace(ino) {
            self.notify_session(session, &QuotaNotice { offers: vec![ino], ..QuotaNotice::default() });
        }
    }

    fn send_recall(&mut self, recall: &RecallOf) {
        if self.coherence.grants.recall(recall, self.now.mono) {
            self.notify_session(recall.session, &Recall { ino: recall.ino, grant: recall.grant });
        }
    }

    /// Sends a one-way message to a session, if it is connected.
    pub(crate) fn notify_session<R: Request>(&mut self, session: SessionId, message: &R) {
        if let Some(conn) = self.coherence.sessions.get(session).and_then(|live| live.conn) {
            self.notify(conn, message);
        }
    }
}

impl Coherence {
    /// Returns whether the session's appenders must wait for the return of a grant, or for other sessions' appends under the lock.
    pub(crate) fn blocks_appender(&self, ino: Ino, session: SessionId, now: Micros) -> bool {
        let grants = &self.grants;
        let is_lock_wanted =
            || self.locks.is_used(ino, Some(session)) || grants.waiting_lockers(ino).any(|it| it != session);
        !grants.conflicts(ino, session, true).is_empty()
            || grants.is_recalled(ino, session)
            || (grants.is_append_lock_moving(ino, now)
                && is_lock_wanted()
                && grants.would_upgrade(ino, session, true))
    }

    /// Records that the append lock was released.
    pub(crate) fn note_append_lock(&mut self, ino: Ino, now: Micros) {
        self.grants.note_append_lock(ino, now);
    }

    /// Returns whether the inode is unlinked and unused. A record that frees it may already be in flight.
    pub(crate) fn may_be_freed(&self, attr: &meta::Attr) -> bool {
        attr.nlink == 0 && !self.grants.is_in_use(attr.ino)
    }
}
