//! Enforces byte quotas on writers. Data bypasses the master, so a client asks for an allowance before it accepts a write.
//!
//! Allowances that are unused count against the quota until they expire, and shrink as the limit approaches. They are
//! not logged: after a failover, a quota can be exceeded by the allowances that were valid then.

use std::collections::BTreeMap;

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{FsStats, LocationsChanged};
use dfs_proto::protect::{Allowance, Reserve, Reserved, Subject};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::request::Client;

/// An open gets this much without a reservation, so that small files need no request and do not delay each other.
const FIRST_BYTES: u64 = 256 << 10;
/// An allowance adds this share of the remaining room to the request, up to [`SPARE_MAX`].
const SPARE_PARTS: u64 = 8;
const SPARE_MAX: u64 = 256 << 20;
const VALID_MS: u64 = 2_000;
/// The time after an allowance's end within which its writes are committed.
const COMMIT_MS: u64 = 3_000;

#[derive(Clone, Copy, Debug, Default)]
struct Reservation {
    /// The file's allocated bytes when it was made.
    base: u64,
    /// Bytes that the client has accepted or is about to.
    firm: u64,
    spare: u64,
    until: Micros,
}

/// One entry for each writer under a byte quota, until it closes the file.
#[derive(Debug, Default)]
pub(crate) struct Allowances(BTreeMap<(Ino, SessionId), Reservation>);

impl Core {
    fn bytes_and_links(&self, ino: Ino) -> (u64, u32) {
        let ns = &self.state.ns;
        ns.inode(ino).map_or((0, 0), |inode| (ns.size_of(ino, &inode).bytes, inode.nlink))
    }

    /// Returns the file's byte quotas, each with the bytes left by committed data.
    fn rooms(&self, ino: Ino) -> Vec<(Subject, u64)> {
        let ns = &self.state.ns;
        // A file without a name counts against nobody, but must fit by itself.
        let unnamed =
            || Some(self.bytes_and_links(ino)).filter(|(_, nlink)| *nlink == 0).map_or(0, |(bytes, _)| bytes);
        let room = |(subject, limit): (Subject, u64)| {
            (subject, limit.saturating_sub(ns.used_by(subject).bytes).saturating_sub(unnamed()))
        };
        ns.byte_quotas(ino).map(room).collect()
    }

    /// Returns the allowance of an open for writing, if the file is under a byte quota.
    pub(super) fn first_allowance(&mut self, ino: Ino, session: SessionId) -> Option<Allowance> {
        let room = self.rooms(ino).into_iter().map(|(_, room)| room).min()?;
        self.fs.allowances.0.entry((ino, session)).or_default();
        Some(Allowance { bytes: room.min(FIRST_BYTES), valid_ms: VALID_MS })
    }

    pub(crate) fn reserve(&mut self, client: &Client, request: Reserve) -> Result<(), Status> {
        let key = (request.ino, client.session);
        if !self.coherence.grants().is_open(request.ino, client.session, true) {
            return Err(Status::BadHandle);
        }
        let Some((firm_room, free_room)) = self.room_beside_others(key) else {
            self.fs.allowances.0.remove(&key);
            self.reply(client.caller, &Reserved { allowance: None });
            return Ok(());
        };
        let (base, until) =
            (self.bytes_and_links(request.ino).0, self.now.mono.plus_ms(VALID_MS + COMMIT_MS));
        let firm = request.uncommitted.saturating_add(request.bytes);
        if firm > free_room {
            self.fs
                .allowances
                .0
                .insert(key, Reservation { base, firm: request.uncommitted, spare: 0, until });
            return Err(if firm > firm_room {
                self.refuse_for_quota(request.ino)
            } else {
                Status::Recovering
            });
        }
        self.end_recounts(request.ino);
        let spare = ((free_room - firm) / SPARE_PARTS).min(SPARE_MAX);
        self.fs.allowances.0.insert(key, Reservation { base, firm, spare, until });
        let allowance = Some(Allowance { bytes: request.bytes + spare, valid_ms: VALID_MS });
        self.reply(client.caller, &Reserved { allowance });
        Ok(())
    }

    /// Returns a writer's room in its tightest quota: after the others' firm bytes, and after their spare bytes too.
    fn room_beside_others(&self, key: (Ino, SessionId)) -> Option<(u64, u64)> {
        let mut rooms: Vec<_> =
            self.rooms(key.0).into_iter().map(|(subject, room)| (subject, room, room)).collect();
        for (&(ino, session), other) in
            self.fs.allowances.0.iter().filter(|(at, it)| **at != key && self.now.mono < it.until)
        {
            if !self.coherence.grants().is_open(ino, session, true) {
                continue;
            }
            let committed = self.bytes_and_links(ino).0.saturating_sub(other.base);
            for (subject, _) in self.state.ns.byte_quotas(ino) {
                let Some((_, firm, free)) = rooms.iter_mut().find(|room| room.0 == subject) else { continue };
                *firm = firm.saturating_sub(other.firm.saturating_sub(committed));
                *free = free.saturating_sub(other.firm.saturating_add(other.spare).saturating_sub(committed));
            }
        }
        rooms.iter().map(|room| room.1).min().zip(rooms.iter().map(|room| room.2).min())
    }

    /// Refuses a new chunk at the limit. A writer with an allowance gets one chunk of slack, because it may have
    /// accepted the data already.
    pub(super) fn check_quota_for_chunk(&mut self, ino: Ino, session: SessionId) -> Result<(), Status> {
        let ns = &self.state.ns;
        let has_allowance = self.fs.allowances.0.contains_key(&(ino, session));
        let slack = if has_allowance { u64::from(ns.chunk_size().bytes()) } else { 0 };
        let is_full =
            |(subject, limit): (Subject, u64)| ns.used_by(subject).bytes >= limit.saturating_add(slack);
        if ns.byte_quotas(ino).any(is_full) {
            return Err(self.refuse_for_quota(ino));
        }
        self.end_recounts(ino);
        Ok(())
    }

    /// Makes current writers fetch their chunk locations again, which tell them of a new quota.
    pub(crate) fn announce_quotas(&mut self) {
        let (grants, ns) = (self.coherence.grants(), &self.state.ns);
        let mut chunks: BTreeMap<SessionId, Vec<_>> = BTreeMap::new();
        let is_limited = |(session, ino): &(SessionId, Ino)| {
            grants.is_open(*ino, *session, true) && ns.byte_quotas(*ino).next().is_some()
        };
        for (session, ino) in grants.opens().filter(is_limited) {
            self.fs.allowances.0.entry((ino, session)).or_default();
            chunks.entry(session).or_default().extend(self.open_chunks_of(ino));
        }
        for (session, chunks) in chunks {
            self.notify_session(session, &LocationsChanged { chunks });
        }
    }

    pub(crate) fn allowances_tick(&mut self) {
        let grants = self.coherence.grants();
        self.fs.allowances.0.retain(|(ino, session), _| grants.is_open(*ino, *session, true));
    }

    /// Limits the cluster's figures by the directory quotas on and above an inode. The nearest one gives the totals.
    pub(super) fn limit_stats(&self, mut stats: FsStats, ino: Ino) -> FsStats {
        let ns = &self.state.ns;
        let subjects: Vec<Subject> = ns.quotas_above(ns.snapshots().anchor(ino)).collect();
        for subject in subjects.into_iter().rev() {
            let (limit, used) = (ns.limit(subject), ns.used_by(subject));
            if let Some(bytes) = limit.bytes {
                (stats.total_bytes, stats.free_bytes) =
                    (bytes, stats.free_bytes.min(bytes.saturating_sub(used.bytes)));
            }
            if let Some(inodes) = limit.inodes {
                (stats.inodes, stats.free_inodes) =
                    (used.inodes, stats.free_inodes.min(inodes.saturating_sub(used.inodes)));
            }
        }
        stats
    }
}
