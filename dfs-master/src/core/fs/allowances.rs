//! Enforces byte quotas on writers. Data bypasses the master, so a client asks for an allowance before it accepts a write.
//!
//! A session has one allowance for each pool, however many files it writes. The leader counts it against the pool's quotas
//! until the client returns it or the session ends, and recalls it when a request needs the room. A file without a pool has
//! its own allowance, which cannot be recalled and expires instead.
//!
//! Allowances are not logged. A new leader recalls those of its predecessors before it gives any.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{Done, QuotaClass};
use dfs_proto::protect::{
    Allowance, PoolId, PoolUse, QuotaHints, QuotaNotice, Reserve, Reserved, ReturnAllowances, Subject,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, Micros};

use super::Fs;
use super::context::{Action, Context};
use super::recount::{Demand, Requester};
use crate::core::Core;
use crate::core::engine::request::{Client, decode};
use crate::core::state::State;
use crate::core::state::namespace::Namespace;

/// An open brings this much without a reservation, for files without a pool.
const FIRST_BYTES: u64 = 256 << 10;
/// The open files of a session that get [`FIRST_BYTES`]. Together they can exceed a quota by 1 MiB.
const FIRST_FILES: usize = 4;
/// An allowance adds at most this share of the free room to the request, up to [`SPARE_MAX`].
const SPARE_PARTS: u64 = 8;
const SPARE_MAX: u64 = 256 << 20;
const VALID_MS: u64 = 2_000;
/// The time within which a client commits the writes that it has accepted.
const COMMIT_MS: u64 = 3_000;
const RECALL_EVERY_MS: u64 = 250;

/// The owner of a reservation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Holder {
    Pool(SessionId, PoolId),
    File(SessionId, Ino),
}

/// The most that a session may add to a pool's quotas. Commits do not reduce it; the client's next message does.
#[derive(Clone, Copy, Debug, Default)]
struct PoolReservation {
    bytes: u64,
    /// Set while the amount is unknown.
    until: Option<Micros>,
    recalled: Option<Micros>,
}

/// A file under a byte quota that a session has open for writing.
#[derive(Clone, Copy, Debug, Default)]
struct Writer {
    /// The pool that was reported to the client.
    pool: Option<PoolId>,
    /// The allocated bytes that the file may reach under an allowance of its own, until `until`.
    reach: u64,
    until: Micros,
}

#[derive(Debug, Default)]
pub(crate) struct Allowances {
    pools: BTreeMap<(SessionId, PoolId), PoolReservation>,
    writers: BTreeMap<(SessionId, Ino), Writer>,
    /// The allowances of earlier leaders have been recalled.
    pub(super) is_inherited: bool,
}

fn allocated_bytes(ns: &Namespace, ino: Ino) -> u64 {
    ns.inode(ino).map_or(0, |inode| ns.size_of(ino, &inode).bytes)
}

pub(super) fn quota_hints(state: &State, ino: Ino, class: Option<QuotaClass>) -> Option<QuotaHints> {
    let ns = &state.ns;
    let is_counted = || allocated_bytes(ns, ino) == 0 || state.open_chunks_of(ino).is_empty();
    (!ns.quotas.is_empty() || class.is_some()).then(|| QuotaHints {
        class,
        pool: ns.pool_of(ino),
        is_counted: ns.byte_quotas(ino).next().is_some() && is_counted(),
        owner_quotas: ns.owner_quotas().next().is_some(),
    })
}

pub(super) fn send_notices(cx: &mut Context<'_>, notices: BTreeMap<SessionId, QuotaNotice>) {
    for (session, notice) in notices {
        split(notice).into_iter().for_each(|part| cx.push(Action::Notify(session, part)));
    }
}

/// Splits a notice into parts that fit a message. The recalls come last, because they must cover the files that join their pools.
fn split(mut notice: QuotaNotice) -> Vec<QuotaNotice> {
    const LISTED_MAX: usize = 1 << 16;
    fn some<T>(list: &mut Vec<T>) -> Vec<T> {
        list.split_off(list.len().saturating_sub(LISTED_MAX))
    }
    let (mut parts, QuotaNotice { chunks, files, flush, staged, .. }) = (Vec::new(), &mut notice);
    while chunks.len() + files.len() + flush.len() + staged.len() > LISTED_MAX {
        let (chunks, files, flush, staged) = (some(chunks), some(files), some(flush), some(staged));
        parts.push(QuotaNotice { chunks, files, flush, staged, ..QuotaNotice::default() });
    }
    parts.push(notice);
    parts
}

impl Allowances {
    /// Returns the session's files that count against a byte quota.
    fn pooled_files(&self, cx: &Context<'_>, session: SessionId) -> impl Iterator<Item = Ino> {
        let writers = self.writers.range((session, Ino(0))..=(session, Ino(u64::MAX)));
        let pooled = writers.filter(|(_, writer)| writer.pool.is_some()).map(|((_, ino), _)| *ino);
        pooled.filter(move |ino| cx.coherence.grants().is_open(*ino, session, true))
    }

    /// Returns the allowance of an open for writing, if the file is under a byte quota.
    pub(super) fn first_allowance(
        &mut self,
        cx: &Context<'_>,
        ino: Ino,
        session: SessionId,
    ) -> Option<Allowance> {
        let ns = &cx.state.ns;
        let room = ns.byte_quotas(ino).map(|(subject, _)| ns.quota_left(subject)).min()?;
        let pool = ns.pool_of(ino);
        self.writers.entry((session, ino)).or_default().pool = pool;
        let bytes = match pool {
            Some(_) if self.pooled_files(cx, session).nth(FIRST_FILES).is_some() => 0,
            Some(_) => room,
            None => room.saturating_sub(allocated_bytes(&cx.state.ns, ino)),
        };
        Some(Allowance { bytes: bytes.min(FIRST_BYTES), valid_ms: VALID_MS })
    }

    fn set_reservation(&mut self, cx: &Context<'_>, holder: Holder, bytes: u64) {
        match holder {
            Holder::Pool(session, pool) => {
                let reservation = self.pools.entry((session, pool)).or_default();
                let recalled = reservation.recalled.filter(|_| bytes <= reservation.bytes);
                *reservation = PoolReservation { bytes, until: None, recalled };
            }
            Holder::File(session, ino) => {
                let reach = allocated_bytes(&cx.state.ns, ino).saturating_add(bytes);
                let writer = self.writers.entry((session, ino)).or_default();
                (writer.reach, writer.until) = (reach, cx.now.mono.plus_ms(VALID_MS + COMMIT_MS));
            }
        }
    }

    fn note_returned(&mut self, session: SessionId, returned: &[PoolUse]) {
        for PoolUse { pool, uncommitted } in returned {
            let (key, pools) = ((session, *pool), &mut self.pools);
            if *uncommitted == 0 {
                pools.remove(&key);
            } else if let Some(reservation) = pools.get_mut(&key) {
                (reservation.bytes, reservation.until) = (*uncommitted, None);
            }
        }
    }

    /// Returns the reservations that are not empty, each with its pool and its bytes.
    fn reservations(&self, cx: &Context<'_>) -> impl Iterator<Item = (Holder, PoolId, u64)> {
        let Allowances { pools, writers, .. } = self;
        let pooled = pools.iter().map(|(&(session, pool), it)| (Holder::Pool(session, pool), pool, it.bytes));
        let single = writers.iter().filter_map(|(&(session, ino), writer)| {
            let is_valid = cx.now.mono < writer.until && cx.coherence.grants().is_open(ino, session, true);
            let pool = writer.pool.filter(|_| is_valid)?;
            let bytes = writer.reach.saturating_sub(allocated_bytes(&cx.state.ns, ino));
            Some((Holder::File(session, ino), pool, bytes))
        });
        pooled.chain(single).filter(|(.., bytes)| *bytes > 0)
    }

    /// Returns the bytes that holders other than `except` may still add to each quota.
    pub(super) fn reserved_bytes(&self, cx: &Context<'_>, except: Option<Holder>) -> BTreeMap<Subject, u64> {
        let (mut by_pool, mut by_subject) = (BTreeMap::<_, u64>::new(), BTreeMap::<_, u64>::new());
        let held = self.reservations(cx).filter(|(holder, ..)| Some(*holder) != except);
        // A failed client has no allowance any more, but its pending sizes may still take effect.
        let pending = cx.state.dir_grants.all_unconfirmed().filter_map(|(ino, pending)| {
            Some((cx.state.ns.pool_of(ino)?, pending.size.next_multiple_of(BLOCK_SIZE.into())))
        });
        for (pool, bytes) in held.map(|(_, pool, bytes)| (pool, bytes)).chain(pending) {
            by_pool.entry(pool).and_modify(|sum| *sum = sum.saturating_add(bytes)).or_insert(bytes);
        }
        for (pool, bytes) in by_pool {
            for subject in cx.state.ns.pool_quotas(pool) {
                by_subject.entry(subject).and_modify(|sum| *sum = sum.saturating_add(bytes)).or_insert(bytes);
            }
        }
        by_subject
    }

    /// Returns whether the holder has accepted data that a recall would make it commit.
    pub(super) fn has_uncommitted(&self, holder: Holder) -> bool {
        let Holder::Pool(session, pool) = holder else { return false };
        self.pools.get(&(session, pool)).is_some_and(|reservation| reservation.bytes > 0)
    }

    /// Asks the clients to flush and return their allowances under these quotas. With `only`, asks just that holder.
    pub(super) fn recall(
        &mut self,
        cx: &mut Context<'_>,
        subjects: &BTreeSet<Subject>,
        only: Option<Holder>,
    ) {
        let (ns, now) = (&cx.state.ns, cx.now.mono);
        let mut notices: BTreeMap<SessionId, QuotaNotice> = BTreeMap::new();
        for (&(session, pool), reservation) in &mut self.pools {
            if reservation.bytes > 0
                && only.is_none_or(|only| only == Holder::Pool(session, pool))
                && reservation.recalled.is_none_or(|at| now.ms_since(at) >= RECALL_EVERY_MS)
                && ns.pool_quotas(pool).any(|subject| subjects.contains(&subject))
            {
                reservation.recalled = Some(now);
                notices.entry(session).or_default().recall.push(pool);
            }
        }
        send_notices(cx, notices);
    }

    /// Tells the writers whose byte quotas have changed. With `is_unflushed` they may have accepted any amount of data, so
    /// their new pools count as taken until they report it.
    pub(super) fn assign_pools(
        &mut self,
        cx: &mut Context<'_>,
        opens: Vec<(SessionId, Ino)>,
        is_unflushed: bool,
    ) {
        let mut notices: BTreeMap<SessionId, QuotaNotice> = BTreeMap::new();
        for (session, ino) in opens {
            let ns = &cx.state.ns;
            if !cx.coherence.grants().is_open(ino, session, true) || ns.byte_quotas(ino).next().is_none() {
                self.writers.remove(&(session, ino));
                continue;
            }
            let pool = ns.pool_of(ino);
            if self.writers.get(&(session, ino)).is_some_and(|writer| writer.pool == pool) {
                continue;
            }
            let is_new = !self.writers.contains_key(&(session, ino));
            self.writers.entry((session, ino)).or_default().pool = pool;
            let notice = notices.entry(session).or_default();
            notice.files.push((ino, pool));
            if let Some(pool) = pool.filter(|pool| is_unflushed && !notice.recall.contains(pool)) {
                let (until, recalled) = (Some(cx.now.mono.plus_ms(COMMIT_MS)), Some(cx.now.mono));
                self.pools.insert((session, pool), PoolReservation { bytes: u64::MAX, until, recalled });
                notice.recall.push(pool);
            }
            if is_new {
                notice.chunks.extend(cx.state.open_chunks_of(ino));
            }
        }
        send_notices(cx, notices);
    }

    /// Applies a changed quota to the current writers.
    pub(crate) fn announce_quotas(&mut self, cx: &mut Context<'_>) {
        self.assign_pools(cx, cx.coherence.grants().opens().collect(), true);
        let (ns, reserved) = (&cx.state.ns, self.reserved_bytes(cx, None));
        let short = reserved.into_iter().filter(|(subject, bytes)| *bytes > ns.quota_left(*subject));
        let short: BTreeSet<Subject> = short.map(|(subject, _)| subject).collect();
        self.recall(cx, &short, None);
    }

    /// Recalls the allowances of earlier leaders, once per term.
    ///
    /// # Errors
    /// `Recalling` while their holders may still be reconnecting.
    pub(super) fn inherit(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        if self.is_inherited {
            return Ok(());
        }
        if cx.coherence.may_have_old_leases(cx.state, cx.now.mono) {
            return Err(Status::Recalling);
        }
        self.is_inherited = true;
        if !cx.state.ns.quotas.is_empty() {
            self.announce_quotas(cx);
        }
        Ok(())
    }

    pub(crate) fn tick(&mut self, cx: &mut Context<'_>) {
        // If it is too early, the next tick tries again.
        _ = self.inherit(cx);
        let (coherence, now) = (cx.coherence, cx.now.mono);
        let Allowances { pools, writers, .. } = self;
        writers.retain(|(session, ino), _| coherence.grants().is_open(*ino, *session, true));
        pools.retain(|(session, _), reservation| {
            reservation.bytes > 0
                && reservation.until.is_none_or(|until| now < until)
                && coherence.sessions().get(*session).is_some()
        });
    }
}

impl Fs {
    fn allowance_for(
        &mut self,
        cx: &mut Context<'_>,
        session: SessionId,
        request: Reserve,
    ) -> Result<Reserved, Status> {
        let ino = request.ino;
        if !cx.coherence.grants().is_open(ino, session, true) {
            return Err(Status::BadHandle);
        }
        let subjects: Vec<Subject> = cx.state.ns.byte_quotas(ino).map(|(subject, _)| subject).collect();
        if subjects.is_empty() {
            self.allowances.writers.remove(&(session, ino));
            return Ok(Reserved { allowance: None, pool: None });
        }
        self.allowances.inherit(cx)?;
        let pool = cx.state.ns.pool_of(ino);
        self.allowances.writers.insert((session, ino), Writer { pool, ..Writer::default() });
        let bytes = match request.pooled {
            Some(used) if Some(used.pool) != pool => 0,
            Some(PoolUse { pool, uncommitted }) => {
                self.grant_allowance(cx, Holder::Pool(session, pool), uncommitted, request, &subjects)?
            }
            None if pool.is_some() => {
                self.grant_allowance(cx, Holder::File(session, ino), request.uncommitted, request, &subjects)?
            }
            None => self.grant_unnamed(cx, session, request, &subjects)?,
        };
        let allowance = Some(Allowance { bytes, valid_ms: VALID_MS });
        Ok(Reserved { allowance, pool })
    }

    /// Reserves the requested bytes and a share of the remaining quota, and returns their sum.
    fn grant_allowance(
        &mut self,
        cx: &mut Context<'_>,
        holder: Holder,
        uncommitted: u64,
        request: Reserve,
        subjects: &[Subject],
    ) -> Result<u64, Status> {
        let (Holder::Pool(session, _) | Holder::File(session, _)) = holder;
        // The request ends the holder's previous allowance, even if it fails.
        self.allowances.set_reservation(cx, holder, uncommitted);
        let needed = uncommitted.saturating_add(request.bytes);
        let bytes = subjects.iter().map(|subject| (*subject, needed)).collect();
        let demand = Demand::new(Requester::Client(session, Op::Reserve), bytes);
        let free = self.make_room(cx, &demand, Some(holder))?;
        // Shares shrink with the number of holders, so that all of them together leave most of the room free.
        let holders = match holder {
            Holder::Pool(_, pool) => self.allowances.pools.keys().filter(|key| key.1 == pool).count(),
            Holder::File(..) => self.allowances.pooled_files(cx, session).count(),
        };
        let parts = SPARE_PARTS + SPARE_PARTS / 2 * (holders as u64).saturating_sub(1);
        let spare = if self.recounts.is_contended(subjects) { 0 } else { (free / parts).min(SPARE_MAX) };
        self.allowances.set_reservation(cx, holder, needed.saturating_add(spare));
        Ok(request.bytes.saturating_add(spare))
    }

    /// Returns the allowance of a file without a name. It reserves nothing, but must fit by itself.
    fn grant_unnamed(
        &mut self,
        cx: &mut Context<'_>,
        session: SessionId,
        request: Reserve,
        subjects: &[Subject],
    ) -> Result<u64, Status> {
        let Reserve { ino, bytes, uncommitted, .. } = request;
        let needed = allocated_bytes(&cx.state.ns, ino).saturating_add(uncommitted).saturating_add(bytes);
        let all = subjects.iter().map(|subject| (*subject, needed)).collect();
        let requester = Requester::Client(session, Op::Reserve);
        let free = self.recounts.fit_alone(cx, &Demand { requester, bytes: all, sources: vec![ino] })?;
        Ok(bytes.saturating_add(free.min(SPARE_MAX)))
    }

    /// Refuses a new chunk at the limit. A writer that knows of the quota gets one chunk of slack, because it may have
    /// accepted the data already.
    pub(super) fn check_quota_for_chunk(
        &mut self,
        cx: &mut Context<'_>,
        ino: Ino,
        session: SessionId,
    ) -> Result<(), Status> {
        let ns = &cx.state.ns;
        let has_allowance = self.allowances.writers.contains_key(&(session, ino));
        let slack = if has_allowance { u64::from(ns.chunk_size().bytes()) } else { 0 };
        let bytes = ns.byte_quotas(ino).map(|(subject, _)| (subject, 1)).collect();
        self.recounts.check_counted(cx, &Demand::new(Requester::Client(session, Op::MapWrite), bytes), slack)
    }
}

impl Core {
    pub(crate) fn reserve(&mut self, client: &Client, request: Reserve) -> Result<(), Status> {
        let reserved = self.fs_decide(|fs, cx| fs.allowance_for(cx, client.session, request))?;
        self.respond(client.caller, &reserved)
    }

    pub(crate) fn return_allowances(&mut self, client: &Client, body: &[u8]) -> Result<(), Status> {
        let request: ReturnAllowances = decode(body)?;
        self.check_session_exists(client.session)?;
        self.fs.allowances.note_returned(client.session, &request.pools);
        self.fs.recounts.note_flushed(client.session, &request.flushed);
        self.respond(client.caller, &Done {})
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::frame::Outgoing;
    use dfs_proto::ids::ChunkId;

    use super::*;

    #[test]
    fn notice_for_very_many_files_is_split_into_messages_that_fit() {
        let (ids, pool) = (
            u64::MAX - 300_000..u64::MAX,
            PoolId { dir: Some(Ino(u64::MAX)), uid: Some(u32::MAX), gid: Some(u32::MAX) },
        );
        let inos: Vec<Ino> = ids.clone().map(Ino).collect();
        let parts = split(QuotaNotice {
            chunks: ids.map(ChunkId).collect(),
            files: inos.iter().map(|ino| (*ino, Some(pool))).collect(),
            flush: inos.clone(),
            staged: inos.clone(),
            recall: vec![pool],
            ..QuotaNotice::default()
        });
        parts.iter().for_each(|part| Outgoing::request(part).unwrap().check_len().unwrap());
        assert_eq!(parts.iter().position(|part| !part.recall.is_empty()), Some(parts.len() - 1));
        assert!(parts.iter().rev().flat_map(|part| &part.files).map(|(ino, _)| ino).eq(&inos));
    }
}
