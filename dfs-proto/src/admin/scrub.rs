//! The messages with which tools show and start scrubs.

use serde::{Deserialize, Serialize};

use crate::control::ScrubReport;
use crate::ids::ServerNum;
use crate::meta::request;

/// Requests the progress and findings of all scrubs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScrubStatus {}
request!(ScrubStatus => ScrubReports);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScrubReports {
    pub servers: Vec<ServerScrub>,
    pub comparison: super::ComparisonReport,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerScrub {
    pub server: ServerNum,
    pub name: String,
    pub up: bool,
    /// As last reported.
    pub scrub: ScrubReport,
}

/// Forces a scrub of all replicas on one server or on all servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScrubNow {
    /// `None` selects all servers.
    pub server: Option<ServerNum>,
}
request!(ScrubNow => ScrubStarted);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScrubStarted {
    /// The servers that were sent the command.
    pub servers: Vec<ServerNum>,
}
