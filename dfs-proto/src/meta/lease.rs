//! Metadata leases, which let a client cache names and attributes. The master revokes them with a callback before it
//! replies to another client's change.
//!
//! A reply with the flag [`PROMISED`] grants a lease on the inodes that it describes. A directory's lease also covers
//! its entries, including negative ones. The lease lasts for [`SessionOpened::promise_ms`](super::SessionOpened) from
//! the sending of the request, and ends with the connection on which it was granted.

use serde::{Deserialize, Serialize};

use crate::header::Flags;
use crate::ids::Ino;
use crate::meta::{Done, Name, request};

/// Marks a reply that grants metadata leases on its inodes.
pub const PROMISED: Flags = Flags(1 << 8);

/// Replaces [`PROMISED`] in a reply about directories that other clients keep changing. The payload has their attributes. Their leases
/// cover only the mode, the owners and the extended attributes. The reply's other inodes are leased as usual.
pub const BUSY: Flags = Flags(1 << 9);

/// Master to client, one-way: invalidates cached metadata. The change that caused it gets its reply once every lease
/// holder has sent [`CalledBack`] or lost its lease.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Callback {
    /// A sequence number within the session.
    pub number: u64,
    /// Inodes whose attributes have changed.
    pub inos: Vec<Ino>,
    /// Names that have changed. The attributes of their directories are invalid too.
    pub names: Vec<(Ino, Name)>,
    /// Directories whose entries are all invalid. They are no longer leased, because other clients change them often.
    pub dirs: Vec<Ino>,
    /// Files whose data has changed while the session has them open for reading, with their new sizes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<(Ino, u64)>,
    /// Directories whose [directory lease](super::LeaseDir) is no longer renewed. Until it has run out, further changes are
    /// reported like this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended: Vec<Ino>,
    /// Directories with an ended lease, all of whose entries are in `inos`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub emptied: Vec<Ino>,
}
request!(Callback => Done);

/// Confirms that the client has applied these callbacks to its caches.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CalledBack {
    pub numbers: Vec<u64>,
    /// Directories from [`Callback::ended`] or [`Callback::emptied`] of which the client caches nothing. They need no further callbacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unused: Vec<Ino>,
}
request!(CalledBack => Done);
