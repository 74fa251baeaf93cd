//! A WRITE whose bytes its primary fetches by itself.

use serde::{Deserialize, Serialize};

use super::{Capability, Range};
use crate::ids::{OpId, ServerNum};
use crate::meta::{Done, request};
use crate::request::{Op, Request};
use crate::units::MasterMs;

/// Client to the primary of a chunk that has a file: read `range.len` bytes at the source and write them to `range`. Answered
/// as a WRITE is, in the header's words; or with `NoSource`, and then nothing was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyRange {
    /// These three as of a WRITE, which may repeat the operation.
    pub capability: Capability,
    pub op: OpId,
    pub done: OpId,
    /// At most [`IO_MAX`](crate::units::IO_MAX) long.
    pub range: Range,
    pub from: CopySource,
}
request!(CopyRange => Done);

/// Where the bytes of a copy are read, on the client's behalf.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopySource {
    pub server: ServerNum,
    /// Sealed for that server.
    pub capability: Capability,
    /// In the chunk.
    pub offset: u32,
    pub lease: FreshLease,
}

/// The leases of servers that had not ended when a client asked (R4).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FreshLease {
    /// The low half of the term.
    pub term: u32,
    /// Granted then, or later.
    pub granted: MasterMs,
}
