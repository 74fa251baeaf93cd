//! The command that encodes, repairs, moves, verifies and decodes erasure-coded chunks.

use serde::{Deserialize, Serialize};

use super::ActiveConfig;
use crate::chunk::Member;
use crate::coding::Shape;
use crate::ids::{ChunkId, ChunkVersion, Term};
use crate::meta::request;
use crate::note::FileNote;

/// Master to chunk server: compute a product from data on other servers, and store it as a durable, finalized replica.
///
/// Fails with `NoSource` if too few sources reply, and with `Corrupt` if their data is corrupt or gives another digest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BuildChunk {
    pub term: Term,
    pub source: BuildSource,
    pub product: Product,
    /// The product's digest, if it is known.
    pub digest: Option<u128>,
    /// `None` only verifies the product's digest, and the table of every parity fragment.
    pub to: Option<BuildTarget>,
    /// The sources serve its fetches ahead of reads.
    pub is_urgent: bool,
    /// Blocks that cannot be reconstructed become holes, because an operator has accepted their loss.
    pub salvages: bool,
}
request!(BuildChunk => Built);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BuildSource {
    /// Equal replicas of a chunk or a fragment.
    Replicas { chunk: ChunkId, version: ChunkVersion, members: Vec<Member> },
    /// The fragments of a chunk with this digest, by number. `None` stands for one that must not be used.
    Stripe { shape: Shape, digest: u128, fragments: Vec<Option<(ChunkId, Member)>> },
}

/// The version of every fragment. A fragment is replaced, never recovered.
pub const FRAGMENT_VERSION: ChunkVersion = ChunkVersion(1);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Product {
    /// These blocks of the source's chunk, stored from block 0 on: a data fragment or a whole replica.
    Blocks { first: u32, count: u32 },
    /// The parity fragment of the source's stripe that has this number.
    Parity(u8),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BuildTarget {
    pub config: ActiveConfig,
    pub note: Option<FileNote>,
    /// The replica serves at once. Otherwise it waits for a configuration that includes this server.
    pub serves: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Built {
    pub digest: u128,
}
