//! Refuses the use of a SQLite database in WAL mode, or of an LMDB database, on two clients while one of them writes it.
//!
//! Both coordinate their processes through a mapped file, and mappings are not coherent across clients. Their locks reveal them.
//! `docs/design/coherence.md` has the rules, and [`wal_index`] the ranges.

use dfs_proto::admin::Severity;
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::locks::{LockKind, Locked, Range};
use dfs_proto::meta::SetLock;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use dfs_proto::wal_index::{self, ATTACHED, OUTDATED, PENDING, WRITEBACK, WRITER};

use super::FileLocks;
use crate::core::Core;
use crate::core::state::durability::{Connections, DurabilityCommand};

/// Each process that has an LMDB database open holds this lock on its lock file.
const LMDB_ATTACHED: Range = Range { start: 0, end: 0 };
/// SQLite's locks on the database file. Newer versions take the exclusive one without [`PENDING`].
const DATABASE_LOCKS: Range = Range { start: PENDING.start, end: PENDING.start + 511 };
/// The most locked files of a session that one request examines.
const LOCKED_FILES_MAX: usize = 4096;
/// SQLite repeats a refused lock many times, so a refusal causes at most one event in this time.
const EVENT_INTERVAL_MS: u64 = 60_000;

#[derive(Clone, Debug, Default)]
pub(super) struct Databases {
    next_event: Micros,
    /// The sessions that may have outdated connections to each WAL index.
    outdated: Connections,
    /// The set that this leader has logged last.
    proposed: Option<Connections>,
}

impl FileLocks {
    /// Marks the other sessions' connections to a WAL index as outdated, once a session writes the database.
    ///
    /// They lose SQLite's own lock, so the next connection to find no other rebuilds the index instead of trusting it.
    pub(super) fn outdate_connections(&mut self, ino: Ino) {
        let Some(writer) = self.holders_of(ino, WRITER).next() else { return };
        self.outdate(ino, |session| session != writer);
    }

    /// Marks a session's connections to a WAL index as outdated again. Its client does not know of the mark, and has claimed
    /// SQLite's lock.
    pub(super) fn keep_outdated(&mut self, ino: Ino, session: SessionId) {
        self.outdate(ino, |of| of == session);
    }

    fn outdate(&mut self, ino: Ino, selects: impl Fn(SessionId) -> bool) {
        let Some(inode) = self.inodes.get(&ino) else { return };
        let held = inode.held.overlapping(ATTACHED, LockKind::Read);
        let connections = held.filter(|held| selects(held.owner.session) && held.range.end == ATTACHED.end);
        for Locked { owner, pid, .. } in connections.copied().collect::<Vec<_>>() {
            self.databases.outdated.insert((ino, owner.session));
            self.change(ino, owner.session, &mut Vec::new(), |inode| {
                inode.held.unlock(owner, ATTACHED);
                inode.held.lock(owner, pid, OUTDATED, LockKind::Read);
                false
            });
        }
    }

    /// Returns the sessions that have locked exactly this range.
    fn holders_of(&self, ino: Ino, range: Range) -> impl Iterator<Item = SessionId> + '_ {
        let inode = self.inodes.get(&ino).into_iter();
        let held = inode.flat_map(move |inode| inode.held.overlapping(range, LockKind::Read));
        held.filter(move |held| held.range == range).map(|held| held.owner.session)
    }

    fn locked_files(&self, session: SessionId) -> impl Iterator<Item = Ino> + '_ {
        let all = self.by_session.range((session, Ino(0))..=(session, Ino(u64::MAX)));
        all.map(|((_, ino), _)| *ino).take(LOCKED_FILES_MAX)
    }

    fn is_outdated(&self, ino: Ino, session: SessionId) -> bool {
        self.holders_of(ino, OUTDATED).any(|holder| holder == session)
    }
}

impl Core {
    /// Returns the WAL indexes to which the session has outdated connections, by this leader's or an earlier one's knowledge.
    pub(super) fn outdated_indexes(&self, session: SessionId) -> Vec<Ino> {
        let locks = &self.coherence.locks;
        let known = locks.databases.outdated.iter().filter(|(ino, of)| locks.is_outdated(*ino, *of));
        let all = known.chain(self.state.durability.outdated());
        all.filter(|(_, of)| *of == session).map(|(ino, _)| *ino).collect()
    }

    /// Logs the outdated connections if they have changed. The writer may be gone when the next leader needs them.
    pub(crate) fn log_outdated_connections(&mut self) {
        let (locks, logged) = (&mut self.coherence.locks, self.state.durability.outdated());
        let mut now = std::mem::take(&mut locks.databases.outdated);
        now.retain(|(ino, session)| locks.is_outdated(*ino, *session));
        locks.databases.outdated.clone_from(&now);
        let is_unresumed = |session| self.coherence.sessions.unresumed().any(|other| other == session);
        now.extend(logged.iter().filter(|(_, session)| is_unresumed(*session)));
        if now != *locks.databases.proposed.as_ref().unwrap_or(logged)
            && self.propose_durability(DurabilityCommand::SetOutdated(now.clone())).is_some()
        {
            self.coherence.locks.databases.proposed = Some(now);
        }
    }

    /// Checks a request for a lock against the rules for WAL indexes.
    ///
    /// # Errors
    /// `NoLocks` if another client writes the database, or has done so since this one attached. `Locked` if the request must wait for
    /// another client's writeback.
    pub(super) fn check_wal_lock(&mut self, session: SessionId, request: &SetLock) -> Result<(), Status> {
        let (&SetLock { ino, range, kind: Some(kind), .. }, locks) = (request, &self.coherence.locks) else {
            return Ok(());
        };
        let is_held_by_other = |range| locks.holders_of(ino, range).any(|holder| holder != session);
        let is_of_index = [WRITER, WRITEBACK].contains(&range)
            || (range.start >= wal_index::ALL.start && range.end <= wal_index::ALL.end);
        let refused = if is_of_index {
            (is_held_by_other(WRITER) || locks.is_outdated(ino, session)).then_some(ino)
        } else if kind == LockKind::Write && range.overlaps(DATABASE_LOCKS) {
            // The last connection checkpoints and deletes the log under this lock alone, whatever its index says.
            let is_its_index = |index: &Ino| {
                locks.is_outdated(*index, session) && self.sibling_without(*index, b"-shm") == Some(ino)
            };
            locks.locked_files(session).find(is_its_index)
        } else {
            None
        };
        match refused {
            Some(_) if range == WRITEBACK => Err(Status::NoLocks),
            Some(index) => {
                let database = self.sibling_without(index, b"-shm").unwrap_or(index);
                self.report_shared_database(database, session, "SQLite database in WAL mode");
                Err(Status::NoLocks)
            }
            None if range == WRITER && is_held_by_other(WRITEBACK) => Err(Status::Locked),
            None => Ok(()),
        }
    }

    /// Checks an open for writing against the rules for LMDB. Its readers also open the lock file for writing.
    ///
    /// # Errors
    /// `Busy` if the open would make a database written on one client and open on another.
    pub(crate) fn check_lmdb_open(&mut self, session: SessionId, ino: Ino) -> Result<(), Status> {
        let locks = &self.coherence.locks;
        let is_attached_elsewhere =
            |file: &Ino| locks.holders_of(*file, LMDB_ATTACHED).any(|it| it != session);
        let written_elsewhere = Some(ino)
            .filter(is_attached_elsewhere)
            .and_then(|lock_file| self.lmdb_data_file(lock_file))
            .filter(|data| self.coherence.grants.is_open_by_other_writer(*data, session));
        let is_its_lock_file =
            |file: Ino| is_attached_elsewhere(&file) && self.lmdb_data_file(file) == Some(ino);
        let refused =
            written_elsewhere.or_else(|| locks.locked_files(session).any(is_its_lock_file).then_some(ino));
        let Some(data) = refused else { return Ok(()) };
        self.report_shared_database(data, session, "LMDB database");
        Err(Status::Busy)
    }

    /// Returns the data file of a lock file with one of LMDB's names.
    fn lmdb_data_file(&self, lock_file: Ino) -> Option<Ino> {
        let dir = self.state.ns.inode(lock_file).ok()?.parent;
        let child = |name: &[u8]| self.state.ns.child(dir, name).map(|(ino, _)| ino);
        if child(b"lock.mdb") == Some(lock_file) {
            child(b"data.mdb")
        } else {
            self.sibling_without(lock_file, b"-lock")
        }
    }

    /// Returns the file in the same directory whose name lacks this suffix.
    fn sibling_without(&self, ino: Ino, suffix: &[u8]) -> Option<Ino> {
        let path = self.state.ns.path_of(ino)?;
        let name = path.rsplit(|byte| *byte == b'/').next()?.strip_suffix(suffix)?;
        self.state.ns.child(self.state.ns.inode(ino).ok()?.parent, name).map(|(ino, _)| ino)
    }

    fn report_shared_database(&mut self, ino: Ino, session: SessionId, kind: &str) {
        let (next_event, now) = (&mut self.coherence.locks.databases.next_event, self.now.mono);
        if now < *next_event {
            return;
        }
        *next_event = now.plus_ms(EVENT_INTERVAL_MS);
        let client = self.state.sessions.get(session).map_or("unknown", |session| &session.name);
        let message = format!(
            "refused {} to session {session} ({client}): this {kind} would lose commits if one mount wrote it while another has it \
             open; close it on all mounts but one",
            self.path_label(ino)
        );
        self.event(Severity::Warning, "shared-database", &message);
    }
}
