//! The grace period, in which a new leader withholds grants, locks and leases until sessions have resumed.
//!
//! An untracked session may hold anything, so it blocks all older inodes until it resumes or expires. A tracked session
//! (see `state::claims`) blocks them only until its cache lease has ended, and afterwards only the inodes it has claimed.

use dfs_proto::ids::{Handle, Ino, SessionId, Term};
use dfs_proto::meta::{GrantKind, OpenClaim, ResumeSession, SetTime};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Coherence;
use crate::core::Core;
use crate::core::engine::lease::expiry_bound;
use crate::core::state::State;
use crate::core::state::group::Leases;

#[derive(Clone, Copy, Debug)]
pub(super) struct Grace {
    /// Inodes below this one existed before the election.
    floor: Ino,
    /// When the cache leases and the metadata leases of earlier leaders have ended.
    caches_end: Micros,
    metadata_leases_end: Micros,
}

impl Grace {
    /// Starts the grace period at the election. `leases` bounds the durations that earlier leaders granted.
    pub(super) fn new(floor: Ino, leases: Leases, elected: Micros) -> Grace {
        let metadata_leases_end =
            if leases.metadata_ms == 0 { elected } else { expiry_bound(elected, leases.metadata_ms) };
        Grace { floor, caches_end: expiry_bound(elected, leases.cache_ms), metadata_leases_end }
    }
}

impl Coherence {
    /// Returns whether no session that has yet to resume can still serve anything from its cache.
    pub(super) fn have_unresumed_caches_expired(&self, state: &State, now: Micros) -> bool {
        let sessions = &self.sessions;
        sessions.all_resumed()
            || (now >= self.grace.caches_end
                && sessions.unresumed().all(|session| state.claims.tracks(session)))
    }

    /// Returns whether a session that has not resumed yet may hold a metadata lease. Changes wait until none does.
    pub(crate) fn may_have_old_leases(&self, state: &State, now: Micros) -> bool {
        now < self.grace.metadata_leases_end && !self.have_unresumed_caches_expired(state, now)
    }
}

impl Core {
    pub(super) fn is_claimed_by_unresumed(&self, ino: Ino) -> bool {
        self.coherence.sessions.unresumed().any(|session| self.state.claims.has(session, ino))
    }

    /// Returns whether the file has several writers, of which one has yet to resume and may buffer appends. Its size is unknown until
    /// then, or until that session's cache lease has ended.
    pub(crate) fn awaits_appender(&self, ino: Ino) -> bool {
        let claims = &self.state.claims;
        self.coherence.may_have_old_leases(&self.state, self.now.mono)
            && self.is_claimed_by_unresumed(ino)
            && claims.sessions().filter(|session| claims.has(*session, ino)).nth(1).is_some()
    }

    /// Returns whether a session that has not resumed yet may hold a write open, a valid grant or a lock on the inode.
    pub(crate) fn is_in_grace(&self, ino: Ino) -> bool {
        ino < self.coherence.grace.floor
            && (!self.coherence.have_unresumed_caches_expired(&self.state, self.now.mono)
                || self.is_claimed_by_unresumed(ino))
    }

    /// Restores a session's opens and grants from earlier leaders.
    pub(super) fn restore_opens(&mut self, session: SessionId, request: &ResumeSession) {
        let is_late = self.is_late(session, request.seen_term);
        for open in &request.opens {
            // An inode that the log lost with its tail can't be open.
            if let Ok(attr) = self.state.ns.getattr(open.ino) {
                let mtime = open.mtime.filter(|mtime| *mtime == SetTime::At(attr.mtime));
                let is_claimed = self.state.claims.has(session, open.ino);
                let grant = if is_late && !is_claimed { GrantKind::None } else { open.grant };
                self.coherence.grants.claim(session, OpenClaim { grant, mtime, ..*open }, is_claimed);
            }
        }
    }

    /// Returns whether this leader or an earlier one may have let other clients change files that the session caches.
    fn is_late(&self, session: SessionId, seen_term: Term) -> bool {
        let missed_a_term = seen_term != self.engine.log().term_before(self.term());
        self.state.claims.tracks(session)
            && (missed_a_term || self.now.mono >= self.coherence.grace.caches_end)
    }

    /// Makes a request that depends on the file's data wait for another session's buffered writes. Only a follower, an appender or a session that
    /// resumed late, can have a file open while another one holds its Write grant.
    ///
    /// Returns the writer that must flush first, if the request reads through a `follower`. Otherwise the writer's grant is recalled.
    ///
    /// # Errors
    /// `Recalling` until the writer has resumed, and until it has returned a recalled grant.
    pub(crate) fn await_buffered_writes(
        &mut self,
        ino: Ino,
        session: SessionId,
        follower: Option<Handle>,
    ) -> Result<Option<SessionId>, Status> {
        let grants = &self.coherence.grants;
        if !grants.is_open(ino, session, false) {
            return Ok(None);
        }
        let is_writer_missing = (self.state.claims.tracks(session) && self.is_claimed_by_unresumed(ino))
            || (grants.follows(ino, session) && self.is_in_grace(ino));
        if is_writer_missing && grants.held(ino, session).kind == GrantKind::None {
            return Err(Status::Recalling);
        }
        let grants = &mut self.coherence.grants;
        if follower.is_some_and(|handle| grants.follow(ino, session, handle)) {
            let writer = grants.buffering_writer(ino, session);
            // A grant that appenders pass on is nearly always recalled.
            if writer.is_none_or(|writer| !grants.is_recalled(ino, writer))
                || grants.waiting_appenders(ino).next().is_some()
            {
                return Ok(writer);
            }
        } else {
            grants.stop_following(ino, session);
        }
        if grants.has_other_write_grant(ino, session) {
            self.clear_grants(ino, session, false)?;
        }
        self.coherence.end_grant_wait(ino, session, false);
        Ok(None)
    }
}
