//! Refuses changes before the log runs out of disk space, because a failed write would end the process.
//!
//! The driver reports the *reserve*: the bytes that the log can take without allocating, in its current and its spare segment.
//! A commit needs the leader's reserve and that of a majority.

use dfs_proto::admin::Severity;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::io::DiskSpace;
use crate::core::state::command::Command;

/// Below this reserve the disk counts as full, and new changes by users are refused. The rest is for completing accepted
/// writes, for sessions and for repairs.
const FULL_BELOW: u64 = 32 << 20;
/// Below this, nothing is proposed.
const EXHAUSTED_BELOW: u64 = 8 << 20;
/// A follower leaves this much for its votes.
const VOTES: u64 = 1 << 20;
/// An upper bound of the bytes that the log adds to a record.
const RECORD_OVERHEAD: u64 = 128;

/// The disk as last measured, and the records written since.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogSpace(Option<DiskSpace>);

impl LogSpace {
    pub(crate) fn disk(self) -> Option<DiskSpace> {
        self.0
    }

    /// Returns the reserve, which is unlimited before the first measurement.
    pub(crate) fn reserve(self) -> u64 {
        self.0.map_or(u64::MAX, |disk| disk.reserve)
    }

    pub(crate) fn fits(self, lengths: impl Iterator<Item = usize>) -> bool {
        let needed = log_bytes(lengths);
        needed == 0 || needed + VOTES <= self.reserve()
    }

    pub(super) fn spend(&mut self, lengths: impl Iterator<Item = usize>) {
        if let Some(disk) = &mut self.0 {
            disk.reserve = disk.reserve.saturating_sub(log_bytes(lengths));
        }
    }
}

fn log_bytes(lengths: impl Iterator<Item = usize>) -> u64 {
    lengths.map(|length| length as u64 + RECORD_OVERHEAD).sum()
}

pub(crate) fn is_full(reserve: u64) -> bool {
    reserve < FULL_BELOW
}

impl Core {
    pub(crate) fn disk_measured(&mut self, disk: DiskSpace) {
        self.engine.space = LogSpace(Some(disk));
        if is_full(disk.reserve) == std::mem::replace(&mut self.engine.was_full, is_full(disk.reserve)) {
            return;
        }
        let (severity, state) = match is_full(disk.reserve) {
            true => (Severity::Error, "is full; free space on it"),
            false => (Severity::Info, "has free space again"),
        };
        let message = format!("the disk of master {} {state}", self.config.name);
        if self.is_leading() {
            self.event(severity, "master-disk", &message)
        } else {
            log::warn!("{message}")
        }
    }

    /// Records the reserve that a majority of the voters has.
    pub(crate) fn set_quorum_reserve(&mut self, reserve: u64) {
        self.engine.quorum_reserve = Some(reserve);
    }

    fn commit_reserve(&self) -> u64 {
        self.engine.space.reserve().min(self.engine.quorum_reserve.unwrap_or(u64::MAX))
    }

    /// Returns whether users' changes are refused for lack of disk space.
    pub(crate) fn is_log_full(&self) -> bool {
        is_full(self.commit_reserve())
    }

    /// Checks a command that is about to be proposed. [`Core::check_memory`] covers those that add metadata.
    pub(super) fn check_log_space(&self, command: &Command) -> Result<(), Status> {
        let is_users = matches!(command, Command::Ns(_) | Command::SetGoal(_) | Command::Publish { .. });
        let is_refused = self.commit_reserve() < if is_users { FULL_BELOW } else { EXHAUSTED_BELOW };
        if is_refused { Err(Status::NoSpace) } else { Ok(()) }
    }
}
