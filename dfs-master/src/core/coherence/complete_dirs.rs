//! Complete directories ("watched" in the protocol): new directories of which one client knows every entry.
//!
//! The client created the directory and has seen every change since, so it answers negative lookups itself.
//! The kernel looks a name up before it creates a file, which makes up half of the requests in a new tree.
//!
//! The status is not logged and belongs to one connection. It ends in two cases:
//! - The connection closes. The client may rely on the status for one more lease period.
//! - Another client changes the directory. That change waits for the holder, as for any lease holder.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Ino, SessionId};

use crate::core::Core;
use crate::core::io::ConnId;

/// The most complete directories at a time. It exceeds the size of any tree being created, and takes 6 MiB.
const COMPLETE_DIRS_MAX: usize = 1 << 16;

/// The connection and session that hold each complete directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompleteDirs {
    dirs: BTreeMap<Ino, (ConnId, SessionId)>,
    by_conn: BTreeSet<(ConnId, Ino)>,
}

impl CompleteDirs {
    /// Removes and returns the complete directories of a closed connection.
    pub(crate) fn end_conn(&mut self, conn: ConnId) -> Vec<(Ino, SessionId)> {
        let ended = self.by_conn.extract_if((conn, Ino(0))..=(conn, Ino(u64::MAX)), |_| true);
        ended.filter_map(|(_, dir)| Some((dir, self.dirs.remove(&dir)?.1))).collect()
    }

    /// Handles an rmdir over `conn`. Another client keeps the status if the directory can return from the trash.
    pub(super) fn removed(&mut self, dir: Ino, conn: ConnId, is_trashed: bool) {
        if self.dirs.get(&dir).is_some_and(|(holder, _)| *holder == conn || !is_trashed) {
            self.remove(dir);
        }
    }

    fn remove(&mut self, dir: Ino) {
        if let Some((conn, _)) = self.dirs.remove(&dir) {
            self.by_conn.remove(&(conn, dir));
        }
    }
}

impl Core {
    /// Marks a new directory as complete for this connection, and returns whether it did. The client may then treat the
    /// directory as empty until a callback. A reply from the reply cache can be late, so this checks the current
    /// contents.
    pub(super) fn mark_complete_dir(&mut self, conn: ConnId, dir: Ino) -> bool {
        let Some(session) = self.engine.link(conn).and_then(|link| link.session) else { return false };
        let is_empty =
            self.state.ns.readdir(dir, 0, 1, false).is_ok_and(|listing| listing.entries.is_empty());
        let has_capacity = self.coherence.complete_dirs.dirs.len() < COMPLETE_DIRS_MAX;
        let is_complete = is_empty && has_capacity && self.coherence.leases.is_listening(session);
        if is_complete {
            let complete = &mut self.coherence.complete_dirs;
            complete.remove(dir);
            complete.dirs.insert(dir, (conn, session));
            complete.by_conn.insert((conn, dir));
        }
        is_complete
    }

    /// Ends the complete status if `author`, which added or removed a name, is not its holder. Returns the holder to
    /// call back.
    pub(super) fn end_complete_dir(&mut self, dir: Ino, author: Option<SessionId>) -> Option<SessionId> {
        let (_, holder) = *self.coherence.complete_dirs.dirs.get(&dir)?;
        if Some(holder) == author {
            return None;
        }
        self.coherence.complete_dirs.remove(dir);
        Some(holder)
    }
}
