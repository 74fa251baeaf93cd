//! Inode flags (`chattr`, `lsattr`): their ioctls.
//!
//! Since Linux 5.13, the kernel checks who may change the flags of a FUSE inode. It never enforces them. The master enforces
//! them on names and attributes. Data does not pass through the master, so the mount checks each open and write with
//! [`dfs_client::fs::common::check_write`].

use std::sync::Arc;

use dfs_client::fs::common::flags_of;
use dfs_client::{Caller, Error};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{InodeFlags, SetxattrMode};
use fuser::{Errno, ReplyIoctl};

use super::{Context, Shared};
use crate::procfs::{self, Capability};

/// The size of `struct fsxattr`, whose first field holds the flags.
const FSXATTR_LEN: usize = 28;
const FS_IOC_FSGETXATTR: libc::Ioctl = libc::_IOR::<[u8; FSXATTR_LEN]>(b'X' as u32, 31);
const FS_IOC_FSSETXATTR: libc::Ioctl = libc::_IOW::<[u8; FSXATTR_LEN]>(b'X' as u32, 32);
/// Each flag with its `FS_XFLAG_*` value.
const XFLAGS: [(InodeFlags, u32); 3] =
    [(InodeFlags::IMMUTABLE, 0x08), (InodeFlags::APPEND, 0x10), (InodeFlags::NODUMP, 0x80)];

pub(super) fn ioctl(cx: Context<'_>, command: u32, input: &[u8], reply: ReplyIoctl) {
    match command as libc::Ioctl {
        libc::FS_IOC_GETFLAGS => get(cx, |flags| flags.bits().to_ne_bytes().to_vec(), reply),
        FS_IOC_FSGETXATTR => get(cx, to_fsxattr, reply),
        libc::FS_IOC_SETFLAGS => {
            let flags = input.first_chunk().and_then(|bits| InodeFlags::from_bits(u32::from_ne_bytes(*bits)));
            set(cx, flags, reply);
        }
        FS_IOC_FSSETXATTR => set(cx, from_fsxattr(input), reply),
        _ => reply.error(Errno::ENOTTY),
    }
}

fn get(Context { shared, caller, ino }: Context<'_>, encode: fn(InodeFlags) -> Vec<u8>, reply: ReplyIoctl) {
    let reader = Arc::clone(shared);
    let operation = async move { flags_of(&reader.client, ino).await };
    shared.tasks.run(caller.pid, operation, move |result| match result {
        Ok(flags) => reply.ioctl(0, &encode(flags)),
        Err(code) => reply.error(code),
    });
}

fn set(Context { shared, caller, ino }: Context<'_>, flags: Option<InodeFlags>, reply: ReplyIoctl) {
    let Some(flags) = flags else { return reply.error(Errno::EOPNOTSUPP) };
    let (fs, value) = (Arc::clone(shared), flags.to_value());
    let operation = async move {
        if !fs.features().checks_flag_changes() {
            Box::pin(check_change(&fs, caller, ino, flags)).await?;
        }
        let set = |by| fs.client.setxattr(ino, InodeFlags::XATTR, &value, SetxattrMode::Any, by);
        fs.as_owner(ino, caller, Capability::Fowner, set).await?;
        fs.inodes.changed(ino);
        // The kernel does not expect an ioctl to change the ctime.
        fs.callbacks.invalidate_attrs(ino).await;
        fs.sync_inode(ino, None).await
    };
    shared.tasks.run(caller.pid, operation, |result| match result {
        Ok(()) => reply.ioctl(0, &[]),
        Err(code) => reply.error(code),
    });
}

/// Makes the checks of later kernels, with the errors that ext4 gives on the earlier ones.
async fn check_change(fs: &Shared, caller: Caller, ino: Ino, wanted: InodeFlags) -> Result<(), Error> {
    if fs.mount_flags.get().read_only {
        return Err(Error::ReadOnly);
    }
    let attr = fs.client.getattr(ino).await?;
    if fs.meant_owner(caller.uid, caller) != attr.uid
        && !procfs::capable_for(caller, Capability::Fowner, &attr)
    {
        return Err(Error::Access);
    }
    let changed = flags_of(&fs.client, ino).await?.bits() ^ wanted.bits();
    let is_protected = changed & (InodeFlags::IMMUTABLE.bits() | InodeFlags::APPEND.bits()) != 0;
    if is_protected && !procfs::capable(caller, Capability::LinuxImmutable) {
        return Err(Error::NotPermitted);
    }
    Ok(())
}

fn to_fsxattr(flags: InodeFlags) -> Vec<u8> {
    let xflags: u32 = XFLAGS.iter().filter(|(flag, _)| flags.intersects(*flag)).map(|(_, xflag)| xflag).sum();
    let mut fsxattr = xflags.to_ne_bytes().to_vec();
    fsxattr.resize(FSXATTR_LEN, 0);
    fsxattr
}

/// Returns `None` if the structure sets anything unsupported, such as a project id.
fn from_fsxattr(fsxattr: &[u8]) -> Option<InodeFlags> {
    let xflags = u32::from_ne_bytes(*fsxattr.first_chunk()?);
    let bits = XFLAGS.iter().filter(|(_, xflag)| xflags & xflag != 0).map(|(flag, _)| flag.bits()).sum();
    InodeFlags::from_bits(bits).filter(|flags| to_fsxattr(*flags) == fsxattr)
}
