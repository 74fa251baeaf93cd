//! Handles calls that require ownership of an inode when the caller has a capability instead.
//!
//! The master accepts the kernel's permission check except for ownership, because the kernel compares the caller with
//! a cached owner that another client may have changed. After EPERM, the mount repeats the call as root if the
//! kernel's owner was current, or if `/proc` confirms the capability.

use dfs_client::{Caller, Error};
use dfs_proto::ids::Ino;

use super::Shared;
use crate::inodes::NameHash;
use crate::procfs::{self, Capability};

const STICKY: u16 = 0o1000;

impl Shared {
    /// Makes a call that the kernel allows to the inode's owner and to holders of `capability`.
    pub(super) async fn as_owner<T, F: Future<Output = Result<T, Error>>>(
        &self,
        ino: Ino,
        caller: Caller,
        capability: Capability,
        call: impl Fn(Caller) -> F,
    ) -> Result<T, Error> {
        match call(caller).await {
            Err(Error::NotPermitted) if caller.uid != 0 => {}
            result => return result,
        }
        let attr = Box::pin(self.client.getattr(ino)).await?;
        if !self.inodes.knows_owner(&attr) && !procfs::capable_for(caller, capability, &attr) {
            return Err(Error::NotPermitted);
        }
        Box::pin(call(self.as_root(caller))).await
    }

    /// Makes a call that removes or replaces directory entries, which a sticky directory reserves for owners.
    pub(super) async fn as_remover<T, F: Future<Output = Result<T, Error>>>(
        &self,
        entries: &[(Ino, &[u8])],
        caller: Caller,
        call: impl Fn(Caller) -> F,
    ) -> Result<T, Error> {
        match call(caller).await {
            Err(Error::NotPermitted) if caller.uid != 0 => {}
            result => return result,
        }
        let mut overrides = false;
        for &(parent, name) in entries {
            overrides |= Box::pin(self.overrides_sticky(parent, name, caller)).await?;
        }
        if overrides { Box::pin(call(self.as_root(caller))).await } else { Err(Error::NotPermitted) }
    }

    /// Returns whether removing the entry requires CAP_FOWNER. Fails if it does and the caller may lack it.
    async fn overrides_sticky(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<bool, Error> {
        let dir = self.client.getattr(parent).await?;
        let victim = match self.client.lookup(parent, name, caller).await {
            Err(Error::NotFound) => return Ok(false),
            found => found?,
        };
        if dir.mode & STICKY == 0 || [dir.uid, victim.uid].contains(&caller.uid) {
            return Ok(false);
        }
        let kernel_checked = self.inodes.name(victim.ino) == Some(NameHash::of(parent, name))
            && self.inodes.knows_owner(&victim);
        if kernel_checked || procfs::capable_for(caller, Capability::Fowner, &victim) {
            Ok(true)
        } else {
            Err(Error::NotPermitted)
        }
    }
}
