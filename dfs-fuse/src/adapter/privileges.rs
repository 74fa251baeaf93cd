//! Clears setuid bits, setgid bits and file capabilities when a file changes.
//!
//! With HANDLE_KILLPRIV_V2 the kernel leaves this to the filesystem. It reports whether the caller lacks CAP_FSETID
//! with writes and truncations. For other calls the capability is read from `/proc`.
//!
//! Before Linux 5.11, the kernel clears the privileges that it has cached, and reports no capability. It misses those that
//! another client has added, so the same code runs there, and reads the capability from `/proc`.

use dfs_client::fs::common::{SETGID, SETUID, current_attr, prepare_write, without_privileges};
use dfs_client::{Caller, Error, FileHandle as OpenFile, SetAttrs};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};

use super::Shared;
use crate::procfs::{self, Capability};

/// A change of a file's data.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataChange {
    /// The change keeps all existing bytes.
    pub(super) appends: bool,
    /// Whether the caller lacks CAP_FSETID, if the kernel has reported that.
    pub(super) unprivileged: Option<bool>,
}

impl Shared {
    /// Interprets a request's flag that its caller lacks CAP_FSETID. Returns `None` if its absence means nothing.
    pub(super) fn reported_lack(&self, flag: bool) -> Option<bool> {
        (flag || self.features().reports_privileges()).then_some(flag)
    }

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
            let unprivileged = || !procfs::capable(caller, Capability::Fsetid);
            if !self.reported_lack(kill_suid_gid).unwrap_or_else(unprivileged) {
                by = self.as_root(caller);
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
        let before = if self.client.is_unprivileged(ino) {
            None
        } else {
            Some(current_attr(&self.client, ino).await?)
        };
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

    /// Checks the inode flags and clears the file's privileges. The kernel does not refresh attributes before a
    /// write, so it misses privileges that another client has added.
    pub(super) async fn before_data_change(
        &self,
        ino: Ino,
        caller: Caller,
        change: DataChange,
    ) -> Result<(), Error> {
        let Some(attr) = prepare_write(&self.client, ino, change.appends).await? else {
            return Ok(());
        };
        let unprivileged = || !procfs::capable(caller, Capability::Fsetid);
        if attr.mode & (SETUID | SETGID) != 0 && change.unprivileged.unwrap_or_else(unprivileged) {
            self.reduce_mode(&attr, without_privileges(attr.mode, || keeps_setgid(caller, &attr))).await?;
        }
        Ok(())
    }

    async fn reduce_mode(&self, attr: &Attr, mode: u16) -> Result<(), Error> {
        if mode != attr.mode {
            let set = SetAttrs { mode: Some(mode), ..SetAttrs::default() };
            let by = self.client.privileged_caller(attr);
            self.inodes.attributes(&self.client.setattr(attr.ino, None, set, by).await?);
            // The kernel did not request this change and would show the old mode.
            self.callbacks.invalidate_attrs(attr.ino).await;
        }
        Ok(())
    }
}

fn keeps_setgid(caller: Caller, attr: &Attr) -> bool {
    caller.gid == attr.gid
        || procfs::groups(caller.pid).is_some_and(|groups| groups.contains(&attr.gid))
        || procfs::capable_for(caller, Capability::Fsetid, attr)
}
