//! Metadata leases ("promises" in the protocol) on cached names and attributes, and the callbacks that revoke
//! them.
//!
//! A lease covers one inode. For a directory it also covers all entries, including negative ones. Leases are
//! not logged and need not be returned. Each expires after
//! [`CoreConfig::promise_ms`](crate::core::CoreConfig), and a session that resumes drops its cache. An
//! unresponsive client therefore delays a change for at most that long.
//!
//! Invariant: the reply to a change is sent only after each session that may cache the old value has
//! acknowledged the callback, or its lease has expired.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{Callback, CalledBack, Done, Name, RenameMode};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::reader_callbacks;
use crate::core::Core;
use crate::core::engine::lease;
use crate::core::engine::request::{Caller, Client, RequestKey};
use crate::core::state::command::{Answer, Command};
use crate::core::state::ops::NsCommand;
use crate::core::state::table::CowTable;

/// The most inodes in one generation of leases: about 30 MiB if inode numbers are dense. Beyond that, clients get no
/// lease and send a request for each access.
const INODES_MAX: u64 = 1 << 20;

/// A client's lease on a directory is revoked after this many consecutive callbacks for its names without a renewal.
const IN_A_ROW: u8 = 8;

/// The sessions that hold a lease on one inode.
#[derive(Clone, Debug)]
enum Holders {
    One(SessionId),
    Many(BTreeSet<SessionId>),
}

impl Holders {
    fn add(&mut self, session: SessionId) {
        match self {
            Holders::One(one) if *one == session => {}
            Holders::One(one) => *self = Holders::Many(BTreeSet::from([*one, session])),
            Holders::Many(many) => {
                many.insert(session);
            }
        }
    }

    /// Removes a session. Returns whether any holder remains.
    fn remove(&mut self, session: SessionId) -> bool {
        match self {
            Holders::One(one) => *one != session,
            Holders::Many(many) => {
                many.remove(&session);
                !many.is_empty()
            }
        }
    }

    fn iter(&self) -> impl Iterator<Item = SessionId> + '_ {
        let (one, many) = match self {
            Holders::One(one) => (Some(*one), None),
            Holders::Many(many) => (None, Some(many.iter().copied())),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }
}

/// A session that answers callbacks.
#[derive(Clone, Copy, Debug, Default)]
struct Listener {
    /// The number of its last callback.
    last: u64,
    /// It let a callback time out, so all its leases have expired, and it has sent no request since.
    deaf: bool,
}

/// The table of metadata leases, in two generations.
#[derive(Debug, Default)]
pub(crate) struct Promises {
    listeners: BTreeMap<SessionId, Listener>,
    /// Leases granted since `turned`.
    young: CowTable<Holders>,
    /// Leases granted in the generation before.
    old: CowTable<Holders>,
    turned: Micros,

    /// The number of consecutive callbacks for names in each directory.
    in_a_row: BTreeMap<(SessionId, Ino), u8>,
    /// For each directory lease being revoked, the callback whose acknowledgement ends it.
    ending: BTreeMap<(SessionId, Ino), u64>,
}

/// The cached metadata that a record invalidates.
#[derive(Debug, Default)]
pub(crate) struct Touched {
    inos: Vec<Ino>,
    names: Vec<(Ino, Name)>,
    dirs: Vec<Ino>,
    files: Vec<(Ino, u64)>,
}

impl Promises {
    /// Starts a new generation if one is due. A lease stays in the tables for one to two lease periods.
    fn turn(&mut self, now: Micros, life_ms: u64) {
        if now < lease::surely_over(self.turned, life_ms) {
            return;
        }
        let skipped = now >= lease::surely_over(lease::surely_over(self.turned, life_ms), life_ms);
        let young = std::mem::take(&mut self.young);
        self.old = if skipped { CowTable::new() } else { young };
        self.turned = now;
        self.in_a_row.clear();
        self.ending.clear();
    }

    /// Grants a lease. Returns false if the table is full.
    fn give(&mut self, session: SessionId, ino: Ino) -> bool {
        if !self.in_a_row.is_empty() {
            self.in_a_row.remove(&(session, ino));
        }
        if !self.ending.is_empty() {
            // The client receives the revocation first and this lease after it, so the lease must stay.
            self.ending.remove(&(session, ino));
        }
        if let Some(holders) = self.young.get_mut(ino.0) {
            holders.add(session);
            return true;
        }
        let room = self.young.len() < INODES_MAX;
        if room {
            self.young.insert(ino.0, Holders::One(session));
        }
        room
    }

    /// Counts a callback for a name in the directory. Returns whether to revoke the directory's lease.
    fn ends_dir(&mut self, session: SessionId, dir: Ino) -> bool {
        let row = self.in_a_row.entry((session, dir)).or_default();
        *row += 1;
        if *row < IN_A_ROW {
            return false;
        }
        self.in_a_row.remove(&(session, dir));
        true
    }

    /// Handles an acknowledged callback: removes the directory leases that it revoked. Until now the client could still
    /// use them.
    fn confirmed(&mut self, session: SessionId, number: u64) {
        let range = (session, Ino(0))..=(session, Ino(u64::MAX));
        let over = self.ending.extract_if(range, |_, last| *last == number);
        for ((_, dir), _) in over {
            for table in [&mut self.young, &mut self.old] {
                if table.get_mut(dir.0).is_some_and(|holders| !holders.remove(session)) {
                    table.remove(dir.0);
                }
            }
        }
    }

    fn holders(&self, ino: Ino) -> impl Iterator<Item = SessionId> + '_ {
        [&self.young, &self.old].into_iter().filter_map(move |table| table.get(ino.0)).flat_map(Holders::iter)
    }

    pub(crate) fn is_listening(&self, session: SessionId) -> bool {
        self.listeners.contains_key(&session)
    }

    /// Marks a session as responsive again, because the reply to its new request may grant a lease.
    pub(super) fn asks(&mut self, session: SessionId) {
        if let Some(listener) = self.listeners.get_mut(&session) {
            listener.deaf = false;
        }
    }
}

impl Touched {
    pub(super) fn of(inos: Vec<Ino>, names: Vec<(Ino, Name)>) -> Touched {
        Touched { inos, names, ..Touched::default() }
    }

    /// Builds the invalidation of open files, given with their sizes.
    pub(super) fn files(files: Vec<(Ino, u64)>) -> Touched {
        Touched { files, ..Touched::default() }
    }

    /// Returns the names and attributes that an applied command has changed.
    fn by(command: &Command, answer: &Answer) -> Touched {
        let name = |dir: Ino, name: &Name| (dir, name.clone());
        let (inos, names) = match (command, answer) {
            (_, Answer::Failed(_)) => return Touched::default(),
            (Command::Create { create, .. }, _) => (Vec::new(), vec![name(create.parent, &create.name)]),
            (Command::Commit(file), _) => (vec![file.commit.ino], Vec::new()),
            (Command::Publish { publish, .. }, _) => {
                (inos_of(answer), vec![name(publish.parent, &publish.name)])
            }
            (Command::Ns(ns) | Command::Remove { command: ns, .. }, _) => match ns {
                NsCommand::Create(op) => (Vec::new(), vec![name(op.parent, &op.name)]),
                NsCommand::Mkdir(op) => (Vec::new(), vec![name(op.parent, &op.name)]),
                NsCommand::Mknod(op) => (Vec::new(), vec![name(op.parent, &op.name)]),
                NsCommand::Symlink(op) => (Vec::new(), vec![name(op.parent, &op.name)]),
                NsCommand::Link(op) | NsCommand::LinkUnnamed(op) => {
                    (vec![op.ino], vec![name(op.parent, &op.name)])
                }
                NsCommand::Unlink(op) => (inos_of(answer), vec![name(op.parent, &op.name)]),
                NsCommand::Publish(op) => (inos_of(answer), vec![name(op.parent, &op.name)]),
                NsCommand::Rmdir(op) => (inos_of(answer), vec![name(op.parent, &op.name)]),
                NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) => {
                    (inos_of(answer), vec![name(op.parent, &op.name), name(op.new_parent, &op.new_name)])
                }
                NsCommand::Setattr(op) => (vec![op.ino], Vec::new()),
                NsCommand::Truncate(op) => (vec![op.ino], Vec::new()),
                NsCommand::TruncateIntent(op) => (vec![op.ino], Vec::new()),
                NsCommand::TruncateFinal(op) => (vec![op.ino], Vec::new()),
                NsCommand::Commit(op) => (vec![op.ino], Vec::new()),
                NsCommand::Share(op) => (vec![op.ino], Vec::new()),
                NsCommand::Setxattr(op) => (vec![op.ino], Vec::new()),
                NsCommand::Removexattr(op) => (vec![op.ino], Vec::new()),
                // Chunk locations are not attributes, and unnamed inodes are in no directory.
                NsCommand::SetChunk(_)
                | NsCommand::ClearChunk(_)
                | NsCommand::FreeInodes(_)
                | NsCommand::Stage(_)
                | NsCommand::CreateUnnamed(_) => {
                    return Touched::default();
                }
            },
            _ => return Touched::default(),
        };
        Touched { inos, names, ..Touched::default() }
    }
}

/// Returns the inodes in the result of a removal or a rename.
fn inos_of(answer: &Answer) -> Vec<Ino> {
    match answer {
        Answer::Removed(removed) => vec![removed.ino],
        Answer::Renamed(renamed) => {
            [renamed.ino].into_iter().chain(renamed.replaced.map(|replaced| replaced.ino)).collect()
        }
        _ => Vec::new(),
    }
}

impl Core {
    /// Sets whether a new or resumed session answers callbacks (`promises`). Its cache is empty, so no reply
    /// waits for it.
    pub(super) fn listens(&mut self, session: SessionId, promises: bool) {
        if promises && self.config.promise_ms > 0 {
            self.coherence.leases.listeners.entry(session).or_default().deaf = false;
            self.engine.cancel_callbacks(session);
        } else {
            self.end_callbacks(session);
        }
    }

    /// Stops calling back a session whose client caches no metadata any more.
    pub(super) fn end_callbacks(&mut self, session: SessionId) {
        self.coherence.leases.listeners.remove(&session);
        self.engine.cancel_callbacks(session);
    }

    /// Grants a lease on a complete directory whose connection has closed. The client may not have noticed yet, and
    /// still serves negative lookups.
    pub(super) fn still_believes(&mut self, session: SessionId, dir: Ino) {
        self.coherence.leases.turn(self.now.mono, self.config.promise_ms);
        self.coherence.leases.give(session, dir);
    }

    /// Grants the caller a lease on these inodes. Returns false if any cannot be leased; the client must then not cache
    /// the reply.
    pub(super) fn promise(&mut self, to: Caller, inos: impl IntoIterator<Item = Ino>) -> bool {
        let Some(session) = self.engine.link(to.conn).and_then(|link| link.session) else { return false };
        // A session that has not resumed may buffer writes to any file, unless its claims are known.
        let known = !self.engine.hold().stands() && self.have_silent_caches_ended();
        if !known || !self.coherence.leases.listeners.contains_key(&session) {
            return false;
        }
        self.coherence.leases.turn(self.now.mono, self.config.promise_ms);
        inos.into_iter().all(|ino| {
            // Files that other sessions write get no lease: each write would cause a callback, and buffered writes are
            // reported late.
            let written =
                self.coherence.grants.is_open_by_other_writer(ino, session) || self.is_claimed_by_silent(ino);
            !written && self.coherence.leases.give(session, ino)
        })
    }

    /// Calls back the sessions whose caches an applied record has invalidated. The reply to `asked` waits for them.
    pub(crate) fn call_back(&mut self, command: &Command, answer: &Answer, asked: Option<RequestKey>) {
        if let Some(ino) =
            reader_callbacks::written_by(command).filter(|_| !matches!(answer, Answer::Failed(_)))
        {
            self.call_readers(ino, asked);
        }
        let author = asked.map(|(session, _)| session);
        if self.coherence.leases.listeners.keys().all(|session| Some(*session) == author) {
            return;
        }
        let mut touched = Touched::by(command, answer);
        // The result of an exchange names only the first inode. The second now has the first one's old name.
        if let (Command::Ns(NsCommand::Rename(op)), Answer::Renamed(_)) = (command, answer)
            && op.mode == RenameMode::Exchange
        {
            touched.inos.extend(self.state.ns.child(op.parent, &op.name).map(|(ino, _)| ino));
        }
        self.call_holders(touched, asked);
    }

    /// Revokes the leases on a file whose writer begins to buffer writes. The reply to the writer's open waits for the
    /// callbacks.
    pub(crate) fn writes_hidden(&mut self, ino: Ino, asked: Option<RequestKey>) {
        self.call_holders(Touched { inos: vec![ino], ..Touched::default() }, asked);
    }

    pub(super) fn call_holders(&mut self, touched: Touched, asked: Option<RequestKey>) {
        let author = asked.map(|(session, _)| session);
        let mut callbacks: BTreeMap<SessionId, Touched> = BTreeMap::new();
        self.coherence.leases.turn(self.now.mono, self.config.promise_ms);
        for ino in touched.inos {
            for session in self.coherence.leases.holders(ino) {
                let inos = &mut callbacks.entry(session).or_default().inos;
                if inos.last() != Some(&ino) {
                    inos.push(ino);
                }
            }
        }
        for (dir, name) in touched.names {
            let watcher = self.stop_watching(dir, author);
            for session in self.coherence.leases.holders(dir).chain(watcher) {
                let names = &mut callbacks.entry(session).or_default().names;
                if names.last().is_none_or(|(at, known)| *at != dir || *known != name) {
                    names.push((dir, name.clone()));
                }
            }
        }
        for (session, mut touched) in callbacks {
            if Some(session) != author {
                let promises = &mut self.coherence.leases;
                let ends = |(dir, _): &(Ino, Name)| promises.ends_dir(session, *dir).then_some(*dir);
                touched.dirs = touched.names.iter().filter_map(ends).collect();
                self.call_session_back(session, touched, asked);
            }
        }
    }

    /// Sends one callback. Returns its number if a reply waits for it.
    pub(super) fn call_session_back(
        &mut self,
        session: SessionId,
        touched: Touched,
        asked: Option<RequestKey>,
    ) -> Option<u64> {
        let promises = &mut self.coherence.leases;
        let listener = promises.listeners.get_mut(&session)?;
        // Leases expire by themselves, but cached pages and sizes do not. An unresponsive client gets those callbacks
        // when it wakes up.
        if listener.deaf && touched.files.is_empty() {
            return None;
        }
        let asked = asked.filter(|_| !listener.deaf && !planted!(ChangeNotAwaited));
        listener.last += 1;
        let number = listener.last;
        promises.ending.extend(touched.dirs.iter().map(|dir| ((session, *dir), number)));
        if let Some(asked) = asked {
            let until = lease::surely_over(self.now.mono, self.config.promise_ms);
            self.engine.hold_reply(asked, (session, number), self.now.mono, until);
        }
        // A disconnected client misses the callback, but drops its cached metadata when it resumes.
        let Touched { inos, names, dirs, files } = touched;
        self.notify_session(session, &Callback { number, inos, names, dirs, files });
        asked.map(|_| number)
    }

    pub(crate) fn called_back(&mut self, client: &Client, request: &CalledBack) -> Result<(), Status> {
        for number in &request.numbers {
            self.coherence.leases.confirmed(client.session, *number);
            self.engine.callback_acknowledged(client.session, *number);
        }
        self.reply(client.caller, &Done {});
        Ok(())
    }

    /// Releases overdue replies, and stops waiting for clients that have been unresponsive since their
    /// callback.
    pub(crate) fn promises_tick(&mut self) {
        for (session, sent) in self.engine.release_overdue_replies(self.now.mono) {
            let heard = self.coherence.sessions.get(session).map_or(Micros(0), |live| live.heard);
            if let Some(listener) = self.coherence.leases.listeners.get_mut(&session) {
                listener.deaf |= heard <= sent;
            }
        }
    }
}
