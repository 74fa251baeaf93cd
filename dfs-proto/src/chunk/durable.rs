//! Durable writes: a WRITE or FORWARD that also requests a sync of its chunk.
//!
//! The request and its confirmation are the header flag [`DURABLE`]. A server may always decline, and then acknowledges
//! a plain write, so only the reply proves a sync.

use crate::frame::Outgoing;
use crate::header::{Flags, Header};
use crate::ids::ChunkVersion;

/// In a WRITE or FORWARD, requests a sync of the chunk after the write.
///
/// In the reply to a FORWARD, confirms the sync of that replica. In the reply to a WRITE, confirms all that a
/// successful [`Sync`](super::Sync) does, for this write and those that were acknowledged before it was first sent.
pub const DURABLE: Flags = Flags(1 << 8);

/// Makes a WRITE durable. `since` is as in [`SyncChunk`](super::SyncChunk), and travels in `word3`.
#[must_use]
pub fn durable_write(mut write: Outgoing, since: ChunkVersion) -> Outgoing {
    write.words.word3 = since.0;
    flag_durable(write, true)
}

/// Returns the `since` of a durable WRITE, or `None` for a plain one.
#[must_use]
pub fn durable_since(write: &Header) -> Option<ChunkVersion> {
    is_durable(write).then_some(ChunkVersion(write.words.word3))
}

/// Sets or clears [`DURABLE`].
#[must_use]
pub fn flag_durable(mut out: Outgoing, is_set: bool) -> Outgoing {
    out.flags = if is_set { out.flags.with(DURABLE) } else { Flags(out.flags.0 & !DURABLE.0) };
    out
}

/// Returns whether a frame has [`DURABLE`].
#[must_use]
pub fn is_durable(header: &Header) -> bool {
    header.flags.contains(DURABLE)
}
