//! Makes the kernel send a rename that another client has just made too.
//!
//! A rename is two lookups followed by a request. Between the lookups, another client can make the same rename. The kernel then finds one
//! inode under both names, which POSIX defines as a no-op, and reports success. Two workers could thus claim the same job.
//!
//! If a renaming thread finds an inode that may have moved, it therefore gets an [alias](super::numbers) of it. The kernel sends the
//! request, which has only names, and the master decides. The alias is not cached, so no other call uses it.

use dfs_proto::meta::{Attr, FileKind};

use super::Shared;
use crate::inodes::NameHash;
use crate::procfs::call;

/// Returns whether a path leads through a directory or symlink of this name.
fn leads_through(path: &[u8], name: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').filter(|part| !part.is_empty()).rev().skip(1).any(|part| part == name)
}

impl Shared {
    /// Returns whether a lookup that has found `attr` must get an alias.
    pub(super) async fn needs_alias(&self, attr: &Attr, (name, hash): (&[u8], NameHash), pid: u32) -> bool {
        if attr.ino.is_in_snapshot() || !self.inodes.may_have_moved_to(attr.ino, hash) {
            return false;
        }
        // The kernel would cache a directory's names twice.
        let is_parent = |path: &Vec<u8>| attr.kind == FileKind::Dir && leads_through(path, name);
        Box::pin(call::rename(pid)).await.is_some_and(|paths| !paths.iter().any(is_parent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_component_is_no_parent() {
        let paths = ["job", "/a/job//", "job/a", "/job/./job", "jobs/a"];
        assert_eq!(
            paths.map(|path| leads_through(path.as_bytes(), b"job")),
            [false, false, true, true, false]
        );
    }
}
