//! The logged rate limits, and the clients of trash entries.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::SessionId;
use dfs_proto::status::Status;
use dfs_proto::users::{Limited, RATE_LIMITS_MAX, Rate};
use serde::{Deserialize, Serialize};

use super::State;
use super::table::set_entry;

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
    pub(super) fn apply(&mut self, command: UsersCommand) -> Result<(), Status> {
        self.has_begun = true;
        let UsersCommand::SetRateLimit(subject, rate) = command else { return Ok(()) };
        let limit = (rate != Rate::default()).then_some(rate);
        if limit.is_some() && !self.has_space_for(subject) {
            return Err(Status::TooBig);
        }
        set_entry(&mut self.limits, subject, limit);
        Ok(())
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
