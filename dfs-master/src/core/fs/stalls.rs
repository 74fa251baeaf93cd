//! Reports the writes and truncations that wait for chunk servers.
//!
//! The master refuses such a request instead of parking it, and its client repeats it. No decision depends on this table.

use std::collections::BTreeMap;

use dfs_proto::admin::{Severity, WaitingRequest};
use dfs_proto::ids::Ino;
use dfs_proto::meta::FailedPlace;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Micros};

use crate::core::Core;
use crate::core::engine::request::Caller;
use crate::core::io::ConnId;
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::min_write_for;

const STALLS_MAX: usize = 4096;
/// A waiting client repeats its request at least once a second.
const REPEAT_MS: u64 = 2_000;
/// A client reports an unresponsive server only after each of its timeouts, of up to 15 s.
const TIMEOUT_MS: u64 = 20_000;
/// A wait of this length causes an event.
const EVENT_AFTER_MS: u64 = 5_000;
/// A cause gets another event once no write has waited for it for this long.
const EVENT_AGAIN_MS: u64 = 60_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Cause {
    TooFewServers,
    Recovery,
    Repair,
    Copy,
    Space,
    Unresponsive,
}

impl Cause {
    /// Returns the name in `dfs ops`.
    fn name(self) -> &'static str {
        match self {
            Cause::TooFewServers => "too-few-servers",
            Cause::Recovery => "chunk-recovery",
            Cause::Repair => "chunk-repair",
            Cause::Copy => "chunk-copy",
            Cause::Space => "server-space",
            Cause::Unresponsive => "unresponsive-server",
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Stall {
    op: Op,
    cause: Cause,
    since: Micros,
    last: Micros,
}

#[derive(Debug, Default)]
pub(super) struct Stalls {
    table: BTreeMap<(Ino, ChunkIndex, ConnId), Stall>,
    /// The causes that have had their event, and when a write last waited for each.
    announced: BTreeMap<Cause, Micros>,
}

impl Stalls {
    /// Records a refusal, and returns whether it calls for an event.
    fn note(&mut self, caller: Caller, slot: ChunkSlot, cause: Cause, now: Micros) -> bool {
        let key = (slot.ino, slot.index, caller.conn);
        let since = self.table.remove(&key).map_or(now, |stall| stall.since);
        if self.table.len() < STALLS_MAX {
            self.table.insert(key, Stall { op: caller.op, cause, since, last: now });
        }
        now.ms_since(since) >= EVENT_AFTER_MS
            && self.announced.insert(cause, now).is_none_or(|last| now.ms_since(last) >= EVENT_AGAIN_MS)
    }
}

impl Core {
    /// Drops the requests that are no longer repeated.
    pub(crate) fn stalls_tick(&mut self) {
        let now = self.now.mono;
        self.fs.stalls.table.retain(|_, stall| {
            now.ms_since(stall.last) < if stall.cause == Cause::Unresponsive { TIMEOUT_MS } else { REPEAT_MS }
        });
    }

    /// Records the outcome of a request to change a slot's chunk. `failed` is the location that its client could not write.
    pub(super) fn note_stall(
        &mut self,
        caller: Caller,
        slot: ChunkSlot,
        status: Status,
        failed: Option<FailedPlace>,
    ) {
        let Some(cause) = self.stall_cause(slot, status, failed) else {
            self.fs.stalls.table.remove(&(slot.ino, slot.index, caller.conn));
            return;
        };
        if self.fs.stalls.note(caller, slot, cause, self.now.mono) {
            let message =
                format!("a write to {} waits {}", self.path_label(slot.ino), self.explain_stall(slot, cause));
            self.event(Severity::Warning, "writes-waiting", &message);
        }
    }

    /// Returns `None` if the request does not wait, or waits for something else than servers.
    fn stall_cause(&self, slot: ChunkSlot, status: Status, failed: Option<FailedPlace>) -> Option<Cause> {
        match status {
            Status::NoServers => return Some(Cause::TooFewServers),
            Status::Recovering if self.fs.check_unfrozen(&self.state.ns, slot.ino).is_ok() => {}
            Status::Ok if failed.is_some() => {}
            _ => return None,
        }
        let Some(chunk) = self.state.ns.chunk_at(slot.ino, slot.index).ok()? else {
            // The only other reason to delay an allocation is the recount of a quota.
            let lacks_space = self.state.ns.byte_quotas(slot.ino).next().is_none()
                || self.cluster.servers().iter().any(|(server, _)| self.cluster.is_full(server));
            return (status != Status::Ok && lacks_space).then_some(Cause::Space);
        };
        let meta = self.state.chunks.get(chunk)?;
        let failed = failed.filter(|failed| (failed.chunk, failed.version) == (chunk, meta.version));
        if !meta.is_active() || meta.leaving.is_some() || !self.replicas().all_serve(chunk, &meta, None) {
            Some(Cause::Recovery)
        } else if self.state.is_immutable(chunk, &meta) {
            Some(Cause::Copy)
        } else if meta.layout.is_below(self.state.min_write(&meta)) {
            Some(Cause::Repair)
        } else {
            // A finalized chunk refuses writes by design.
            let failed = failed.filter(|_| !self.replication.finalizer().must_reopen(chunk, &meta))?;
            Some(if failed.full { Cause::Space } else { Cause::Unresponsive })
        }
    }

    fn explain_stall(&self, slot: ChunkSlot, cause: Cause) -> String {
        let chunk = self.state.ns.chunk_at(slot.ino, slot.index).ok().flatten();
        let meta = chunk.and_then(|chunk| self.state.chunks.get(chunk));
        let holders = meta.iter().flat_map(|meta| meta.layout.holders());
        let servers = holders.map(|server| self.server_label(server)).collect::<Vec<_>>().join(", ");
        let goal = meta.map_or(self.state.goal_at(slot.ino), |meta| self.state.goal_of(&meta));
        let needed = min_write_for(goal);
        match cause {
            Cause::TooFewServers => format!(
                "for chunk servers: at least {needed} must be in service for its goal of {goal}; start or add a server"
            ),
            Cause::Recovery => format!("for the recovery of its chunk on {servers}; see `dfs server list`"),
            Cause::Repair => format!("until its chunk on {servers} has {needed} replicas again"),
            Cause::Copy => format!("for a private copy of its chunk on {servers}"),
            Cause::Space => "for free space on the chunk servers; see `dfs server list`".to_owned(),
            Cause::Unresponsive => format!("because it keeps failing on {servers}; see `dfs ops`"),
        }
    }

    /// Lists the requests that have waited for servers for at least `min_us`.
    pub fn stalled_writes(&self, now: Micros, min_us: u64) -> impl Iterator<Item = WaitingRequest> {
        self.fs.stalls.table.iter().filter_map(move |(&(ino, _, conn), stall)| {
            let (peer, age_us) = (&self.engine.link(conn)?.peer, now.0.saturating_sub(stall.since.0));
            let is_repeated = stall.last > stall.since && now.ms_since(stall.last) < REPEAT_MS;
            (is_repeated && age_us >= min_us).then(|| WaitingRequest {
                op: format!("{:?}", stall.op),
                ino: Some(ino),
                peer: format!("{} {}", peer.role.word(), peer.name),
                reason: stall.cause.name().to_owned(),
                age_us,
                left_us: None,
            })
        })
    }
}
