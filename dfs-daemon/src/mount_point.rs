//! Write-protects an empty mount point. A file that is written there goes to the local disk, and the mount then hides it.

use std::fs::File;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// Sets or clears the immutable flag, which stops root too. Returns whether that changed it.
///
/// # Errors
/// Without `CAP_LINUX_IMMUTABLE`, or on a filesystem without the flag.
pub fn set_immutable(dir: &File, is_immutable: bool) -> io::Result<bool> {
    let old = ioctl_getflags(dir)?;
    let new = if is_immutable { old | IFlags::IMMUTABLE } else { old - IFlags::IMMUTABLE };
    if new != old {
        ioctl_setflags(dir, new)?;
    }
    Ok(new != old)
}

/// A mount point that refuses new entries until this is dropped.
#[derive(Debug)]
pub struct WriteProtection {
    dir: File,
    undo: Undo,
}

#[derive(Debug)]
enum Undo {
    Nothing,
    Flag,
    Mode(u32),
}

impl WriteProtection {
    /// Protects the directory with the immutable flag, or else with its mode.
    ///
    /// # Errors
    /// If this process may change neither.
    pub fn begin(path: &Path) -> io::Result<WriteProtection> {
        let dir = File::open(path)?;
        let undo = match set_immutable(&dir, true) {
            Ok(true) => Undo::Flag,
            Ok(false) => Undo::Nothing,
            Err(_) => {
                let mode = dir.metadata()?.permissions().mode();
                dir.set_permissions(PermissionsExt::from_mode(mode & !0o222))?;
                Undo::Mode(mode)
            }
        };
        Ok(WriteProtection { dir, undo })
    }
}

impl Drop for WriteProtection {
    fn drop(&mut self) {
        let undone = match self.undo {
            Undo::Nothing => Ok(()),
            Undo::Flag => set_immutable(&self.dir, false).map(drop),
            Undo::Mode(mode) => self.dir.set_permissions(PermissionsExt::from_mode(mode)),
        };
        if let Err(error) = undone {
            log::warn!("cannot make the mount point writable again: {error}");
        }
    }
}

/// Unmounts without following a symlink, for a process that may hold the mount's device.
pub fn unmount(path: &Path, flags: rustix::mount::UnmountFlags) -> io::Result<()> {
    Ok(without_descriptors(|| rustix::mount::unmount(path, flags | rustix::mount::UnmountFlags::NOFOLLOW))??)
}

/// Makes a call on a mount whose device this process may hold. `call` must use no descriptor.
///
/// A call that waits for the client's reply cannot be killed. If its thread kept the device open, a killed process would never end.
pub fn without_descriptors<T: Send>(call: impl FnOnce() -> T + Send) -> io::Result<T> {
    let run = || {
        // SAFETY: the thread gets a descriptor table of its own, and uses no descriptor.
        unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
        call()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, run)?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
