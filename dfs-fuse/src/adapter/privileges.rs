//! Clears setuid bits, setgid bits and file capabilities when a file changes.
//!
//! With HANDLE_KILLPRIV_V2 the kernel leaves this to the filesystem. It reports whether the caller lacks CAP_FSETID
//! with writes and truncations. For other calls the capability is read from `/proc`.

use dfs_client::{CAPABILITY, Caller, Error, FileHandle as OpenFile, SetAttrs, ToldAttr};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};

use super::Shared;
use super::flags::check_write;
use super::ownership::as_root;
use crate::procfs::{self, Capability};

const SETUID: u16 = 0o4000;
const SETGID: u16 = 0o2000;
const GROUP_EXECUTE: u16 = 0o010;

/// A change of a file's data.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataChange {
    /// It keeps all existing bytes.
    pub(super) appends: bool,
    /// Whether the caller lacks CAP_FSETID, if the kernel has reported that.
    pub(super) unprivileged: Option<bool>,
}

impl Shared {
    /// Changes attributes. `kill_suid_gid` is the request's flag.
    pub(super) async fn change_attrs(
        &self,
        ino: Ino,
        file: Option<&OpenFile>,
        set: SetAttrs,
        caller: Caller,
        kill_suid_gid: bool,
    ) -> Result<Attr, Error> {
        let chowns = set.uid.is_some() || set.gid.is_some();
        let mut by = caller;
        if set.size.is_some() && !chowns && set.mode.is_none() {
            // The master clears the bits for every user but root, which is wrong where uid and CAP_FSETID disagree.
            if !kill_suid_gid {
                by = as_root(caller);
            } else if caller.uid == 0 {
                let change = DataChange { appends: false, unprivileged: Some(true) };
                Box::pin(self.before_data_change(ino, caller, change)).await?;
            }
        }
        let change = |by| self.client.setattr(ino, file, set, by);
        if chowns && set.mode.is_none() {
            return Box::pin(self.chown(ino, caller, change)).await;
        }
        self.as_owner(ino, by, Capability::Fowner, change).await
    }

    async fn chown<F: Future<Output = Result<Attr, Error>>>(
        &self,
        ino: Ino,
        caller: Caller,
        change: impl Fn(Caller) -> F,
    ) -> Result<Attr, Error> {
        let before = if self.client.is_bare(ino) { None } else { Some(self.current_attr(ino).await?) };
        let Some(before) = before.filter(|attr| attr.kind != FileKind::Dir && attr.mode & SETGID != 0) else {
            return self.as_owner(ino, caller, Capability::Chown, change).await;
        };
        self.change_setgid_inode(&before, caller, Capability::Chown, change).await?;
        Ok(self.client.getattr(ino).await?.attr)
    }

    /// Makes an owner's call after which a setgid bit stays only for group members and holders of CAP_FSETID.
    pub(super) async fn change_setgid_inode<T, F: Future<Output = Result<T, Error>>>(
        &self,
        before: &Attr,
        caller: Caller,
        capability: Capability,
        change: impl Fn(Caller) -> F,
    ) -> Result<T, Error> {
        if before.mode & SETGID == 0 {
            return self.as_owner(before.ino, caller, capability, change).await;
        }
        // The master cannot see CAP_FSETID. It keeps the bit for a member of the group, and always for root.
        let keeps = keeps_setgid(caller, before);
        let by = if keeps { Caller { gid: before.gid, ..caller } } else { caller };
        let changed = self.as_owner(before.ino, by, capability, change).await?;
        if !keeps {
            let after = self.client.getattr(before.ino).await?;
            self.reduce_mode(&after, after.mode & !SETGID).await?;
        }
        Ok(changed)
    }

    /// Returns the inode's attributes, from the cache if they are leased.
    pub(super) async fn current_attr(&self, ino: Ino) -> Result<ToldAttr, Error> {
        match self.client.try_getattr(ino).or_else(|| self.client.try_dir_attr(ino)) {
            Some(attr) => Ok(attr),
            None => self.client.getattr(ino).await,
        }
    }

    /// Checks the inode flags and clears the file's privileges. The kernel does not refresh attributes before a
    /// write, so it misses privileges that another client has added.
    pub(super) async fn before_data_change(
        &self,
        ino: Ino,
        caller: Caller,
        change: DataChange,
    ) -> Result<(), Error> {
        if self.client.is_bare(ino) {
            return Ok(());
        }
        let attr = self.client.getattr(ino).await?;
        check_write(self.flags_of(&attr).await?, change.appends)?;
        if attr.xattrs {
            self.drop_capability(ino).await?;
        }
        let unprivileged = || !procfs::capable(caller, Capability::Fsetid);
        if attr.mode & (SETUID | SETGID) != 0 && change.unprivileged.unwrap_or_else(unprivileged) {
            self.reduce_mode(&attr, without_privileges(attr.mode, || keeps_setgid(caller, &attr))).await?;
        }
        Ok(())
    }

    async fn drop_capability(&self, ino: Ino) -> Result<(), Error> {
        let dropped = match self.client.getxattr(ino, CAPABILITY).await {
            Ok(_) => self.client.removexattr(ino, CAPABILITY, Caller::default()).await,
            Err(error) => Err(error),
        };
        // Two writes at once both take it.
        if dropped == Err(Error::NoData) { Ok(()) } else { dropped }
    }

    async fn reduce_mode(&self, attr: &Attr, mode: u16) -> Result<(), Error> {
        if mode != attr.mode {
            let set = SetAttrs { mode: Some(mode), ..SetAttrs::default() };
            self.inodes.attributes(&self.client.setattr(attr.ino, None, set, Caller::default()).await?);
            // The kernel did not request this change and would show the old mode.
            self.callbacks.attributes(attr.ino).await;
        }
        Ok(())
    }
}

fn keeps_setgid(caller: Caller, attr: &Attr) -> bool {
    caller.gid == attr.gid
        || procfs::groups(caller.pid).is_some_and(|groups| groups.contains(&attr.gid))
        || procfs::capable_for(caller, Capability::Fsetid, attr)
}

/// `belongs`: whether the writer is in the file's group, which may keep a setgid bit that runs nothing.
fn without_privileges(mode: u16, belongs: impl FnOnce() -> bool) -> u16 {
    let runs = mode & GROUP_EXECUTE != 0;
    let setgid = if mode & SETGID != 0 && (runs || !belongs()) { SETGID } else { 0 };
    mode & !(SETUID | setgid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_write_takes() {
        assert_eq!(without_privileges(0o6755, || true), 0o755);
        assert_eq!(without_privileges(0o2745, || true), 0o2745);
        assert_eq!(without_privileges(0o2745, || false), 0o745);
        assert_eq!(without_privileges(0o1777, || false), 0o1777);
    }
}
