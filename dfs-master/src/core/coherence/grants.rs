//! The table of open handles and grants (delegations to cache a file's data). A new leader rebuilds it from
//! the sessions that resume.
//!
//! Invariant: a Write grant excludes every other grant, and a Read grant excludes another session's open for
//! writing. A Write grant is issued beside another session's handles only if all are followers or appenders (see [`sharing`]).
//!
//! A session that meets a conflicting grant retries later. Until then:
//! - No new conflicting grant is issued. Otherwise a client that keeps opening the file would starve it.
//! - The file is not freed, even if it loses its last name.

mod sharing;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use dfs_proto::ids::{GrantId, Handle, Ino, RequestId, SessionId};
use dfs_proto::meta::{Access, Grant, GrantKind, OpenClaim};
use dfs_proto::units::Micros;

use self::sharing::{Following, Offers};

/// The value that stands for the absence of a grant.
pub(crate) const NO_GRANT: Grant = Grant { id: GrantId(0), kind: GrantKind::None };

/// The interval at which a recall is repeated until the grant is returned.
const RECALL_EVERY_MS: u64 = 1000;
/// How long a refused session counts as waiting. Clients retry within a second.
const WAITER_EXPIRY_MS: u64 = 3000;

const ALL_HANDLES: RangeInclusive<Handle> = Handle(0)..=Handle(u64::MAX);

/// The state of an open handle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct OpenFile {
    session: SessionId,
    read: bool,
    write: bool,
    executes: bool,
    /// It is an appender.
    appends: bool,
    /// `None` once the session has read since.
    refresh: Option<Refresh>,
    following: Following,
    /// The session has set the mtime after its last write. It commits another before it writes again.
    keeps_mtime: bool,
}

impl OpenFile {
    fn new(session: SessionId, handle: Handle, access: Access, following: Following) -> OpenFile {
        let Access { read, write } = access;
        let (executes, appends) = (handle.executes(), handle.appends() && write && !read);
        OpenFile { session, read, write, executes, appends, refresh: None, following, keeps_mtime: false }
    }
}

/// A callback that makes a client's kernel drop its cached pages of a file and update the size.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Refresh {
    pub(crate) callback: u64,
    pub(crate) size: u64,
    /// Other clients have written since, and their callbacks were skipped.
    pub(crate) has_skipped_writes: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Held {
    session: SessionId,
    grant: Grant,
    /// When the grant was last recalled.
    recalled: Option<Micros>,
    /// The open of an appender whose reply has the grant.
    sent_with: Option<RequestId>,
}

#[derive(Clone, Debug, Default)]
struct Inode {
    /// The handles, grouped by their state. A session has few groups, however often it opens the file. None is empty.
    groups: Vec<(OpenFile, BTreeSet<Handle>)>,
    held: Vec<Held>,
    offers: Offers,
    /// When the append lock was last requested or released.
    append_lock_moved: Option<Micros>,
}

impl Inode {
    /// Returns each state that a handle has.
    fn opens(&self) -> impl Iterator<Item = &OpenFile> {
        self.groups.iter().map(|(open, _)| open)
    }

    fn add(&mut self, open: OpenFile, mut handles: BTreeSet<Handle>) {
        let Some((_, group)) = self.groups.iter_mut().find(|(other, _)| *other == open) else {
            // Most files have only one group.
            self.groups.reserve_exact(usize::from(self.groups.is_empty()));
            return self.groups.push((open, handles));
        };
        if group.len() < handles.len() {
            std::mem::swap(group, &mut handles);
        }
        group.extend(handles);
    }

    /// Returns whether another session has a handle that is not a follower. With `writing`, only opens for writing count.
    fn opened_by_others(&self, session: SessionId, writing: bool) -> bool {
        let counts = |open: &OpenFile| open.write || (!writing && open.following != Following::Yes);
        self.opens().any(|open| open.session != session && counts(open))
    }

    /// Works like [`Inode::opened_by_others`], but leaves out appenders, beside which a Write grant is safe.
    fn excludes_buffering(&self, session: SessionId, writing: bool) -> bool {
        let counts = |open: &OpenFile| open.write || (!writing && open.following != Following::Yes);
        self.opens().any(|open| open.session != session && counts(open) && !open.appends)
    }

    /// Returns whether another session's handles forbid this grant. With `writing`, only opens for writing forbid a Write grant.
    fn forbids(&self, kind: GrantKind, session: SessionId, writing: bool) -> bool {
        match kind {
            GrantKind::Write => self.excludes_buffering(session, writing),
            GrantKind::Read | GrantKind::None => self.opened_by_others(session, true),
        }
    }

    /// Returns the holders of a Write grant, and the sessions with a handle through which a mapping can be written.
    fn caching_writers(&self) -> impl Iterator<Item = SessionId> + '_ {
        let granted = self.held.iter().filter(|held| held.grant.kind == GrantKind::Write);
        let mappable = self.opens().filter(|open| open.read && open.write);
        granted.map(|held| held.session).chain(mappable.map(|open| open.session))
    }

    fn held_by(&self, session: SessionId) -> Option<Held> {
        self.held.iter().find(|held| held.session == session).copied()
    }

    /// Returns whether the session writes, through an existing handle or the requested one. A session that writes
    /// through one handle and caches through another would miss its own writes.
    fn writes(&self, session: SessionId, write: bool) -> bool {
        write || self.opens().any(|open| open.session == session && open.write)
    }

    /// Returns the strongest grant that the other opens allow `session`.
    fn best_for(&self, session: SessionId, write: bool) -> GrantKind {
        let write = self.writes(session, write);
        let takes_turns = || {
            let mut writers = self.opens().filter(|open| open.write);
            writers.all(|open| open.appends && open.following != Following::Never)
                && !self.excludes_buffering(session, false)
        };
        match (write, self.opened_by_others(session, !write)) {
            (false, false) => GrantKind::Read,
            (true, is_shared) if !is_shared || takes_turns() => GrantKind::Write,
            _ => GrantKind::None,
        }
    }
}

/// A session that waits for conflicting grants to be returned.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Waiter {
    ino: Ino,
    session: SessionId,
    write: bool,
    /// It is an appender, and waits for its turn or, without `write`, for the append lock. It denies no other appender its grant.
    appends: bool,
}

/// A recall to be sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RecallOf {
    pub(crate) session: SessionId,
    pub(crate) ino: Ino,
    pub(crate) grant: GrantId,
}

/// The open handles, grants and waiters of all inodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Grants {
    inodes: BTreeMap<Ino, Inode>,
    /// The inodes that each session has open or holds a grant on.
    by_session: BTreeSet<(SessionId, Ino)>,
    /// The number of open handles of each session that has any.
    handles: BTreeMap<SessionId, u64>,
    /// When each waiter was last refused.
    waiters: BTreeMap<Waiter, Micros>,
    /// Entries removed from `by_session` since they were last taken.
    dropped: Vec<(SessionId, Ino)>,
    next: u64,
}

impl Grants {
    /// Returns an empty table whose grant ids begin at `first`.
    #[must_use]
    pub(crate) fn new(first: u64) -> Grants {
        Grants { next: first.max(1), ..Grants::default() }
    }

    /// Returns whether the session has the inode open. With `write`, only opens for writing count.
    pub(crate) fn is_open(&self, ino: Ino, session: SessionId, write: bool) -> bool {
        self.opens_of(ino).any(|open| open.session == session && (open.write || !write))
    }

    /// Returns whether the session has the inode open for writing, or holds its Write grant.
    pub(crate) fn may_write(&self, ino: Ino, session: SessionId) -> bool {
        self.is_open(ino, session, true) || self.has_write_grant(ino, session)
    }

    /// Returns whether the session has a handle of the inode that is not write-only.
    pub(crate) fn is_open_to_read(&self, ino: Ino, session: SessionId) -> bool {
        self.opens_of(ino).any(|open| open.session == session && (open.read || !open.write))
    }

    /// Returns whether the handle is open for writing.
    pub(crate) fn writes(&self, ino: Ino, session: SessionId, handle: Handle) -> bool {
        self.open_file(ino, session, handle).is_some_and(|open| open.write)
    }

    fn open_file(&self, ino: Ino, session: SessionId, handle: Handle) -> Option<OpenFile> {
        let groups = &self.inodes.get(&ino)?.groups;
        let (open, _) = groups.iter().find(|(open, all)| open.session == session && all.contains(&handle))?;
        Some(*open)
    }

    /// Returns the sessions that have the inode open or hold a grant on it.
    pub(crate) fn sessions_of(&self, ino: Ino) -> BTreeSet<SessionId> {
        self.opens_of(ino)
            .map(|open| open.session)
            .chain(self.grants_on(ino).map(|held| held.session))
            .collect()
    }

    /// Returns the inodes that the session has open for writing. A closed file has no writes in flight.
    pub(super) fn written_by(&self, session: SessionId) -> Vec<Ino> {
        self.inodes_of(session).into_iter().filter(|ino| self.is_open(*ino, session, true)).collect()
    }

    /// Returns whether an open would receive a stronger grant than the session holds.
    pub(crate) fn would_upgrade(&self, ino: Ino, session: SessionId, write: bool) -> bool {
        self.best_for(ino, session, write) > self.held(ino, session).kind
    }

    /// Returns the strongest grant that the other opens and the waiters allow `session`.
    fn best_for(&self, ino: Ino, session: SessionId, write: bool) -> GrantKind {
        let unused = Inode::default();
        let inode = self.inodes.get(&ino).unwrap_or(&unused);
        let best = inode.best_for(session, write);
        let mut waiters = self.waiters_for(ino).filter(|waiter| !waiter.appends || best != GrantKind::Write);
        let is_contended =
            waiters.any(|waiter| waiter.session != session && (waiter.write || best == GrantKind::Write));
        // A writer must not keep its Read grant, so a holder is still upgraded. The new grant is recalled once.
        if is_contended && inode.held_by(session).is_none() { GrantKind::None } else { best }
    }

    fn waiters_for(&self, ino: Ino) -> impl Iterator<Item = Waiter> + '_ {
        let from_here =
            self.waiters.range(Waiter { ino, session: SessionId(0), write: false, appends: false }..);
        from_here.map(|(waiter, _)| *waiter).take_while(move |waiter| waiter.ino == ino)
    }

    /// Records that the session was refused because of [`Grants::conflicts`] and will retry.
    pub(super) fn add_waiter(&mut self, ino: Ino, session: SessionId, write: bool, now: Micros) {
        self.waiters.insert(Waiter { ino, session, write, appends: false }, now);
    }

    /// Removes a waiter whose retry has succeeded.
    pub(crate) fn remove_waiter(&mut self, ino: Ino, session: SessionId, write: bool) {
        for appends in [false, true] {
            self.waiters.remove(&Waiter { ino, session, write, appends });
        }
    }

    /// Removes the waiters that have not retried for [`WAITER_EXPIRY_MS`].
    pub(super) fn expire_waiters(&mut self, now: Micros) {
        self.waiters.retain(|_, refused| now.ms_since(*refused) < WAITER_EXPIRY_MS);
    }

    /// Returns the number of the session's open handles. A file that is open twice counts twice.
    pub(crate) fn open_files(&self, session: SessionId) -> u64 {
        self.handles.get(&session).copied().unwrap_or(0)
    }

    /// Returns the inodes that each session has open. A pair can appear several times.
    pub(crate) fn opens(&self) -> impl Iterator<Item = (SessionId, Ino)> + '_ {
        self.inodes.iter().flat_map(|(ino, inode)| inode.opens().map(|open| (open.session, *ino)))
    }

    /// Returns whether any session has the inode open or waits for its grants.
    pub(crate) fn is_in_use(&self, ino: Ino) -> bool {
        self.opens_of(ino).next().is_some() || self.waiters_for(ino).next().is_some()
    }

    /// Returns whether any session has the inode open for writing.
    pub(crate) fn is_written(&self, ino: Ino) -> bool {
        self.opens_of(ino).any(|open| open.write)
    }

    pub(crate) fn is_open_by_other_writer(&self, ino: Ino, session: SessionId) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| inode.opened_by_others(session, true))
    }

    /// Returns whether another session runs the file as a program.
    pub(crate) fn is_executed_by_other(&self, ino: Ino, session: SessionId) -> bool {
        self.opens_of(ino).any(|open| open.session != session && open.executes)
    }

    /// Returns whether the session has the inode open or holds a grant on it.
    pub(super) fn uses(&self, ino: Ino, session: SessionId) -> bool {
        self.by_session.contains(&(session, ino))
    }

    /// Returns the inodes that sessions have stopped using since the last call.
    pub(super) fn take_dropped(&mut self) -> Vec<(SessionId, Ino)> {
        std::mem::take(&mut self.dropped)
    }

    /// Returns the sessions that may cache changes of each inode. A session can appear several times.
    pub(crate) fn caching_writers(&self) -> impl Iterator<Item = (SessionId, Ino)> + '_ {
        self.inodes.iter().flat_map(|(ino, inode)| inode.caching_writers().map(|session| (session, *ino)))
    }

    pub(crate) fn is_caching_writer(&self, ino: Ino, session: SessionId) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| inode.caching_writers().any(|writer| writer == session))
    }

    pub(crate) fn has_write_grant(&self, ino: Ino, session: SessionId) -> bool {
        self.held(ino, session).kind == GrantKind::Write
    }

    pub(crate) fn has_other_write_grant(&self, ino: Ino, session: SessionId) -> bool {
        self.other_write_grant(ino, session).is_some()
    }

    fn other_write_grant(&self, ino: Ino, session: SessionId) -> Option<&Held> {
        self.grants_on(ino).find(|held| held.session != session && held.grant.kind == GrantKind::Write)
    }

    /// Returns the other session, if any, that has the inode open under a Write grant and may buffer writes.
    pub(crate) fn buffering_writer(&self, ino: Ino, session: SessionId) -> Option<SessionId> {
        let writer = self.other_write_grant(ino, session)?.session;
        self.is_open(ino, writer, true).then_some(writer)
    }

    fn opens_of(&self, ino: Ino) -> impl Iterator<Item = &OpenFile> {
        self.inodes.get(&ino).into_iter().flat_map(Inode::opens)
    }

    fn grants_on(&self, ino: Ino) -> impl Iterator<Item = &Held> {
        self.inodes.get(&ino).into_iter().flat_map(|inode| &inode.held)
    }

    fn held_by(&self, ino: Ino, session: SessionId) -> Option<Held> {
        self.inodes.get(&ino)?.held_by(session)
    }

    /// Changes the state of all of the session's handles of the inode.
    fn change_opens(&mut self, ino: Ino, session: SessionId, change: impl Fn(OpenFile) -> OpenFile) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let changed =
            inode.groups.extract_if(.., |(open, _)| open.session == session && change(*open) != *open);
        for (open, handles) in changed.collect::<Vec<_>>() {
            inode.add(change(open), handles);
        }
    }

    /// Returns the session and the last refresh of the handles that are open for reading.
    pub(super) fn readers(&self, ino: Ino) -> impl Iterator<Item = (SessionId, Option<Refresh>)> + '_ {
        self.opens_of(ino).filter(|open| open.read).map(|open| (open.session, open.refresh))
    }

    /// Returns the sessions that have the inode open for writing. One can appear several times.
    pub(super) fn writers(&self, ino: Ino) -> impl Iterator<Item = SessionId> + '_ {
        self.opens_of(ino).filter(|open| open.write).map(|open| open.session)
    }

    /// Sets the last refresh on all of the session's handles of the inode.
    pub(crate) fn note_refresh(&mut self, ino: Ino, session: SessionId, refresh: Option<Refresh>) {
        self.change_opens(ino, session, |open| OpenFile { refresh, ..open });
    }

    /// Records that a session has changed the inode's mtime, to a time of its own or by a write.
    pub(super) fn note_mtime(&mut self, ino: Ino, session: SessionId, is_explicit: bool) {
        self.change_opens(ino, session, |open| OpenFile { keeps_mtime: is_explicit, ..open });
    }

    /// Returns whether the session has set the inode's mtime after its last write, as `cp -p` does.
    pub(super) fn keeps_mtime(&self, ino: Ino, session: SessionId) -> bool {
        self.opens_of(ino).filter(|open| open.session == session && open.write).all(|open| open.keeps_mtime)
    }

    /// Returns the session's grant on the inode, or [`NO_GRANT`].
    pub(crate) fn held(&self, ino: Ino, session: SessionId) -> Grant {
        self.held_by(ino, session).map_or(NO_GRANT, |held| held.grant)
    }

    /// Returns the grants that conflict with an open. `write` means an open for writing or a truncation. The session's
    /// own grant conflicts too if the inode becomes shared.
    ///
    /// After a failover, a Write grant can exist beside another session's reader (see [`Grants::claim`]). It is no conflict
    /// for its holder, which returns it only after its truncation has ended and would therefore wait for itself.
    pub(super) fn conflicts(&self, ino: Ino, session: SessionId, write: bool) -> Vec<RecallOf> {
        let Some(inode) = self.inodes.get(&ino) else { return Vec::new() };
        let write = inode.writes(session, write);
        let conflicts = |held: &&Held| match (held.session == session, held.grant.kind == GrantKind::Write) {
            (true, true) => write && inode.excludes_buffering(session, true),
            (true, false) => write && inode.opened_by_others(session, false),
            (false, buffers) => write || buffers,
        };
        let recall = |held: &Held| RecallOf { session: held.session, ino, grant: held.grant.id };
        inode.held.iter().filter(conflicts).map(recall).collect()
    }

    /// Records an open and returns its grant. Without `cache`, no new grant is issued.
    ///
    /// # Panics
    /// If a grant conflicts. The caller must recall those first.
    pub(crate) fn open(
        &mut self,
        ino: Ino,
        session: SessionId,
        handle: Handle,
        access: Access,
        cache: bool,
    ) -> Grant {
        let write = access.write;
        assert!(self.conflicts(ino, session, write).is_empty(), "{ino} opened against a grant");
        self.stop_following(ino, session);
        let open = OpenFile::new(session, handle, access, Following::No);
        let held = self.note_open(ino, handle, open).held_by(session);
        let best = if cache { self.best_for(ino, session, write) } else { GrantKind::None };
        match held {
            // The grant is being recalled. Replacing it would let its holder starve other sessions.
            Some(held) if held.recalled.is_some() => NO_GRANT,
            Some(held) if held.grant.kind >= best => held.grant,
            Some(_) | None => self.issue(ino, session, best),
        }
    }

    /// Adds a handle, or replaces its state.
    fn note_open(&mut self, ino: Ino, handle: Handle, open: OpenFile) -> &mut Inode {
        self.close(ino, open.session, handle..=handle, |_| true);
        self.by_session.insert((open.session, ino));
        *self.handles.entry(open.session).or_default() += 1;
        let inode = self.inodes.entry(ino).or_default();
        inode.add(open, BTreeSet::from([handle]));
        if !open.appends {
            inode.offers.note_open();
        }
        inode
    }

    /// Closes those of the session's handles in a range that `selects` accepts. [`Grants::tidy`] removes the entries that become empty.
    fn close(
        &mut self,
        ino: Ino,
        session: SessionId,
        among: RangeInclusive<Handle>,
        selects: impl Fn(Handle) -> bool,
    ) {
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        let mut closed = 0;
        inode.groups.retain_mut(|(open, handles)| {
            if open.session == session {
                closed += handles.extract_if(among.clone(), |handle| selects(*handle)).count() as u64;
            }
            !handles.is_empty()
        });
        assert!(self.open_files(session) >= closed, "session {session} closes handles that were not counted");
        if let Some(handles) = self.handles.get_mut(&session) {
            *handles -= closed;
            if *handles == 0 {
                self.handles.remove(&session);
            }
        }
    }

    fn issue(&mut self, ino: Ino, session: SessionId, kind: GrantKind) -> Grant {
        assert!(self.uses(ino, session), "a grant on {ino} for session {session}, which has not opened it");
        let inode = self.inodes.entry(ino).or_default();
        inode.held.retain(|held| held.session != session);
        if kind == GrantKind::None {
            return NO_GRANT;
        }
        let grant = Grant { id: GrantId(self.next), kind };
        // If there are several grants, all are Read grants. The last one therefore stands for all.
        if let Some(Held { grant: other, .. }) = inode.held.last() {
            assert!(kind.max(other.kind) == GrantKind::Read, "{grant:?} on {ino} beside {other:?}");
            assert!(grant.id > other.id, "{grant:?} on {ino} is numbered before {other:?}");
        }
        assert!(!inode.forbids(kind, session, true), "{grant:?} on {ino} beside another session's writer");
        self.next += 1;
        inode.held.push(Held { session, grant, recalled: None, sent_with: None });
        grant
    }

    /// Restores an open of a resuming session, and returns the grant that it keeps. Another session may have come first.
    /// If the claim `is_logged`, a Write grant stays despite other readers, which recall it before they read.
    pub(super) fn claim(&mut self, session: SessionId, claim: OpenClaim, is_logged: bool) -> Grant {
        let OpenClaim { ino, handle, write, write_only, follows, mtime, grant: kind } = claim;
        let following = if follows && !write { Following::Yes } else { Following::No };
        let open = OpenFile::new(session, handle, Access { read: !write_only, write }, following);
        self.note_open(ino, handle, OpenFile { keeps_mtime: mtime.is_some(), ..open });
        let wanted = kind.max(self.held(ino, session).kind);
        let foreign = |recall: &RecallOf| recall.session != session;
        let clash = self.conflicts(ino, session, wanted == GrantKind::Write).iter().any(foreign);
        let is_forbidden = self.inodes.entry(ino).or_default().forbids(wanted, session, is_logged);
        if wanted == GrantKind::None || clash || is_forbidden {
            return self.issue(ino, session, GrantKind::None);
        }
        let held = self.held(ino, session);
        if held.kind == wanted { held } else { self.issue(ino, session, wanted) }
    }

    /// Closes the session's handles among `keys` that it does not list after a reconnect. Its grants on unlisted inodes are
    /// dropped, because the client no longer has them. Returns the inodes among `keys` that were open for writing.
    pub(super) fn keep_opens(
        &mut self,
        session: SessionId,
        opens: &[OpenClaim],
        keys: Range<(Ino, Handle)>,
    ) -> Vec<Ino> {
        let claims: BTreeSet<(Ino, Handle)> = opens.iter().map(|claim| (claim.ino, claim.handle)).collect();
        let inos = self.by_session.range((session, keys.start.0)..=(session, keys.end.0));
        let mut written = Vec::new();
        for ino in inos.map(|(_, ino)| *ino).collect::<Vec<_>>() {
            written.extend(self.is_open(ino, session, true).then_some(ino));
            let first = if ino == keys.start.0 { keys.start.1 } else { Handle(0) };
            let last = if ino == keys.end.0 { keys.end.1 } else { Handle(u64::MAX) };
            self.close(ino, session, first..=last, |handle| {
                keys.contains(&(ino, handle)) && !claims.contains(&(ino, handle))
            });
            // The previous part has listed the inode at which this one starts.
            if first == Handle(0) && claims.range((ino, first)..=(ino, last)).next().is_none() {
                self.close_all(ino, session);
            }
        }
        written
    }

    /// Restores an open that is unknown, without a new grant.
    pub(super) fn claim_unknown(&mut self, session: SessionId, claim: OpenClaim) {
        if self.open_file(claim.ino, session, claim.handle).is_none() {
            self.claim(session, OpenClaim { grant: GrantKind::None, mtime: None, ..claim }, false);
        }
    }

    /// Returns the inodes that the session has open or holds a grant on.
    pub(super) fn inodes_of(&self, session: SessionId) -> Vec<Ino> {
        let range = (session, Ino(0))..=(session, Ino(u64::MAX));
        self.by_session.range(range).map(|(_, ino)| *ino).collect()
    }

    /// Closes a handle; the grant stays.
    pub(crate) fn release(&mut self, ino: Ino, session: SessionId, handle: Handle) {
        self.close(ino, session, handle..=handle, |_| true);
        self.tidy(ino, session);
    }

    /// Removes a returned grant. A stale return, of any but the session's current grant, changes nothing.
    pub(crate) fn return_grant(&mut self, ino: Ino, session: SessionId, grant: GrantId) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.held.retain(|held| held.session != session || held.grant.id != grant);
            self.tidy(ino, session);
        }
    }

    /// Returns whether to send the recall now, and records the time if so. It is due at once, then once a second.
    pub(super) fn recall(&mut self, recall: &RecallOf, now: Micros) -> bool {
        let inode = self.inodes.get_mut(&recall.ino).expect("only a file with grants is recalled");
        let mine = |held: &&mut Held| held.session == recall.session && held.grant.id == recall.grant;
        let held = inode.held.iter_mut().find(mine).expect("only a current grant is recalled");
        let due = held.recalled.is_none_or(|last| now.ms_since(last) >= RECALL_EVERY_MS);
        if due && held.recalled.replace(now).is_none() {
            inode.offers.note_recall(now);
        }
        due
    }

    /// Removes all handles and grants of a session.
    pub(super) fn end_session(&mut self, session: SessionId) {
        self.inodes_of(session).into_iter().for_each(|ino| self.close_all(ino, session));
        assert_eq!(self.open_files(session), 0, "handles outlive session {session}");
    }

    /// Removes the session's handles of the inode, and its grant.
    pub(super) fn close_all(&mut self, ino: Ino, session: SessionId) {
        self.close(ino, session, ALL_HANDLES, |_| true);
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.held.retain(|held| held.session != session);
        }
        self.tidy(ino, session);
    }

    fn tidy(&mut self, ino: Ino, session: SessionId) {
        let Some(inode) = self.inodes.get(&ino) else { return };
        let any = inode.opens().any(|open| open.session == session) || inode.held_by(session).is_some();
        if !any {
            self.by_session.remove(&(session, ino));
            self.dropped.push((session, ino));
        }
        if inode.groups.is_empty() && inode.held.is_empty() {
            self.inodes.remove(&ino);
        }
    }

    /// Returns the holder and the kind of each grant on the inode.
    #[cfg(test)]
    fn kinds(&self, ino: Ino) -> Vec<(SessionId, GrantKind)> {
        self.grants_on(ino).map(|held| (held.session, held.grant.kind)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: Ino = Ino(9);
    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const READ: Access = Access { read: true, write: false };
    const WRITE: Access = Access { read: true, write: true };

    fn claim(ino: Ino, handle: u64, write: bool, grant: GrantKind) -> OpenClaim {
        OpenClaim { ino, handle: Handle(handle), write, grant, ..OpenClaim::default() }
    }

    fn recall_all(grants: &mut Grants, session: SessionId, write: bool) -> usize {
        let found = grants.conflicts(INO, session, write);
        for recall in &found {
            assert!(grants.recall(recall, Micros(0)));
            assert!(!grants.recall(recall, Micros(999_000)));
            assert!(grants.recall(recall, Micros(1_000_000)));
            grants.return_grant(INO, recall.session, recall.grant);
        }
        found.len()
    }

    #[test]
    fn read_grants_are_shared_and_write_grant_is_exclusive() {
        let mut grants = Grants::new(1);
        assert_eq!(grants.open(INO, A, Handle(1), READ, true).kind, GrantKind::Read);
        assert_eq!(grants.open(INO, B, Handle(1), READ, true).kind, GrantKind::Read);
        assert_eq!(recall_all(&mut grants, B, true), 2);
        // A still has the file open for reading, so neither session may cache it.
        assert_eq!(grants.open(INO, B, Handle(2), WRITE, true).kind, GrantKind::None);
        assert_eq!(grants.kinds(INO), []);
        assert_eq!(grants.open(INO, A, Handle(3), READ, true).kind, GrantKind::None);
        grants.release(INO, A, Handle(1));
        grants.release(INO, A, Handle(3));
        assert_eq!(grants.open(INO, B, Handle(4), WRITE, true).kind, GrantKind::Write);
    }

    #[test]
    fn writer_never_holds_read_grant() {
        let mut grants = Grants::new(1);
        grants.open(INO, A, Handle(1), READ, true);
        assert_eq!(recall_all(&mut grants, B, true), 1);
        assert_eq!(grants.open(INO, B, Handle(1), WRITE, true).kind, GrantKind::None);
        assert_eq!(grants.open(INO, B, Handle(2), READ, true).kind, GrantKind::None);
        grants.release(INO, A, Handle(1));
        assert_eq!(grants.open(INO, B, Handle(3), READ, true).kind, GrantKind::Write);
    }

    #[test]
    fn grant_outlives_last_close() {
        let mut grants = Grants::new(1);
        let first = grants.open(INO, A, Handle(1), WRITE, true);
        assert_eq!(first.kind, GrantKind::Write);
        grants.release(INO, A, Handle(1));
        assert!(!grants.is_in_use(INO));
        assert_eq!(grants.open(INO, A, Handle(2), READ, true), first);
        grants.release(INO, A, Handle(2));
        assert_eq!(recall_all(&mut grants, B, false), 1);
        assert_eq!(grants.open(INO, B, Handle(1), READ, true).kind, GrantKind::Read);
    }

    #[test]
    fn recalled_grant_is_not_reissued() {
        let mut grants = Grants::new(1);
        grants.open(INO, A, Handle(1), WRITE, true);
        let recall = grants.conflicts(INO, B, false)[0];
        grants.recall(&recall, Micros(0));
        assert_eq!(grants.open(INO, A, Handle(2), WRITE, true), NO_GRANT);
        grants.return_grant(INO, A, recall.grant);
        assert_eq!(grants.open(INO, B, Handle(1), READ, true).kind, GrantKind::None);
    }

    #[test]
    fn ending_session_removes_its_handles_and_grants() {
        let mut grants = Grants::new(1);
        grants.open(INO, A, Handle(1), WRITE, true);
        grants.open(Ino(10), A, Handle(2), READ, true);
        grants.end_session(A);
        assert!(grants.inodes.is_empty() && grants.by_session.is_empty() && grants.handles.is_empty());
    }

    #[test]
    fn open_files_are_counted() {
        let mut grants = Grants::new(1);
        let count = |grants: &Grants| {
            let groups = || grants.inodes.values().flat_map(|inode| &inode.groups);
            let of = |session| {
                groups()
                    .filter(|(open, _)| open.session == session)
                    .map(|(_, all)| all.len() as u64)
                    .sum::<u64>()
            };
            assert_eq!((grants.open_files(A), grants.open_files(B)), (of(A), of(B)));
            (of(A), of(B))
        };
        grants.claim(A, claim(INO, 1, false, GrantKind::None), false);
        grants.claim(A, claim(INO, 2, true, GrantKind::None), false);
        grants.claim(B, claim(INO, 1, false, GrantKind::None), false);
        grants.open(Ino(10), A, Handle(3), WRITE, true);
        assert_eq!(count(&grants), (3, 1));
        // Reopening a handle and releasing an unknown one change no count.
        grants.open(Ino(10), A, Handle(3), READ, true);
        grants.release(INO, B, Handle(7));
        assert_eq!(count(&grants), (3, 1));
        grants.release(INO, A, Handle(1));
        assert_eq!(count(&grants), (2, 1));
        let claim = |ino, handle: Handle| claim(ino, handle.0, false, GrantKind::None);
        let listed = [claim(INO, Handle(2)), claim(Ino(11), Handle(4)), claim(Ino(12), Handle(5))];
        grants.keep_opens(A, &listed, (Ino(0), Handle(0))..(Ino(13), Handle(0)));
        listed.into_iter().for_each(|claim| grants.claim_unknown(A, claim));
        assert_eq!(count(&grants), (3, 1));
        grants.end_session(A);
        assert_eq!(count(&grants), (0, 1));
    }

    #[test]
    fn handles_of_one_file_stay_in_few_groups() {
        let mut grants = Grants::new(1);
        for handle in (1..=1000).map(Handle) {
            grants.open(INO, A, handle, if handle.0 % 2 == 0 { READ } else { WRITE }, true);
            grants.follow(INO, A, handle);
            grants.note_refresh(
                INO,
                A,
                Some(Refresh { callback: handle.0, size: 0, has_skipped_writes: false }),
            );
            if handle.0 % 7 == 0 {
                grants.forbid_following(INO, A);
            }
            assert!(grants.inodes[&INO].groups.len() <= 5, "{grants:?}");
        }
        assert_eq!(grants.open_files(A), 1000);
        assert!((1..=1000).all(|handle| grants.writes(INO, A, Handle(handle)) == (handle % 2 == 1)));
    }

    #[test]
    fn claims_restore_only_compatible_grants() {
        let mut grants = Grants::new(100);
        let write = grants.claim(A, claim(INO, 1, true, GrantKind::Write), false);
        assert_eq!(write.kind, GrantKind::Write);
        // A second handle of the same session keeps it.
        assert_eq!(grants.claim(A, claim(INO, 2, false, GrantKind::None), false), write);
        assert_eq!(grants.claim(B, claim(INO, 1, false, GrantKind::Read), false).kind, GrantKind::None);
        grants.claim(A, claim(Ino(10), 3, false, GrantKind::Read), false);
        assert_eq!(grants.claim(B, claim(Ino(10), 3, false, GrantKind::Read), false).kind, GrantKind::Read);
    }
}
