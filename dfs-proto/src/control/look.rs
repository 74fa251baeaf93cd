//! The master's read-only queries about the replicas on a chunk server's disks.

use serde::{Deserialize, Serialize};

use super::ReplicaClass;
use crate::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, Seq, Term};
use crate::meta::request;
use crate::units::ChunkIndex;

/// Lists a server's replicas, starting at the chunk `from`. The server checks for each file on disk, not in memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Look {
    pub term: Term,
    pub from: ChunkId,
}
request!(Look => Holdings);

/// The most replicas in one [`Holdings`].
pub const HOLDINGS_MAX: usize = 2048;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Holdings {
    /// In ascending order of ID.
    pub replicas: Vec<HeldReplica>,
    /// The start of the next request; `None` at the end.
    pub next: Option<ChunkId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeldReplica {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    /// The replica is being backfilled, and is not a member yet.
    pub learner: bool,
    pub ino: Ino,
    pub index: ChunkIndex,
    pub state: HeldState,
    /// The checksums on the device are intact, but are not those that were last synced. Only a [`Look`] checks this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_write: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HeldState {
    /// The file exists.
    Present,
    /// The replica was never written, so it needs no file.
    Empty,
    /// The file existed but has disappeared.
    Gone,
    /// A write or a sync of the replica has failed, or its disk has.
    Failed,
}

/// Verifies a replica: reads every block and compares it with its checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Examine {
    pub term: Term,
    pub chunk: ChunkId,
}
request!(Examine => Examined);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Examined {
    /// `None` if the server has no replica.
    pub replica: Option<HeldReplica>,
    pub class: ReplicaClass,
    pub applied: Seq,
    pub synced: Seq,
    pub good_blocks: u32,
    /// Runs of blocks that do not match their checksums, each as its first block and its length.
    pub bad: Vec<(u32, u32)>,
    /// The identity and the digest of a complete and intact fragment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fragment: Option<(crate::coding::FragmentOf, u128)>,
    /// The replica's write epoch, and its digest if it was finalized in that epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<(crate::ids::OpenNum, Option<u128>)>,
    /// The header names it as a fragment, intact or not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_fragment: bool,
}

/// Converts ascending block numbers to runs, each as its first block and its length.
#[must_use]
pub fn runs_of(blocks: &[u32]) -> Vec<(u32, u32)> {
    let mut runs: Vec<(u32, u32)> = Vec::new();
    for block in blocks {
        match runs.last_mut() {
            Some((first, count)) if *first + *count == *block => *count += 1,
            _ => runs.push((*block, 1)),
        }
    }
    runs
}
