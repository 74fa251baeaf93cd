//! Resolves file handles, for NFS export and open_by_handle_at(2).
//!
//! A handle holds an inode number and a generation, which together are never reused. For an evicted inode, the kernel
//! looks up `.` in that inode, and then `..` to reconnect a directory to the tree.

use std::sync::Arc;

use dfs_client::{CachedAttr, Caller, Error};
use dfs_proto::ids::Ino;
use fuser::ReplyEntry;

use super::Shared;

/// Replies with the inode itself, or with its parent directory.
pub(super) fn lookup(shared: &Arc<Shared>, caller: Caller, ino: Ino, parent: bool, reply: ReplyEntry) {
    let (finder, root, fs) = (Arc::clone(shared), shared.numbers.root, Arc::clone(shared));
    let operation = async move {
        let client = &finder.client;
        let ino = if parent && ino != root { client.parent(ino).await? } else { ino };
        let attr = client.getattr(ino).await?;
        finder.pages.before_attrs(&attr).await;
        let outside_mount = ino == Ino::ROOT && ino != root;
        // The kernel reports ENOENT as a stale handle.
        if attr.nlink == 0 || outside_mount { Err(Error::NotFound) } else { Ok(attr) }
    };
    shared.tasks.run(caller.pid, operation, move |result: Result<CachedAttr, _>| match result {
        Ok(attr) => {
            fs.reply_entry(ino, fs.inodes.name(attr.ino).unwrap_or_default(), &attr, caller.uid, reply)
        }
        Err(code) => reply.error(code),
    });
}
