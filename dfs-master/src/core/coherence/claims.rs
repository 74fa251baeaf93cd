//! Logs and releases the claims of sessions in a group, and starts tracking sessions (see `state::claims`).

use std::collections::BTreeSet;

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::planted;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::lease::expiry_bound;
use crate::core::state::command::Command;
use crate::core::state::group::GroupCommand;

/// Releases are gathered for this long. A file that is reopened meanwhile needs no new record.
const RELEASE_EVERY_MS: u64 = 250;
/// The most releases in one record.
const RELEASES_MAX: usize = 16_384;

/// Claims that are about to be released from the log.
#[derive(Debug, Default)]
pub(super) struct ClaimReleases {
    /// Claims that may no longer be needed.
    candidates: BTreeSet<(SessionId, Ino)>,
    /// Claims whose release is proposed, and which therefore no longer count.
    proposed: BTreeSet<(SessionId, Ino)>,
    next: Micros,
}

impl Core {
    /// Returns the clients' cache lease, or 0 for none.
    pub(super) fn cache_lease_ms(&self) -> u64 {
        if self.state.group.is_replicated() { self.config.cache_lease_ms } else { 0 }
    }

    /// Schedules the tracking of a session that has just received its cache lease. If it `has_caches` from before, the
    /// kernel may use those until the longer leases end.
    pub(super) fn schedule_tracking(&mut self, session: SessionId, has_caches: bool) {
        self.coherence.releases.candidates.extend(self.state.claims.of(session).map(|ino| (session, ino)));
        let wanted = self.cache_lease_ms() > 0 && !self.state.claims.tracks(session);
        let wait_ms = self.state.group.leases.max(self.config.leases()).longest_ms();
        let due = if has_caches { expiry_bound(self.now.mono, wait_ms) } else { self.now.mono };
        if let Some(live) = self.coherence.sessions.get_mut(session) {
            live.tracking_due = wanted.then(|| live.tracking_due.unwrap_or(due));
        }
        if wanted && !has_caches {
            self.start_tracking(session);
        }
    }

    fn start_tracking(&mut self, session: SessionId) {
        let (grants, locks) = (&self.coherence.grants, &self.coherence.locks);
        let mut inos = grants.inodes_of(session);
        inos.retain(|ino| grants.may_write(*ino, session) || locks.has_any(*ino, session));
        if self.propose_own(Command::Group(GroupCommand::TrackClaims { session, inos }))
            && let Some(live) = self.coherence.sessions.get_mut(session)
        {
            (live.tracking_due, live.tracking_proposed) = (None, true);
        }
    }

    /// Returns the record that must be applied before the session may write or lock the inode, if there is one.
    pub(crate) fn missing_claim(&self, session: SessionId, ino: Ino) -> Option<Command> {
        let is_tracked = self.state.claims.tracks(session)
            || self.coherence.sessions.get(session).is_some_and(|live| live.tracking_proposed);
        let is_missing = || {
            !self.state.claims.has(session, ino) || self.coherence.releases.proposed.contains(&(session, ino))
        };
        (is_tracked && is_missing() && !planted!(WriteClaimNotLogged))
            .then_some(Command::Group(GroupCommand::Claim { session, ino }))
    }

    /// Notes a new claim. Its request may fail before the file is open.
    pub(crate) fn claim_logged(&mut self, session: SessionId, ino: Ino) {
        if self.state.claims.tracks(session) {
            self.coherence.releases.candidates.insert((session, ino));
        }
    }

    pub(crate) fn tracking_logged(&mut self, session: SessionId, inos: &[Ino]) {
        if let Some(live) = self.coherence.sessions.get_mut(session) {
            live.tracking_proposed = false;
        }
        inos.iter().for_each(|ino| self.claim_logged(session, *ino));
    }

    pub(crate) fn claims_released(&mut self) {
        self.coherence.releases.proposed.clear();
    }

    pub(crate) fn claims_tick(&mut self) {
        let mut dropped = self.coherence.grants.take_dropped();
        if !self.state.group.is_replicated() {
            return;
        }
        dropped.retain(|(session, ino)| self.state.claims.has(*session, *ino));
        let (releases, now) = (&mut self.coherence.releases, self.now.mono);
        releases.candidates.extend(dropped);
        if now < releases.next || !releases.proposed.is_empty() {
            return;
        }
        releases.next = now.plus_ms(RELEASE_EVERY_MS);
        self.release_claims();
        let is_due = |due: Option<Micros>| due.is_some_and(|due| due <= now);
        let sessions = self.coherence.sessions.iter().filter(|(_, live)| is_due(live.tracking_due));
        for session in sessions.map(|(session, _)| session).collect::<Vec<_>>() {
            self.start_tracking(session);
        }
    }

    fn release_claims(&mut self) {
        let (candidates, grants) = (&mut self.coherence.releases.candidates, &self.coherence.grants);
        let unused = |(session, ino): &(SessionId, Ino)| {
            self.state.claims.has(*session, *ino) && !grants.uses(*ino, *session)
        };
        let claims: Vec<_> =
            std::iter::from_fn(|| candidates.pop_first()).filter(unused).take(RELEASES_MAX).collect();
        if claims.is_empty() {
            return;
        }
        if self.propose_own(Command::Group(GroupCommand::ReleaseClaims { claims: claims.clone() })) {
            self.coherence.releases.proposed.extend(claims);
        } else {
            self.coherence.releases.candidates.extend(claims);
        }
    }
}
