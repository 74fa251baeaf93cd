//! Computes a chunk's next configuration from its members' replies.

use std::collections::BTreeSet;

use dfs_proto::checksum::is_of_nothing;
use dfs_proto::control::{FenceAnswer, ReplicaClass, ReplicaState, Settle};
use dfs_proto::ids::{ChunkId, ChunkVersion, OpenNum, ServerNum};
use dfs_proto::planted;
use dfs_proto::status::Status;

use super::contents::Step;
use super::equality::{Candidate, Candidates};
use super::{Base, Fencing, Plan, Process, choose, most_identical};
use crate::core::replication::{Context, ReplicaView};
use crate::core::state::chunks::ChunkMeta;

/// How long a recovery waits for members that are already fenced but may still reply. Their replicas may be the better
/// ones.
const REPLY_WAIT_MS: u64 = 2_000;

/// The wait if no reply is from an intact replica. A restarted server verifies all blocks before it replies, one
/// replica at a time per disk. A member that is excluded now would need a backfill.
const VERIFY_WAIT_MS: u64 = 10_000;

/// The wait for a member whose lease has expired. It has been unresponsive for seconds, and may be paused with its
/// connection open. One that has only lost its heartbeats replies at once.
const EXPIRED_LEASE_WAIT_MS: u64 = 200;

/// The wait for a live member with a stalled disk, unless it is to be excluded anyway. A disk may be busy this long
/// after other servers crash, and an excluded member needs a backfill.
const STALLED_WAIT_MS: u64 = 30_000;

/// A process that has a file of the chunk, and its report of that replica.
type Holder<'a> = (Process, &'a ReplicaState);

/// The members' replies, classified.
#[derive(Debug, Default)]
struct Tally<'a> {
    holders: Vec<Holder<'a>>,
    /// Holders from an older disk image, beside a current one. They cannot be the base.
    older: Vec<Holder<'a>>,
    /// All holders may lack synced data.
    outdated: bool,
    missing: Vec<Process>,
    refused: Vec<Status>,
    /// Members that have not replied.
    absent: usize,
    /// An absent member was seen recently and may return with data that no other has.
    may_return: bool,
    /// A member that has run throughout has no file, so no write was ever acknowledged.
    untouched: bool,
    /// An absent member may still reply, and its wait has not ended.
    pending: bool,
    /// An absent member is probably verifying its replica.
    verifying: bool,
    /// A member has neither replied nor been fenced.
    blocked: bool,
}

/// The next step of a recovery.
pub(super) enum Verdict {
    /// Replies are outstanding, or an absent member is awaited.
    Wait,
    /// No member has a usable file. The wait lasts until a server returns or an operator decides.
    Park,
    /// Like `Park`, because the members that are present cannot outvote an absent one from which they differ.
    AwaitVotes,
    /// Fence again with a higher version.
    Restart,
    /// Have the base sync its replica, and treat its bad blocks as `settle` says.
    Reconcile { base: Process, settle: Settle },
    /// Continuing with this member would permanently lose data that an offline member may have.
    Dismiss(ServerNum),
    /// Hash, save or repair blocks.
    Contents(Step),
    /// Log the next configuration.
    Activate(Plan),
}

/// Computes [`Plan::left`].
fn left_behind(meta: &ChunkMeta, members: &[Process], tally: &Tally<'_>) -> Vec<ServerNum> {
    let is_in = |of: &[Process], server| of.iter().any(|process| process.server == server);
    let is_left = |server: &ServerNum| !is_in(members, *server) && !is_in(&tally.missing, *server);
    meta.layout.replicas().iter().filter(is_left).collect()
}

impl Context<'_> {
    /// Returns whether records that a restored log lacks may have finalized the chunk, and then moved or encoded it. A chunk
    /// that this log knows to be empty is past its first write epoch, or has a recorded loss.
    fn may_have_moved(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        chunk.generation() < self.generation()
            && (meta.open_num, meta.lossy) == (OpenNum(1), ChunkVersion(0))
            && self.state.may_hold_bytes(chunk, meta)
    }

    /// Returns whether the chunk is proven to have no acknowledged data, so that its recovery loses none (F5). A new file's
    /// first chunk is allocated before any write, and stays empty if the file begins with a hole or its writes are refused.
    fn has_nothing_to_lose(&self, chunk: ChunkId, meta: &ChunkMeta, tally: &Tally<'_>) -> bool {
        let has_kept_files = |process: &Process| {
            self.cluster.servers().get(process.server).is_some_and(|live| live.has_kept_files)
        };
        let was_never_created =
            !meta.written && tally.holders.is_empty() && tally.missing.iter().any(has_kept_files);
        // `meta.written` does not refute `untouched`: a client also commits the end of a buffered write that a hole punch has discarded.
        // In records that a restored log lacks, a running member may have been told to delete its file.
        let is_unwritten = (tally.untouched || was_never_created) && chunk.generation() == self.generation();
        let is_finalized_empty = meta.content_epoch().is_some()
            && tally.holders.iter().all(|(_, state)| is_of_nothing(state.digest));
        !meta.synced && (is_unwritten || is_finalized_empty)
    }
}

impl ReplicaView<'_> {
    fn tally<'a>(&self, chunk: ChunkId, meta: &ChunkMeta, fencing: &'a Fencing) -> Tally<'a> {
        let mut tally = Tally::default();
        for (at, server) in meta.layout.replicas().iter().enumerate() {
            match fencing.replies.get(&server) {
                Some((process, FenceAnswer::Holds(state))) => tally.holders.push((*process, state)),
                Some((process, FenceAnswer::Missing)) => {
                    tally.missing.push(*process);
                    tally.untouched |= self.held_continuously(chunk, at, server);
                }
                // The server runs without one of its disks, which may hold the replica. That is ruled out if the server
                // received the chunk since it started, and irrelevant if the chunk was discarded.
                Some((process, FenceAnswer::Refused(Status::NoChunk)))
                    if self.held_continuously(chunk, at, server)
                        || self.state.accepted_losses.contains_key(&chunk) =>
                {
                    tally.missing.push(*process);
                    tally.untouched |= self.held_continuously(chunk, at, server);
                }
                Some((_, FenceAnswer::Refused(status))) => tally.refused.push(*status),
                None => {
                    let (servers, now) = (self.cluster.servers(), self.now.mono);
                    let reachable = self.is_reachable(server);
                    let is_lease_over = servers.get(server).is_none_or(|live| live.lease.is_over(now));
                    let wait_ms = if is_lease_over { EXPIRED_LEASE_WAIT_MS } else { REPLY_WAIT_MS };
                    let waited_ms = now.ms_since(fencing.since);
                    tally.pending |= reachable && waited_ms < wait_ms;
                    tally.verifying |= reachable
                        && !is_lease_over
                        && waited_ms < VERIFY_WAIT_MS
                        && !self.held_continuously(chunk, at, server);
                    tally.absent += 1;
                    let may_return = !servers.is_absent_for(server, self.config.lossy_wait_ms, now);
                    tally.may_return |= may_return;
                    tally.pending |=
                        may_return && waited_ms < self.config.lossy_wait_ms && self.needs_votes(chunk, meta);
                    tally.blocked |= !self.is_fenced(chunk, at, server)
                        && !self.can_do_without(chunk, at, server, fencing);
                }
            }
        }
        self.separate_outdated(chunk, meta, &mut tally);
        tally
    }

    /// Returns whether a finalized chunk's replicas are known to differ. An absent member may then have the only good version.
    /// The hashes of an open chunk also differ because of writes, which must not wait.
    fn needs_votes(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.replication.comparisons.is_known_to_differ(chunk) && meta.content_epoch().is_some()
    }

    /// Returns whether the replicas were found to differ, and the holders have no majority without an absent member.
    fn lacks_votes(&self, chunk: ChunkId, meta: &ChunkMeta, fencing: &Fencing, tally: &Tally<'_>) -> bool {
        let members = meta.layout.replicas();
        let is_awaited =
            |server| !fencing.replies.contains_key(&server) && !self.state.servers.is_removed(server);
        self.state.is_differing(chunk, meta)
            && 2 * tally.holders.len() <= members.len()
            && members.iter().any(is_awaited)
    }

    /// Sets the holders from an older disk image apart if a current replica exists, even a torn one.
    fn separate_outdated(&self, chunk: ChunkId, meta: &ChunkMeta, tally: &mut Tally<'_>) {
        let holders = &mut tally.holders;
        if holders.iter().any(|(_, state)| !self.is_reverted(chunk, meta, state)) {
            // An altered replica has applied the same writes. It stays, so that the vote repairs its blocks and keeps the evidence.
            holders.retain(|(_, state)| state.proof.is_altered || !self.is_reverted(chunk, meta, state));
        }
        let (older, current): (Vec<_>, Vec<_>) =
            holders.iter().partition(|(process, state)| self.is_outdated(chunk, meta, process.server, state));
        tally.outdated = current.is_empty();
        if !tally.outdated {
            (tally.holders, tally.older) = (current, older);
        }
    }

    /// Returns whether the recovery can continue without a live member that has confirmed the fence but not reported
    /// its replica.
    fn can_do_without(&self, chunk: ChunkId, at: usize, server: ServerNum, fencing: &Fencing) -> bool {
        let is_stalled = fencing.stalled.get(&server).is_some_and(|then| self.process(server) == Some(*then));
        // A restarted server may verify its replica for minutes. That is worth the wait only if no other is intact.
        let is_intact = |reply: &FenceAnswer| matches!(reply, FenceAnswer::Holds(state) if state.class == ReplicaClass::Intact && state.bad_blocks == 0);
        let is_dispensable = || {
            self.held_continuously(chunk, at, server)
                || fencing.replies.values().any(|(_, reply)| is_intact(reply))
        };
        let is_late = || self.now.mono.ms_since(fencing.since) >= STALLED_WAIT_MS && is_dispensable();
        is_stalled && (self.replication.recovery.to_exclude(chunk).contains(&server) || is_late())
    }

    /// Returns the holders that may become members.
    fn holders<'a>(&self, chunk: ChunkId, meta: &ChunkMeta, tally: &Tally<'a>) -> Vec<Holder<'a>> {
        let among = |to_exclude: &BTreeSet<ServerNum>| -> Vec<Holder<'a>> {
            let stays = |(process, _): &&Holder<'_>| {
                !to_exclude.contains(&process.server)
                    && self.state.comparison.unsaved(chunk).all(|server| server != process.server)
            };
            tally.holders.iter().filter(stays).copied().collect()
        };
        let mut holders = among(&self.replication.recovery.to_exclude(chunk));
        let states: Vec<&ReplicaState> = holders.iter().map(|(_, state)| *state).collect();
        if most_identical(&states) < self.state.min_write(meta) {
            // A full member lacks only writes that were never acknowledged.
            holders = among(&self.replication.recovery.unfit(chunk));
        }
        // A suspect replica is better than none.
        if holders.iter().all(|(_, state)| self.is_reverted(chunk, meta, state)) {
            tally.holders.clone()
        } else {
            holders
        }
    }

    pub(super) fn verdict(&self, chunk: ChunkId, meta: &ChunkMeta, fencing: &Fencing) -> Verdict {
        let tally = self.tally(chunk, meta, fencing);
        let is_intact = |(_, state): &Holder<'_>| state.class == ReplicaClass::Intact;
        if fencing.contents.is_busy()
            || tally.blocked
            || tally.pending
            || (tally.verifying && !tally.holders.iter().any(is_intact))
        {
            return Verdict::Wait;
        }
        let to_exclude = self.replication.recovery.to_exclude(chunk);
        if tally.holders.is_empty() {
            return self.verdict_without_file(chunk, meta, fencing, &tally, &to_exclude);
        }
        if tally.outdated && meta.synced && (tally.absent > 0 || !tally.refused.is_empty()) {
            return Verdict::Dismiss(tally.holders[0].0.server);
        }
        if tally.holders.iter().all(|(_, state)| self.is_reverted(chunk, meta, state)) {
            return Verdict::Park;
        }
        if self.lacks_votes(chunk, meta, fencing, &tally) {
            return Verdict::AwaitVotes;
        }
        let holders = self.holders(chunk, meta, &tally);
        let states: Vec<&ReplicaState> = holders.iter().map(|(_, state)| *state).collect();
        let Some(Base { at, torn }) = choose(&states) else { return Verdict::Wait };
        let (process, base) = holders[at];
        if base.class == ReplicaClass::Rebooted && tally.may_return && !tally.untouched {
            // The base lacks acknowledged but unsynced writes, which a member whose kernel kept running has.
            return Verdict::Wait;
        }
        let zeroing = self.replication.recovery.zeroing.contains(&chunk);
        if zeroing && fencing.synced != Some(process) {
            return Verdict::Reconcile { base: process, settle: Settle::Zeros };
        }
        if torn && self.cluster.servers().get(process.server).is_none_or(|live| !live.follows_clean_stop) {
            return Verdict::Reconcile { base: process, settle: Settle::AsTheyAre };
        }
        let candidate = |&(process, state), is_outdated| Candidate {
            process,
            state,
            is_outdated,
            hashes: fencing.contents.hashes(process),
        };
        let current =
            holders.iter().filter(|(other, _)| *other != process).map(|it| candidate(it, tally.outdated));
        let older = tally.older.iter().filter(|(other, _)| !to_exclude.contains(&other.server));
        let candidates = Candidates {
            base: candidate(&holders[at], tally.outdated),
            others: current.chain(older.map(|it| candidate(it, true))).collect(),
            disputed: self.state.comparison.disputed_blocks(chunk),
        };
        match self.content_step(chunk, fencing, &candidates) {
            Some(step) => Verdict::Contents(step),
            None => self.verdict_with_base(chunk, meta, fencing, &tally, &candidates),
        }
    }

    /// Chooses the members of a recovery whose replicas are compared.
    fn verdict_with_base(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        fencing: &Fencing,
        tally: &Tally<'_>,
        candidates: &Candidates<'_>,
    ) -> Verdict {
        let Candidate { process, state: base, .. } = candidates.base;
        let to_exclude = self.replication.recovery.to_exclude(chunk);
        let zeroing = self.replication.recovery.zeroing.contains(&chunk);
        let mut members = candidates.members();
        let repaired = fencing.contents.keep_repaired(&mut members);
        if is_of_nothing(base.digest) && base.bad_blocks == 0 && !meta.synced {
            // A member without a file equals an empty base. This does not apply to a synced chunk: without the base, a
            // missing file would look like data loss, and a later recovery would wait forever.
            members.extend(tally.missing.iter().filter(|process| !to_exclude.contains(&process.server)));
        }
        self.put_drained_last(chunk, meta, &mut members);
        while let Some(surplus) = self.next_to_shed(chunk, meta, &members) {
            members.retain(|process| process.server != surplus);
        }
        // Other holders of this data are being excluded. Sync first, so that one power cut cannot destroy the last
        // copy.
        if members.len() < self.state.min_write(meta) && fencing.synced != Some(process) {
            return Verdict::Reconcile { base: process, settle: Settle::Keep };
        }
        let may_lack_writes =
            base.class == ReplicaClass::Rebooted && !self.has_nothing_to_lose(chunk, meta, tally);
        Verdict::Activate(Plan {
            version: fencing.version,
            left: left_behind(meta, &members, tally),
            has_file: true,
            repaired,
            is_compared: candidates.are_compared(&members),
            is_contested: candidates.are_contested(),
            members,
            ops: base.ops.clone(),
            seq: base.applied,
            lossy: (may_lack_writes && !planted!(LossNotRecorded)) || zeroing,
        })
    }

    /// Returns the least useful of the identical `members`, if the chunk is being shed and they exceed its goal.
    fn next_to_shed(&self, chunk: ChunkId, meta: &ChunkMeta, members: &[Process]) -> Option<ServerNum> {
        let has_surplus = self.replication.intents.is_shed(chunk) && members.len() > self.state.goal_of(meta);
        if !has_surplus || self.state.is_uncompared(chunk, meta) {
            return None;
        }
        self.least_useful(chunk, meta, &members.iter().map(|process| process.server).collect::<Vec<_>>())
    }

    /// Removes the members whose replicas should move, if the others meet the goal. Otherwise sorts them last, so that
    /// they do not become the primary.
    fn put_drained_last(&self, chunk: ChunkId, meta: &ChunkMeta, members: &mut Vec<Process>) {
        let moved = self.replication.intents.moved_off(chunk, meta);
        let drained =
            |process: &Process| self.should_leave(chunk, process.server) || moved == Some(process.server);
        if members.iter().filter(|process| !drained(process)).count() >= self.state.goal_of(meta)
            && !self.state.is_uncompared(chunk, meta)
        {
            members.retain(|process| !drained(process));
        } else {
            members.sort_by_key(drained);
        }
        self.put_maintained_last(chunk, members);
    }

    fn is_written(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        (meta.written || self.state.dir_grants.expects(meta.ino, chunk)) && !self.is_finalized_empty(meta)
    }

    /// Returns whether all members were found without data, and no client could write since. That is not certain for a
    /// version from before a restore.
    fn is_finalized_empty(&self, meta: &ChunkMeta) -> bool {
        meta.content_epoch().is_some()
            && !meta.synced
            && meta.version >= ChunkVersion(0).raised(self.generation())
    }

    /// Returns whether a recovery that finds no file ends once the members that are not removed reply.
    pub(in crate::core::replication) fn will_restart_empty(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let lacks_one = meta.layout.replicas().iter().any(|server| self.state.servers.is_removed(server));
        !(meta.synced || (lacks_one && self.is_written(chunk, meta)) || self.may_have_moved(chunk, meta))
    }

    /// Decides a recovery in which no member that replied has a file.
    fn verdict_without_file(
        &self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        fencing: &Fencing,
        tally: &Tally<'_>,
        to_exclude: &BTreeSet<ServerNum>,
    ) -> Verdict {
        let mut members: Vec<Process> =
            tally.missing.iter().filter(|process| !to_exclude.contains(&process.server)).copied().collect();
        let fenced_higher = tally.refused.contains(&Status::WrongChunkVersion);
        if members.is_empty() && !fenced_higher {
            // All of them were to be excluded for failed disks, but there are no others.
            members.clone_from(&tally.missing);
        }
        if members.is_empty() {
            return if fenced_higher { Verdict::Restart } else { Verdict::Park };
        }
        // Only a chunk that was never synced may restart empty. Its writes may have been lost with every member's page
        // cache, but wait for an offline member that may still have them.
        let may_be_elsewhere = (self.is_written(chunk, meta) && tally.absent > 0)
            || (tally.may_return && !tally.untouched && !self.is_finalized_empty(meta));
        if meta.synced || may_be_elsewhere || self.may_have_moved(chunk, meta) {
            log::debug!("chunk {chunk}: no reachable server has its replica; waiting for the other servers");
            return Verdict::Park;
        }
        self.put_drained_last(chunk, meta, &mut members);
        Verdict::Activate(Plan {
            version: fencing.version,
            left: left_behind(meta, &members, tally),
            members,
            has_file: false,
            lossy: !self.has_nothing_to_lose(chunk, meta, tally),
            ..Plan::default()
        })
    }
}
