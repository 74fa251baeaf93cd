//! The master's event log, as `dfs events` and the status page read it.

use serde::{Deserialize, Serialize};

use crate::meta::request;

/// The master keeps this many events.
pub const EVENTS_MAX: u32 = 1_000;

/// Every value of [`ClusterEvent::kind`] that this build logs.
pub const EVENT_KINDS: [&str; 40] = [
    "command",
    "crash-loss",
    "credential-joined",
    "credential-revoked",
    "disk-failed",
    "hold",
    "leader-elected",
    "log-mirrors-changed",
    "maintenance-expired",
    "master-disk",
    "master-down",
    "master-joined",
    "master-promoted",
    "master-removed",
    "master-started",
    "master-up",
    "memory-pressure",
    "metadata-limit",
    "quota-reached",
    "repair-finished",
    "repair-stalled",
    "repair-started",
    "replica-damaged",
    "replicas-compared",
    "replicas-differ",
    "rmdir-refused",
    "security-mode",
    "server-down",
    "server-joined",
    "server-readmitted",
    "server-replaced",
    "server-stopped",
    "server-up",
    "shared-database",
    "snapshot-created",
    "snapshot-expired",
    "snapshot-failed",
    "trash-purged",
    "unknown-replicas",
    "writes-waiting",
];

/// Requests the newest `most` events.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Events {
    pub most: u32,
}
request!(Events => EventList);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EventList {
    /// Oldest first.
    pub events: Vec<ClusterEvent>,
}

/// One event. The master's log and snapshots also store this type, so its fields cannot change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterEvent {
    /// Milliseconds since 1970 by the master's clock.
    pub time_ms: u64,
    pub severity: Severity,
    /// A stable name such as `server-down`. It is a string so that older tools can show newer kinds.
    pub kind: String,
    /// One line without control characters.
    pub message: String,
    /// The sender of an administrative command. It is not authenticated.
    pub caller: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Info,
    Warning,
    Error,
}
