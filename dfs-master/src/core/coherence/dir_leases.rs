//! Directory leases: one lease on a directory, its entries and their inodes, which its session keeps by renewing.
//!
//! Another client's change ends the lease. The holder may have passed copies to its kernel, so the lease then *lingers* for one
//! metadata lease, during which further changes call the holder back too.
//!
//! Invariant (N1): a change returns only after each holder has confirmed its callback, or has not renewed for one metadata
//! lease. A holder of the second kind processes the callback before it uses its next renewal.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, Ino, SessionId};
use dfs_proto::meta::{DIR_LEASES_MAX, LEASED_FILE_MAX, Renewal};
use dfs_proto::planted;
use dfs_proto::units::Micros;

use super::metadata_leases::Invalidation;
use crate::core::Core;
use crate::core::engine::lease::expiry_bound;
use crate::core::engine::request::RequestKey;
use crate::core::state::namespace::INO_END;

/// A directory gets no lease for this long after a change has ended one, unless it becomes busy and then quiet.
const WITHHELD_MS: u64 = 10_000;
/// The most leases of all sessions: about 100 MiB.
const LEASES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
struct Holder {
    renewed: Micros,
    /// See [`Renewal::ends`].
    ends: u64,
    /// Its leases in the order of their last request.
    dirs: BTreeMap<u64, Ino>,
}

#[derive(Debug)]
struct Lingering {
    until: Micros,
    /// Inodes from this number on are younger than anything that the holder has cached.
    next_ino: Ino,
    /// The holder's last callback before the lease ended.
    after_callback: u64,
    /// The holder may still cache names.
    has_names: bool,
    /// The first callback for each entry. Once that is confirmed, the entry needs no other.
    called: BTreeMap<Ino, u64>,
}

#[derive(Debug, Default)]
pub(crate) struct DirLeases {
    holders: BTreeMap<SessionId, Holder>,
    /// Each lease with its key in [`Holder::dirs`].
    leases: BTreeMap<(Ino, SessionId), u64>,
    lingering: BTreeMap<(Ino, SessionId), Lingering>,
    /// The time until which each directory gets no lease.
    pub(super) withheld: BTreeMap<Ino, Micros>,
    last_key: u64,
}

fn of_dir(dir: Ino) -> std::ops::RangeInclusive<(Ino, SessionId)> {
    (dir, SessionId(0))..=(dir, SessionId(u64::MAX))
}

impl DirLeases {
    fn remove(&mut self, dir: Ino, session: SessionId) {
        if let (Some(key), Some(holder)) =
            (self.leases.remove(&(dir, session)), self.holders.get_mut(&session))
        {
            holder.dirs.remove(&key);
        }
    }

    /// Drops the leases of a session whose client has emptied its cache.
    pub(super) fn end_session(&mut self, session: SessionId) {
        let Some(holder) = self.holders.remove(&session) else { return };
        holder.dirs.into_values().for_each(|dir| _ = self.leases.remove(&(dir, session)));
        self.lingering.retain(|(_, of), _| *of != session);
    }

    /// Handles a holder's report that it caches nothing of a directory. It comes with the confirmation of these callbacks, of which
    /// an old one may concern an earlier lease.
    pub(super) fn note_unused(&mut self, dir: Ino, session: SessionId, numbers: &[u64]) {
        let is_current = |lease: &Lingering| numbers.iter().all(|number| *number > lease.after_callback);
        if self.lingering.get(&(dir, session)).is_some_and(is_current) {
            self.lingering.remove(&(dir, session));
        }
    }

    /// Records that a holder has dropped all cached names of a directory.
    pub(super) fn note_names_dropped(&mut self, dir: Ino, session: SessionId) {
        self.lingering.entry((dir, session)).and_modify(|lease| lease.has_names = false);
    }

    /// Records the callback, for which a reply waits, that invalidates these entries of directories with a lingering lease.
    pub(super) fn note_called(&mut self, session: SessionId, entries: &[(Ino, Ino)], number: u64) {
        for (dir, ino) in entries {
            self.lingering
                .entry((*dir, session))
                .and_modify(|it| _ = it.called.entry(*ino).or_insert(number));
        }
    }

    pub(super) fn lingers(&self, dir: Ino, session: SessionId) -> bool {
        self.lingering.contains_key(&(dir, session))
    }

    /// Counts a callback that ends leases.
    pub(super) fn count_end(&mut self, session: SessionId) {
        self.holders.entry(session).or_default().ends += 1;
    }

    pub(super) fn expire(&mut self, now: Micros) {
        self.lingering.retain(|_, lease| now < lease.until);
        self.withheld.retain(|_, until| now < *until);
    }

    /// Returns whether the directory may get another lease.
    pub(crate) fn is_available(&self, dir: Ino) -> bool {
        self.leases.len() < LEASES_MAX && !self.withheld.contains_key(&dir)
    }
}

impl Core {
    /// Returns the numbers of directory leases and directory grants, for metrics.
    #[must_use]
    pub fn dir_leases_and_grants(&self) -> (usize, usize) {
        (self.coherence.dir_leases.leases.len(), self.state.dir_grants.iter().len())
    }

    /// Renews the directory leases of a session.
    pub(crate) fn renew_dir_leases(&mut self, session: SessionId) -> Renewal {
        let holder = self.coherence.dir_leases.holders.entry(session).or_default();
        holder.renewed = self.now.mono;
        Renewal { ends: holder.ends, wall: self.now.wall }
    }

    /// Records a lease. If the session has too many, its oldest one ends.
    pub(crate) fn add_dir_lease(&mut self, session: SessionId, dir: Ino) {
        let leases = &mut self.coherence.dir_leases;
        leases.remove(dir, session);
        leases.last_key += 1;
        leases.leases.insert((dir, session), leases.last_key);
        let dirs = &mut leases.holders.entry(session).or_default().dirs;
        dirs.insert(leases.last_key, dir);
        if let Some(oldest) = dirs.values().next().copied().filter(|_| dirs.len() > DIR_LEASES_MAX) {
            self.end_dir_lease(oldest, session);
            let ended = Invalidation { ended: vec![oldest], ..Invalidation::default() };
            self.call_session_back(session, ended, None);
        }
    }

    /// Returns when the session's last renewal runs out.
    fn renewal_ends(&self, session: SessionId) -> Option<Micros> {
        let renewed = self.coherence.dir_leases.holders.get(&session)?.renewed;
        Some(expiry_bound(renewed, self.config.metadata_lease_ms)).filter(|until| self.now.mono < *until)
    }

    fn end_dir_lease(&mut self, dir: Ino, session: SessionId) {
        self.coherence.dir_leases.remove(dir, session);
        if self.renewal_ends(session).is_some() {
            // The client uses its last renewal until it has received the callback, and ignores later ones until then.
            let until = expiry_bound(self.now.mono, self.config.metadata_lease_ms);
            let lease = Lingering {
                until,
                next_ino: self.state.ns.next_ino(),
                after_callback: self.coherence.leases.last_callback(session),
                has_names: true,
                called: BTreeMap::new(),
            };
            self.coherence.dir_leases.lingering.insert((dir, session), lease);
        }
    }

    /// Returns whether another session may use cached entries of the directory under a directory lease.
    pub(crate) fn has_other_dir_lease(&self, dir: Ino, session: SessionId) -> bool {
        let leases = &self.coherence.dir_leases;
        let mut holders = leases.leases.range(of_dir(dir)).map(|((_, holder), _)| *holder);
        holders.any(|holder| holder != session && self.renewal_ends(holder).is_some())
            || leases.lingering.range(of_dir(dir)).any(|((_, holder), _)| *holder != session)
    }

    /// Ends the other sessions' leases on `dir`, and adds the directory to their callbacks.
    fn end_dir_leases(
        &mut self,
        dir: Ino,
        author: Option<SessionId>,
        callbacks: &mut BTreeMap<SessionId, Invalidation>,
    ) {
        let holders = self.coherence.dir_leases.leases.range(of_dir(dir)).map(|((_, holder), _)| *holder);
        for session in holders.filter(|holder| Some(*holder) != author).collect::<Vec<_>>() {
            self.end_dir_lease(dir, session);
            callbacks.entry(session).or_default().ended.push(dir);
            self.coherence.dir_leases.withheld.insert(dir, self.now.mono.plus_ms(WITHHELD_MS));
        }
    }

    /// Returns the directories whose leases cover an inode's attributes, including the one that has just lost its last name.
    fn dirs_covering(&self, ino: Ino) -> Vec<Ino> {
        let Ok(inode) = self.state.ns.inode(ino) else { return Vec::new() };
        let mut dirs: Vec<Ino> = self.state.ns.parents(ino, &inode).chain([inode.parent, ino]).collect();
        dirs.sort_unstable();
        dirs.dedup();
        dirs
    }

    /// Ends the directory leases that a change affects, and returns the callbacks for their holders.
    pub(super) fn break_dir_leases(
        &mut self,
        change: &Invalidation,
        author: Option<SessionId>,
    ) -> BTreeMap<SessionId, Invalidation> {
        let mut callbacks = BTreeMap::new();
        let leases = &self.coherence.dir_leases;
        if (leases.leases.is_empty() && leases.lingering.is_empty()) || planted!(DirLeaseSurvivesChange) {
            return callbacks;
        }
        let inos: BTreeSet<Ino> = change.inos.iter().copied().collect();
        let changed: BTreeSet<Ino> =
            change.names.iter().map(|(dir, _)| *dir).chain(inos.iter().copied()).collect();
        let mut covered: BTreeSet<(SessionId, Ino, Ino)> = BTreeSet::new();
        for ino in changed {
            for dir in self.dirs_covering(ino) {
                self.end_dir_leases(dir, author, &mut callbacks);
                for ((_, session), lease) in self.coherence.dir_leases.lingering.range(of_dir(dir)) {
                    if Some(*session) == author || ino >= lease.next_ino {
                        continue;
                    }
                    if dir != ino {
                        covered.insert((*session, dir, ino));
                        continue;
                    }
                    // A renamed inode has left the directory.
                    let is_moved = |other: &&Ino| **other != dir && **other < lease.next_ino;
                    let mut names = change.names.iter().filter(|(at, _)| *at == dir).peekable();
                    if names.peek().is_some() {
                        covered.extend(inos.iter().filter(is_moved).map(|other| (*session, dir, *other)));
                    }
                    let callback: &mut Invalidation = callbacks.entry(*session).or_default();
                    callback.names.extend(names.filter(|_| lease.has_names).cloned());
                    callback.inos.extend((lease.has_names || inos.contains(&dir)).then_some(dir));
                }
            }
        }
        for (session, dir, ino) in covered {
            self.keep_removed_file(session, ino);
            let called =
                self.coherence.dir_leases.lingering.get(&(dir, session)).and_then(|it| it.called.get(&ino));
            if called.is_none_or(|number| self.engine.replies().awaits(session, *number)) {
                let callback = callbacks.entry(session).or_default();
                callback.inos.push(ino);
                callback.lingering.push((dir, ino));
            }
        }
        callbacks.retain(|_, callback| !callback.is_empty());
        callbacks
    }

    /// Keeps a removed file for a holder that may have opened it without a request. Its callback makes it register the handle.
    fn keep_removed_file(&mut self, session: SessionId, ino: Ino) {
        if self.state.ns.file(ino).is_ok_and(|inode| inode.nlink == 0 && inode.size <= LEASED_FILE_MAX) {
            self.coherence.grants.add_waiter(ino, session, false, self.now.mono);
        }
    }

    /// Ends the leases on the directories of deleted snapshots. The reply to `request_key` waits for their holders.
    pub(super) fn end_snapshot_leases(&mut self, request_key: Option<RequestKey>) {
        let in_snapshots = self.coherence.dir_leases.leases.range((Ino(INO_END), SessionId(0))..);
        let is_gone = |(dir, _): &(Ino, SessionId)| self.state.ns.snapshots().of_inode(*dir).is_none();
        let gone: Vec<_> = in_snapshots.map(|(lease, _)| *lease).filter(is_gone).collect();
        let mut callbacks: BTreeMap<SessionId, Invalidation> = BTreeMap::new();
        for (dir, session) in gone {
            self.coherence.dir_leases.remove(dir, session);
            let callback = callbacks.entry(session).or_default();
            callback.ended.push(dir);
            // A client that has stopped renewing is not awaited.
            callback.inos.extend(self.renewal_ends(session).map(|_| dir));
        }
        for (session, callback) in callbacks {
            self.call_session_back(session, callback, request_key);
        }
    }

    /// Ends all leases that cover the files of chunks whose block count changes. No reply waits, because block counts are estimates.
    pub(crate) fn block_counts_changed(&mut self, chunks: impl Iterator<Item = ChunkId>) {
        let files: Vec<Ino> = chunks.filter_map(|chunk| Some(self.state.chunks.get(chunk)?.ino)).collect();
        files.into_iter().for_each(|ino| self.revoke_dir_leases_for_writer(ino, None));
    }
}
