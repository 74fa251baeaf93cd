//! The FUSE handshake: the capabilities requested from the kernel.

use std::time::Duration;

use fuser::{InitFlags, KernelConfig};

use crate::config::Options;

/// The largest write: the kernel's limit of 256 pages, which is also one cluster I/O.
const MAX_WRITE: u32 = dfs_proto::units::IO_MAX;

/// The longest timeout for a request that the protocol can express. It cannot turn off the machine's default.
const TIMEOUT_MAX: Duration = Duration::from_secs(u16::MAX as u64);

/// The capabilities to request. Each is requested separately, because the kernel may lack some; see [`super::features`].
///
/// Without HANDLE_KILLPRIV_V2, the kernel fetches security.capability before every write and the attributes before
/// every change of owner. With it, the client must clear the setuid and setgid bits, see [`super::privileges`].
///
/// Omitted on purpose:
/// - ATOMIC_O_TRUNC: an open that the kernel refuses afterwards, such as that of a running executable (ETXTBSY), would
///   already have truncated the file. Without it, the kernel requests the truncation after it has allowed the open.
/// - READDIRPLUS_AUTO: only a listing's first entries would carry attributes, and tools such as grep, cp and rm would
///   look up the others one by one, each with a round trip to the master. The price is that the first `ls -U` of a
///   large directory takes twice as long.
/// - WRITEBACK_CACHE: the kernel would ignore the reported sizes and times, and thus all other clients' changes.
/// - HANDLE_KILLPRIV, which V2 replaces: it does not report the writer's privileges.
/// - SETXATTR_EXT: it would only say when an ACL clears the setgid bit, which the client works out for every kernel.
const CAPABILITIES: &[InitFlags] = &[
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_CACHE_SYMLINKS,
    InitFlags::FUSE_AUTO_INVAL_DATA,
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_EXPORT_SUPPORT,
    // Makes the kernel pass on sync(2) and syncfs(2), for a mount by root. Linux 7.3 lacks it.
    InitFlags::FUSE_HAS_SYNCFS,
];

/// Enables cluster-wide locks. Without these flags, the kernel's own locks apply within this mount.
pub(super) const LOCKS: InitFlags = InitFlags::FUSE_POSIX_LOCKS.union(InitFlags::FUSE_FLOCK_LOCKS);

/// With POSIX_ACL the kernel checks ACLs as well as modes, and fetches the ACL of each inode that it checks for a user
/// other than the owner. [`super::xattrs`] replies at once for the many inodes that have none. The cluster computes the
/// ACL that a new file inherits, and the umask applies only if there is none. DONT_MASK therefore makes the kernel send
/// the mode and the umask separately.
pub(super) const ACLS: InitFlags = InitFlags::FUSE_POSIX_ACL.union(InitFlags::FUSE_DONT_MASK);

/// Requests the capabilities, and returns whether the kernel enforces ACLs. ACLs would imply `default_permissions`.
pub(crate) fn negotiate(config: &mut KernelConfig, options: &Options) -> bool {
    config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
    for &flag in CAPABILITIES.iter().chain(options.locks.then_some(&LOCKS)) {
        if config.add_capabilities(flag).is_err() {
            log::debug!("the kernel does not support {flag:?}");
        }
    }
    if let Err(most) = config.set_max_write(MAX_WRITE) {
        log::warn!("cannot set the FUSE write size: the maximum is {most} bytes");
    }
    if let Err(least) = config.set_max_background(options.max_background) {
        log::warn!("cannot set max_background: the minimum is {least}");
    }
    if std::fs::read("/proc/sys/fs/fuse/default_request_timeout").is_ok_and(|text| text != b"0\n")
        && config.set_request_timeout(TIMEOUT_MAX).is_ok()
    {
        log::info!(
            "replacing fs.fuse.default_request_timeout with {} s, to outlast outages",
            TIMEOUT_MAX.as_secs()
        );
    }
    options.default_permissions && config.add_capabilities(ACLS).is_ok()
}
