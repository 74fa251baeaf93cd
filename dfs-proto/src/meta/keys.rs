//! Listings in the byte order of keys, as object stores have them.
//!
//! An entry's *key* is its name, followed by a slash for a directory. A symlink has both keys, because only the client can tell
//! whether it leads to a directory.

use serde::{Deserialize, Serialize};

use crate::ids::Ino;
use crate::meta::{DirEntry, FileKind, Name, request};

/// Lists a directory in key order, with attributes. Its cost does not depend on the directory's size. It grants no lease.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListKeys {
    pub dir: Ino,
    /// The lowest key to return.
    pub from: Name,
    /// Only keys that start with it are returned.
    pub prefix: Name,
    /// Of the keys with one [`common_prefix`], only the first is returned. Empty for none.
    pub delimiter: Name,
    /// The most entries to return. The master caps it at [`READDIR_MAX`](super::READDIR_MAX).
    pub max: u32,
    /// The extended attribute to return with each entry.
    pub xattr: Option<Name>,
}
request!(ListKeys => KeyListing);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyListing {
    /// They can be fewer than requested, or none, before the end.
    pub entries: Vec<KeyEntry>,
    /// The `from` of the next page, or `None` at the end.
    pub next: Option<Name>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyEntry {
    /// It has no attributes while the master's may be out of date. The client then looks it up.
    #[serde(rename = "e")]
    pub entry: DirEntry,
    /// The key is the name and a slash.
    #[serde(rename = "s")]
    pub has_slash: bool,
    /// The value of the extended attribute.
    #[serde(rename = "v")]
    pub value: Option<Name>,
}

impl KeyEntry {
    #[must_use]
    pub fn key(&self) -> Vec<u8> {
        [&self.entry.name[..], if self.has_slash { b"/" } else { b"" }].concat()
    }
}

impl FileKind {
    /// Returns, for each key of such an entry, whether it ends with a slash.
    #[must_use]
    pub fn key_slashes(self) -> &'static [bool] {
        match self {
            FileKind::Dir => &[true],
            FileKind::Symlink => &[false, true],
            _ => &[false],
        }
    }
}

/// Returns a key up to the end of the first delimiter after its prefix, if further keys of the directory can start with that.
#[must_use]
pub fn common_prefix<'k>(key: &'k [u8], prefix: &[u8], delimiter: &[u8]) -> Option<&'k [u8]> {
    let rest = key.strip_prefix(prefix).filter(|_| !delimiter.is_empty())?;
    let at = rest.windows(delimiter.len()).position(|window| window == delimiter)?;
    Some(&key[..prefix.len() + at + delimiter.len()]).filter(|common| !common.ends_with(b"/"))
}

/// Returns the lowest key above all that start with `prefix`, if there is one.
#[must_use]
pub fn key_after(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}
