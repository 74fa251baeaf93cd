//! The permission checks that the client can make without the master.

use dfs_proto::meta::Attr;

use crate::config::Caller;

pub(crate) const READ: u16 = 4;
pub(crate) const WRITE: u16 = 2;
pub(crate) const SEARCH: u16 = 1;

/// Setuid, setgid and sticky. The client lacks the information to decide whether a caller may set them.
pub(crate) const SPECIAL: u16 = 0o7000;

/// Returns whether the master is certain to give the caller these rights, regardless of its supplementary groups.
pub(crate) fn surely_permits(attr: &Attr, caller: Caller, rights: u16) -> bool {
    let needed = match caller.uid {
        0 => 0,
        uid if uid == attr.uid => rights << 6,
        // It may have an access control list.
        _ if attr.xattrs => return false,
        _ if caller.gid == attr.gid => rights << 3,
        _ => rights << 3 | rights,
    };
    attr.mode & needed == needed
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::Ino;
    use dfs_proto::meta::FileKind;

    use super::*;

    #[test]
    fn access_that_depends_on_groups_or_an_acl_is_left_to_the_master() {
        let reads = |mode, xattrs, uid, gid| {
            let attr = Attr { mode, uid: 5, gid: 6, xattrs, ..Attr::new(Ino(2), FileKind::File) };
            surely_permits(&attr, Caller { uid, gid, pid: 1 }, READ)
        };
        assert!(reads(0o000, true, 0, 0) && reads(0o400, true, 5, 9));
        assert!(reads(0o040, false, 7, 6) && reads(0o044, false, 7, 9));
        assert!(!reads(0o044, false, 5, 6) && !reads(0o404, false, 7, 6));
        assert!(!reads(0o404, false, 7, 9) && !reads(0o440, false, 7, 9) && !reads(0o444, true, 7, 6));
    }
}
