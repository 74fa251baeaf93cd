//! Lists a directory in the byte order of its keys, one page at a time. Omits hidden directories.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dfs_proto::meta::{KeyEntry, ListKeys, Name, common_prefix, key_after};

use super::common::{READ, SEARCH};
use super::dir::DirEntry;
use super::error::Result;
use super::filesystem::Filesystem;
use super::view::{Kind, View};
use super::xattr::check_xattr_name;
use crate::Error;

/// Selects a page for [`Filesystem::read_dir_sorted`].
#[derive(Clone, Debug, Default)]
pub struct KeyRange {
    /// The lowest key to return.
    pub from: Vec<u8>,
    /// Only keys that start with it are returned.
    pub prefix: Vec<u8>,
    /// Unless it is empty, only the first is returned of the keys that are equal up to the first delimiter after the prefix.
    pub delimiter: Vec<u8>,
    /// The most entries. A page has at most 1,024, and 0 counts as 1.
    pub limit: usize,
    /// The extended attribute for [`DirEntry::xattr`].
    pub xattr: Option<String>,
}

impl KeyRange {
    /// Returns the `from` of the keys that the delimiter omits in favour of `key`, or `None` if it can omit none.
    #[must_use]
    pub fn omitted_after(&self, key: &[u8]) -> Option<Vec<u8>> {
        common_prefix(key, &self.prefix, &self.delimiter).map(|_| [key, b"\0"].concat())
    }

    /// Returns the `from` that skips all keys that start with `prefix`, or `None` if no key can follow them.
    #[must_use]
    pub fn after(prefix: &[u8]) -> Option<Vec<u8>> {
        key_after(prefix)
    }
}

/// The result of [`Filesystem::read_dir_sorted`].
#[derive(Debug, Default)]
pub struct KeyPage {
    /// The keys with their entries. They can be fewer than the limit, or none, before the end.
    pub entries: Vec<(Vec<u8>, DirEntry)>,
    /// The `from` of the next page, or `None` at the end.
    pub next: Option<Vec<u8>>,
}

impl Filesystem {
    /// Returns a page of a directory in the byte order of its keys. It is never cached, and its cost does not depend on the
    /// directory's size.
    ///
    /// An entry's *key* is its name, followed by a slash for a directory. A symlink is listed under both keys, so that the caller
    /// can follow it and keep the one that fits its target.
    pub async fn read_dir_sorted(&self, path: impl AsRef<Path>, range: &KeyRange) -> Result<KeyPage> {
        let range = Arc::new(range.clone());
        let list = move |view: View, path: PathBuf| {
            let range = Arc::clone(&range);
            async move { view.list_keys(&path, &range).await }
        };
        self.run(Kind::Query, "list", path.as_ref(), list).await
    }
}

impl View {
    async fn list_keys(&self, path: &Path, range: &KeyRange) -> crate::Result<KeyPage> {
        let xattr = range.xattr.as_deref().map(Name::from);
        xattr.as_deref().map(check_xattr_name).transpose()?;
        let dir = self.stat_dir(path).await?;
        if !self.may(&dir, READ).await? {
            return Err(Error::Access);
        }
        // Without search permission, a user may see the names but not their attributes.
        let is_searchable = self.may(&dir, SEARCH).await?;
        let request = ListKeys {
            dir: dir.ino,
            from: range.from.clone().into(),
            prefix: range.prefix.clone().into(),
            delimiter: range.delimiter.clone().into(),
            max: u32::try_from(range.limit).unwrap_or(u32::MAX),
            xattr: xattr.filter(|name| is_searchable && self.sees_xattr(name)),
        };
        let (listing, dir_path) = (self.client().list_keys(&request).await?, Arc::<Path>::from(path));
        let mut entries = Vec::with_capacity(listing.entries.len());
        for found in listing.entries {
            let key = found.key();
            let KeyEntry { mut entry, value: xattr, .. } = found;
            if !self.hides(entry.ino) {
                entry.attr.take_if(|_| !is_searchable);
                let (view, dir_path) = (self.clone(), Arc::clone(&dir_path));
                entries.push((key, DirEntry { view, dir: dir.ino, dir_path, entry, xattr }));
            } else if let Some(next) = range.omitted_after(&key) {
                return Ok(KeyPage { entries, next: Some(next) });
            }
        }
        Ok(KeyPage { entries, next: listing.next.map(Name::into_vec) })
    }
}
