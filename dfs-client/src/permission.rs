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
