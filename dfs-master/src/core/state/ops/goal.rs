//! Sets or clears the explicit goal of files and directories.

use dfs_proto::admin::Goal;
use dfs_proto::ids::Ino;
use dfs_proto::status::Status;
use serde::{Deserialize, Serialize};

use crate::core::state::namespace::{Namespace, has_goal};

/// Sets the goal of all listed inodes. Skips those that no longer exist or cannot have a goal.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetGoal {
    pub inos: Vec<Ino>,
    pub goal: Goal,
}

impl SetGoal {
    pub(crate) fn apply(&self, ns: &mut Namespace) -> Result<(), Status> {
        if !self.goal.is_sound() {
            return Err(Status::Invalid);
        }
        for ino in &self.inos {
            if ns.inodes.get(*ino).is_some_and(|inode| has_goal(inode.kind)) {
                ns.goals.set(*ino, self.goal);
            }
        }
        Ok(())
    }
}
