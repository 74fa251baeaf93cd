//! The permission checks that the client can make without the master, and its knowledge of the extended attributes on which they
//! depend.

use std::sync::{Arc, LazyLock};

use dfs_proto::meta::{Attr, FileKind, XattrSummary};
use dfs_proto::permission::User;
pub(crate) use dfs_proto::permission::{READ, SEARCH, WRITE};

use crate::config::Caller;

/// Setuid, setgid and sticky.
pub(crate) const SPECIAL: u16 = 0o7000;
const SETUID_SETGID: u16 = 0o6000;

/// Most inodes of a tree have the same ACLs, and share one summary.
pub(crate) type Summary = Arc<XattrSummary>;

/// Returns the summary of an inode without extended attributes.
pub(crate) fn no_xattrs() -> Summary {
    static NONE: LazyLock<Summary> = LazyLock::new(Summary::default);
    Arc::clone(&NONE)
}

/// Returns an inode's summary, if it needs none or one is `known`.
pub(crate) fn summary_of(attr: &Attr, known: Option<&Summary>) -> Option<Summary> {
    if attr.xattrs { known.cloned() } else { Some(no_xattrs()) }
}

/// Returns whether the inode is a file with a setuid or setgid bit, which a write may clear.
pub(crate) fn is_setid(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.mode & SETUID_SETGID != 0
}

/// Returns the caller without its supplementary groups.
pub(crate) fn user_of(caller: Caller) -> User<'static> {
    User { uid: caller.uid, gid: caller.gid, groups: None }
}

/// Returns whether the master is certain to give the caller these rights, regardless of its supplementary groups.
pub(crate) fn surely_permits(attr: &Attr, known: Option<&Summary>, caller: Caller, rights: u16) -> bool {
    let (user, inode) = (user_of(caller), attr.into());
    let acl = match known {
        _ if !attr.xattrs || !user.depends_on_acl(inode) => None,
        Some(summary) => summary.access_acl(),
        None => return false,
    };
    user.permits(inode, acl.as_ref(), rights) == Ok(true)
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::Ino;

    use super::*;

    #[test]
    fn access_that_depends_on_groups_or_an_acl_is_left_to_the_master() {
        let reads = |mode, xattrs, uid, gid| {
            let attr = Attr { mode, uid: 5, gid: 6, xattrs, ..Attr::new(Ino(2), FileKind::File) };
            surely_permits(&attr, None, Caller { uid, gid, pid: 1 }, READ)
        };
        assert!(reads(0o000, true, 0, 0) && reads(0o400, true, 5, 9));
        assert!(reads(0o040, false, 7, 6) && reads(0o044, false, 7, 9));
        assert!(!reads(0o044, false, 5, 6) && !reads(0o404, false, 7, 6));
        assert!(!reads(0o404, false, 7, 9) && !reads(0o440, false, 7, 9) && !reads(0o444, true, 7, 6));
    }
}
