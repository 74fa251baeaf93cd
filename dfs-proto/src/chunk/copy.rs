//! Server-side range copy: a WRITE whose data the primary fetches itself.

use serde::{Deserialize, Serialize};

use super::{Capability, Range};
use crate::ids::{OpId, ServerNum};
use crate::meta::{Done, request};
use crate::units::MasterMs;

/// Client to the primary of a chunk whose file exists: read `range.len` bytes from the source and write them to
/// `range`. The reply has the header words of a WRITE reply. If it fails with `NoSource`, nothing was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyRange {
    /// This field and the next two are as in a WRITE. A WRITE with the same `op` may retry the operation.
    pub capability: Capability,
    pub op: OpId,
    pub done: OpId,
    /// At most [`IO_MAX`](crate::units::IO_MAX) bytes.
    pub range: Range,
    pub from: CopySource,
}
request!(CopyRange => Done);

/// The replica that the primary reads on the client's behalf.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopySource {
    pub server: ServerNum,
    /// It has the MAC for `server`.
    pub capability: Capability,
    /// The offset in the source chunk.
    pub offset: u32,
    pub lease: FreshLease,
}

/// Describes the server leases that were still valid when the client sent its request (R4).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FreshLease {
    /// The low 32 bits of the term.
    pub term: u32,
    /// The earliest grant time of such a lease.
    pub granted: MasterMs,
}
