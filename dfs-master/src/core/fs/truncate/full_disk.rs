//! Ends the wait for a truncation whose boundary chunk cannot be zeroed, because its disks are full.
//!
//! The intent is logged and the new size is visible, so the truncation can no longer fail. Its caller gets success, and
//! the zeroing continues in the background. Until that ends, requests that could expose the old bytes get `NoSpace`.

use std::collections::BTreeMap;

use dfs_proto::ids::{Ino, SizeEpoch};
use dfs_proto::meta::SetTime;
use dfs_proto::units::Micros;

use super::{Cut, Phase, Truncates};
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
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
    NeedsSpace,
}

impl Core {
    /// Returns whether the file's truncation is deferred until there is space.
    pub(super) fn zeroing_needs_space(&self, ino: Ino) -> bool {
        let Truncates { jobs, delays, .. } = &self.fs.truncations;
        let is_ending = jobs.get(&ino).is_none_or(|(_, phase)| *phase == Phase::Ending);
        let delay =
            self.state.ns.intent(ino).and_then(|intent| delays.get(&(ino, intent.boundary.size_epoch)));
        delay == Some(&Delay::NeedsSpace) && !is_ending
    }

    /// Replies to the truncation's caller, with the records that its end would have caused.
    pub(super) fn defer_zeroing(&mut self, ino: Ino, size_epoch: SizeEpoch) {
        if self.fs.truncations.delays.insert((ino, size_epoch), Delay::NeedsSpace) != Some(Delay::NeedsSpace)
        {
            log::warn!(ino:%; "no space to zero the end of a truncated file; it is read-only until there is");
        }
        let job = self.fs.truncations.jobs.get_mut(&ino).filter(|(_, phase)| *phase != Phase::Ending);
        let Some((cut, _)) = job else { return };
        let Some(caller) = cut.caller else { return };
        let Cut { rest, origin, .. } =
            std::mem::replace(cut, Cut { caller: None, ino, rest: None, origin: None });
        let (now, mtime) = (self.now.wall, Some(SetTime::Now));
        let by = By { uid: 0, gid: 0, groups: None };
        let touch = ops::Setattr { ino, mode: None, uid: None, gid: None, atime: None, mtime, now, by };
        let setattr = |attrs| Command::Ns(NsCommand::Setattr(attrs));
        let last = match rest {
            Some(rest) => {
                self.propose_own(setattr(touch));
                rest
            }
            None => touch,
        };
        if let Err(status) = self.propose(origin, setattr(last), Then::Reply(caller)) {
            self.fail(caller, status);
        }
    }

    /// Defers the zeroings that have waited too long for full servers.
    pub(super) fn full_disks_tick(&mut self) {
        let now = self.now.mono;
        let before = std::mem::take(&mut self.fs.truncations.delays);
        let boundaries: Vec<_> =
            self.state.ns.intents().map(|(ino, intent)| (ino, intent.boundary)).collect();
        for (ino, boundary) in boundaries {
            let key = (ino, boundary.size_epoch);
            let delay = before.get(&key).copied().unwrap_or(Delay::Since(now));
            self.fs.truncations.delays.insert(key, delay);
            let is_full = || {
                let meta = self.state.chunks.get(boundary.chunk);
                meta.is_some_and(|meta| meta.members.iter().any(|server| self.is_full(server)))
            };
            if matches!(delay, Delay::Since(began) if now.ms_since(began) >= WAIT_MAX_MS && is_full()) {
                self.defer_zeroing(ino, boundary.size_epoch);
            }
        }
    }
}
