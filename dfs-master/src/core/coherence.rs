//! Client sessions with their open handles, grants, locks and metadata leases. Keeps the clients' caches coherent.
//!
//! May use `cluster` and `engine`. Knows nothing of replicas.

mod session_table;
pub(crate) mod grants;
mod busy_dirs;
mod metadata_leases;
mod evictions;
mod dir_leases;
mod reader_callbacks;
mod restore_callbacks;
pub(crate) mod abandoned_writes;
pub(crate) mod tails;
mod locks;
mod sessions;
mod replies;
mod recall;
mod grace;
mod claims;

use dfs_proto::ids::{ChunkId, Handle, Ino, SessionId, Term};
use dfs_proto::meta::{Access, Grant};
use dfs_proto::units::Micros;

use self::abandoned_writes::AbandonedWrites;
use self::busy_dirs::BusyDirs;
use self::claims::ClaimReleases;
use self::dir_leases::DirLeases;
use self::grace::Grace;
use self::grants::{Grants, Refresh};
use self::locks::FileLocks;
use self::metadata_leases::MetadataLeases;
use self::session_table::LiveSessions;
use crate::core::config::CoreConfig;
use crate::core::state::State;

/// A term's grant ids start at the term shifted left by this many bits, so that no id is issued twice.
const GRANT_TERM_SHIFT: u32 = 40;

/// Client sessions and everything that they hold.
#[derive(Debug)]
pub(crate) struct Coherence {
    sessions: LiveSessions,
    grants: Grants,
    locks: FileLocks,
    leases: MetadataLeases,
    dir_leases: DirLeases,
    busy_dirs: BusyDirs,
    abandoned: AbandonedWrites,
    grace: Grace,
    releases: ClaimReleases,
}

impl Coherence {
    /// Returns a new leader's view: every logged session has a fresh lease and has yet to resume.
    pub(super) fn new(state: &State, config: &CoreConfig, term: Term, elected: Micros) -> Coherence {
        // An earlier leader may have granted longer leases than this one does.
        let leases = state.group.leases.max(config.leases());
        let heard = elected.plus_ms(leases.session_ms - config.session_lease_ms);
        let mut sessions = LiveSessions::default();
        for (session, _) in state.sessions.iter() {
            sessions.expect(session, heard, state.group.evicted.contains(&session));
        }
        Coherence {
            sessions,
            grants: Grants::new(term.0 << GRANT_TERM_SHIFT),
            locks: FileLocks::default(),
            leases: MetadataLeases::default(),
            dir_leases: DirLeases::default(),
            busy_dirs: BusyDirs::default(),
            abandoned: AbandonedWrites::default(),
            grace: Grace::new(state.ns.next_ino(), leases, elected),
            releases: ClaimReleases::default(),
        }
    }

    pub(crate) fn sessions(&self) -> &LiveSessions {
        &self.sessions
    }

    pub(crate) fn grants(&self) -> &Grants {
        &self.grants
    }

    pub(crate) fn locks(&self) -> &FileLocks {
        &self.locks
    }

    pub(crate) fn leases(&self) -> &MetadataLeases {
        &self.leases
    }

    pub(crate) fn dir_leases(&self) -> &DirLeases {
        &self.dir_leases
    }

    pub(crate) fn busy_dirs(&self) -> &BusyDirs {
        &self.busy_dirs
    }

    /// Drops the session's handles and its grant on an inode that is no longer a file.
    pub(crate) fn close_file(&mut self, ino: Ino, session: SessionId) {
        self.grants.close_all(ino, session);
    }

    pub(crate) fn abandoned(&self) -> &AbandonedWrites {
        &self.abandoned
    }

    /// Records an open handle and returns the session's grant on the inode.
    pub(crate) fn open_handle(
        &mut self,
        ino: Ino,
        session: SessionId,
        handle: Handle,
        access: Access,
        cache: bool,
    ) -> Grant {
        // An appender that has the append lock writes without a grant.
        let is_raced =
            self.grants.is_open_by_other_writer(ino, session) && self.locks.is_used(ino, Some(session));
        self.grants.open(ino, session, handle, access, cache && !is_raced)
    }

    /// Records the open whose reply brings an appender's Write grant.
    pub(crate) fn note_turn(&mut self, ino: Ino, open: dfs_proto::ids::RequestId) {
        self.grants.note_sent(ino, open);
    }

    /// Returns whether a session may write to the file before its next request to the master.
    pub(crate) fn has_active_writer(&self, ino: Ino) -> bool {
        self.grants.is_written(ino) && (!self.grants.is_between_turns(ino) || self.locks.is_used(ino, None))
    }

    /// Records that the session no longer waits for other sessions' grants.
    pub(crate) fn end_grant_wait(&mut self, ino: Ino, session: SessionId, write: bool) {
        self.grants.remove_waiter(ino, session, write);
    }

    /// Drops the waiters that have stopped retrying.
    pub(crate) fn expire_grant_waits(&mut self, now: Micros) {
        self.grants.expire_waiters(now);
    }

    /// Records the session's last page cache invalidation for the inode. `None` means that it has read since.
    pub(crate) fn note_refresh(&mut self, ino: Ino, session: SessionId, refresh: Option<Refresh>) {
        self.grants.note_refresh(ino, session, refresh);
    }

    pub(crate) fn tails(&mut self) -> &mut tails::Tails {
        &mut self.abandoned.tails
    }

    /// Records that no abandoned write can reach the chunk any more.
    pub(crate) fn resolve_abandoned_writes(&mut self, chunk: ChunkId) {
        self.abandoned.resolve(chunk);
    }
}
