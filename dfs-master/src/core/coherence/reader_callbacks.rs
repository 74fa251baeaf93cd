//! Invalidates the page cache and size of clients that read a file while others write it.
//!
//! These clients send every read to the servers, but not every read reaches the client. The kernel serves
//! sendfile and splice from cached pages, and ends those, copy_file_range and asynchronous reads at its
//! cached size. Readers are therefore called back before a change of the file's data is answered. A truncation
//! also calls back the clients that only write, because `SEEK_END` can use their cached size.
//!
//! Invariant: a callback is skipped only for a client that has acknowledged one with the same size, or let it
//! time out, and has not read since it was sent.

use std::collections::BTreeMap;

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::GrantKind;

use super::grants::Refresh;
use super::metadata_leases::Invalidation;
use crate::core::Core;
use crate::core::engine::request::RequestKey;
use crate::core::state::command::{Command, CommitFile};
use crate::core::state::ops::NsCommand;

/// The most files in one callback.
const FILES_MAX: usize = 1024;

/// Returns the file whose data or size a command changes.
fn written_by(command: &Command) -> Option<Ino> {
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
    /// Calls back the readers of a written file that may cache its pages or a different size. The reply waits for them.
    pub(super) fn call_readers(&mut self, command: &Command, request_key: Option<RequestKey>) {
        let Some(ino) = written_by(command) else { return };
        let author = request_key.map(|(session, _)| session);
        let mut readers: BTreeMap<SessionId, Option<Refresh>> = BTreeMap::new();
        for (session, last) in self.coherence.grants.readers(ino) {
            // A handle that is newer than the last refresh has none.
            let of_all = readers.entry(session).or_insert(last);
            *of_all = last.and(*of_all);
        }
        if matches!(command, Command::Ns(NsCommand::Truncate(_) | NsCommand::TruncateFinal(_))) {
            self.coherence.grants.writers(ino).for_each(|session| _ = readers.entry(session).or_default());
        }
        if readers.is_empty() {
            return;
        }
        let Ok(size) = self.state.ns.getattr(ino).map(|attr| attr.size) else { return };
        let invalidation = || Invalidation { files: vec![(ino, size)], ..Invalidation::default() };
        for (session, last) in readers {
            let is_current =
                |last: &Refresh| last.size == size && !self.engine.replies().awaits(session, last.callback);
            let next = if Some(session) == author {
                if last.is_some_and(|last| last.has_skipped_writes) {
                    // Its kernel caches the pages that it wrote, and a skipped write may have overwritten them. The
                    // reply does not wait, because the writer's own write blocks the callback.
                    self.call_session_back(session, invalidation(), None);
                }
                // The writer's kernel also tracks the size itself, so its last refresh no longer applies.
                None
            } else if let Some(last) = last.filter(is_current) {
                Some(Refresh { has_skipped_writes: true, ..last })
            } else {
                let awaited = self.call_session_back(session, invalidation(), request_key);
                awaited.map(|callback| Refresh { callback, size, has_skipped_writes: false })
            };
            self.coherence.grants.note_refresh(ino, session, next);
        }
    }

    /// Invalidates the files that a resumed session reads without a grant, because it may have missed callbacks.
    pub(super) fn reader_resumed(&mut self, session: SessionId) {
        let mut files = Vec::new();
        for ino in self.coherence.grants.inodes_of(session) {
            let grants = &mut self.coherence.grants;
            grants.note_refresh(ino, session, None);
            let reads = grants.readers(ino).any(|(reader, _)| reader == session);
            if reads && grants.held(ino, session).kind == GrantKind::None {
                files.extend(self.state.ns.getattr(ino).map(|attr| (ino, attr.size)));
            }
        }
        for some in files.chunks(FILES_MAX) {
            let invalidation = Invalidation { files: some.to_vec(), ..Invalidation::default() };
            self.call_session_back(session, invalidation, None);
        }
    }
}
