//! Enforces byte quotas on writers. Data bypasses the master, so a client asks for an allowance before it accepts a write.
//!
//! A session has one allowance for each pool, however many files it writes. The leader counts it against the pool's quotas
//! until the client returns it or the session ends, and recalls it when a request needs the room. Older clients have one
//! allowance per file, which cannot be recalled and expires instead.
//!
//! Allowances are not logged. A new leader recalls those of its predecessors before it gives any.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::Done;
use dfs_proto::protect::{
    Allowance, PoolId, PoolUse, QuotaHints, QuotaNotice, Reserve, Reserved, ReturnAllowances, Subject,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::recount::{Demand, Requester};
use crate::core::Core;
use crate::core::engine::request::Client;

/// An open brings this much without a reservation, for files without a pool and for older clients.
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
    /// Set while the amount is unknown. Older clients never report it.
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
    is_inherited: bool,
}

impl Core {
    fn allocated_bytes(&self, ino: Ino) -> u64 {
        let ns = &self.state.ns;
        ns.inode(ino).map_or(0, |inode| ns.size_of(ino, &inode).bytes)
    }

    /// Returns the session's files that count against a byte quota.
    fn pooled_files(&self, session: SessionId) -> impl Iterator<Item = Ino> + '_ {
        let writers = self.fs.allowances.writers.range((session, Ino(0))..=(session, Ino(u64::MAX)));
        let pooled = writers.filter(|(_, writer)| writer.pool.is_some()).map(|((_, ino), _)| *ino);
        pooled.filter(move |ino| self.coherence.grants().is_open(*ino, session, true))
    }

    /// Returns the allowance of an open for writing, if the file is under a byte quota.
    pub(super) fn first_allowance(&mut self, ino: Ino, session: SessionId) -> Option<Allowance> {
        let ns = &self.state.ns;
        let room = ns.byte_quotas(ino).map(|(subject, _)| ns.quota_left(subject)).min()?;
        let pool = ns.pool_of(ino);
        self.fs.allowances.writers.entry((session, ino)).or_default().pool = pool;
        let bytes = match pool {
            Some(_) if self.pooled_files(session).nth(FIRST_FILES).is_some() => 0,
            Some(_) => room,
            None => room.saturating_sub(self.allocated_bytes(ino)),
        };
        Some(Allowance { bytes: bytes.min(FIRST_BYTES), valid_ms: VALID_MS })
    }

    pub(super) fn quota_hints(&self, ino: Ino) -> Option<QuotaHints> {
        let ns = &self.state.ns;
        let is_counted = || self.allocated_bytes(ino) == 0 || self.open_chunks_of(ino).is_empty();
        (!ns.quotas.is_empty()).then(|| QuotaHints {
            pool: ns.pool_of(ino),
            is_counted: ns.byte_quotas(ino).next().is_some() && is_counted(),
            owner_quotas: ns.owner_quotas().next().is_some(),
        })
    }

    pub(crate) fn reserve(&mut self, client: &Client, request: Reserve) -> Result<(), Status> {
        let (session, ino) = (client.session, request.ino);
        if !self.coherence.grants().is_open(ino, session, true) {
            return Err(Status::BadHandle);
        }
        let subjects: Vec<Subject> = self.state.ns.byte_quotas(ino).map(|(subject, _)| subject).collect();
        if subjects.is_empty() {
            self.fs.allowances.writers.remove(&(session, ino));
            self.reply(client.caller, &Reserved { allowance: None, pool: None });
            return Ok(());
        }
        self.inherit_allowances()?;
        let pool = self.state.ns.pool_of(ino);
        self.fs.allowances.writers.insert((session, ino), Writer { pool, ..Writer::default() });
        let bytes = match request.pooled {
            Some(used) if Some(used.pool) != pool => 0,
            Some(used) => {
                self.grant_allowance(Holder::Pool(session, used.pool), used.uncommitted, request, &subjects)?
            }
            None if pool.is_some() => {
                self.grant_allowance(Holder::File(session, ino), request.uncommitted, request, &subjects)?
            }
            None => self.grant_unnamed(session, request, &subjects)?,
        };
        let allowance = Some(Allowance { bytes, valid_ms: VALID_MS });
        self.reply(client.caller, &Reserved { allowance, pool });
        Ok(())
    }

    /// Reserves the requested bytes and a share of the free room, and returns their sum.
    fn grant_allowance(
        &mut self,
        holder: Holder,
        uncommitted: u64,
        request: Reserve,
        subjects: &[Subject],
    ) -> Result<u64, Status> {
        let (Holder::Pool(session, _) | Holder::File(session, _)) = holder;
        // The request ends the holder's previous allowance, even if it fails.
        self.set_reservation(holder, uncommitted);
        let needed = uncommitted.saturating_add(request.bytes);
        let bytes = subjects.iter().map(|subject| (*subject, needed)).collect();
        let demand =
            Demand { requester: Requester::Client(session, Op::Reserve), bytes, sources: Vec::new() };
        let free = self.make_room(&demand, Some(holder))?;
        // Shares shrink with the number of holders, so that all of them together leave most of the room free.
        let holders = match holder {
            Holder::Pool(_, pool) => self.fs.allowances.pools.keys().filter(|key| key.1 == pool).count(),
            Holder::File(..) => self.pooled_files(session).count(),
        };
        let parts = SPARE_PARTS + SPARE_PARTS / 2 * (holders as u64).saturating_sub(1);
        let spare = if self.is_contended(subjects) { 0 } else { (free / parts).min(SPARE_MAX) };
        self.set_reservation(holder, needed.saturating_add(spare));
        Ok(request.bytes.saturating_add(spare))
    }

    /// Returns the allowance of a file without a name. It reserves nothing, but must fit by itself.
    fn grant_unnamed(
        &mut self,
        session: SessionId,
        request: Reserve,
        subjects: &[Subject],
    ) -> Result<u64, Status> {
        let Reserve { ino, bytes, uncommitted, .. } = request;
        let needed = self.allocated_bytes(ino).saturating_add(uncommitted).saturating_add(bytes);
        let all = subjects.iter().map(|subject| (*subject, needed)).collect();
        let free = self.fit_alone(&Demand {
            requester: Requester::Client(session, Op::Reserve),
            bytes: all,
            sources: vec![ino],
        })?;
        Ok(bytes.saturating_add(free.min(SPARE_MAX)))
    }

    fn set_reservation(&mut self, holder: Holder, bytes: u64) {
        match holder {
            Holder::Pool(session, pool) => {
                let reservation = self.fs.allowances.pools.entry((session, pool)).or_default();
                let recalled = reservation.recalled.filter(|_| bytes <= reservation.bytes);
                *reservation = PoolReservation { bytes, until: None, recalled };
            }
            Holder::File(session, ino) => {
                let reach = self.allocated_bytes(ino).saturating_add(bytes);
                let writer = self.fs.allowances.writers.entry((session, ino)).or_default();
                (writer.reach, writer.until) = (reach, self.now.mono.plus_ms(VALID_MS + COMMIT_MS));
            }
        }
    }

    pub(crate) fn return_allowances(
        &mut self,
        client: &Client,
        request: &ReturnAllowances,
    ) -> Result<(), Status> {
        self.check_session_exists(client.session)?;
        for PoolUse { pool, uncommitted } in &request.pools {
            let (key, pools) = ((client.session, *pool), &mut self.fs.allowances.pools);
            if *uncommitted == 0 {
                pools.remove(&key);
            } else if let Some(reservation) = pools.get_mut(&key) {
                (reservation.bytes, reservation.until) = (*uncommitted, None);
            }
        }
        self.fs.recounts.note_flushed(client.session, &request.flushed);
        self.reply(client.caller, &Done {});
        Ok(())
    }

    /// Returns the reservations that are not empty, each with its pool and its bytes.
    fn reservations(&self) -> impl Iterator<Item = (Holder, PoolId, u64)> + '_ {
        let Allowances { pools, writers, .. } = &self.fs.allowances;
        let pooled = pools.iter().map(|(&(session, pool), it)| (Holder::Pool(session, pool), pool, it.bytes));
        let single = writers.iter().filter_map(|(&(session, ino), writer)| {
            let is_valid =
                self.now.mono < writer.until && self.coherence.grants().is_open(ino, session, true);
            let pool = writer.pool.filter(|_| is_valid)?;
            Some((Holder::File(session, ino), pool, writer.reach.saturating_sub(self.allocated_bytes(ino))))
        });
        pooled.chain(single).filter(|(.., bytes)| *bytes > 0)
    }

    /// Returns the bytes that holders other than `except` may still add to each quota.
    pub(super) fn reserved_bytes(&self, except: Option<Holder>) -> BTreeMap<Subject, u64> {
        let (mut by_pool, mut by_subject) = (BTreeMap::<_, u64>::new(), BTreeMap::<_, u64>::new());
        for (_, pool, bytes) in self.reservations().filter(|(holder, ..)| Some(*holder) != except) {
            by_pool.entry(pool).and_modify(|sum| *sum = sum.saturating_add(bytes)).or_insert(bytes);
        }
        for (pool, bytes) in by_pool {
            for subject in self.state.ns.pool_quotas(pool) {
                by_subject.entry(subject).and_modify(|sum| *sum = sum.saturating_add(bytes)).or_insert(bytes);
            }
        }
        by_subject
    }

    /// Returns whether the holder has accepted data that a recall would make it commit.
    pub(super) fn has_uncommitted(&self, holder: Holder) -> bool {
        let Holder::Pool(session, pool) = holder else { return false };
        self.fs.allowances.pools.get(&(session, pool)).is_some_and(|reservation| reservation.bytes > 0)
    }

    /// Asks the clients to flush and return their allowances under these quotas. With `only`, asks just that holder.
    pub(super) fn recall_allowances(&mut self, subjects: &BTreeSet<Subject>, only: Option<Holder>) {
        let (ns, now) = (&self.state.ns, self.now.mono);
        let mut notices: BTreeMap<SessionId, QuotaNotice> = BTreeMap::new();
        for (&(session, pool), reservation) in &mut self.fs.allowances.pools {
            if reservation.bytes > 0
                && only.is_none_or(|only| only == Holder::Pool(session, pool))
                && reservation.recalled.is_none_or(|at| now.ms_since(at) >= RECALL_EVERY_MS)
                && ns.pool_quotas(pool).any(|subject| subjects.contains(&subject))
            {
                reservation.recalled = Some(now);
                notices.entry(session).or_default().recall.push(pool);
            }
        }
        self.send_notices(notices);
    }

    pub(super) fn send_notices(&mut self, notices: BTreeMap<SessionId, QuotaNotice>) {
        for (session, notice) in notices {
            self.notify_session(session, &notice);
        }
    }

    /// Refuses a new chunk at the limit. A writer that knows of the quota gets one chunk of slack, because it may have
    /// accepted the data already.
    pub(super) fn check_quota_for_chunk(&mut self, ino: Ino, session: SessionId) -> Result<(), Status> {
        let ns = &self.state.ns;
        let has_allowance = self.fs.allowances.writers.contains_key(&(session, ino));
        let slack = if has_allowance { u64::from(ns.chunk_size().bytes()) } else { 0 };
        let bytes = ns.byte_quotas(ino).map(|(subject, _)| (subject, 1)).collect();
        let demand =
            Demand { requester: Requester::Client(session, Op::MapWrite), bytes, sources: Vec::new() };
        self.check_counted(&demand, slack)
    }

    /// Tells the writers whose byte quotas have changed. With `is_unflushed` they may have accepted any amount of data, so
    /// their new pools count as taken until they report it.
    pub(super) fn assign_pools(&mut self, opens: Vec<(SessionId, Ino)>, is_unflushed: bool) {
        let mut notices: BTreeMap<SessionId, QuotaNotice> = BTreeMap::new();
        for (session, ino) in opens {
            let (ns, allowances) = (&self.state.ns, &mut self.fs.allowances);
            if !self.coherence.grants().is_open(ino, session, true) || ns.byte_quotas(ino).next().is_none() {
                allowances.writers.remove(&(session, ino));
                continue;
            }
            let pool = ns.pool_of(ino);
            if allowances.writers.get(&(session, ino)).is_some_and(|writer| writer.pool == pool) {
                continue;
            }
            let is_new = !allowances.writers.contains_key(&(session, ino));
            allowances.writers.entry((session, ino)).or_default().pool = pool;
            let notice = notices.entry(session).or_default();
            notice.files.push((ino, pool));
            if let Some(pool) = pool.filter(|pool| is_unflushed && !notice.recall.contains(pool)) {
                let (until, recalled) = (Some(self.now.mono.plus_ms(COMMIT_MS)), Some(self.now.mono));
                allowances
                    .pools
                    .insert((session, pool), PoolReservation { bytes: u64::MAX, until, recalled });
                notice.recall.push(pool);
            }
            if is_new {
                notice.chunks.extend(self.open_chunks_of(ino));
            }
        }
        self.send_notices(notices);
    }

    /// Applies a changed quota to the current writers.
    pub(crate) fn announce_quotas(&mut self) {
        self.assign_pools(self.coherence.grants().opens().collect(), true);
        let (ns, reserved) = (&self.state.ns, self.reserved_bytes(None));
        let short = reserved.into_iter().filter(|(subject, bytes)| *bytes > ns.quota_left(*subject));
        let short: BTreeSet<Subject> = short.map(|(subject, _)| subject).collect();
        self.recall_allowances(&short, None);
    }

    pub(super) fn has_inherited_allowances(&self) -> bool {
        self.fs.allowances.is_inherited
    }

    /// Recalls the allowances of earlier leaders, once per term.
    ///
    /// # Errors
    /// `Recalling` while their holders may still be reconnecting.
    pub(super) fn inherit_allowances(&mut self) -> Result<(), Status> {
        if !self.fs.allowances.is_inherited {
            if self.may_have_old_leases() {
                return Err(Status::Recalling);
            }
            self.fs.allowances.is_inherited = true;
            if !self.state.ns.quotas.is_empty() {
                self.announce_quotas();
            }
        }
        Ok(())
    }

    pub(crate) fn allowances_tick(&mut self) {
        // If it is too early, the next tick tries again.
        _ = self.inherit_allowances();
        let (coherence, now) = (&self.coherence, self.now.mono);
        let Allowances { pools, writers, .. } = &mut self.fs.allowances;
        writers.retain(|(session, ino), _| coherence.grants().is_open(*ino, *session, true));
        pools.retain(|(session, _), reservation| {
            reservation.bytes > 0
                && reservation.until.is_none_or(|until| now < until)
                && coherence.sessions().get(*session).is_some()
        });
    }
}
