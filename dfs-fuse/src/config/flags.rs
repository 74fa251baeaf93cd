//! The generic mount options that the kernel stores as flags. All but `dirsync` can change in a remount.

use rustix::mount::MountFlags;
use serde::{Deserialize, Serialize};

/// When a read updates the access time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Atime {
    /// The default, because each update costs a log record and an invalidation on other clients.
    #[default]
    Never,
    /// If the file changed since the last access, or that was a day ago.
    Relative,
    /// On every read.
    Strict,
}

/// Mount flags. The default is `nosuid,nodev`: the cluster's administrator need not be this machine's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Flags {
    pub(crate) read_only: bool,
    pub(crate) suid: bool,
    pub(crate) dev: bool,
    pub(crate) noexec: bool,
    pub(crate) nosymfollow: bool,
    pub(crate) sync: bool,
    pub(crate) dirsync: bool,
    pub(crate) lazytime: bool,
    pub(crate) atime: Atime,
    pub(crate) nodiratime: bool,
}

impl Flags {
    /// Parses the options of a mount table entry, which omits `suid`, `dev` and `strictatime`.
    pub(crate) fn from_mount_table(list: &str) -> Flags {
        let mut flags = Flags { suid: true, dev: true, atime: Atime::Strict, ..Flags::default() };
        // The mount and its superblock each have `ro` or `rw`, and `ro` wins.
        for name in list.split(',').filter(|name| *name != "rw") {
            flags.apply(name);
        }
        flags
    }

    /// Applies an option. Returns whether it is a mount flag.
    pub(crate) fn apply(&mut self, name: &str) -> bool {
        let negated = name.starts_with("no");
        match name {
            "ro" | "rw" => self.read_only = name == "ro",
            "suid" | "nosuid" => self.suid = !negated,
            "dev" | "nodev" => self.dev = !negated,
            "exec" | "noexec" => self.noexec = negated,
            "symfollow" | "nosymfollow" => self.nosymfollow = negated,
            "sync" | "async" => self.sync = name == "sync",
            "dirsync" => self.dirsync = true,
            "lazytime" | "nolazytime" => self.lazytime = !negated,
            "diratime" | "nodiratime" => self.nodiratime = negated,
            "noatime" => self.atime = Atime::Never,
            "relatime" => self.atime = Atime::Relative,
            "strictatime" => self.atime = Atime::Strict,
            "atime" if self.atime == Atime::Never => self.atime = Atime::Relative,
            "norelatime" if self.atime == Atime::Relative => self.atime = Atime::Never,
            "nostrictatime" if self.atime == Atime::Strict => self.atime = Atime::Never,
            "atime" | "norelatime" | "nostrictatime" => {}
            _ => return false,
        }
        true
    }

    /// Fails if the kernel, which now shows `applied`, has ignored a flag. mount(2) does that with those that it does not know.
    pub(crate) fn check_applied(self, applied: Option<Flags>) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.nosymfollow || applied.is_none_or(|applied| applied.nosymfollow),
            "the kernel ignores the option nosymfollow, which needs Linux 5.10"
        );
        Ok(())
    }

    /// Returns the flags for mount(2).
    pub(crate) fn bits(self) -> MountFlags {
        let mut bits = match self.atime {
            Atime::Never => MountFlags::NOATIME,
            Atime::Relative => MountFlags::RELATIME,
            Atime::Strict => MountFlags::STRICTATIME,
        };
        bits.set(MountFlags::RDONLY, self.read_only);
        bits.set(MountFlags::NOSUID, !self.suid);
        bits.set(MountFlags::NODEV, !self.dev);
        bits.set(MountFlags::NOEXEC, self.noexec);
        bits.set(MountFlags::NOSYMFOLLOW, self.nosymfollow);
        bits.set(MountFlags::SYNCHRONOUS, self.sync);
        bits.set(MountFlags::DIRSYNC, self.dirsync);
        bits.set(MountFlags::LAZYTIME, self.lazytime);
        bits.set(MountFlags::NODIRATIME, self.nodiratime);
        bits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_nosymfollow_is_an_error() {
        let [with, without] = ["rw,nosymfollow", "rw"].map(Flags::from_mount_table);
        with.check_applied(Some(without)).unwrap_err();
        with.check_applied(Some(with)).unwrap();
        without.check_applied(Some(without)).unwrap();
    }
}
