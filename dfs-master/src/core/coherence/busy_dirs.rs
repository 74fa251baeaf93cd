//! Busy directories: those whose names change so often that leases on them would cost more callbacks than they save requests.
//!
//! A session gets only a *permission lease* on a directory that others keep busy. It covers the mode, the owners and the extended
//! attributes, so no change of a name revokes it.

use std::collections::BTreeMap;

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::Name;
use dfs_proto::units::Micros;

use crate::core::engine::held_replies::HeldReplies;

/// A directory is busy after this many changes that called other clients back.
const CALLING_CHANGES_MAX: u8 = 8;
/// A pause of this length between its changes ends that.
const QUIET_MS: u64 = 1_000;
/// A callback costs about as much as this many requests.
const REQUESTS_PER_CHANGE: u64 = 2;
/// A session gains from a full lease once its requests about the directory exceed the cost of the callbacks by this many.
const REQUESTS_MAX: u64 = 32;
/// The most permission leases and leases on single names: about 50 MiB. Beyond that, no directory is busy.
const LEASES_MAX: usize = 1 << 19;

/// The recent changes of a directory's names.
#[derive(Debug, Default)]
struct Activity {
    calling_changes: u8,
    author: Option<SessionId>,
    /// When the last change is no longer recent, and the same for the last one that is not by `author`.
    quiet_at: Micros,
    others_quiet_at: Micros,
    /// The cost of a callback for each change so far, in requests.
    callback_cost: u64,
    /// The requests of each session. A count that has fallen behind `callback_cost` continues from there.
    requests: BTreeMap<SessionId, u64>,
}

#[derive(Debug, Default)]
pub(crate) struct BusyDirs {
    activity: BTreeMap<Ino, Activity>,
    /// The permission leases, with their ends.
    permissions: BTreeMap<(Ino, SessionId), Micros>,
    /// Names that their holder has created by a rename. Its kernel keeps such a name for as long as it would have kept the old one.
    /// Each has its end, and the callback whose confirmation ends it earlier.
    names: BTreeMap<(Ino, Name, SessionId), (Micros, Option<u64>)>,
    next_sweep: Micros,
}

impl BusyDirs {
    /// Returns whether others keep the directory too busy for the session to get a full lease.
    pub(crate) fn is_busy(&self, dir: Ino, session: SessionId, now: Micros) -> bool {
        self.activity.get(&dir).is_some_and(|it| {
            it.calling_changes >= CALLING_CHANGES_MAX
                && now < if it.author == Some(session) { it.others_quiet_at } else { it.quiet_at }
                && it
                    .requests
                    .get(&session)
                    .is_none_or(|requests| *requests < it.callback_cost + REQUESTS_MAX)
                && self.permissions.len() + self.names.len() < LEASES_MAX
        })
    }

    /// Records a change of a name. If the directory is busy, returns when it will be quiet.
    pub(super) fn note_change(
        &mut self,
        dir: Ino,
        author: Option<SessionId>,
        has_called: bool,
        now: Micros,
    ) -> Option<Micros> {
        if !has_called && !self.activity.contains_key(&dir) {
            return None;
        }
        let it = self.activity.entry(dir).or_default();
        let before = if now < it.quiet_at { it.calling_changes } else { 0 };
        it.calling_changes = before.saturating_add(has_called.into());
        if it.author != author {
            (it.author, it.others_quiet_at) = (author, it.quiet_at);
        }
        it.quiet_at = now.plus_ms(QUIET_MS);
        it.callback_cost += REQUESTS_PER_CHANGE;
        (it.calling_changes >= CALLING_CHANGES_MAX).then_some(it.quiet_at)
    }

    /// Grants a permission lease, and counts the request.
    pub(super) fn grant(&mut self, dir: Ino, session: SessionId, until: Micros) {
        self.permissions.insert((dir, session), until);
        if let Some(it) = self.activity.get_mut(&dir) {
            let requests = it.requests.entry(session).or_default();
            *requests = it.callback_cost.max(*requests) + 1;
        }
    }

    pub(super) fn grant_name(&mut self, (dir, name): (Ino, &Name), session: SessionId, until: Micros) {
        self.names.insert((dir, name.clone(), session), (until, None));
    }

    /// Returns the sessions with a permission lease on the inode.
    pub(crate) fn holders(&self, ino: Ino, now: Micros) -> impl Iterator<Item = SessionId> {
        let leases = self.permissions.range((ino, SessionId(0))..=(ino, SessionId(u64::MAX)));
        leases.filter(move |(_, until)| now < **until).map(|((_, session), _)| *session)
    }

    /// Returns the sessions with a lease on this name alone.
    pub(super) fn holders_of_name(&mut self, dir: Ino, name: &Name, replies: &HeldReplies) -> Vec<SessionId> {
        let range = (dir, name.clone(), SessionId(0))..=(dir, name.clone(), SessionId(u64::MAX));
        self.names
            .extract_if(range.clone(), |key, (_, called)| {
                called.is_some_and(|number| !replies.awaits(key.2, number))
            })
            .for_each(drop);
        self.names.range(range).map(|((.., session), _)| *session).collect()
    }

    /// Records the callback, for which a reply waits, that invalidates these names.
    pub(super) fn note_called(&mut self, session: SessionId, names: &[(Ino, Name)], number: u64) {
        for (dir, name) in names {
            self.names
                .entry((*dir, name.clone(), session))
                .and_modify(|(_, called)| _ = called.get_or_insert(number));
        }
    }

    pub(super) fn expire(&mut self, now: Micros) {
        if now >= self.next_sweep {
            self.next_sweep = now.plus_ms(QUIET_MS);
            self.activity.retain(|_, it| {
                it.requests.retain(|_, requests| *requests > it.callback_cost);
                now < it.quiet_at
            });
            self.permissions.retain(|_, until| now < *until);
            self.names.retain(|_, (until, _)| now < *until);
        }
    }
}
