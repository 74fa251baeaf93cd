//! Reads that a kernel never asks for: an inode's path, and listings with an extended attribute or in key order.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{
    DirEntry, KeyEntry, KeyListing, ListKeys, Name, PathOf, READDIR_MAX, ReaddirXattr, XattrListing,
    common_prefix,
};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::net::Net;

impl<N: Net> Client<N> {
    /// Returns the components of a path from the directory `root` down to `ino`. Checks no permission.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the inode has no name at or below `root`.
    pub async fn path_of(&self, root: Ino, ino: Ino) -> Result<Vec<Name>> {
        self.shared.namespace.require_staged_files().await?;
        Ok(self.shared.rpc.call(&PathOf { ino, root }).await?.names)
    }

    /// Returns the entries after `cookie`, each with the value of the extended attribute `name`. Checks no permission.
    /// Files that are being written come without attributes.
    pub async fn readdir_with_xattr(&self, dir: Ino, cookie: u64, name: &[u8]) -> Result<XattrListing> {
        let shared = &self.shared;
        shared.namespace.require_staged_files().await?;
        let mut listing = shared.rpc.call(&ReaddirXattr { dir, cookie, name: Name::from(name) }).await?;
        listing.entries.iter_mut().for_each(|(entry, _)| self.drop_attr_if_written(entry));
        Ok(listing)
    }

    fn drop_attr_if_written(&self, entry: &mut DirEntry) {
        entry
            .attr
            .take_if(|attr| self.shared.inodes.get(attr.ino).is_some_and(|inode| inode.lock().is_written()));
    }

    /// Returns a page of a directory in key order. Checks no permission. Files that are being written come without attributes.
    ///
    /// With a master of release 0.3.0, each call reads the whole directory.
    pub async fn list_keys(&self, request: &ListKeys) -> Result<KeyListing> {
        let mut listing = match self.shared.rpc.call(request).await.map_err(Error::from) {
            Err(Error::NotSupported) => return self.sort_keys(request).await,
            result => result?,
        };
        listing.entries.iter_mut().for_each(|found| self.drop_attr_if_written(&mut found.entry));
        Ok(listing)
    }

    /// Selects a page from the entries in hash order. It keeps one entry more than the page has.
    async fn sort_keys(&self, request: &ListKeys) -> Result<KeyListing> {
        let ListKeys { dir, from, prefix, delimiter, max, xattr } = request;
        let max = (*max).clamp(1, READDIR_MAX) as usize;
        // The request needs the name of some attribute.
        let name = xattr.as_deref().unwrap_or(b"user.none");
        // By common prefix or key, with the key.
        let (mut lowest, mut next) = (BTreeMap::<Vec<u8>, (Vec<u8>, KeyEntry)>::new(), Some(0));
        while let Some(cookie) = next {
            let page = self.readdir_with_xattr(*dir, cookie, name).await?;
            next = page.entries.last().filter(|_| !page.end).map(|(entry, _)| entry.cookie);
            for (entry, value) in page.entries {
                for &has_slash in entry.kind.key_slashes() {
                    let found = KeyEntry {
                        entry: entry.clone(),
                        has_slash,
                        value: xattr.as_ref().and(value.clone()),
                    };
                    let key = found.key();
                    let group = common_prefix(&key, prefix, delimiter).unwrap_or(&key);
                    let is_first = lowest.get(group).is_none_or(|(first, _)| key < *first);
                    if is_first && key.starts_with(prefix) && key[..] >= from[..] {
                        lowest.insert(group.to_vec(), (key.clone(), found));
                    }
                    if lowest.len() > max + 1 {
                        lowest.pop_last();
                    }
                }
            }
        }
        let mut sorted = lowest.into_values();
        let entries = sorted.by_ref().take(max).map(|(_, found)| found).collect();
        Ok(KeyListing { entries, next: sorted.next().map(|(key, _)| key.into()) })
    }
}
