//! The differences between two snapshots of a directory.

use serde::{Deserialize, Serialize};

use crate::ids::Ino;
use crate::meta::{Attr, Name, request};

/// Returns one page of the differences, as far as the caller may list them.
///
/// The master walks the old tree for the removed names, and then the new tree for everything else. Both walks are depth-first.
/// The cursor stays valid across a failover.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiffSnapshots {
    pub dir: Ino,
    /// The ids of two snapshots of `dir`, in either order of age.
    pub old: u64,
    pub new: u64,
    pub pairing: Pairing,
    pub cursor: DiffCursor,
}
request!(DiffSnapshots => DiffPage);

/// How an entry's counterpart in the other snapshot is found.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Pairing {
    /// It is the same inode. A renamed directory is one removed and one added name, and its unchanged contents are omitted.
    Inode,
    /// It has the same path and kind. The contents of a removed directory are omitted.
    Path,
}

/// A position in the walks. The default is their start.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiffCursor {
    pub in_new: bool,
    /// The cookies of the directories from the root down to the current one.
    pub path: Vec<u64>,
    /// The next cookie in that directory.
    pub cookie: u64,
    /// The next chunk index of the file at `cookie`.
    pub chunk: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiffPage {
    /// Can be empty on any page.
    pub entries: Vec<DiffEntry>,
    /// A directory was skipped, because the caller may not list it.
    pub is_partial: bool,
    pub next: Option<DiffCursor>,
}

/// A changed entry, or a directory that may lead to one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiffEntry {
    /// 0 for the root, which begins each walk. The entry's directory is the last entry of the next lower depth.
    pub depth: u32,
    pub name: Name,
    /// With the inode's number in the snapshot that is being walked.
    pub attr: Attr,
    pub naming: Naming,
    /// `None` if the entry has no counterpart. The old tree's walk compares nothing, and sends the default otherwise.
    pub differences: Option<Differences>,
    /// The chunk indexes whose data may differ from the counterpart's, as ascending half-open ranges.
    pub chunks: Vec<(u64, u64)>,
    /// It repeats the previous entry, with further `chunks` and `differences`.
    pub is_continuation: bool,
}

/// The history of an entry's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Naming {
    /// The other snapshot has the entry's counterpart under the same name, in the corresponding directory.
    Kept,
    Removed,
    Added,
}

/// The properties in which an inode differs from its counterpart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Differences {
    /// A file's size or chunks, a symlink's target, or a device number.
    pub data: bool,
    /// The mode, owner, group, flags, ACLs or extended attributes.
    pub attributes: bool,
    pub mtime: bool,
    /// The ctime or the link count. A rename and a new hard link change only these.
    pub ctime: bool,
    /// The counterpart is another inode.
    pub inode: bool,
}

impl Differences {
    /// Returns whether a copy of the inode would differ too.
    #[must_use]
    pub fn is_modified(self) -> bool {
        self.data || self.attributes || self.mtime
    }
}
