//! Metadata leases ("promises" in the protocol) on cached names and attributes, and the callbacks that revoke
//! them.
//!
//! A lease covers one inode. For a directory it also covers all entries, including negative ones. Leases are
//! not logged and need not be returned. Each expires after
//! [`CoreConfig::metadata_lease_ms`](crate::core::CoreConfig), and a session that resumes drops its cache. An
//! unresponsive client therefore delays a change for at most that long.
//!
//! Invariant: the reply to a change is sent only after each session that may cache the old value has
//! acknowledged the callback, or its lease has expired.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::header::Flags;
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{BUSY, Callback, CalledBack, Done, FileKind, Name, PROMISED, RenameMode};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::lease;
use crate::core::engine::request::{Caller, Client, RequestKey};
use crate::core::state::command::{Command, CommandResult};
use crate::core::state::dir_grants::DirCommand;
use crate::core::state::ops::NsCommand;
use crate::core::state::table::CowTable;

/// The most inodes in one generation of leases: about 30 MiB if inode numbers are dense. Beyond that, clients get no
/// lease and send a request for each access.
const INODES_MAX: u64 = 1 << 20;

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
            Holders::Many(many) => _ = many.insert(session),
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
    unresponsive: bool,
}

/// The table of metadata leases, in two generations.
#[derive(Debug, Default)]
pub(crate) struct MetadataLeases {
    listeners: BTreeMap<SessionId, Listener>,
    /// Leases granted since `rotated`.
    current: CowTable<Holders>,
    /// Leases granted in the generation before.
    previous: CowTable<Holders>,
    rotated: Micros,

    /// The number of callbacks for changes in each directory, since the session's last lease on it.
    name_callbacks: BTreeMap<(SessionId, Ino), i32>,
    /// For each lease being revoked, the callback whose acknowledgement ends it.
    revoking: BTreeMap<(SessionId, Ino), u64>,
}

/// The cached metadata that a record invalidates.
#[derive(Debug, Default)]
pub(crate) struct Invalidation {
    pub(super) inos: Vec<Ino>,
    pub(super) names: Vec<(Ino, Name)>,
    pub(super) dirs: Vec<Ino>,
    pub(super) files: Vec<(Ino, u64)>,
    /// The directory leases that end.
    pub(super) ended: Vec<Ino>,
    /// See [`Callback::emptied`].
    pub(super) emptied: Vec<Ino>,
    /// The entries among `inos` that a lingering lease covers, each after its directory.
    pub(super) lingering: Vec<(Ino, Ino)>,
}

impl MetadataLeases {
    /// Starts a new generation if one is due. A lease stays in the tables for one to two lease periods.
    fn rotate(&mut self, now: Micros, lease_ms: u64) {
        if now < lease::expiry_bound(self.rotated, lease_ms) {
            return;
        }
        let skipped = now >= lease::expiry_bound(lease::expiry_bound(self.rotated, lease_ms), lease_ms);
        let current = std::mem::take(&mut self.current);
        self.previous = if skipped { CowTable::new() } else { current };
        self.rotated = now;
        self.name_callbacks.clear();
        self.revoking.clear();
    }

    /// Grants a lease. Returns false if the table is full.
    fn grant(&mut self, session: SessionId, ino: Ino) -> bool {
        if !self.name_callbacks.is_empty() {
            self.name_callbacks.remove(&(session, ino));
        }
        if !self.revoking.is_empty() {
            // The client receives the revocation first and this lease after it, so the lease must stay.
            self.revoking.remove(&(session, ino));
        }
        if let Some(holders) = self.current.get_mut(ino.0) {
            holders.add(session);
            return true;
        }
        let has_capacity = self.current.len() < INODES_MAX;
        if has_capacity {
            self.current.insert(ino.0, Holders::One(session));
        }
        has_capacity
    }

    pub(super) fn callbacks_for(&mut self, session: SessionId, dir: Ino) -> &mut i32 {
        self.name_callbacks.entry((session, dir)).or_default()
    }

    /// Handles an acknowledged callback: removes the leases that it revoked, and returns their inodes. Until now the
    /// client could still use them.
    fn acknowledged(&mut self, session: SessionId, number: u64) -> Vec<Ino> {
        let range = (session, Ino(0))..=(session, Ino(u64::MAX));
        let revoked = self.revoking.extract_if(range, |_, last| *last == number);
        let inos: Vec<Ino> = revoked.map(|((_, ino), _)| ino).collect();
        for ino in &inos {
            for table in [&mut self.current, &mut self.previous] {
                if table.get_mut(ino.0).is_some_and(|holders| !holders.remove(session)) {
                    table.remove(ino.0);
                }
            }
        }
        inos
    }

    /// Returns the callback that ends a responsive session's lease on the directory, until it is acknowledged.
    fn pending_revocation(&self, session: SessionId, dir: Ino) -> Option<u64> {
        let number = *self.revoking.get(&(session, dir))?;
        self.listeners.get(&session).is_some_and(|listener| !listener.unresponsive).then_some(number)
    }

    pub(super) fn holders(&self, ino: Ino) -> impl Iterator<Item = SessionId> + '_ {
        let tables = [&self.current, &self.previous].into_iter();
        tables.filter_map(move |table| table.get(ino.0)).flat_map(Holders::iter)
    }

    pub(crate) fn is_held_by_other(&self, ino: Ino, session: SessionId) -> bool {
        self.holders(ino).any(|holder| holder != session && self.is_listening(holder))
    }

    pub(super) fn last_callback(&self, session: SessionId) -> u64 {
        self.listeners.get(&session).map_or(0, |listener| listener.last)
    }

    pub(crate) fn is_listening(&self, session: SessionId) -> bool {
        self.listeners.contains_key(&session)
    }

    /// Marks a session as responsive again, because the reply to its new request may grant a lease.
    pub(super) fn mark_responsive(&mut self, session: SessionId) {
        if let Some(listener) = self.listeners.get_mut(&session) {
            listener.unresponsive = false;
        }
    }
}

impl Invalidation {
    pub(super) fn of(inos: Vec<Ino>, names: Vec<(Ino, Name)>) -> Invalidation {
        Invalidation { inos, names, ..Invalidation::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.inos.is_empty() && self.names.is_empty() && self.files.is_empty() && self.ended.is_empty()
    }

    /// Returns the names and attributes that an applied command has changed.
    fn by(command: &Command, answer: &CommandResult) -> Invalidation {
        let inode = |ino| Invalidation::of(vec![ino], Vec::new());
        let entry = |inos, dir, name: &Name| Invalidation::of(inos, vec![(dir, name.clone())]);
        let added = |dir, name| entry(Vec::new(), dir, name);
        let removed = |dir, name| entry(inos_of(answer), dir, name);
        match command {
            _ if matches!(answer, CommandResult::Failed(_)) => Invalidation::default(),
            Command::Create { create, .. } => added(create.parent, &create.name),
            Command::Commit(file) => inode(file.commit.ino),
            Command::Dirs(DirCommand::Resolve { ino, .. }) => inode(*ino),
            Command::Publish { publish, .. } => removed(publish.parent, &publish.name),
            Command::Ns(ns) | Command::Remove { command: ns, .. } => match ns {
                NsCommand::Create(op) => added(op.parent, &op.name),
                NsCommand::Mkdir(op) => added(op.parent, &op.name),
                NsCommand::Bind(op) => added(op.parent, &op.name),
                NsCommand::Mknod(op) => added(op.parent, &op.name),
                NsCommand::Symlink(op) => added(op.parent, &op.name),
                NsCommand::Link(op) | NsCommand::LinkUnnamed(op) => entry(vec![op.ino], op.parent, &op.name),
                NsCommand::Unlink(op) | NsCommand::UnlinkIf(op, _) => removed(op.parent, &op.name),
                NsCommand::Publish(op) => removed(op.parent, &op.name),
                NsCommand::Rmdir(op) => removed(op.parent, &op.name),
                NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) => {
                    let names = vec![(op.parent, op.name.clone()), (op.new_parent, op.new_name.clone())];
                    Invalidation::of(inos_of(answer), names)
                }
                NsCommand::Setattr(op) => inode(op.ino),
                NsCommand::Truncate(op) => inode(op.ino),
                NsCommand::TruncateIntent(op) => inode(op.ino),
                NsCommand::TruncateFinal(op) => inode(op.ino),
                NsCommand::Trim(op) => inode(op.ino),
                NsCommand::Commit(op) => inode(op.ino),
                NsCommand::Share(op) => inode(op.ino),
                NsCommand::Setxattr(op) => inode(op.ino),
                NsCommand::Removexattr(op) => inode(op.ino),
                // Chunk locations are not attributes, and unnamed inodes are in no directory.
                NsCommand::SetChunk(_)
                | NsCommand::ClearChunk(_)
                | NsCommand::FreeInodes(_)
                | NsCommand::Stage(_)
                | NsCommand::CreateUnnamed(_) => Invalidation::default(),
            },
            _ => Invalidation::default(),
        }
    }
}

/// Returns the inodes in the result of a removal or a rename.
fn inos_of(answer: &CommandResult) -> Vec<Ino> {
    match answer {
        CommandResult::Removed(removed) => vec![removed.ino],
        CommandResult::Renamed(renamed) => {
            [renamed.ino].into_iter().chain(renamed.replaced.map(|replaced| replaced.ino)).collect()
        }
        _ => Vec::new(),
    }
}

impl Core {
    /// Sets whether a new or resumed session answers callbacks. Its cache is empty, so no reply
    /// waits for it.
    pub(super) fn set_listening(&mut self, session: SessionId, answers_callbacks: bool) {
        let revoking = &mut self.coherence.leases.revoking;
        revoking.extract_if((session, Ino(0))..=(session, Ino(u64::MAX)), |_, _| true).for_each(drop);
        if answers_callbacks && self.config.metadata_lease_ms > 0 {
            self.coherence.leases.listeners.entry(session).or_default().unresponsive = false;
            self.coherence.dir_leases.end_session(session);
            self.engine.cancel_callbacks(session);
        } else {
            self.end_callbacks(session);
        }
    }

    /// Stops calling back a session whose client caches no metadata any more.
    pub(super) fn end_callbacks(&mut self, session: SessionId) {
        self.coherence.leases.listeners.remove(&session);
        self.coherence.dir_leases.end_session(session);
        self.engine.cancel_callbacks(session);
    }

    /// Returns whether the session may get leases now.
    pub(crate) fn may_lease(&self, session: SessionId) -> bool {
        // A session that has not resumed may buffer writes to any file, unless its claims are known.
        let known = !self.engine.hold().is_active()
            && self.coherence.have_unresumed_caches_expired(&self.state, self.now.mono);
        known && self.coherence.leases.is_listening(session)
    }

    /// Returns whether another session's directory grant covers the inode.
    fn is_granted_to_other(&self, ino: Ino, session: SessionId) -> bool {
        let (grants, inodes) = (&self.state.dir_grants, &self.state.ns.inodes);
        let dir =
            || inodes.get(ino).map(|inode| if inode.kind == FileKind::Dir { ino } else { inode.parent });
        !grants.is_empty() && dir().and_then(|dir| grants.holder(dir)).is_some_and(|holder| holder != session)
    }

    /// Returns whether the session gets only a permission lease on the inode.
    pub(crate) fn is_busy_for(&self, ino: Ino, session: SessionId) -> bool {
        self.coherence.busy_dirs.is_busy(ino, session, self.now.mono)
            && self.state.dir_grants.holder(ino).is_none()
    }

    /// Grants the caller leases on these inodes and on the directories that it has changed. Returns the flags of its reply, which are
    /// empty if any cannot be leased. With [`BUSY`], `to` then lists the directories that have only a permission lease.
    pub(super) fn grant_leases(&mut self, to: &mut Caller, inos: impl IntoIterator<Item = Ino>) -> Flags {
        let changed = to.dirs;
        let mut inos = inos.into_iter().chain(changed).filter(|ino| ino.0 != 0).peekable();
        let session = self.engine.link(to.conn).and_then(|link| link.session);
        let Some(session) = session.filter(|session| inos.peek().is_some() && self.may_lease(*session))
        else {
            return Flags::NONE;
        };
        self.coherence.leases.rotate(self.now.mono, self.config.metadata_lease_ms);
        let until = lease::expiry_bound(self.now.mono, self.config.metadata_lease_ms);
        let mut flags =
            if changed.iter().any(|dir| self.is_busy_for(*dir, session)) { BUSY } else { PROMISED };
        for ino in inos {
            if changed == [Ino(0); 2]
                && self.is_busy_for(ino, session)
                && let Some(free) = to.dirs.iter_mut().find(|dir| dir.0 == 0)
            {
                (*free, flags) = (ino, BUSY);
            }
            // Files that other sessions write get no lease: each write would cause a callback, and buffered writes are
            // reported late.
            let written = (self.coherence.grants.is_open_by_other_writer(ino, session)
                && !self.coherence.grants.has_write_grant(ino, session))
                || self.is_claimed_by_unresumed(ino)
                || self.is_granted_to_other(ino, session);
            if flags == BUSY && to.dirs.contains(&ino) && !written {
                self.coherence.busy_dirs.grant(ino, session, until);
            } else if written || !self.coherence.leases.grant(session, ino) {
                to.dirs = changed;
                return Flags::NONE;
            }
        }
        flags
    }

    /// Calls back the sessions whose caches an applied record has invalidated. The reply to `request_key` waits for them.
    pub(crate) fn call_back(
        &mut self,
        command: &Command,
        answer: &CommandResult,
        request_key: Option<RequestKey>,
    ) {
        if !matches!(answer, CommandResult::Failed(_)) {
            self.call_readers(command, request_key);
        }
        let author = request_key.map(|(session, _)| session);
        if self.coherence.leases.listeners.keys().any(|session| Some(*session) != author) {
            let mut invalidation = Invalidation::by(command, answer);
            // The result of an exchange names only the first inode. The second now has the first one's old name.
            if let (Command::Ns(NsCommand::Rename(op)), CommandResult::Renamed(_)) = (command, answer)
                && op.mode == RenameMode::Exchange
            {
                invalidation.inos.extend(self.state.ns.child(op.parent, &op.name).map(|(ino, _)| ino));
            }
            self.call_holders(invalidation, request_key);
        }
        if let (Command::Ns(NsCommand::Rename(op) | NsCommand::RenameWhiteout(op)), Some(author)) =
            (command, author)
            && [op.parent, op.new_parent].iter().any(|dir| self.is_busy_for(*dir, author))
        {
            let until = lease::expiry_bound(self.now.mono, self.config.metadata_lease_ms);
            self.coherence.busy_dirs.grant_name((op.new_parent, &op.new_name), author, until);
            if op.mode == RenameMode::Exchange {
                self.coherence.busy_dirs.grant_name((op.parent, &op.name), author, until);
            }
        }
    }

    /// Revokes the leases on a file whose writer begins to buffer writes. The reply to the writer's open waits for the
    /// callbacks.
    pub(crate) fn revoke_leases_for_writer(&mut self, ino: Ino, request_key: Option<RequestKey>) {
        self.call_holders(Invalidation { inos: vec![ino], ..Invalidation::default() }, request_key);
    }

    /// Revokes the directory leases that cover a file whose writer does not buffer. Their holders would read its data from
    /// their caches.
    pub(crate) fn revoke_dir_leases_for_writer(&mut self, ino: Ino, request_key: Option<RequestKey>) {
        let change = Invalidation::of(vec![ino], Vec::new());
        for (session, callback) in self.break_dir_leases(&change, request_key.map(|(session, _)| session)) {
            self.call_session_back(session, callback, request_key);
        }
    }

    /// Calls back other clients as if a client had changed this name. The reply to its request waits for them.
    pub(crate) fn call_back_name(&mut self, dir: Ino, name: Name, client: &Client) {
        let request_key = Some((client.session, client.caller.rid));
        self.call_holders(Invalidation::of(Vec::new(), vec![(dir, name)]), request_key);
    }

    pub(super) fn call_holders(&mut self, invalidation: Invalidation, request_key: Option<RequestKey>) {
        let author = request_key.map(|(session, _)| session);
        let mut callbacks = self.break_dir_leases(&invalidation, author);
        self.coherence.leases.rotate(self.now.mono, self.config.metadata_lease_ms);
        let now = self.now.mono;
        for ino in invalidation.inos {
            for session in
                self.coherence.leases.holders(ino).chain(self.coherence.busy_dirs.holders(ino, now))
            {
                callbacks.entry(session).or_default().inos.push(ino);
            }
        }
        for (dir, name) in &invalidation.names {
            let leases = &self.coherence.leases;
            for session in leases.holders(*dir).filter(|session| Some(*session) != author) {
                let is_called = callbacks.contains_key(&session);
                match (leases.pending_revocation(session, *dir).filter(|_| !is_called), request_key) {
                    // That callback covers this name too. A burst of changes would otherwise send one each to thousands of holders.
                    (Some(number), Some(key)) => {
                        let until = lease::expiry_bound(now, self.config.metadata_lease_ms);
                        self.engine.hold_reply(key, (session, number), now, until);
                    }
                    _ => callbacks.entry(session).or_default().names.push((*dir, name.clone())),
                }
            }
        }
        callbacks
            .retain(|session, _| Some(*session) != author && self.coherence.leases.is_listening(*session));
        for dir in invalidation.names.iter().map(|(dir, _)| *dir).collect::<BTreeSet<Ino>>() {
            let has_called = callbacks.values().any(|it| it.names.iter().any(|(at, _)| *at == dir));
            if let Some(quiet_at) = self.coherence.busy_dirs.note_change(dir, author, has_called, now) {
                self.coherence.dir_leases.withheld.insert(dir, quiet_at);
            }
            self.evict_from(dir, &mut callbacks);
        }
        for (dir, name) in &invalidation.names {
            let holders = self.coherence.busy_dirs.holders_of_name(*dir, name, self.engine.replies());
            for session in holders.into_iter().filter(|it| Some(*it) != author) {
                callbacks.entry(session).or_default().names.push((*dir, name.clone()));
            }
        }
        for (session, mut invalidation) in callbacks {
            invalidation.names.sort_unstable();
            invalidation.names.dedup();
            self.call_session_back(session, invalidation, request_key);
        }
    }

    /// Sends one callback. Returns its number if a reply waits for it.
    pub(super) fn call_session_back(
        &mut self,
        session: SessionId,
        invalidation: Invalidation,
        request_key: Option<RequestKey>,
    ) -> Option<u64> {
        let leases = &mut self.coherence.leases;
        let listener = leases.listeners.get_mut(&session)?;
        // Metadata leases expire by themselves, but directory leases, cached pages and sizes do not. An unresponsive client gets
        // those callbacks when it wakes up.
        if listener.unresponsive && invalidation.files.is_empty() && invalidation.ended.is_empty() {
            return None;
        }
        // A client that has stopped renewing uses none of its directory leases.
        let is_cached =
            !(invalidation.inos.is_empty() && invalidation.names.is_empty() && invalidation.files.is_empty());
        let request_key =
            request_key.filter(|_| is_cached && !listener.unresponsive && !planted!(ChangeNotAwaited));
        listener.last += 1;
        let number = listener.last;
        // A directory's lease also covers its names, which a callback for its attributes leaves valid.
        let is_file = |ino: &&Ino| self.state.ns.inodes.get(**ino).is_some_and(|it| it.kind != FileKind::Dir);
        for ino in invalidation.inos.iter().filter(is_file).chain(&invalidation.dirs) {
            leases.revoking.entry((session, *ino)).or_insert(number);
        }
        if let Some(request_key) = request_key {
            let until = lease::expiry_bound(self.now.mono, self.config.metadata_lease_ms);
            self.engine.hold_reply(request_key, (session, number), self.now.mono, until);
            self.coherence.dir_leases.note_called(session, &invalidation.lingering, number);
            self.coherence.busy_dirs.note_called(session, &invalidation.names, number);
        }
        // A disconnected client misses the callback, but drops its cached metadata when it resumes.
        let Invalidation { mut inos, names, dirs, files, ended, emptied, lingering: _ } = invalidation;
        inos.sort_unstable();
        inos.dedup();
        if !ended.is_empty() {
            self.coherence.dir_leases.count_end(session);
        }
        self.notify_session(session, &Callback { number, inos, names, dirs, files, ended, emptied });
        request_key.map(|_| number)
    }

    pub(crate) fn called_back(&mut self, client: &Client, request: &CalledBack) -> Result<(), Status> {
        for number in &request.numbers {
            for dir in self.coherence.leases.acknowledged(client.session, *number) {
                self.coherence.dir_leases.note_names_dropped(dir, client.session);
            }
            self.engine.callback_acknowledged(client.session, *number);
        }
        for dir in &request.unused {
            self.coherence.dir_leases.note_unused(*dir, client.session, &request.numbers);
        }
        self.respond(client.caller, &Done {})
    }

    /// Releases overdue replies, and stops waiting for clients that have been unresponsive since their
    /// callback.
    pub(crate) fn metadata_leases_tick(&mut self) {
        self.coherence.leases.rotate(self.now.mono, self.config.metadata_lease_ms);
        self.coherence.dir_leases.expire(self.now.mono);
        self.coherence.busy_dirs.expire(self.now.mono);
        for (session, sent) in self.engine.release_overdue_replies(self.now.mono) {
            let heard = self.coherence.sessions.get(session).map_or(Micros(0), |live| live.heard);
            if let Some(listener) = self.coherence.leases.listeners.get_mut(&session) {
                listener.unresponsive |= heard <= sent;
            }
        }
    }
}
