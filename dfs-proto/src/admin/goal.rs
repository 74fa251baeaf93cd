//! Sets and shows the replication goals of files and directories.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::ids::Ino;
use crate::meta::request;

/// The most replicas of a chunk, and thus the highest goal and replica limit.
pub const GOAL_MAX: u8 = 16;

/// The directory entries that one [`SetGoal`] changes. Their record has about 5 KiB and takes less than a millisecond
/// to build.
pub const GOAL_BATCH: u32 = 1024;

/// The replication settings of a file or directory. A directory's settings are only inherited by new inodes in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Goal {
    /// Replicas of each chunk; `None` uses the cluster's goal.
    pub goal: Option<u8>,
    /// The most replicas that load can raise a chunk to; `None` uses the policy's limit.
    pub max: Option<u8>,
}

impl Goal {
    /// Returns whether both numbers are in range and `max` is not below `goal`.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        let fits = |number: Option<u8>| number.is_none_or(|number| (1..=GOAL_MAX).contains(&number));
        let contradicts = self.goal.zip(self.max).is_some_and(|(goal, max)| max < goal);
        fits(self.goal) && fits(self.max) && !contradicts
    }

    /// Returns whether neither number is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Goal::default()
    }
}

/// Sets the goal of one file or directory, or of a directory's direct entries. It is idempotent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetGoal {
    pub ino: Ino,
    pub goal: Goal,
    /// `None` changes the inode itself. A cookie, initially 0, changes the directory's next [`GOAL_BATCH`] entries.
    pub below: Option<u64>,
}
request!(SetGoal => GoalSet);

/// The reply to [`SetGoal`]. The change is durable.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GoalSet {
    /// Why nothing was changed, and how to proceed.
    pub refused: Option<String>,
    /// A notice for the operator.
    pub note: Option<String>,
    /// With `dirs`, the number of inodes whose goal has changed.
    pub files: u64,
    pub dirs: u64,
    /// The subdirectories among the entries. A recursive caller continues with them.
    pub inner: Vec<Ino>,
    /// The cookie for the remaining entries; `None` at the end.
    pub next: Option<u64>,
}

/// Requests an inode's own and effective replication settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShowGoal {
    pub ino: Ino,
}
request!(ShowGoal => GoalReport);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GoalReport {
    pub path: ByteBuf,
    pub dir: bool,
    pub own: Goal,
    /// With `max`, the effective settings: the inode's own, or else the cluster's goal and the policy's limit.
    pub goal: u8,
    pub max: u8,
    pub cluster_goal: u8,
    pub policy_max: u8,
    /// The servers that currently accept replicas. `hosts` counts their hosts.
    pub servers: u32,
    pub hosts: u32,
    pub settings: super::Settings,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goal_and_max_are_validated() {
        let is_valid = |goal, max| Goal { goal, max }.is_sound();
        assert!(
            is_valid(None, None)
                && is_valid(Some(1), None)
                && is_valid(None, Some(16))
                && is_valid(Some(3), Some(3))
        );
        assert!(!is_valid(Some(0), None) && !is_valid(None, Some(0)) && !is_valid(Some(17), None));
        assert!(!is_valid(Some(3), Some(2)));
    }
}
