//! The directory grants that this client holds: when to request one, and when to return it.
//!
//! Invariant: a directory is held here only if the master grants it to the session after every return that is queued.

use std::collections::BTreeMap;

use dfs_proto::actor::Actor;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{
    Change, Creds, DirGranted, DirView, FileKind, GrantTerms, Name, QueuedChange, QuotaClass, RecallDirs,
};
use dfs_proto::units::{Micros, Timespec};

use super::queue::{Entry, Verdict};
use super::reads::Fetch;
use super::tables::Slot;
use super::{Dirs, State};
use crate::config::Queueing;
use crate::error::Result;
use crate::net::Net;

/// A grant is returned after this long without a change.
const IDLE_MS: u64 = 1_000;
/// The most grants. Beyond that, the least recently used are returned.
const HELD_MAX: usize = 1024;
/// A grant is requested from this change on, if each follows the last within `IDLE_MS`. A single change would gain nothing.
const BURST: u32 = 3;
/// A directory whose grant was refused is not requested again for this long, or for this many changes. By then the master has
/// revoked the leases of clients that no longer use the directory.
const REFUSED_MS: u64 = 2_000;
const REFUSED_CHANGES: u32 = 8;
/// Surplus tables are dropped after this long without use.
const TABLE_IDLE_MS: u64 = 60_000;
/// With a data cache, they must last from one pass over a data set to the next.
const TABLE_IDLE_WITH_DATA_MS: u64 = 24 * 3_600_000;
/// The most changes that request no grant after a refusal. The number doubles while refusals continue.
const SKIPPED_MAX: u32 = 64;
/// The most subdirectories of one directory whose grants are requested ahead of their removal.
const AHEAD_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Held {
    pub(super) terms: GrantTerms,
    /// The tick of the tables' clock at which it was requested.
    pub(super) since: u64,
    pub(super) used: Micros,
    /// Grants on its subdirectories were requested ahead.
    pub(super) has_led: bool,
    /// The cookie up to which the directory was listed under this grant, unless that has reached the end.
    pub(super) listed: Option<u64>,
}

/// The existing entry that a change concerns.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target<'a> {
    Name(&'a [u8]),
    Inode(Ino),
}

/// Builds the change that returns a directory's grant.
pub(super) fn return_of(dir: Ino) -> QueuedChange {
    QueuedChange { change: Change::Return { dir }, at: Timespec::default(), creds: Creds::default() }
}

/// Returns the cookie from which a listing continues.
fn rest_of(view: &DirView) -> Option<u64> {
    view.children.last().filter(|_| !view.end).map(|child| child.entry.cookie)
}

#[derive(Debug, Default)]
pub(super) struct Grants {
    pub(super) held: BTreeMap<Ino, Held>,
    /// The requests in flight, each with whether its directory was returned meanwhile.
    requested: BTreeMap<Ino, bool>,
    /// The time of each refusal, and the changes since.
    refused: BTreeMap<Ino, (Micros, u32)>,
    /// The number of consecutive changes, and the time of the last.
    burst: (u32, Micros),
    /// The changes that are left to skip, and their number after the last refusal.
    skipped: (u32, u32),
    pub(super) last_rmdir: Option<Micros>,
}

/// Whether a change in a directory can be queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Readiness {
    Granted,
    /// The caller must request the grant, and pass the result to [`Dirs::end_request`].
    Request,
    /// Another caller has requested it.
    Requested,
    Unavailable,
}

impl Grants {
    /// Returns whether the directory's grant is held or requested.
    pub(super) fn is_wanted(&self, dir: Ino) -> bool {
        self.held.contains_key(&dir) || self.requested.contains_key(&dir)
    }

    /// Ends a grant here. A reply in flight must not restore it.
    pub(super) fn end(&mut self, dir: Ino) {
        self.held.remove(&dir);
        self.requested.entry(dir).and_modify(|is_returned| *is_returned = true);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty() && self.requested.is_empty()
    }

    pub(super) fn drop_all(&mut self) {
        self.held.clear();
        self.requested.values_mut().for_each(|is_returned| *is_returned = true);
    }
}

impl<N: Net> Dirs<N> {
    /// Counts a change. Returns whether it could be queued under a grant.
    ///
    /// # Errors
    /// `Io`, once, after queued changes were lost.
    pub(crate) fn begin_change(&self) -> Result<bool> {
        let Some(mut state) = self.lock().filter(|_| self.queueing() != Queueing::Off) else {
            return Ok(false);
        };
        self.report_to_change(&mut state)?;
        let (now, (count, last)) = (self.env.now(), state.grants.burst);
        state.grants.burst = (if now.ms_since(last) < IDLE_MS { count.saturating_add(1) } else { 1 }, now);
        Ok(true)
    }

    /// Returns whether a change in the directory can be queued. Starts a request only if the change `gains` from a grant.
    pub(crate) fn readiness(&self, dir: Ino, gains: bool) -> Readiness {
        let mut state = self.state.lock();
        if self.granted(&mut state, dir).is_some() {
            return Readiness::Granted;
        }
        let is_possible =
            !dir.is_in_snapshot() && dir != self.env.net.export().root && !state.tables.is_busy(dir);
        let grants = &mut state.grants;
        if grants.requested.contains_key(&dir) {
            return Readiness::Requested;
        }
        if !gains || !is_possible || grants.burst.0 < BURST {
            return Readiness::Unavailable;
        }
        if let Some((_, changes)) =
            grants.refused.get_mut(&dir).filter(|(_, changes)| *changes < REFUSED_CHANGES)
        {
            *changes += 1;
            return Readiness::Unavailable;
        }
        if let Some(left) = grants.skipped.0.checked_sub(1) {
            grants.skipped.0 = left;
            return Readiness::Unavailable;
        }
        grants.requested.insert(dir, false);
        Readiness::Request
    }

    /// Returns the subdirectories of a granted directory, once, while a tree is being removed.
    pub(crate) fn next_to_remove(&self, dir: Ino) -> Vec<Ino> {
        let Some(mut state) = self.lock() else { return Vec::new() };
        let is_removing = state.grants.last_rmdir.is_some_and(|at| self.env.now().ms_since(at) < IDLE_MS);
        let held = state.grants.held.get_mut(&dir).filter(|_| is_removing);
        if held.is_none_or(|held| std::mem::replace(&mut held.has_led, true)) {
            return Vec::new();
        }
        let subdir = |slot: &Slot| {
            if let Slot::Present { ino, kind: FileKind::Dir, .. } = slot { Some(*ino) } else { None }
        };
        let slots = state.tables.dirs.get(&dir).into_iter().flat_map(|table| table.names.values());
        slots.filter_map(subdir).take(AHEAD_MAX).collect()
    }

    /// Returns the cookie of the next page of a granted directory, if that may let a change of `target` be queued. Only a listing
    /// under the grant shows that no other client caches an entry.
    pub(crate) fn next_page(&self, dir: Ino, target: Target<'_>) -> Option<u64> {
        let state = self.state.lock();
        let (held, table) = (state.grants.held.get(&dir)?, state.tables.dirs.get(&dir)?);
        let cookie = held.listed.filter(|_| table.is_complete || state.tables.may_grow(dir))?;
        let ino = match target {
            Target::Inode(ino) => ino,
            Target::Name(name) => match table.slot(&Name::from(name)) {
                Slot::Present { ino, .. } => ino,
                Slot::Absent => return None,
                Slot::Unknown(_) => return Some(cookie),
            },
        };
        let node = state.tables.nodes.get(&ino)?;
        (node.attr.kind != FileKind::Dir && node.exclusive_at < held.since).then_some(cookie)
    }

    /// Records the reply to the request for [`Dirs::next_page`].
    pub(crate) fn note_page(&self, dir: Ino, view: &DirView) {
        let now = self.env.now();
        if let Some(held) = self.state.lock().grants.held.get_mut(&dir) {
            (held.listed, held.used) = (rest_of(view), now);
        }
    }

    /// Waits for the end of a request for the directory's grant.
    pub(crate) async fn request_ended(&self, dir: Ino) {
        self.until(|state| (!state.grants.requested.contains_key(&dir)).then_some(())).await;
    }

    /// Handles the result of a request for a grant. `Err` means that the master may have logged it nevertheless.
    pub(crate) fn end_request(
        &self,
        dir: Ino,
        fetch: &Fetch<N>,
        result: Result<Option<(DirGranted, Micros)>>,
    ) {
        if let Ok(Some((granted, sent))) = &result {
            fetch.merge(&granted.view, (None, 0), *sent);
        }
        let (mut state, now) = (self.state.lock(), self.env.now());
        let is_returned = state.grants.requested.remove(&dir) != Some(false);
        match result {
            Ok(Some((DirGranted { terms, view }, ..))) if !is_returned => {
                let since = state.grants.held.get(&dir).map_or(fetch.since, |held| held.since);
                let held = Held { terms, since, used: now, has_led: false, listed: rest_of(&view) };
                self.hold(&mut state, dir, held);
            }
            Ok(None) if !state.grants.held.contains_key(&dir) => {}
            Ok(_) | Err(_) => self.return_grant(&mut state, dir),
        }
        if self.granted(&mut state, dir).is_some() {
            state.grants.skipped = (0, 0);
        } else {
            let before = state.grants.skipped.1;
            state.grants.skipped = (before, (before * 2).clamp(1, SKIPPED_MAX));
            state.grants.refused.insert(dir, (now, 0));
        }
        self.changed.notify_waiters();
    }

    pub(super) fn hold(&self, state: &mut State, dir: Ino, held: Held) {
        state.grants.held.insert(dir, held);
        if state.grants.held.len() > HELD_MAX {
            let mut by_use: Vec<_> = state.grants.held.iter().map(|(dir, held)| (held.used, *dir)).collect();
            by_use.sort_unstable();
            by_use.into_iter().take(HELD_MAX / 4).for_each(|(_, dir)| self.return_grant(state, dir));
        }
    }

    /// Queues the return of a grant, whether or not it is known to be held.
    pub(super) fn return_grant(&self, state: &mut State, dir: Ino) {
        state.grants.end(dir);
        let (change, dirs, inos) = (return_of(dir), vec![dir], Vec::new());
        let (queued, actor, verdict) = (self.env.now(), Actor::default(), Some(Verdict::Written));
        self.push(state, Entry { change, dirs, inos, is_visible: false, queued, actor, verdict });
    }

    /// Returns a grant whose quota class is no longer the master's, as after a failover. The next one has the current class.
    pub(crate) fn return_outdated(&self, dir: Ino, class: QuotaClass) {
        let mut state = self.state.lock();
        if state.terms(dir).is_some_and(|terms| terms.quotas.class == class) {
            self.return_grant(&mut state, dir);
        }
    }

    pub(super) fn return_all(&self, state: &mut State) {
        let held: Vec<Ino> = state.grants.held.keys().copied().collect();
        state.grants.drop_all();
        held.into_iter().for_each(|dir| self.return_grant(state, dir));
    }

    /// Handles the master's recall.
    pub(crate) fn recalled(&self, RecallDirs { dirs, all }: RecallDirs) {
        let mut state = self.state.lock();
        let unknown: Vec<Ino> =
            dirs.into_iter().filter(|dir| !(all && state.grants.held.contains_key(dir))).collect();
        if all {
            self.return_all(&mut state);
        }
        unknown.into_iter().for_each(|dir| self.return_grant(&mut state, dir));
        let last = state.queue.last();
        self.hurry(&mut state, last);
    }

    /// Returns the grants that are idle, and drops the surplus tables that are.
    pub(crate) fn sweep_grants(&self) {
        let Some(mut state) = self.lock() else { return };
        let now = self.env.now();
        let idle_ms =
            if self.env.data_cache.get().is_some() { TABLE_IDLE_WITH_DATA_MS } else { TABLE_IDLE_MS };
        state.tables.drop_idle(now, idle_ms);
        state.grants.refused.retain(|_, (at, _)| now.ms_since(*at) < REFUSED_MS);
        let idle = state.grants.held.iter().filter(|(_, held)| now.ms_since(held.used) >= IDLE_MS);
        for dir in idle.map(|(dir, _)| *dir).collect::<Vec<_>>() {
            self.return_grant(&mut state, dir);
        }
    }
}
