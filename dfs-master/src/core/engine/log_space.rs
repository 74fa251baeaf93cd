//! Refuses changes before the log runs out of disk space, because a failed write would end the process.
//!
//! The driver reports the *reserve*: the bytes that the log can take without allocating, in its current and its spare segment.
//! A commit needs the leader's reserve and that of a majority.

use dfs_proto::admin::Severity;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::io::DiskSpace;
use crate::core::state::command::Command;
use crate::core::state::dir_grants::{DirCommand, Step};
use crate::core::state::ops::NsCommand;
use crate::core::state::storage::StorageCommand;

/// Below this reserve the disk counts as full, and new changes by users are refused. The rest is for completing accepted
/// writes, for sessions and for repairs.
const FULL_BELOW: u64 = 32 << 20;
/// Below this, those wait too, as they do without a quorum. A refusal would lose changes that have already succeeded.
const EXHAUSTED_BELOW: u64 = 8 << 20;
/// Down to this, grants and sessions can end, so that reads continue, and the group can change.
const RELEASES_ABOVE: u64 = 2 << 20;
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

    /// Checks a command that is about to be proposed. [`Core::check_memory`] covers snapshots and copies.
    pub(super) fn check_log_space(&self, command: &Command) -> Result<(), Status> {
        let only_returns = |steps: &[Step]| steps.iter().all(|step| matches!(step, Step::Return(_)));
        let (needed, refusal) = match command {
            // Always allowed: this record is proposed only once, and keeps inode numbers from being reused.
            Command::SkipInodes { .. } => return Ok(()),
            // Each migration record is also proposed only once, and not even reads are served without them.
            _ if !self.state.is_migrated() && self.state.missing_migrations().any(|it| it == *command) => {
                return Ok(());
            }
            Command::Ns(
                NsCommand::TruncateFinal(_)
                | NsCommand::Trim(_)
                | NsCommand::Commit(_)
                | NsCommand::FreeInodes(_),
            ) => (EXHAUSTED_BELOW, Status::Overloaded),
            Command::Ns(_)
            | Command::Create { .. }
            | Command::Remove { .. }
            | Command::SetGoal(_)
            | Command::Storage(StorageCommand::Set { .. })
            | Command::Upload(_)
            | Command::Dirs(DirCommand::Stage { .. } | DirCommand::StageBatch { .. })
            | Command::Publish { .. } => (FULL_BELOW, Status::NoSpace),
            Command::Dirs(DirCommand::Batch { steps, .. }) if only_returns(steps) => {
                (RELEASES_ABOVE, Status::Overloaded)
            }
            Command::OpenSession { .. } | Command::EndSession { .. } | Command::Group(_) => {
                (RELEASES_ABOVE, Status::Overloaded)
            }
            _ => (EXHAUSTED_BELOW, Status::Overloaded),
        };
        if self.commit_reserve() < needed { Err(refusal) } else { Ok(()) }
    }
}
