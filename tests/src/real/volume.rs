//! A private filesystem for a daemon's state, in an image file on a loop device. Its power can be cut: the kernel drops
//! all dirty pages and uncommitted transactions, and the next mount replays the journal.
//!
//! The image is on a disk that keeps its power, so all writes that reached the device survive. [`crate::crash`] tests
//! devices that lose writes.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail};

use super::clock;

/// `FS_IOC_SHUTDOWN`, the same number for ext4, xfs and btrfs: `_IOR('X', 125, __u32)`.
const SHUTDOWN: libc::c_ulong = 0x8004_587d;
/// Shuts down without flushing the journal, like a power cut.
const NO_LOG_FLUSH: u32 = 2;

/// How long exited processes may keep a mount busy.
const UNMOUNTED: Duration = Duration::from_secs(10);

/// The type of a filesystem.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FsKind {
    Ext4,
    Xfs,
    /// With compression. Cutting its power needs Linux 6.19.
    Btrfs,
}

impl FromStr for FsKind {
    type Err = String;

    fn from_str(text: &str) -> Result<FsKind, String> {
        match text {
            "ext4" => Ok(FsKind::Ext4),
            "xfs" => Ok(FsKind::Xfs),
            "btrfs" => Ok(FsKind::Btrfs),
            _ => Err(format!("{text:?}: expected ext4, xfs or btrfs")),
        }
    }
}

impl std::fmt::Display for FsKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            FsKind::Ext4 => "ext4",
            FsKind::Xfs => "xfs",
            FsKind::Btrfs => "btrfs",
        })
    }
}

/// A mounted filesystem. Dropping it unmounts it and detaches the loop device, but keeps the image.
#[derive(Debug)]
pub struct Volume {
    kind: FsKind,
    device: String,
    at: PathBuf,
    mounted: bool,
}

impl Volume {
    /// Creates a sparse image of `bytes`, formats it, and mounts it on `at`, which is created if needed.
    ///
    /// # Errors
    /// When a step fails. The error names the tool.
    pub fn create(kind: FsKind, image: &Path, bytes: u64, at: &Path) -> anyhow::Result<Volume> {
        File::create_new(image).and_then(|file| file.set_len(bytes)).context(image.display().to_string())?;
        std::fs::create_dir_all(at)?;
        let image = image.display().to_string();
        match kind {
            FsKind::Ext4 => run("mkfs.ext4", &["-q", "-e", "remount-ro", "-E", "nodiscard", &image])?,
            FsKind::Xfs => run("mkfs.xfs", &["-q", "-K", &image])?,
            FsKind::Btrfs => run("mkfs.btrfs", &["-q", "-K", &image])?,
        };
        let device = run("losetup", &["--find", "--show", &image])?.trim().to_owned();
        let mut volume = Volume { kind, device, at: at.to_owned(), mounted: false };
        volume.mount()?;
        Ok(volume)
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.at
    }

    /// Mounts the filesystem, which replays its journal.
    ///
    /// # Errors
    /// When it is already mounted, or the kernel rejects it.
    pub fn mount(&mut self) -> anyhow::Result<()> {
        let works = clock::poll(UNMOUNTED, || {
            let options = if self.kind == FsKind::Btrfs { "compress=zstd:1" } else { "defaults" };
            run(
                "mount",
                &["-t", &self.kind.to_string(), "-o", options, &self.device, &self.at.display().to_string()],
            )?;
            // A process that has just died may keep the shut-down filesystem alive. The mount then reuses that
            // instance, and does not replay the journal.
            if File::open(&self.at).and_then(|root| root.sync_all()).is_ok() {
                return Ok(Some(()));
            }
            unmount(&self.at)?;
            Ok(None)
        })?;
        works.with_context(|| format!("{} is still cut after {UNMOUNTED:?}", self.at.display()))?;
        self.mounted = true;
        Ok(())
    }

    /// Cuts the power. All calls fail with EIO until the filesystem is mounted again.
    ///
    /// # Errors
    /// When the filesystem does not support the ioctl.
    pub fn cut(&self) -> anyhow::Result<()> {
        let root = File::open(&self.at)?;
        let how = NO_LOG_FLUSH;
        // SAFETY: the call reads one u32 behind the pointer, which lives until it returns.
        let result = unsafe { libc::ioctl(root.as_raw_fd(), SHUTDOWN, &raw const how) };
        if result != 0 {
            let error = std::io::Error::last_os_error();
            bail!("FS_IOC_SHUTDOWN of {} on {}: {error}", self.kind, self.at.display());
        }
        Ok(())
    }

    /// Reports a fatal error to an ext4, which aborts its journal.
    ///
    /// # Errors
    /// When the filesystem is not ext4.
    pub fn abort_journal(&self) -> anyhow::Result<()> {
        let device = self.device.trim_start_matches("/dev/");
        let trigger = format!("/sys/fs/ext4/{device}/trigger_fs_error");
        let file = File::options().write(true).open(&trigger);
        file.and_then(|mut file| file.write_all(b"injected by a dfs test")).context(trigger)
    }

    /// Unmounts the filesystem.
    ///
    /// # Errors
    /// When a file on it is still open.
    pub fn unmount(&mut self) -> anyhow::Result<()> {
        if self.mounted {
            unmount(&self.at)?;
            self.mounted = false;
        }
        Ok(())
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let mut left = self.unmount();
        if left.is_err() {
            left = run("umount", &["--lazy", &self.at.display().to_string()]).map(drop);
        }
        left = left.and(run("losetup", &["--detach", &self.device]).map(drop));
        if let Err(error) = left {
            eprintln!("left behind: {error:#}");
        }
    }
}

/// A directory whose mounts and unmounts propagate to all mount namespaces copied from this one. Otherwise a process in
/// such a namespace would keep an unmounted filesystem alive.
#[derive(Debug)]
pub struct SharedDir {
    at: PathBuf,
}

impl SharedDir {
    /// Creates the directory and makes it a shared mount.
    ///
    /// # Errors
    /// Without the permission to mount.
    pub fn new(at: &Path) -> anyhow::Result<SharedDir> {
        std::fs::create_dir(at)?;
        let path = at.display().to_string();
        run("mount", &["--bind", &path, &path])?;
        let shared = SharedDir { at: at.to_owned() };
        run("mount", &["--make-shared", &path])?;
        Ok(shared)
    }
}

impl Drop for SharedDir {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.at) {
            eprintln!("left behind: {error:#}");
        }
    }
}

/// Runs umount(8), and retries while the kernel is still releasing the files of a process that has just died.
///
/// # Errors
/// When the mount is still busy after some seconds.
pub fn unmount(at: &Path) -> anyhow::Result<()> {
    let mut last = None;
    let done = clock::poll(UNMOUNTED, || {
        last = run("umount", &[&at.display().to_string()]).err();
        Ok(last.is_none().then_some(()))
    })?;
    match (done, last) {
        (None, Some(error)) => Err(error),
        (Some(()), _) | (None, None) => Ok(()),
    }
}

/// Runs a tool and returns its standard output.
///
/// # Errors
/// When the tool is missing or fails. The error includes its message.
pub fn run(tool: &str, args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(tool).args(args).output();
    let output = output.with_context(|| format!("cannot run {tool}: install it, see scripts/test.sh"))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        bail!("{tool} {}: {}: {}", args.join(" "), output.status, message.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
