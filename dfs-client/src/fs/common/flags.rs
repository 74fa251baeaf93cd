//! Caches inode flags (`chattr`) and enforces them on file data, which does not pass through the master.

use std::collections::HashMap;

use dfs_proto::ids::Ino;
use dfs_proto::meta::InodeFlags;
use parking_lot::Mutex;

use crate::net::Net;
use crate::{Client, Error, Result, Told, ToldAttr};

/// The most inodes whose flags are cached. Only inodes with extended attributes need an entry.
const CACHED_MAX: usize = 4096;

/// Flags, each valid for as long as the metadata lease under which it was read.
#[derive(Debug, Default)]
pub struct FlagCache(Mutex<HashMap<Ino, (InodeFlags, Told)>>);

impl FlagCache {
    /// Returns the flags of an inode.
    pub async fn get<N: Net>(&self, client: &Client<N>, ino: Ino) -> Result<InodeFlags> {
        if client.is_bare(ino) {
            return Ok(InodeFlags::default());
        }
        let attr = Box::pin(current_attr(client, ino)).await?;
        self.of(client, &attr).await
    }

    /// Returns the flags of an inode whose attributes were just read.
    pub(super) async fn of<N: Net>(&self, client: &Client<N>, attr: &ToldAttr) -> Result<InodeFlags> {
        if !attr.xattrs {
            return Ok(InodeFlags::default());
        }
        let cached = self.0.lock().get(&attr.ino).copied();
        if let Some((flags, _)) = cached.filter(|(_, lease)| !client.trust(attr.ino, *lease).is_zero()) {
            return Ok(flags);
        }
        let flags = match Box::pin(client.getxattr(attr.ino, InodeFlags::XATTR)).await {
            Ok(value) => InodeFlags::from_value(&value).ok_or(Error::Io)?,
            // A master that does not support flags has none.
            Err(Error::NoData | Error::NotSupported) => InodeFlags::default(),
            Err(error) => return Err(error),
        };
        let mut cache = self.0.lock();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(attr.ino, (flags, attr.told));
        Ok(flags)
    }
}

/// Fails with EPERM if the flags forbid a change of the file's data. `appends`: the change keeps all existing bytes.
pub fn check_write(flags: InodeFlags, appends: bool) -> Result<()> {
    let forbidden = if appends { InodeFlags::IMMUTABLE } else { InodeFlags::PROTECTED };
    if flags.intersects(forbidden) { Err(Error::NotPermitted) } else { Ok(()) }
}

/// Returns an inode's attributes, from the cache if they are leased.
pub async fn current_attr<N: Net>(client: &Client<N>, ino: Ino) -> Result<ToldAttr> {
    match client.try_getattr(ino).or_else(|| client.try_dir_attr(ino)) {
        Some(attr) => Ok(attr),
        None => client.getattr(ino).await,
    }
}
