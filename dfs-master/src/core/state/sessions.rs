//! The logged sessions and their reply caches. Leases, opens and connections are tracked in `coherence`.
//!
//! Invariant: a result is kept from the record that produced it until the session acknowledges it, so a
//! retried mutation takes effect once.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::{Generation, OsBootId, RequestId, SessionId};
use serde::{Deserialize, Serialize};

use super::command::{CommandResult, Origin};

/// The size of a session's reply cache, and thus how far a request id may exceed the lowest one without a reply. It is
/// large because a change can wait a full metadata lease for a dead client while the session's other changes continue.
pub const REPLY_CACHE_MAX: u64 = 1 << 16;

/// A session.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Session {
    pub name: Arc<str>,
    pub os_boot: OsBootId,
    /// The client has received the replies to all lower request ids.
    done: RequestId,
    replies: BTreeMap<RequestId, CommandResult>,
}

/// The result of looking up a request id in the reply cache.
#[derive(Clone, PartialEq, Debug)]
pub enum CacheLookup<'a> {
    /// The request has not been applied, so it may take effect.
    New,
    /// The request's cached result.
    Cached(&'a CommandResult),
    /// The client has already received the reply, so this is a late duplicate.
    Acknowledged,
}

impl Session {
    /// Looks up a request in the reply cache.
    #[must_use]
    pub fn lookup(&self, rid: RequestId) -> CacheLookup<'_> {
        match self.replies.get(&rid) {
            Some(result) => CacheLookup::Cached(result),
            None if rid < self.done => CacheLookup::Acknowledged,
            None => CacheLookup::New,
        }
    }

    /// Returns whether this client opened the session.
    #[must_use]
    pub fn is_of(&self, name: &str, os_boot: OsBootId) -> bool {
        (&*self.name, self.os_boot) == (name, os_boot)
    }

    /// Returns the number of cached replies.
    #[must_use]
    pub fn cached_replies(&self) -> usize {
        self.replies.len()
    }

    /// Returns whether the cache holds a reply that the client has acknowledged. Applying records never causes that.
    #[must_use]
    pub fn caches_acknowledged_reply(&self) -> bool {
        self.replies.first_key_value().is_some_and(|(rid, _)| *rid < self.done)
    }

    fn cache_reply(&mut self, origin: &Origin, result: CommandResult) {
        if origin.done > self.done {
            self.done = origin.done;
            self.replies = self.replies.split_off(&origin.done);
        }
        if origin.rid >= self.done {
            self.replies.insert(origin.rid, result);
        }
    }
}

/// All sessions.
#[derive(Clone, Debug, Default)]
pub struct Sessions {
    table: BTreeMap<SessionId, Arc<Session>>,
    /// The last session id allocated.
    last: SessionId,
}

impl Sessions {
    #[must_use]
    pub fn get(&self, id: SessionId) -> Option<&Session> {
        self.table.get(&id).map(Arc::as_ref)
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.table.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.table.iter().map(|(id, session)| (*id, session.as_ref()))
    }

    /// Returns the last session id allocated.
    #[must_use]
    pub fn last(&self) -> SessionId {
        self.last
    }

    pub fn open(&mut self, name: String, os_boot: OsBootId) -> SessionId {
        self.last = SessionId(self.last.0 + 1);
        let session = Session { name: name.into(), os_boot, done: RequestId(0), replies: BTreeMap::new() };
        self.table.insert(self.last, Arc::new(session));
        self.last
    }

    /// Ends a session. Returns whether it existed.
    pub fn end(&mut self, id: SessionId) -> bool {
        self.table.remove(&id).is_some()
    }

    /// Caches a result if its session still exists.
    pub fn cache_reply(&mut self, origin: &Origin, result: &CommandResult) {
        if let Some(session) = self.table.get_mut(&origin.session) {
            Arc::make_mut(session).cache_reply(origin, result.clone());
        }
    }

    /// Restores a session from a checkpoint.
    pub(crate) fn restore(&mut self, id: SessionId, session: Session) {
        self.table.insert(id, Arc::new(session));
    }

    pub(crate) fn restore_last(&mut self, last: SessionId) {
        self.last = last;
    }
}

/// Returns the id after which a new generation numbers its sessions, above those of all earlier generations.
pub(crate) fn session_base(generation: Generation) -> SessionId {
    SessionId(u64::from(generation.0) << u32::BITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_cached_until_acknowledged() {
        let mut sessions = Sessions::default();
        let id = sessions.open("a".into(), OsBootId(1));
        let origin = |rid, done| Origin { session: id, rid: RequestId(rid), done: RequestId(done) };
        sessions.cache_reply(&origin(1, 1), &CommandResult::Done);
        sessions.cache_reply(&origin(3, 1), &CommandResult::Done);
        let lookup = |sessions: &Sessions, rid| match sessions.get(id).unwrap().lookup(RequestId(rid)) {
            CacheLookup::New => 'n',
            CacheLookup::Cached(_) => 'a',
            CacheLookup::Acknowledged => 'o',
        };
        assert_eq!([1, 2, 3].map(|rid| lookup(&sessions, rid)), ['a', 'n', 'a']);
        sessions.cache_reply(&origin(4, 3), &CommandResult::Done);
        assert_eq!([1, 2, 3, 4].map(|rid| lookup(&sessions, rid)), ['o', 'o', 'a', 'a']);
        assert!(sessions.end(id));
        sessions.cache_reply(&origin(5, 3), &CommandResult::Done);
        assert!(sessions.get(id).is_none());
        assert_eq!(sessions.open("b".into(), OsBootId(1)), SessionId(2));
    }
}
