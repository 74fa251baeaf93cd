//! Serves extended attributes. A request with size 0 queries the size of the value.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use dfs_client::fs::common::{READ, current_attr};
use dfs_client::{CAPABILITY, Error};
use dfs_daemon::mount_status::{RESTART_XATTR, STATUS_XATTR, SYNC_XATTR};
use dfs_proto::acl;
use dfs_proto::meta::{ALLOCATED_XATTR, FileKind, InodeFlags, SetxattrMode};
use dfs_proto::protect::USAGE_XATTR;
use dfs_proto::relay::WRITABLE_XATTR;
use fuser::{Errno, ReplyEmpty, ReplyXattr};

use super::tasks::code;
use super::{Context, empty};
use crate::page_cache::own_call;
use crate::procfs::{self, Capability};

/// The attribute that the mount's health check reads. For this namespace, the kernel sends no other request first.
pub(crate) const PROBE: &str = "security.dfs-alive";

/// The option list of this client, on the root of the mount. See [`crate::remount`].
pub(crate) const OPTIONS_XATTR: &str = "security.dfs-options";

/// The master addresses, for `dfs` commands: `fsname=` hides them from the mount table.
const MASTER: &[u8] = b"system.dfs.master";

/// The path of the mount's credential, or `none`, for `dfs` commands on a path in the mount.
const CREDENTIAL: &[u8] = b"system.dfs.credential";

/// The cluster's inode number of the mount's root, for `dfs` commands: stat(2) shows 1 there, also for a subdirectory.
const ROOT: &[u8] = b"system.dfs.root";

/// The cluster's number of any inode, for `dfs` commands: stat(2) shows another one in snapshots.
const INODE: &[u8] = b"system.dfs.inode";

/// The birth time as `seconds.nanoseconds`, for kernels before 6.6, which do not pass statx to FUSE. It is read-only,
/// and unlisted so that copies omit it.
const BIRTH: &[u8] = b"dfs.btime";

/// Returns whether the name is that of the access ACL or the default ACL.
pub(crate) fn is_acl(name: &OsStr) -> bool {
    matches!(name.as_bytes(), acl::ACCESS | acl::DEFAULT)
}

pub(super) fn get(cx: Context<'_>, name: &OsStr, size: u32, reply: ReplyXattr) {
    let Context { shared, caller, ino } = cx;
    let (pid, name) = (caller.pid, name.as_bytes());
    // The kernel would remove a file's capabilities for the client's own call.
    if name == PROBE.as_bytes() || name == CAPABILITY && own_call::is_own(pid) {
        return reply.error(Errno::ENODATA);
    }
    if name.starts_with(b"system.posix_acl_") {
        shared.inodes.acl_requested(ino);
    }
    if name == OPTIONS_XATTR.as_bytes() && ino == shared.numbers.root {
        shared.mount_flags.refresh();
        return respond(Ok(shared.published_options.clone()), size, reply);
    }
    if name == STATUS_XATTR.as_bytes() {
        return respond(shared.status(), size, reply);
    }
    if name == RESTART_XATTR.as_bytes() {
        // A query of the size starts nothing.
        let requested = if size == 0 { Ok(()) } else { shared.request_restart(caller) };
        return respond(requested.and_then(|()| shared.status()), size, reply);
    }
    if name == SYNC_XATTR.as_bytes() {
        let fs = Arc::clone(shared);
        let sync = async move { fs.sync_all().await.map(|()| Vec::new()) };
        return shared.tasks.run(pid, sync, move |result| respond(result, size, reply));
    }
    let value = match name {
        MASTER => shared.client.masters().join(",").into_bytes(),
        CREDENTIAL if shared.client.is_authenticated() => shared.credential.as_os_str().as_bytes().to_vec(),
        CREDENTIAL => dfs_auth::NONE.into(),
        ROOT => shared.numbers.root.0.to_string().into_bytes(),
        INODE => ino.0.to_string().into_bytes(),
        BIRTH => {
            let client = shared.client.clone();
            let operation = async move {
                let born = client.getattr(ino).await?.btime;
                Ok(format!("{}.{:09}", born.sec, born.nsec).into_bytes())
            };
            return shared.tasks.run(pid, operation, move |result| respond(result, size, reply));
        }
        _ => return get_stored(cx, name, size, reply),
    };
    respond(Ok(value), size, reply);
}

/// Serves an attribute that the cluster stores or computes.
fn get_stored(Context { shared, caller, ino }: Context<'_>, name: &[u8], size: u32, reply: ReplyXattr) {
    // The kernel reads security.capability before a first write, and the ACL of every inode that a non-owner uses.
    // Almost no file has any attribute.
    if name != USAGE_XATTR && shared.client.is_bare(ino) {
        return reply.error(Errno::ENODATA);
    }
    // A mapped user's right to read a `user.` attribute is checked below.
    if let Some(value) = shared.client.try_getxattr(ino, name)
        && !(shared.is_mapped(caller) && name.starts_with(b"user."))
    {
        return respond(value.map_err(code), size, reply);
    }
    let (fetcher, name) = (Arc::clone(shared), name.to_vec());
    let operation = async move {
        if name.starts_with(b"user.") && fetcher.is_mapped(caller) {
            Box::pin(fetcher.check_mapped(caller, ino, READ)).await?;
        }
        match fetcher.client.getxattr(ino, &name).await {
            // A removed directory may still be a working directory, and the kernel reads its ACL before every operation
            // in it.
            Err(Error::Stale)
                if fetcher.inodes.unlinked_attr(ino).is_some_and(|attr| attr.kind == FileKind::Dir) =>
            {
                Err(Error::NoData)
            }
            value => value,
        }
    };
    shared.tasks.run(caller.pid, operation, move |result| respond(result, size, reply));
}

pub(super) fn list(Context { shared, caller, ino }: Context<'_>, size: u32, reply: ReplyXattr) {
    // Tools that copy files send this request twice for each file.
    if let Some(names) = shared.client.try_listxattr(ino) {
        return respond(Ok(joined(&names)), size, reply);
    }
    let client = shared.client.clone();
    let operation = async move {
        let mut names = client.listxattr(ino).await?;
        let trusted = |name: &Vec<u8>| name.starts_with(b"trusted.");
        if names.iter().any(trusted) && !procfs::capable(caller, Capability::SysAdmin) {
            names.retain(|name| !trusted(name));
        }
        Ok(joined(&names))
    };
    shared.tasks.run(caller.pid, operation, move |result| respond(result, size, reply));
}

/// Joins the names, each terminated by a NUL.
fn joined(names: &[Vec<u8>]) -> Vec<u8> {
    names.iter().flat_map(|name| name.iter().copied().chain([0])).collect()
}

fn respond(result: Result<Vec<u8>, Errno>, size: u32, reply: ReplyXattr) {
    match result.as_ref().map(|value| (value, u32::try_from(value.len()))) {
        Ok((_, Ok(len))) if size == 0 => reply.size(len),
        Ok((value, Ok(len))) if len <= size => reply.data(value),
        Ok(_) => reply.error(Errno::ERANGE),
        Err(code) => reply.error(*code),
    }
}

pub(super) fn set(cx: Context<'_>, name: &OsStr, value: &[u8], flags: i32, reply: ReplyEmpty) {
    let Context { shared, caller, ino } = cx;
    let Some(mode) = mode(flags) else { return reply.error(Errno::EINVAL) };
    if matches!(name.as_bytes(), InodeFlags::XATTR | ALLOCATED_XATTR) {
        // Only the ioctl makes the kernel check CAP_LINUX_IMMUTABLE.
        return reply.error(Errno::EOPNOTSUPP);
    }
    if name == WRITABLE_XATTR {
        shared.relays.permit_changes(caller, ino, value);
        // Nothing has changed, so the kernel must not report a change to watchers.
        return reply.error(Errno::EALREADY);
    }
    if !shared.is_sync() && shared.client.try_setxattr(ino, name.as_bytes(), value, caller) {
        shared.note_unsent_attrs(ino);
        shared.inodes.changed(ino);
        return reply.ok();
    }
    let (client, fs) = (shared.client.clone(), Arc::clone(shared));
    let (name, value) = (name.as_bytes().to_vec(), value.to_vec());
    let operation = async move {
        let set = |by| client.setxattr(ino, &name, &value, mode, by);
        if name == acl::ACCESS {
            let before = current_attr(&client, ino).await?;
            Box::pin(fs.change_setgid_inode(&before, caller, Capability::Fowner, set)).await?;
        } else {
            fs.as_owner(ino, caller, Capability::Fowner, set).await?;
        }
        fs.inodes.changed(ino);
        fs.sync_inode(ino, None).await
    };
    shared.tasks.run(caller.pid, operation, empty(reply));
}

fn mode(flags: i32) -> Option<SetxattrMode> {
    match flags {
        0 => Some(SetxattrMode::Any),
        libc::XATTR_CREATE => Some(SetxattrMode::Create),
        libc::XATTR_REPLACE => Some(SetxattrMode::Replace),
        _ => None,
    }
}

pub(super) fn remove(Context { shared, caller, ino }: Context<'_>, name: &OsStr, reply: ReplyEmpty) {
    if matches!(name.as_bytes(), InodeFlags::XATTR | ALLOCATED_XATTR) {
        return reply.error(Errno::EOPNOTSUPP);
    }
    let (client, fs, name) = (shared.client.clone(), Arc::clone(shared), name.as_bytes().to_vec());
    let operation = async move {
        fs.as_owner(ino, caller, Capability::Fowner, |by| client.removexattr(ino, &name, by)).await?;
        fs.inodes.changed(ino);
        fs.sync_inode(ino, None).await
    };
    shared.tasks.run(caller.pid, operation, empty(reply));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_end_with_nul() {
        assert_eq!(joined(&[b"user.a".to_vec(), b"user.b".to_vec()]), b"user.a\0user.b\0");
        assert!(joined(&[]).is_empty());
    }

    #[test]
    fn both_modes_at_once_are_invalid() {
        assert_eq!(mode(libc::XATTR_CREATE | libc::XATTR_REPLACE), None);
    }
}
