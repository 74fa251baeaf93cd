//! Reads that a kernel never asks for: an inode's path, and listings with an extended attribute or in key order.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{DirEntry, KeyListing, ListKeys, Name, PathOf, ReaddirXattr, XattrListing};

use crate::client::Client;
use crate::error::Result;
use crate::net::Net;

impl<N: Net> Client<N> {
    /// Returns the components of a path from the directory `root` down to `ino`. Checks no permission.
    ///
    /// # Errors
    /// [`Error::NotFound`](crate::Error::NotFound) if the inode has no name at or below `root`.
    pub async fn path_of(&self, root: Ino, ino: Ino) -> Result<Vec<Name>> {
        Ok(self.shared.rpc.call(&PathOf { ino, root }).await?.names)
    }

    /// Returns the entries after `cookie`, each with the value of the extended attribute `name`. Checks no permission.
    /// Files that are being written come without attributes.
    pub async fn readdir_with_xattr(&self, dir: Ino, cookie: u64, name: &[u8]) -> Result<XattrListing> {
        let shared = &self.shared;
        let mut listing = shared.rpc.call(&ReaddirXattr { dir, cookie, name: Name::from(name) }).await?;
        listing.entries.iter_mut().for_each(|(entry, _)| self.drop_attr_if_written(entry));
        Ok(listing)
    }

    fn drop_attr_if_written(&self, entry: &mut DirEntry) {
        let is_written = |ino| self.shared.inodes.get(ino).is_some_and(|inode| inode.lock().is_written());
        entry.attr.take_if(|attr| is_written(attr.ino));
    }

    /// Returns a page of a directory in key order. Checks no permission. Files that are being written come without attributes.
    pub async fn list_keys(&self, request: &ListKeys) -> Result<KeyListing> {
        let mut listing = self.shared.rpc.call(request).await?;
        listing.entries.iter_mut().for_each(|found| self.drop_attr_if_written(&mut found.entry));
        Ok(listing)
    }
}
