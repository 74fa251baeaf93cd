//! Data versions, which identify a file's contents even if a user sets its mtime, and the unlink that depends on one.
//!
//! A file's data version is a hash of its mtime until a user sets that time. From then on the master stores the version, changes
//! it with each change of the contents, and sends it in [`Attr::stored_version`].

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::ids::Ino;
use crate::meta::{Attr, Creds, Name, Removed, request};
use crate::protect::Remover;
use crate::units::Timespec;

/// Returns the data version of contents that were written or published at `mtime`. It is never 0. The log's meaning depends on it.
#[must_use]
pub fn data_version_at(mtime: Timespec) -> u32 {
    let [a, b, c, d, ..] = xxh3_64_with_seed(&mtime.sec.to_le_bytes(), mtime.nsec.into()).to_le_bytes();
    u32::from_le_bytes([a, b, c, d]).max(1)
}

/// The state of a file that a conditional change compares. The master's log stores this type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileVersion {
    pub size: u64,
    pub mtime: Timespec,
    /// See [`Attr::data_version`].
    pub data: u32,
}

impl Attr {
    /// Returns a number that, together with the size, changes with each change of a file's contents and with nothing else. It
    /// does not reflect this client's queued changes.
    #[must_use]
    pub fn data_version(&self) -> u32 {
        if self.stored_version != 0 { self.stored_version } else { data_version_at(self.mtime) }
    }

    /// Returns the state that a conditional change compares.
    #[must_use]
    pub fn version(&self) -> FileVersion {
        FileVersion { size: self.size, mtime: self.mtime, data: self.data_version() }
    }
}

/// Removes a name if it still leads to an unchanged inode. Otherwise the request fails with `Busy`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UnlinkIf {
    pub parent: Ino,
    pub name: Name,
    /// The symlink that the name must refer to, if the client reached `ino` through it.
    pub link: Option<Ino>,
    /// It must have a name, and this version.
    pub ino: Ino,
    pub version: FileVersion,
    pub creds: Creds,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remover: Option<Remover>,
}
request!(UnlinkIf => Removed);
