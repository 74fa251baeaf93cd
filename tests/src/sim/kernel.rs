//! The kernel of a simulated mount. It caches names and attributes until their leases expire or the client invalidates
//! them. `dfs-fuse`, the layer between the library and a real kernel, is tested on real kernels.
//!
//! Its entries expire by the wall clock, which only moves forward here. After a pause, a real kernel keeps them until the client's next
//! timer, and the oracles have no exemption for that.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dfs_client::{Ack, CachedAttr, Changed, Client, Error, Found, Upcalls};
use dfs_proto::ids::Ino;
use dfs_proto::meta::Attr;
use dfs_proto::units::Micros;

use super::client::SimNet;
use super::work::ROOT;

/// A cached value and its expiry.
type Cached<T> = (T, Micros);

#[derive(Debug, Default)]
struct Caches {
    names: BTreeMap<(Ino, Vec<u8>), Cached<Option<Ino>>>,
    attrs: BTreeMap<Ino, Cached<Attr>>,
}

/// A cache of names and attributes in front of one client.
#[derive(Debug)]
pub(super) struct Kernel {
    net: SimNet,
    caches: Mutex<Caches>,
    runtime: tokio::runtime::Handle,
}

impl Kernel {
    pub(super) fn new(net: SimNet) -> Arc<Kernel> {
        let runtime = tokio::runtime::Handle::current();
        Arc::new(Kernel { net, caches: Mutex::default(), runtime })
    }

    fn caches(&self) -> MutexGuard<'_, Caches> {
        self.caches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn until(&self, ttl: Duration) -> Micros {
        Micros(self.net.wall_clock().0 + u64::try_from(ttl.as_micros()).unwrap_or(0))
    }

    /// Returns the inode of a name, from the cache if possible.
    pub(super) async fn look_up(
        &self,
        client: &Client<SimNet>,
        dir: Ino,
        name: &[u8],
    ) -> Result<Option<Ino>, Error> {
        let key = (dir, name.to_vec());
        let known = self.caches().names.get(&key).copied();
        if let Some((found, until)) = known
            && self.net.wall_clock() < until
        {
            return Ok(found);
        }
        let (found, left) = match client.find(dir, name, ROOT).await? {
            Found::Inode(attr) => {
                self.cache_attr(client, &attr);
                (Some(attr.ino), client.trust_name(dir, attr.told))
            }
            Found::Nothing(stamp) => (None, client.trust(dir, stamp)),
        };
        let until = self.until(left);
        self.caches().names.insert(key, (found, until));
        Ok(found)
    }

    /// Returns the attributes of an inode, from the cache if possible.
    pub(super) async fn attributes(&self, client: &Client<SimNet>, ino: Ino) -> Result<Attr, Error> {
        let known = self.caches().attrs.get(&ino).copied();
        if let Some((attr, until)) = known
            && self.net.wall_clock() < until
        {
            return Ok(attr);
        }
        let attr = client.getattr(ino).await?;
        self.cache_attr(client, &attr);
        Ok(*attr)
    }

    fn cache_attr(&self, client: &Client<SimNet>, attr: &CachedAttr) {
        let until = self.until(client.trust(attr.ino, attr.told));
        self.caches().attrs.insert(attr.ino, (attr.attr, until));
    }

    /// Invalidates names that a local program has changed, as a kernel does without an upcall.
    pub(super) fn changes(&self, dir: Ino, names: &[&[u8]]) {
        let mut caches = self.caches();
        for name in names {
            caches.names.remove(&(dir, name.to_vec()));
        }
        caches.attrs.remove(&dir);
    }

    /// Acknowledges an invalidation after a random delay, like a busy machine.
    fn confirm(&self, done: Ack) {
        let net = self.net.clone();
        self.runtime.spawn(async move {
            net.busy_delay().await;
            done.ack();
        });
    }
}

impl Upcalls for Kernel {
    fn invalidate(&self, ino: Ino, done: Ack) {
        self.caches().attrs.remove(&ino);
        done.ack();
    }

    fn changed(&self, changed: Changed, done: Ack) {
        {
            // This kernel caches no file data.
            let Changed { inos, names, dirs, files: _ } = changed;
            let mut caches = self.caches();
            for ino in inos {
                caches.attrs.remove(&ino);
            }
            for (dir, name) in names {
                caches.attrs.remove(&dir);
                caches.names.remove(&(dir, name));
            }
            caches.names.retain(|(dir, _), _| !dirs.contains(dir));
        }
        self.confirm(done);
    }

    fn forget_all(&self, done: Ack) {
        *self.caches() = Caches::default();
        self.confirm(done);
    }

    fn groups(&self, _pid: u32) -> Option<Vec<u32>> {
        None
    }
}
