//! Logged claims: the inodes on which a session may hold a write open, a Write grant or a lock.
//!
//! They tell a new leader which files must wait for a session that has not resumed. A session is *tracked* if its
//! client obeys the cache lease and its claims are complete. Any other session may hold anything.
//!
//! Invariant (G4): a tracked session's claim is committed before it receives the open or the lock. Claims are released
//! lazily, because a superset is safe.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::ids::{Ino, SessionId};

#[derive(Clone, Debug, Default)]
pub struct Claims(BTreeMap<SessionId, Arc<BTreeSet<Ino>>>);

impl Claims {
    #[must_use]
    pub fn tracks(&self, session: SessionId) -> bool {
        self.0.contains_key(&session)
    }

    #[must_use]
    pub fn has(&self, session: SessionId, ino: Ino) -> bool {
        self.0.get(&session).is_some_and(|inos| inos.contains(&ino))
    }

    pub fn of(&self, session: SessionId) -> impl Iterator<Item = Ino> + '_ {
        self.0.get(&session).into_iter().flat_map(|inos| inos.iter().copied())
    }

    /// Returns the tracked sessions.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.0.keys().copied()
    }

    /// Starts tracking the session if necessary, and adds claims.
    pub(super) fn track(&mut self, session: SessionId, inos: &[Ino]) {
        Arc::make_mut(self.0.entry(session).or_default()).extend(inos);
    }

    /// Adds a claim if the session is tracked.
    pub(super) fn add(&mut self, session: SessionId, ino: Ino) {
        if let Some(inos) = self.0.get_mut(&session) {
            Arc::make_mut(inos).insert(ino);
        }
    }

    pub(super) fn release(&mut self, session: SessionId, ino: Ino) {
        if let Some(inos) = self.0.get_mut(&session) {
            Arc::make_mut(inos).remove(&ino);
        }
    }

    pub(super) fn end_session(&mut self, session: SessionId) {
        self.0.remove(&session);
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
