//! The server-to-server connectivity check of `dfs doctor`.

use serde::{Deserialize, Serialize};

use crate::ids::{BootId, ServerNum};
use crate::meta::request;

/// Maximum number of servers in one [`ProbePeers`].
pub const PROBES_MAX: usize = 256;

/// Asks a chunk server to ping its peers over the connections that replication uses.
///
/// It shares the operation number of the master's `ServerList`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProbePeers {
    /// The addresses come from the master, never from the caller.
    pub servers: Vec<ServerNum>,
}
request!(ProbePeers as ServerList => PeerProbes);

/// The reply to [`ProbePeers`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerProbes {
    /// In request order: the incarnation of the process that replied, or the error text.
    pub results: Vec<Result<BootId, String>>,
}
