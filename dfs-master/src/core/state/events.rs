//! The bounded history of logged events.

use std::collections::VecDeque;
use std::sync::Arc;

use dfs_proto::admin::{ClusterEvent, EVENTS_MAX, Severity};

use super::State;

const CAPACITY: usize = EVENTS_MAX as usize;
/// The events that each [`class`] keeps whatever the others do. A class may also use the room that the others leave.
const SHARES: [usize; 3] = [700, 100, CAPACITY - 800];
/// The master appends this and the user ID to every caller but an administrator.
pub(crate) const AS_UID: &str = " as uid ";
/// The kinds that a user can cause at will.
const CAUSED_BY_USERS: [&str; 12] = [
    "command",
    "metadata-limit",
    "quota-reached",
    "repair-finished",
    "repair-stalled",
    "repair-started",
    "rmdir-refused",
    "shared-database",
    "snapshot-created",
    "snapshot-expired",
    "snapshot-failed",
    "trash-purged",
];

/// Returns 0 for the events of administrators and the cluster, 1 for those of root on a client, and 2 for those of users.
fn class(event: &ClusterEvent) -> usize {
    match event.caller.as_ref().map(|caller| caller.rsplit_once(AS_UID)) {
        Some(None) => 0,
        Some(Some((_, uid))) => 1 + usize::from(uid != "0"),
        None => 2 * usize::from(CAUSED_BY_USERS.contains(&event.kind.as_str())),
    }
}

/// Returns the `op` of an event that goes to the audit log. A refused command is a warning, and has changed nothing.
pub(crate) fn audit_op(event: &ClusterEvent) -> Option<&'static str> {
    let ops = ["command", "credential-joined", "credential-revoked", "security-mode"];
    ops.into_iter().find(|op| event.kind == *op && event.severity == Severity::Info)
}

/// Appends an event. If that makes too many, drops the oldest one of the last class that exceeds its share.
pub(crate) fn push_bounded(events: &mut VecDeque<ClusterEvent>, event: ClusterEvent) {
    events.push_back(event);
    if events.len() > CAPACITY {
        let mut counts = [0; SHARES.len()];
        events.iter().for_each(|event| counts[class(event)] += 1);
        let excessive = counts.iter().zip(SHARES).rposition(|(count, share)| *count > share);
        events.remove(events.iter().position(|event| Some(class(event)) == excessive).unwrap_or(0));
    }
}

impl State {
    pub(crate) fn add_event(&mut self, event: ClusterEvent) {
        push_bounded(Arc::make_mut(&mut self.events), event);
    }
}
