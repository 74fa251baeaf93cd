//! Enforces inode flags (`chattr`) on file data, which does not pass through the master.

use dfs_proto::ids::Ino;
use dfs_proto::meta::InodeFlags;

use crate::net::Net;
use crate::{CachedAttr, Client, Error, Result};

/// Returns the flags of an inode.
pub async fn flags_of<N: Net>(client: &Client<N>, ino: Ino) -> Result<InodeFlags> {
    let value = match client.try_getxattr(ino, InodeFlags::XATTR) {
        Some(value) => value.ok(),
        None => {
            let attr = Box::pin(current_attr(client, ino)).await?;
            Box::pin(client.xattr_summary(&attr)).await?.flags.as_ref().map(|value| value.to_vec())
        }
    };
    parse_flags(value.as_deref())
}

pub(super) fn parse_flags(value: Option<&[u8]>) -> Result<InodeFlags> {
    value.map_or(Some(InodeFlags::default()), InodeFlags::from_value).ok_or(Error::Io)
}

/// Fails with EPERM if the flags forbid a change of the file's data. `appends`: the change keeps all existing bytes.
pub fn check_write(flags: InodeFlags, appends: bool) -> Result<()> {
    let forbidden = if appends { InodeFlags::IMMUTABLE } else { InodeFlags::PROTECTED };
    if flags.intersects(forbidden) { Err(Error::NotPermitted) } else { Ok(()) }
}

/// Returns an inode's attributes, from the cache if they are leased.
pub async fn current_attr<N: Net>(client: &Client<N>, ino: Ino) -> Result<CachedAttr> {
    match client.try_getattr(ino).or_else(|| client.try_dir_attr(ino)) {
        Some(attr) => Ok(attr),
        None => client.getattr(ino).await,
    }
}
