//! Evaluates an inode's mode and ACL, for the requests that carry no caller to the master.

use dfs_proto::acl::{self, Acl};
use dfs_proto::meta::{Attr, FileKind};

use crate::fs::Credentials;
use crate::net::Net;
use crate::{Client, Error, Result};

pub const READ: u16 = 4;
pub const WRITE: u16 = 2;
pub const SEARCH: u16 = 1;

/// Returns whether the mode and the ACL give all of `rights` to the user, after the export has mapped it.
pub async fn permits<N: Net>(
    client: &Client<N>,
    user: &Credentials,
    attr: &Attr,
    rights: u16,
) -> Result<bool> {
    let fetch_acl = || async {
        match client.getxattr(attr.ino, acl::ACCESS).await {
            Err(Error::NoData) => Ok(None),
            value => value.map(Some),
        }
    };
    permits_with(&user.mapped(client.export().squash), attr, rights, fetch_acl).await
}

/// Like [`permits`], for a user that is mapped already. Calls `fetch_acl` only if the inode's ACL can matter.
pub async fn permits_with<F: Future<Output = Result<Option<Vec<u8>>>>>(
    user: &Credentials,
    attr: &Attr,
    rights: u16,
    fetch_acl: impl FnOnce() -> F,
) -> Result<bool> {
    let grants = |bits: u16| bits & rights == rights;
    if user.is_root() {
        return Ok(rights & SEARCH == 0 || attr.kind == FileKind::Dir || attr.mode & 0o111 != 0);
    }
    if user.uid == attr.uid {
        return Ok(grants(attr.mode >> 6));
    }
    // Linux ignores an ACL whose mask is empty.
    if attr.xattrs
        && attr.mode & 0o070 != 0
        && let Some(value) = fetch_acl().await?
    {
        let acl = Acl::read(&value).map_err(|_| Error::Io)?;
        return Ok(acl_permits(&acl, attr.gid, user, grants));
    }
    Ok(grants(if user.in_group(attr.gid) { attr.mode >> 3 } else { attr.mode }))
}

/// Evaluates an ACL as acl(5) specifies, for a user who is neither root nor the owner. `gid` is the inode's group.
fn acl_permits(acl: &Acl, gid: u32, user: &Credentials, grants: impl Fn(u16) -> bool) -> bool {
    let mask = acl.mask.unwrap_or(acl::ALL);
    if let Some(entry) = acl.users.iter().find(|entry| entry.id == user.uid) {
        return grants(entry.rights & mask);
    }
    let groups = acl.groups.iter().map(|entry| (entry.id, entry.rights)).chain([(gid, acl.group)]);
    let mut matching = groups.filter(|(gid, _)| user.in_group(*gid)).peekable();
    if matching.peek().is_none() { grants(acl.other) } else { matching.any(|(_, bits)| grants(bits & mask)) }
}
