//! The logged rate limits, and the clients of trash entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::SessionId;
use dfs_proto::status::Status;
use dfs_proto::users::{Limited, RATE_LIMITS_MAX, Rate};
use serde::{Deserialize, Serialize};

use super::State;
use super::command::CommandResult;

/// Variants and fields are append-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UsersCommand {
    /// Only sets [`Users::has_begun`].
    Begin,
    SetRateLimit(Limited, Rate),
}

#[derive(Clone, Debug, Default)]
pub struct Users {
    /// A record of format 17 was applied. From then on, trash entries name their clients.
    pub(super) has_begun: bool,
    pub limits: Arc<BTreeMap<Limited, Rate>>,
}

impl Users {
    pub(super) fn apply(&mut self, command: UsersCommand) -> CommandResult {
        self.has_begun = true;
        match command {
            UsersCommand::Begin => {}
            UsersCommand::SetRateLimit(subject, rate) if rate == Rate::default() => {
                Arc::make_mut(&mut self.limits).remove(&subject);
            }
            UsersCommand::SetRateLimit(subject, _) if !self.has_space_for(subject) => {
                return CommandResult::Failed(Status::TooBig);
            }
            UsersCommand::SetRateLimit(subject, rate) => {
                _ = Arc::make_mut(&mut self.limits).insert(subject, rate)
            }
        }
        CommandResult::Done
    }

    #[must_use]
    pub fn has_space_for(&self, subject: Limited) -> bool {
        self.limits.len() < RATE_LIMITS_MAX || self.limits.contains_key(&subject)
    }
}

impl State {
    /// Names the session's client in the trash entries from `first` on.
    pub(super) fn note_deleter(&mut self, session: SessionId, first: u64) {
        let ids = first..self.ns.trash.clock.next_id;
        if let Some(session) =
            (self.users.has_begun && !ids.is_empty()).then(|| self.sessions.get(session)).flatten()
        {
            ids.for_each(|id| _ = self.ns.trash.set_client(id, &session.name));
        }
    }
}
