//! Finds out what the running kernel lacks, and what that means for each program.
//!
//! Vendors backport features, so a system call is probed. Whether a sync reports errors shows only when a disk fails, so
//! there the release number decides. A mount's client learns FUSE's features from its handshake.

use std::fmt;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// The oldest release on which every program has all guarantees.
const SUPPORTED: (u32, u32) = (5, 10);

/// The running kernel's release.
#[derive(Clone, Debug)]
pub struct Kernel {
    release: String,
    /// `(0, 0)` if the release does not begin with two numbers.
    version: (u32, u32),
}

/// A feature without which a program refuses to start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// Needed by masters.
    FsyncErrors,
    /// Needed by chunk servers, which sync many files at once.
    SyncfsErrors,
    /// Needed by the CSI node plugin. The mount calls that it uses are older.
    Openat2,
}

/// A refusal to start on this kernel.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{kernel} {}; {}", feature.lack(), feature.remedy())]
pub struct Missing {
    kernel: Kernel,
    feature: Feature,
}

impl Feature {
    /// Every feature.
    pub const ALL: [Feature; 3] = [Feature::FsyncErrors, Feature::SyncfsErrors, Feature::Openat2];

    /// Says what a kernel without the feature does, and which programs that stops.
    #[must_use]
    pub fn lack(self) -> &'static str {
        match self {
            Feature::FsyncErrors => {
                "can report a failed write as synced in fsync(2), so masters refuse to start"
            }
            Feature::SyncfsErrors => {
                "can report a failed write as synced in syncfs(2), so chunk servers refuse to start"
            }
            Feature::Openat2 => "lacks openat2(2), so the CSI node plugin refuses to start",
        }
    }

    /// Says how to get the feature.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Feature::FsyncErrors | Feature::Openat2 => "use Linux 5.10 or later",
            Feature::SyncfsErrors => {
                "use Linux 5.10 or later, or set `trust-syncfs` if the vendor has backported the fix from Linux 5.8"
            }
        }
    }
}

impl Kernel {
    /// Returns the running kernel.
    #[must_use]
    pub fn running() -> Kernel {
        Kernel::of(&rustix::system::uname().release().to_string_lossy())
    }

    /// Returns the kernel with this output of `uname -r`. Probes still ask the running one.
    #[must_use]
    pub fn of(release: &str) -> Kernel {
        let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|word| word.parse().ok());
        let version = numbers.next().flatten().zip(numbers.next().flatten());
        Kernel { release: release.to_owned(), version: version.unwrap_or_default() }
    }

    /// Returns whether it is Linux 5.10 or later.
    #[must_use]
    pub fn is_supported(&self) -> bool {
        self.version >= SUPPORTED
    }

    /// Returns whether it passes sync(2) and syncfs(2) to a `fuseblk` mount.
    #[must_use]
    pub fn sends_syncfs(&self) -> bool {
        self.version >= (6, 18)
    }

    /// Returns whether it has the feature.
    #[must_use]
    pub fn has(&self, feature: Feature) -> bool {
        match feature {
            Feature::FsyncErrors => self.version >= (4, 17),
            Feature::SyncfsErrors => self.version >= (5, 8),
            Feature::Openat2 => {
                let flags = OFlags::PATH | OFlags::CLOEXEC;
                let opened = rustix::fs::openat2(CWD, "/", flags, Mode::empty(), ResolveFlags::empty());
                // Sandboxes deny the calls that they do not know with EPERM.
                !matches!(opened, Err(Errno::NOSYS | Errno::PERM))
            }
        }
    }

    /// Checks the kernel at a program's start, and logs a warning if it is older than the supported ones.
    ///
    /// # Errors
    /// The first of the needed features that it lacks.
    pub fn admit(self, needed: &[Feature]) -> Result<(), Missing> {
        if let Some(&feature) = needed.iter().find(|feature| !self.has(**feature)) {
            return Err(Missing { kernel: self, feature });
        }
        if !self.is_supported() {
            log::warn!(
                "{self} is older than 5.10, the oldest tested kernel; `dfs doctor` shows what is reduced on it"
            );
        }
        Ok(())
    }
}

impl fmt::Display for Kernel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Linux {}", self.release)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_number() {
        for (release, expected) in [
            ("", [false, false, false]),
            ("4.16.18", [false, false, false]),
            ("4.17.0", [true, false, false]),
            ("4.18.0-553.el8_10.x86_64", [true, false, false]),
            ("5.7.19", [true, false, false]),
            ("5.8-rc1", [true, true, false]),
            ("5.9.16", [true, true, false]),
            ("5.10.0-46-amd64", [true, true, true]),
            ("10.0+", [true, true, true]),
        ] {
            let kernel = Kernel::of(release);
            let found =
                [kernel.has(Feature::FsyncErrors), kernel.has(Feature::SyncfsErrors), kernel.is_supported()];
            assert_eq!(found, expected, "{release}");
        }
    }

    #[test]
    fn refusal_names_the_kernel_and_the_feature() {
        let needed = [Feature::FsyncErrors, Feature::SyncfsErrors];
        let text = Kernel::of("5.4.0").admit(&needed).unwrap_err().to_string();
        assert!(text.starts_with("Linux 5.4.0 ") && text.contains("syncfs(2)"), "{text}");
        Kernel::of("5.4.0").admit(&needed[..1]).unwrap();
    }
}
