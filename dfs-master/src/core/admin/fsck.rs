//! Runs online consistency checks: of the state, one slice per request, and of the replicas on each server.
//! They change nothing, influence no decision, and also work on hold.

use std::collections::BTreeSet;

use dfs_proto::admin::{FINDINGS_MAX, Finding, FindingKind, Fsck, FsckHeld, FsckPart, FsckServer};
use dfs_proto::control::{Holdings, Look};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::engine::request::Caller;
use crate::core::replication::fragments::PieceFault;
use crate::core::state::State;
use crate::core::state::check::{Checker, Inventory, comparison_end};
use crate::core::state::chunks::ChunkMeta;

/// Entries checked per request. This blocks all other requests for about two milliseconds.
const SLICE: usize = 4096;
/// The most concurrent checks. Each keeps its own counters for every inode in memory.
const CHECKS_MAX: usize = 4;

/// A pending request for a server's inventory.
#[derive(Clone, Debug)]
pub(crate) struct InventoryCheck {
    caller: Caller,
    server: ServerNum,
    from: ChunkId,
    /// The state when the request was sent.
    before: State,
}

impl Core {
    pub(crate) fn fsck(&mut self, caller: Caller, request: Fsck) -> Result<(), Status> {
        let checks = &mut self.admin.checks;
        if request.begin {
            if checks.len() >= CHECKS_MAX && !checks.contains_key(&caller.conn) {
                return Err(Status::Overloaded);
            }
            checks.insert(caller.conn, Checker::new(self.state.clone()));
        }
        let checker = checks.get_mut(&caller.conn).ok_or(Status::Invalid)?;
        let ended = checker.step(SLICE);
        let (mut found, more) = checker.take(FINDINGS_MAX);
        let (index, looked, done) = (checker.index(), checker.looked(), ended && !checker.has_findings());
        if done {
            checks.remove(&caller.conn);
            found.extend(self.check_opens());
            found.extend(self.check_conflicts());
        }
        self.respond(caller, &FsckPart { index, done, more, looked, found })
    }

    /// Lists the chunks whose replicas or fragments are known to contradict each other, or the log.
    fn check_conflicts(&self) -> impl Iterator<Item = Finding> {
        let conflicts = self.state.unresolved_conflicts().map(|(id, conflict)| {
            (id.chunk, format!("the replicas of {} differ (`dfs conflict list`)", conflict.path))
        });
        let others = self.state.differing().chain(self.replication.recovery().parked_jobs());
        let others: BTreeSet<ChunkId> =
            others.chain(self.replication.differing_stripes(&self.state)).collect();
        let others = others.into_iter().filter_map(|chunk| {
            let meta = self.state.chunks.get(chunk)?;
            let what = if meta.is_coded() {
                "its fragments do not match their parity"
            } else if self.state.is_differing(chunk, &meta) {
                "its replicas differ, and have not all voted yet"
            } else {
                self.replicas().reverted_members(chunk, &meta).next()?;
                "a disk has lost writes, and no other replica is available"
            };
            Some((chunk, format!("{what}; inode {}, index {}", meta.ino, meta.index.0)))
        });
        let finding =
            |(chunk, what)| Finding { kind: FindingKind::Replica, object: format!("chunk {chunk}"), what };
        conflicts.chain(others).take(FINDINGS_MAX).map(finding)
    }

    /// Checks that the session and the inode of each open handle exist.
    fn check_opens(&self) -> Vec<Finding> {
        let mut gone = BTreeSet::new();
        for (session, ino) in self.coherence.grants().opens() {
            if self.state.sessions.get(session).is_none() {
                gone.insert((session, ino, "the session has ended"));
            }
            // A snapshot can be deleted while its files are open.
            if !ino.is_in_snapshot() && self.state.ns.getattr(ino).is_err() {
                gone.insert((session, ino, "the inode does not exist"));
            }
        }
        let finding = |(session, ino, why)| Finding {
            kind: FindingKind::Session,
            object: format!("session {session}"),
            what: format!("has inode {ino} open, and {why}"),
        };
        gone.into_iter().take(FINDINGS_MAX).map(finding).collect()
    }

    pub(crate) fn fsck_server(&mut self, caller: Caller, request: FsckServer) -> Result<(), Status> {
        let FsckServer { server, from } = request;
        self.state.servers.get(server).ok_or(Status::NotFound)?;
        let check = InventoryCheck { caller, server, from, before: self.state.clone() };
        self.call_for_operator(
            server,
            &Look { term: self.term(), from },
            PendingCall::Inventory(Box::new(check)),
        )
    }

    /// Returns a finding for each of these replicas that has blocks which no member can supply.
    fn unrecoverable(&self, held: &Inventory<'_>) -> Vec<Finding> {
        let blocks = self.cluster.servers().get(held.server).into_iter().flat_map(|live| &live.scrub.blocks);
        let chunks: BTreeSet<ChunkId> = blocks.map(|(chunk, _)| *chunk).collect();
        let finding = |chunk: ChunkId, meta: &ChunkMeta, what: &str| Finding {
            kind: FindingKind::Replica,
            object: format!("chunk {chunk} on {}", held.server),
            what: format!("{what}; inode {}, index {}", meta.ino, meta.index.0),
        };
        let corrupt_replica = |chunk: ChunkId| {
            let meta = self.state.chunks.get(chunk)?;
            let is_member = meta.layout.replicas().contains(held.server);
            is_member.then(|| finding(chunk, &meta, "has unrecoverable blocks"))
        };
        let corrupt_fragment = |id: ChunkId| {
            let (chunk, meta, _) = self.state.chunks.fragment(id)?;
            matches!(self.replicas().piece_fault(id, held.server)?, PieceFault::Corrupt { .. })
                .then(|| finding(chunk, &meta, &format!("its fragment {id} has corrupt blocks")))
        };
        let listed = held.replicas.iter().map(|replica| replica.chunk);
        let fragments = listed.clone().filter_map(corrupt_fragment);
        listed.filter(|chunk| chunks.contains(chunk)).filter_map(corrupt_replica).chain(fragments).collect()
    }

    /// Compares a server's inventory with the state, and replies with the findings.
    pub(crate) fn check_inventory(&mut self, check: &InventoryCheck, result: Result<Holdings, Status>) {
        let InventoryCheck { caller, server, from, before } = check;
        let Holdings { mut replicas, next } = match result {
            Ok(holdings) => holdings,
            Err(status) => return self.fail(*caller, status),
        };
        let next = comparison_end(&self.state, *from, next);
        replicas.retain(|replica| next.is_none_or(|next| replica.chunk < next));
        let held = Inventory { server: *server, from: *from, to: next, replicas: &replicas };
        let now = held.compare(&self.state);
        // The inventory was taken between the two states, so only a finding that both states produce is real.
        let then = if now.is_empty() { Vec::new() } else { held.compare(before) };
        let then: BTreeSet<Finding> = then.into_iter().collect();
        let lasting = now.into_iter().filter(|finding| then.contains(finding));
        let found = lasting.chain(self.unrecoverable(&held)).take(FINDINGS_MAX).collect();
        self.reply(*caller, &FsckHeld { found, replicas: replicas.len() as u64, next });
    }
}
