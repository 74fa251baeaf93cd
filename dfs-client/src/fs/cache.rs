//! Caches names, attributes and extended attributes, as the kernel does for a mount.
//!
//! Each entry keeps the metadata lease under which it was read, and is checked against that lease at every use. The client
//! voids a lease before it acknowledges a callback and before one of its own changes returns, so nothing here needs to be
//! invalidated. All users share the cache: callers check permissions. Snapshots are not cached.

use std::collections::HashMap;
use std::hash::Hash;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, Name};
use dfs_proto::protect::USAGE_XATTR;
use parking_lot::Mutex;

use super::common::current_attr;
use super::view::View;
use crate::{CachedAttr, Error, LeaseStamp, Result};

/// The entries in each of a table's two generations. The three tables take about 30 MiB when they are full of typical entries.
const GENERATION_MAX: usize = 14 << 10;
/// Longer values of extended attributes are not cached.
const VALUE_MAX: usize = 1024;

/// A bounded map. When the young generation is full, it replaces the old one.
#[derive(Debug)]
struct Table<K, V>(Mutex<[HashMap<K, V>; 2]>);

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Table(Mutex::default())
    }
}

impl<K: Eq + Hash, V: Clone> Table<K, V> {
    fn get(&self, key: &K) -> Option<V> {
        self.0.lock().iter().find_map(|generation| generation.get(key)).cloned()
    }

    fn insert(&self, key: K, value: V) {
        let [young, old] = &mut *self.0.lock();
        if young.len() >= GENERATION_MAX {
            *old = std::mem::take(young);
        }
        young.insert(key, value);
    }
}

/// The caches of one session.
#[derive(Debug, Default)]
pub(super) struct MetadataCache {
    names: Table<(Ino, Name), (Ino, FileKind, LeaseStamp)>,
    attrs: Table<Ino, CachedAttr>,
    /// `None` is an attribute that the inode does not have.
    xattrs: Table<(Ino, Name), (Option<Name>, LeaseStamp)>,
}

impl View {
    /// Returns the cached result of a lookup, if there is one.
    pub(super) fn cached_name(&self, dir: Ino, name: &[u8]) -> Option<(Ino, FileKind)> {
        let (ino, kind, lease) = self.session.cache.names.get(&(dir, Name::from(name)))?;
        (!self.is_retry && !self.client().trust_name(dir, lease).is_zero()).then_some((ino, kind))
    }

    /// Caches the result of a lookup.
    pub(super) fn cache_name(&self, dir: Ino, name: &[u8], found: &CachedAttr) {
        if !found.ino.is_in_snapshot() && found.told != LeaseStamp::default() {
            self.session.cache.names.insert((dir, Name::from(name)), (found.ino, found.kind, found.told));
            self.session.cache.attrs.insert(found.ino, *found);
        }
    }

    pub(super) fn cached_attr(&self, ino: Ino) -> Option<CachedAttr> {
        self.session.cache.attrs.get(&ino).filter(|attr| self.is_valid(ino, attr.told))
    }

    /// Returns an inode's current attributes.
    pub(super) async fn attr(&self, ino: Ino) -> Result<CachedAttr> {
        if let Some(attr) = self.cached_attr(ino) {
            return Ok(attr);
        }
        let attr = current_attr(self.client(), ino).await?;
        if self.is_valid(ino, attr.told) {
            self.session.cache.attrs.insert(ino, attr);
        }
        Ok(attr)
    }

    /// Returns the result of [`View::xattr_of`] if it needs no request.
    #[expect(clippy::option_option, reason = "the absence of an attribute is cached too")]
    pub(super) fn cached_xattr(&self, ino: Ino, name: &[u8]) -> Option<Option<Vec<u8>>> {
        let cached = self.session.cache.xattrs.get(&(ino, Name::from(name)));
        match cached.filter(|(_, lease)| self.is_valid(ino, *lease)) {
            Some((value, _)) => Some(value.map(Name::into_vec)),
            None => (name != USAGE_XATTR && !self.cached_attr(ino)?.xattrs).then_some(None),
        }
    }

    /// Returns the value of an extended attribute. Checks no permission.
    pub(super) async fn xattr_of(&self, ino: Ino, name: &[u8]) -> Result<Option<Vec<u8>>> {
        if let Some(value) = self.cached_xattr(ino, name) {
            return Ok(value);
        }
        // Taken before the request, so that every later change voids it. Usage changes without a callback.
        let known = self.cached_attr(ino).or_else(|| self.client().try_getattr(ino));
        let lease = known.map(|attr| attr.told).filter(|_| name != USAGE_XATTR);
        let value = match self.client().getxattr(ino, name).await {
            Ok(value) => Some(value),
            Err(Error::NoData) => None,
            Err(error) => return Err(error),
        };
        if let Some(lease) = lease.filter(|_| value.as_ref().is_none_or(|value| value.len() <= VALUE_MAX)) {
            let cached = value.as_deref().map(Name::from);
            self.session.cache.xattrs.insert((ino, Name::from(name)), (cached, lease));
        }
        Ok(value)
    }

    fn is_valid(&self, ino: Ino, lease: LeaseStamp) -> bool {
        !ino.is_in_snapshot() && !self.client().trust_unwritten(ino, lease).is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_keeps_two_generations_and_prefers_the_newer_value() {
        let table = Table::default();
        (0..=GENERATION_MAX).for_each(|key| table.insert(key, "old"));
        table.insert(1, "new");
        assert_eq!((table.get(&0), table.get(&1)), (Some("old"), Some("new")));
        (1..GENERATION_MAX).for_each(|key| table.insert(GENERATION_MAX + key, "more"));
        assert_eq!((table.get(&0), table.get(&1)), (None, Some("new")));
    }
}
