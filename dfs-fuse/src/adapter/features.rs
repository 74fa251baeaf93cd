//! What the kernel's FUSE offers: the features without which a mount is refused, and those that have a fallback.

use std::io;

use dfs_daemon::kernel::Kernel;
use fuser::InitFlags;

use super::init::{ACLS, LOCKS};
use crate::config::Options;

/// The protocol version of Linux 5.10. Before Linux 5.8, which shares 7.31 with 5.2, a reply that was overtaken by an
/// invalidation could put stale attributes back into the kernel's cache.
const ORDERED_INVALIDATION_MINOR: u32 = 32;
/// The protocol version of Linux 5.14. Before 5.13, which shares 7.33 with 5.11, `chattr` reached FUSE without any check.
const CHECKED_FLAGS_MINOR: u32 = 34;
/// The protocol version of Linux 6.16. Earlier kernels write back a copy of a page, and treat the page as clean at once.
const AWAITED_WRITEBACK_MINOR: u32 = 44;

/// The minor protocol version and the flags of an INIT request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Features {
    pub(super) minor: u32,
    pub(super) flags: InitFlags,
}

impl Features {
    /// Needs every fallback.
    pub(super) const NONE: Features = Features { minor: 0, flags: InitFlags::empty() };

    /// Fails if the kernel lacks a feature that has no safe fallback, or one that the mount's options need.
    pub(super) fn check(self, options: &Options) -> io::Result<()> {
        let needs = [
            (true, InitFlags::FUSE_DO_READDIRPLUS, "directories cannot be listed"),
            (true, InitFlags::FUSE_AUTO_INVAL_DATA, "reads could miss other clients' writes"),
            (options.locks, LOCKS, "locks would not exclude other clients"),
            (options.default_permissions, ACLS, "ACLs would not be enforced"),
        ];
        let lacks =
            |(is_needed, flags, _): &(bool, InitFlags, &str)| *is_needed && !self.flags.contains(*flags);
        let Some((_, flags, effect)) = needs.into_iter().find(lacks) else { return Ok(()) };
        let names: Vec<&str> = flags.difference(self.flags).iter_names().map(|(name, _)| name).collect();
        let (kernel, names) = (Kernel::running(), names.join(" and "));
        Err(io::Error::other(format!("{kernel} lacks {names}, so {effect}; use Linux 5.10 or later")))
    }

    /// Returns whether each write and truncation says if its caller lacks CAP_FSETID.
    pub(super) fn reports_privileges(self) -> bool {
        self.flags.contains(InitFlags::FUSE_HANDLE_KILLPRIV_V2)
    }

    /// Returns whether the kernel checks who may change an inode's flags.
    pub(super) fn checks_flag_changes(self) -> bool {
        self.minor >= CHECKED_FLAGS_MINOR
    }

    /// Returns whether the kernel writes dirty mapped pages back before a direct read or write, as Linux 6.6 does.
    pub(super) fn orders_direct_io(self) -> bool {
        self.flags.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP)
    }

    /// Returns whether an invalidation waits for the writebacks that are in flight.
    pub(super) fn awaits_writeback(self) -> bool {
        self.minor >= AWAITED_WRITEBACK_MINOR
    }

    /// Returns whether the kernel can safely cache attributes.
    pub(super) fn may_cache_attrs(self) -> bool {
        self.minor >= ORDERED_INVALIDATION_MINOR
    }

    /// Describes what works less well than on Linux 5.10.
    pub(super) fn shortfalls(self) -> impl Iterator<Item = &'static str> {
        unmet([
            (
                self.flags.contains(InitFlags::FUSE_MAX_PAGES),
                "large reads and writes are slower (FUSE_MAX_PAGES, Linux 4.20)",
            ),
            (
                self.may_cache_attrs(),
                "stat, read and path lookups are slower, because only the client caches attributes (FUSE 7.32, Linux 5.10)",
            ),
        ])
    }

    /// Describes what works less well than on the latest kernels.
    pub(super) fn limits(self) -> impl Iterator<Item = &'static str> {
        self.shortfalls().chain(unmet([
            (self.reports_privileges(), "small writes are slower (FUSE_HANDLE_KILLPRIV_V2, Linux 5.11)"),
            (
                self.flags.contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP),
                "shared mappings of files that bypass the page cache fail (FUSE_DIRECT_IO_ALLOW_MMAP, Linux 6.6)",
            ),
            (
                self.flags.contains(InitFlags::FUSE_HAS_RESEND),
                "a crash of the client fails the calls in progress (FUSE_HAS_RESEND, Linux 6.9)",
            ),
        ]))
    }
}

fn unmet<const N: usize>(all: [(bool, &'static str); N]) -> impl Iterator<Item = &'static str> {
    all.into_iter().filter_map(|(is_met, text)| (!is_met).then_some(text))
}
