//! Evaluates an inode's mode and ACL, for the requests that carry no caller to the master.

use dfs_proto::acl::{self, Acl};
use dfs_proto::meta::Attr;
pub use dfs_proto::permission::{READ, SEARCH, WRITE};

use crate::fs::Credentials;
use crate::net::Net;
use crate::{Client, Error, Result};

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
    permits_with(&user.mapped(client), attr, rights, fetch_acl).await
}

/// Like [`permits`], for a user that is mapped already. Calls `fetch_acl` only if the inode's ACL can matter.
pub async fn permits_with<F: Future<Output = Result<Option<Vec<u8>>>>>(
    user: &Credentials,
    attr: &Attr,
    rights: u16,
    fetch_acl: impl FnOnce() -> F,
) -> Result<bool> {
    let (user, inode) = (user.user(), attr.into());
    let value = if attr.xattrs && user.depends_on_acl(inode) { fetch_acl().await? } else { None };
    let acl = value.map(|value| Acl::read(&value)).transpose().map_err(|_| Error::Io)?;
    Ok(user.permits(inode, acl.as_ref(), rights) == Ok(true))
}
