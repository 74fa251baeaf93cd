//! Directory leases, which let a client cache a directory's entries, their attributes and the data of its small files.
//!
//! A directory lease has no end of its own. It holds for one metadata lease after the client's last [`Renewal`], and one
//! renewal covers all directory leases of the session. Another client's change ends it with [`Callback::ended`](super::Callback).

use serde::{Deserialize, Serialize};

use crate::ids::Ino;
use crate::meta::{Attr, ChunkPlace, Creds, DirEntry, Name, XattrSummary, request};
use crate::units::Timespec;

/// The most directory leases of one session. Beyond that, the master ends the oldest.
pub const DIR_LEASES_MAX: usize = 16_384;

/// The largest file that a client may open under a directory lease.
pub const LEASED_FILE_MAX: u64 = 1 << 20;

/// Looks up a name, or lists a directory, and requests a lease on that directory. The reply also grants the metadata leases
/// of [`Lookup`](super::Lookup) or [`Readdir`](super::Readdir).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaseDir {
    pub dir: Ino,
    /// The name to look up. If it is given, the entries after `cookie` are listed only with a lease.
    pub name: Option<Name>,
    pub creds: Creds,
    pub cookie: u64,
    /// The most entries to list. The master caps it at [`READDIR_MAX`](super::READDIR_MAX).
    pub max: u32,
    /// Include the locations of the listed files. That of `name` is always included.
    pub with_locations: bool,
}
request!(LeaseDir => DirView);

/// A part of a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirView {
    pub attr: Attr,
    /// The directory's parent, for `..`.
    pub parent: Ino,
    /// The entry for [`LeaseDir::name`], with attributes. `None` if that name does not exist.
    pub found: Option<Child>,
    pub children: Vec<Child>,
    /// `children` reaches the end of the directory.
    pub end: bool,
    /// Present if the directory is leased.
    pub renewal: Option<Renewal>,
    /// The distinct summaries of the covered inodes that have extended attributes. Large ones are left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub summaries: Vec<XattrSummary>,
    /// The directory's own position in `summaries`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub summary: Option<u16>,
}

/// A directory entry, and the extent to which the directory's lease covers its inode.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Child {
    #[serde(rename = "e")]
    pub entry: DirEntry,
    #[serde(rename = "c")]
    pub cover: Cover,
    /// The read location of a readable file's chunk.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub first: Option<ChunkPlace>,
    /// The inode's position in [`DirView::summaries`].
    #[serde(rename = "x", default, skip_serializing_if = "Option::is_none")]
    pub summary: Option<u16>,
}

/// The rights that a directory's lease or grant gives on one of its entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Cover(u8);

impl Cover {
    /// The attributes may be cached.
    pub const ATTRIBUTES: Cover = Cover(1);
    /// The file may be opened and read without a request.
    pub const DATA: Cover = Cover(1 << 1);
    /// No other client caches the attributes, so the holder of the directory's grant may queue changes to the inode.
    pub const EXCLUSIVE: Cover = Cover(1 << 2);

    /// Adds the rights of `other` if `condition` holds.
    #[must_use]
    pub fn with(self, other: Cover, condition: bool) -> Cover {
        if condition { Cover(self.0 | other.0) } else { self }
    }

    #[must_use]
    pub fn without(self, other: Cover) -> Cover {
        Cover(self.0 & !other.0)
    }

    #[must_use]
    pub fn has(self, other: Cover) -> bool {
        self.0 & other.0 == other.0
    }
}

/// Renews all directory leases of the session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RenewDirs {}
request!(RenewDirs => Renewal);

/// Extends the session's directory leases to one metadata lease after the request was sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Renewal {
    /// The number of callbacks on this connection that ended a directory lease. Clients of 0.5.0 apply messages in any order, and
    /// use a renewal only once they have processed that many.
    pub ends: u64,
    /// The master's time of day, from which the client takes the timestamps of queued changes.
    pub wall: Timespec,
}
