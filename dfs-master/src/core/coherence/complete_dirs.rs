//! New directories whose names one client knows all of, because it made them and was told of every change by
//! others since. It answers its programs' look-ups of names that are not there by itself: before a program
//! makes a file its kernel asks for the name, and in a new tree that is half of what it asks.
//!
//! Soft, and of one connection: when that ends, so does what the client believes, after as long as a promise holds at most.
//! A change by another client ends it as well, and waits for the holder as for any that was promised to be called back.

use std::collections::BTreeMap;

use dfs_proto::ids::{Ino, SessionId};

use crate::core::Core;
use crate::core::io::ConnId;

/// Directories watched at once: more than any tree has that is being made, and 4 MiB.
const WATCHED_MAX: usize = 1 << 16;

/// Who watches which directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watched {
    dirs: BTreeMap<Ino, (ConnId, SessionId)>,
}

impl Watched {
    /// What was watched over the connection.
    pub(crate) fn end_conn(&mut self, conn: ConnId) -> Vec<(Ino, SessionId)> {
        let ended = self.dirs.extract_if(.., |_, (holder, _)| *holder == conn);
        ended.map(|(dir, (_, session))| (dir, session)).collect()
    }

    /// The directory is gone.
    pub(crate) fn forget(&mut self, dir: Ino) {
        self.dirs.remove(&dir);
    }
}

impl Core {
    /// A directory was made over this connection. Whether its client may take it for empty until it is told.
    /// A kept answer may come late: what counts is what is there now.
    pub(crate) fn watch(&mut self, conn: ConnId, dir: Ino) -> bool {
        let Some(session) = self.links.get(&conn).and_then(|link| link.session) else { return false };
        let is_empty =
            self.state.ns.readdir(dir, 0, 1, false).is_ok_and(|listing| listing.entries.is_empty());
        let room = self.soft.watched.dirs.len() < WATCHED_MAX;
        let watched = is_empty && room && self.soft.promises.is_listening(session);
        if watched {
            self.soft.watched.dirs.insert(dir, (conn, session));
        }
        watched
    }

    /// A name was made there, or taken away, by `author`: whoever else watched the directory has to hear of it.
    pub(crate) fn stop_watching(&mut self, dir: Ino, author: Option<SessionId>) -> Option<SessionId> {
        let (_, holder) = *self.soft.watched.dirs.get(&dir)?;
        if Some(holder) == author {
            return None;
        }
        self.soft.watched.forget(dir);
        Some(holder)
    }
}
