//! Requests in flight, in one process or in the whole cluster (`dfs ops`).

use serde::{Deserialize, Serialize};

use crate::ids::{ChunkId, Ino};
use crate::meta::request;

/// Lists the requests in flight in the peer's process. Both ends of every connection serve it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InFlight {
    /// Omits requests in flight that are younger than this.
    pub min_us: u64,
    /// The most entries in each of the reply's two lists.
    pub most: u32,
}
request!(InFlight => Flights);

/// The requests in flight in one process, and its recent slow requests.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Flights {
    /// The number of matching requests, including those that are not listed.
    pub count: u64,
    /// Requests in flight, oldest first.
    pub flights: Vec<Flight>,
    /// Recent requests that took more than a second, newest first.
    pub slow: Vec<Flight>,
}

/// The process's role in a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Side {
    /// The peer waits for this process.
    Serves,
    /// This process waits for the peer.
    Calls,
    /// An application waits for this client.
    Program,
}

/// One request in flight, or a completed slow one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Flight {
    pub side: Side,
    /// The protocol operation, or the application's call.
    pub op: String,
    pub ino: Option<Ino>,
    pub chunk: Option<ChunkId>,
    /// The other end of the request.
    pub peer: String,
    /// The [`Trace`](crate::trace::Trace) of the application request that caused it, if known.
    pub request: Option<String>,
    /// Its age, or its duration if it has completed.
    pub age_us: u64,
    /// The time since it completed, if it has.
    pub ended_ms: Option<u64>,
}

/// Asks the master for the requests in flight in the whole cluster: on itself and on every connected chunk server and
/// client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Ops {
    /// As in [`InFlight`], applied to each process.
    pub min_us: u64,
    pub most: u32,
}
request!(Ops => OpsReport);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OpsReport {
    pub daemons: Vec<DaemonOps>,
    /// The requests that the master has parked, oldest first. They are also among its requests in flight.
    pub waiting: Vec<WaitingRequest>,
}

/// A request that the master serves once a condition holds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WaitingRequest {
    pub op: String,
    pub ino: Option<Ino>,
    /// The sender.
    pub peer: String,
    /// What it waits for, such as `truncation`.
    pub reason: String,
    pub age_us: u64,
    /// The time until the master ends the wait, if there is a limit.
    pub left_us: Option<u64>,
}

/// The requests in flight in one process.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DaemonOps {
    pub name: String,
    /// `None` if the process did not reply in time.
    pub at: Option<Flights>,
}
