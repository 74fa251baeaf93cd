//! Mounts that read a file which others write. Each of their reads asks, but not all reach them: the kernel serves sendfile and
//! splice out of the pages that it has, and ends those, copy_file_range and asynchronous reads at the size that it has. So they
//! are called back before a change of the file's bytes is answered (docs/protocol.md, "Promises").
//!
//! Invariant: a change is answered without a callback only to a mount that has confirmed one with the same size, or was waited for
//! in vain, and has not read since that was sent.

use std::collections::BTreeMap;

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::GrantKind;

use super::grants::Refresh;
use super::metadata_leases::{Asked, Touched};
use crate::core::Core;
use crate::core::state::command::{Command, CommitFile};
use crate::core::state::ops::NsCommand;

/// Most files of one callback.
const FILES_MAX: usize = 1024;

/// The file whose bytes or size a record says to have changed.
pub(crate) fn written_by(command: &Command) -> Option<Ino> {
    match command {
        Command::Commit(CommitFile { commit, .. }) | Command::Ns(NsCommand::Commit(commit)) => {
            (commit.mtime.is_some() || commit.size_at_least.is_some()).then_some(commit.ino)
        }
        Command::Ns(NsCommand::Truncate(op)) => Some(op.ino),
        Command::Ns(NsCommand::TruncateFinal(op)) => Some(op.ino),
        Command::Ns(NsCommand::Share(op)) => Some(op.ino),
        _ => None,
    }
}

impl Core {
    /// The file was written: calls back who may have pages of it, or another size. The answer waits for them.
    pub(crate) fn call_readers(&mut self, ino: Ino, asked: Option<Asked>) {
        let author = asked.map(|(session, _)| session);
        let mut readers: BTreeMap<SessionId, Option<Refresh>> = BTreeMap::new();
        for (session, last) in self.soft.grants.readers(ino) {
            // A handle that is newer than the last refresh has none.
            let of_all = readers.entry(session).or_insert(last);
            *of_all = last.and(*of_all);
        }
        if readers.is_empty() {
            return;
        }
        let Ok(size) = self.state.ns.getattr(ino).map(|attr| attr.size) else { return };
        let touched = || Touched::files(vec![(ino, size)]);
        for (session, last) in readers {
            let stands =
                |last: &Refresh| last.size == size && !self.soft.promises.awaits(session, last.callback);
            let next = if Some(session) == author {
                if last.is_some_and(|last| last.passed) {
                    // Its kernel keeps what it wrote, which one of those may have overwritten. Not waited for: the write holds it.
                    self.call_session_back(session, touched(), None);
                }
                // And has a size of its own.
                None
            } else if let Some(last) = last.filter(stands) {
                Some(Refresh { passed: true, ..last })
            } else {
                let awaited = self.call_session_back(session, touched(), asked);
                awaited.map(|callback| Refresh { callback, size, passed: false })
            };
            self.soft.grants.note_refresh(ino, session, next);
        }
    }

    /// The session is back, and may have missed callbacks.
    pub(crate) fn reader_resumed(&mut self, session: SessionId) {
        let mut files = Vec::new();
        for ino in self.soft.grants.inodes_of(session) {
            let grants = &mut self.soft.grants;
            grants.note_refresh(ino, session, None);
            let reads = grants.readers(ino).any(|(reader, _)| reader == session);
            if reads && grants.held(ino, session).kind == GrantKind::None {
                files.extend(self.state.ns.getattr(ino).map(|attr| (ino, attr.size)));
            }
        }
        for some in files.chunks(FILES_MAX) {
            self.call_session_back(session, Touched::files(some.to_vec()), None);
        }
    }
}
