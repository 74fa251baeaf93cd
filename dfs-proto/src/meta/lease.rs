//! What a client may believe of names and attributes that it was told: the master promises to call it back before a
//! change by anybody else is answered.
//!
//! A reply with [`PROMISED`] is such a promise for the inodes that it tells of; of a directory it is one for its names, too,
//! those that are not there among them. It holds for [`SessionOpened::promise_ms`](super::SessionOpened) from the request on,
//! and ends with the connection that it came over.

use serde::{Deserialize, Serialize};

use crate::header::Flags;
use crate::ids::Ino;
use crate::meta::{Done, Name, request};
use crate::request::{Op, Request};

/// Marks a reply whose inodes the client is called back for.
pub const PROMISED: Flags = Flags(1 << 8);

/// Master to client, one way: these have changed. Whoever changed them is answered when all who were promised to be called
/// have said [`CalledBack`], or can believe nothing of before any more.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Callback {
    /// The session's own count.
    pub number: u64,
    /// Their attributes.
    pub inos: Vec<Ino>,
    /// These names, and the attributes of their directories.
    pub names: Vec<(Ino, Name)>,
    /// All names in these directories, of which nothing is promised any more: others change them time and again.
    #[serde(default)]
    pub dirs: Vec<Ino>,
    /// The bytes of these files, which the session has open for reading; and how long they are now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<(Ino, u64)>,
}
request!(Callback => Done);

/// What was told before these callbacks is believed no more.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CalledBack {
    pub numbers: Vec<u64>,
}
request!(CalledBack => Done);
