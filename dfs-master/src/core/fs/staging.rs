//! Decides whether inodes may be staged under inode quotas, and recalls them when other requests need the room (see
//! `state::namespace::reservations`).
//!
//! A request that only reservations block gets `Recovering`, so EDQUOT comes exactly at the limit. Staging stops short of a limit,
//! which makes that wait rare.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;

use dfs_proto::ids::{Ino, LogIndex, SessionId};
use dfs_proto::meta::{Attr, QuotaClass};
use dfs_proto::protect::{Limit, QuotaNotice, Subject};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use xxhash_rust::xxh3::Xxh3Default;

use super::allowances::send_notices;
use super::context::Context;
use crate::core::state::namespace::Namespace;

/// Staging leaves this share of an inode limit unreserved, up to [`MARGIN_MAX`] inodes.
const MARGIN_PARTS: u64 = 8;
const MARGIN_MAX: u64 = 1024;
/// A quota gets no reservation for this long after they blocked a request. Clients retry within a second.
const CONTENDED_MS: u64 = 2_000;
const RECALL_EVERY_MS: u64 = 250;

#[derive(Debug, Default)]
pub(crate) struct Staging {
    /// The last record that changed the quota of a user or group under this leader.
    last_owner_change: LogIndex,
    /// The quotas whose reservations have blocked a request, and when.
    contended: BTreeMap<Subject, Micros>,
    next_recall: Micros,
}

/// Returns the unreserved inodes under a quota that limits them, and the margin.
fn room(ns: &Namespace, subject: Subject) -> Option<(u64, u64)> {
    let limit = ns.limit(subject).inodes?;
    let taken = ns.used_by(subject).inodes.saturating_add(ns.reservations().count(subject));
    Some((limit.saturating_sub(taken), (limit / MARGIN_PARTS).clamp(1, MARGIN_MAX)))
}

impl Staging {
    /// Ends the classes from before this record, so that clients drop the inodes that they staged under the old quotas.
    pub(crate) fn note_owner_change(&mut self, index: LogIndex) {
        self.last_owner_change = index;
    }

    pub(super) fn class_of(&self, cx: &Context<'_>, dir: Ino) -> QuotaClass {
        let (ns, mut digest) = (&cx.state.ns, Xxh3Default::new());
        (cx.engine.raft().term(), self.last_owner_change).hash(&mut digest);
        for subject in ns.quotas_above(dir) {
            let Subject::Directory(dir) = subject else { continue };
            let Limit { bytes, inodes } = ns.limit(subject);
            (dir, bytes, inodes).hash(&mut digest);
        }
        QuotaClass(digest.digest())
    }

    /// Returns the class of an inode that was staged in `dir`, unless the directory's quotas have changed since.
    pub(super) fn class_of_staged(&self, cx: &Context<'_>, dir: Ino, attr: &Attr) -> Option<QuotaClass> {
        let ns = &cx.state.ns;
        let reserved = ns.reservations().of(attr.ino).unwrap_or_default().iter().copied();
        ns.quotas_on(dir, attr.uid, attr.gid).eq(reserved).then(|| self.class_of(cx, dir))
    }

    /// Returns for how many of the `wanted` reservations these quotas have room. Fails with `Quota` if for none.
    pub(super) fn admit(
        &self,
        ns: &Namespace,
        quotas: impl Iterator<Item = Subject>,
        wanted: u64,
    ) -> Result<u64, Status> {
        let spare = |subject| {
            let (free, margin) = room(ns, subject)?;
            Some(if self.contended.contains_key(&subject) { 0 } else { free.saturating_sub(margin) })
        };
        Some(quotas.filter_map(spare).fold(wanted, u64::min)).filter(|count| *count > 0).ok_or(Status::Quota)
    }

    /// Has the reservations recalled under each quota that lacks room for that many more inodes. Returns whether there are any.
    pub(crate) fn contend(
        &mut self,
        cx: &mut Context<'_>,
        growth: impl Iterator<Item = (Subject, u64)>,
    ) -> bool {
        let (ns, mut is_reserved) = (&cx.state.ns, false);
        for (subject, _) in
            growth.filter(|(subject, more)| room(ns, *subject).is_some_and(|(free, _)| free < *more))
        {
            self.contended.insert(subject, cx.now.mono);
            is_reserved |= ns.reservations().count(subject) > 0;
        }
        self.tick(cx);
        is_reserved
    }

    /// Recalls the staged inodes under the quotas that are contended, or have less than half of their margin left.
    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        let (ns, now) = (&cx.state.ns, cx.now.mono);
        self.contended.retain(|_, since| now.ms_since(*since) < CONTENDED_MS);
        let is_short = |subject: &Subject| {
            room(ns, *subject)
                .is_some_and(|(free, margin)| free <= margin / 2 || self.contended.contains_key(subject))
        };
        let short: BTreeSet<Subject> = ns.reservations().subjects().filter(is_short).collect();
        if short.is_empty() || now < self.next_recall {
            return;
        }
        self.next_recall = now.plus_ms(RECALL_EVERY_MS);
        let mut notices: BTreeMap<SessionId, QuotaNotice> = BTreeMap::new();
        for (ino, _) in ns.reservations().iter().filter(|(_, of)| of.iter().any(|it| short.contains(it))) {
            for session in cx.coherence.grants().sessions_of(ino) {
                notices.entry(session).or_default().staged.push(ino);
            }
        }
        send_notices(cx, notices);
    }
}
