//! Recalls the grants that conflict with an open or a truncation.

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{self, Recall};
use dfs_proto::status::Status;

use crate::core::Core;

impl Core {
    /// Makes sure that no other session's grant stands in the way; recalls those that do.
    ///
    /// # Errors
    /// `Recalling`: the client repeats, and counts as waiting until the caller says that it passes.
    pub(crate) fn clear_grants(&mut self, ino: Ino, session: SessionId, writes: bool) -> Result<(), Status> {
        // A session that has not come back yet may hold a grant on any inode of the time before.
        if self.is_in_grace(ino) {
            return Err(Status::Recalling);
        }
        let conflicts = self.coherence.grants.conflicts(ino, session, writes);
        for recall in &conflicts {
            if !self.coherence.grants.recall(recall, self.now.mono) {
                continue;
            }
            let holder = self.coherence.sessions.get(recall.session).and_then(|live| live.conn);
            if let Some(conn) = holder {
                self.notify(conn, &Recall { ino, grant: recall.grant });
            }
        }
        if conflicts.is_empty() {
            return Ok(());
        }
        if self.state.ns.getattr(ino).is_ok_and(|attr| !self.may_be_freed(&attr)) {
            self.coherence.grants.waits(ino, session, writes, self.now.mono);
        }
        Err(Status::Recalling)
    }

    /// The record that frees it may be on its way.
    pub(crate) fn may_be_freed(&self, attr: &meta::Attr) -> bool {
        attr.nlink == 0 && !self.coherence.grants.is_in_use(attr.ino)
    }
}
