//! Ends the wait for a truncation whose boundary chunk cannot be zeroed, because its disks are full or its last block is
//! unrecoverable.
//!
//! The intent is logged and the new size is visible, so the truncation can no longer fail. Its caller gets success, and
//! the zeroing continues in the background. Until that ends, requests that could expose the old bytes get `NoSpace` or `Io`.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, Ino, SizeEpoch};
use dfs_proto::meta::SetTime;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::{Phase, Truncation, Truncations};
use crate::core::Core;
use crate::core::state::State;
use crate::core::state::command::Command;
use crate::core::state::namespace::Caller as By;
use crate::core::state::ops::{self, NsCommand};

/// On full disks, a zeroing that takes this long is deferred without a refusal: its recovery may need space too.
const WAIT_MAX_MS: u64 = 10_000;

/// The truncations that await their zeroing.
pub(super) type Delays = BTreeMap<(Ino, SizeEpoch), Delay>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Delay {
    Since(Micros),
    /// With the error for requests that must wait for it.
    Deferred(Status),
}

impl Truncations {
    /// Returns why the file's truncation is deferred, if it is.
    pub(crate) fn zeroing_obstacle(&self, state: &State, ino: Ino) -> Option<Status> {
        let is_ending = self.jobs.get(&ino).is_none_or(|(_, phase)| *phase == Phase::Ending);
        match self.delays.get(&(ino, state.ns.intent(ino)?.boundary.size_epoch)) {
            Some(Delay::Deferred(status)) if !is_ending => Some(*status),
            _ => None,
        }
    }

    /// Returns since when the truncation has awaited its zeroing, unless it is deferred.
    pub(super) fn delayed_since(&self, ino: Ino, size_epoch: SizeEpoch) -> Option<Micros> {
        match self.delays.get(&(ino, size_epoch))? {
            Delay::Since(since) => Some(*since),
            Delay::Deferred(_) => None,
        }
    }

    /// Defers a zeroing. Returns the truncation if a caller waits for it; its job continues without one.
    fn defer(&mut self, ino: Ino, size_epoch: SizeEpoch, why: Status) -> Option<Truncation> {
        if self.delays.insert((ino, size_epoch), Delay::Deferred(why)) != Some(Delay::Deferred(why)) {
            log::warn!(ino:%; "cannot zero the end of a truncated file, which is read-only until then: {why}");
        }
        let (truncation, phase) = self.jobs.get_mut(&ino)?;
        let has_caller = *phase != Phase::Ending && truncation.caller.is_some();
        has_caller.then(|| std::mem::replace(truncation, Truncation::without_caller(ino)))
    }

    /// Tracks the delays of the logged intents. Returns the overdue zeroings, each with its boundary chunk.
    fn overdue(&mut self, state: &State, now: Micros) -> Vec<(Ino, SizeEpoch, ChunkId)> {
        let (before, mut overdue) = (std::mem::take(&mut self.delays), Vec::new());
        for (ino, intent) in state.ns.intents() {
            let key = (ino, intent.boundary.size_epoch);
            let delay = before.get(&key).copied().unwrap_or(Delay::Since(now));
            self.delays.insert(key, delay);
            if matches!(delay, Delay::Since(began) if now.ms_since(began) >= WAIT_MAX_MS) {
                overdue.push((ino, intent.boundary.size_epoch, intent.boundary.chunk));
            }
        }
        overdue
    }
}

impl Core {
    /// Replies to the truncation's caller, with the records that its end would have caused.
    pub(super) fn defer_zeroing(&mut self, ino: Ino, size_epoch: SizeEpoch, why: Status) {
        let deferred = self.fs.truncations.defer(ino, size_epoch, why);
        let Some(Truncation { caller: Some(caller), rest, origin, .. }) = deferred else { return };
        let (now, mtime) = (self.now.wall, Some(SetTime::Now));
        let by = By { uid: 0, gid: 0, groups: None };
        let touch = ops::Setattr { ino, mode: None, uid: None, gid: None, atime: None, mtime, now, by };
        let last = match rest {
            Some(rest) => {
                self.propose_own(Command::Ns(NsCommand::Setattr(touch)));
                rest
            }
            None => touch,
        };
        self.propose_attributes(origin, last, caller);
    }

    /// Defers the zeroings that have waited too long for full servers.
    pub(super) fn full_disks_tick(&mut self) {
        let now = self.now.mono;
        for (ino, size_epoch, chunk) in self.fs.truncations.overdue(&self.state, now) {
            let Some(meta) = self.state.chunks.get(chunk) else { continue };
            let members = meta.layout.replicas();
            let is_unusable =
                |server| self.cluster.is_full(server) || !self.cluster.servers().is_up(server, now);
            if members.iter().all(is_unusable) && members.iter().any(|server| self.cluster.is_full(server)) {
                self.defer_zeroing(ino, size_epoch, Status::NoSpace);
            }
        }
    }
}
