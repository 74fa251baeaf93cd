//! Direct access to the mount's FUSE device: polls for requests and sends notifications in the format of
//! `linux/fuse.h`. fuser supports only three of the five notifications, and hides whether the kernel had the
//! invalidated object.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// FUSE_NOTIFY_INVAL_INODE, _INVAL_ENTRY, _STORE, _RESEND and _INC_EPOCH.
const INVAL_INODE: i32 = 2;
const INVAL_ENTRY: i32 = 3;
const STORE: i32 = 4;
const RESEND: i32 = 7;
const INC_EPOCH: i32 = 8;

/// The bit of a request's ID that says that an earlier client may have served it.
pub(crate) const RESENT: u64 = 1 << 63;

/// Shared by every notification in progress. One can wait for a request that nobody serves, and it cannot be killed then, so
/// an exec or an exit would never finish.
static NOTIFYING: RwLock<()> = RwLock::new(());

/// Keeps notifications from starting while the guard lives. Returns `None` if one is in progress.
pub(crate) fn stop_notifications() -> Option<RwLockWriteGuard<'static, ()>> {
    NOTIFYING.try_write()
}

/// Counts as a notification while the guard lives, for another call that waits for a request.
pub(crate) fn begin_notification() -> RwLockReadGuard<'static, ()> {
    NOTIFYING.read()
}

/// The length of `struct fuse_out_header`: length, code, and a request ID, which is 0 for notifications.
const HEADER: usize = 16;

/// A descriptor of the mount's device, separate from those of the reader threads.
#[derive(Debug)]
pub(crate) struct Device(File);

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Device {
    /// Duplicates a descriptor of the device.
    pub(crate) fn of(device: impl AsFd) -> io::Result<Device> {
        Ok(Device(File::from(device.as_fd().try_clone_to_owned()?)))
    }

    /// Returns whether a read would return at once, either with a request or because the mount is gone.
    pub(crate) fn has_request(&self) -> bool {
        let mut device = [PollFd::new(&self.0, PollFlags::IN)];
        poll(&mut device, Some(&Timespec::default())) != Ok(0)
    }

    fn notify(&self, code: i32, body: &[&[u8]]) -> io::Result<()> {
        let header = header(code, body.iter().map(|part| part.len()).sum());
        let parts: Vec<IoSlice<'_>> =
            std::iter::once(&header[..]).chain(body.iter().copied()).map(IoSlice::new).collect();
        let _notifying = NOTIFYING.read();
        // The kernel accepts a message entirely or not at all.
        (&self.0).write_vectored(&parts).map(drop)
    }

    /// Invalidates an inode's attributes. Returns false if the kernel does not have the inode.
    pub(crate) fn invalidate_attrs(&self, number: u64) -> io::Result<bool> {
        // A negative offset selects no pages.
        self.invalidate_inode(number, -1, 0)
    }

    /// Invalidates an inode's attributes and pages, which for a directory hold its listing. Waits for readers of the
    /// pages.
    pub(crate) fn invalidate_pages(&self, number: u64) -> io::Result<bool> {
        self.invalidate_inode(number, 0, 0)
    }

    /// Invalidates the attributes, and the pages that overlap a range. A negative offset keeps all pages, and length 0 extends to the
    /// end of the file.
    pub(crate) fn invalidate_inode(&self, number: u64, offset: i64, len: i64) -> io::Result<bool> {
        let sent =
            self.notify(INVAL_INODE, &[&number.to_ne_bytes(), &offset.to_ne_bytes(), &len.to_ne_bytes()]);
        was_cached(sent)
    }

    /// Raises the kernel's cached file size to at least `size`, which must not be 0. Waits for any holder of the last
    /// page.
    ///
    /// No notification does only that. A store extends the file to the end of its data and needs at least one byte, but
    /// that byte could overwrite an application's change to the page. The kernel sets the size before it copies the
    /// byte (`fuse_notify_store`), so it is given an unreadable address. `tests/tests/clients/coherence.rs` tests this.
    pub(crate) fn raise_size(&self, number: u64, size: u64) -> io::Result<()> {
        let (offset, len, padding) = (size.saturating_sub(1), 1_u32, [0; 4]);
        let body = [&number.to_ne_bytes()[..], &offset.to_ne_bytes(), &len.to_ne_bytes(), &padding].concat();
        let message = [&header(STORE, body.len() + 1)[..], &body].concat();
        let parts = [
            libc::iovec { iov_base: message.as_ptr().cast_mut().cast(), iov_len: message.len() },
            libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
        ];
        let _notifying = NOTIFYING.read();
        // SAFETY: the kernel only reads the two parts, checks each address as it does, and keeps none.
        if unsafe { libc::writev(self.0.as_raw_fd(), parts.as_ptr(), 2) } >= 0 {
            return Ok(());
        }
        match io::Error::last_os_error() {
            error if error.raw_os_error() == Some(libc::EFAULT) => Ok(()),
            error => was_cached(Err(error)).map(drop),
        }
    }

    /// Invalidates one name. Waits for its directory's lock.
    pub(crate) fn invalidate_entry(&self, dir: u64, name: &[u8]) -> io::Result<()> {
        let len = u32::try_from(name.len()).unwrap_or(u32::MAX);
        let flags = 0_u32;
        let sent = self
            .notify(INVAL_ENTRY, &[&dir.to_ne_bytes(), &len.to_ne_bytes(), &flags.to_ne_bytes(), name, &[0]]);
        was_cached(sent).map(drop)
    }

    /// Invalidates all names. Kernels before 6.16 return EINVAL.
    pub(crate) fn invalidate_all_entries(&self) -> io::Result<()> {
        self.notify(INC_EPOCH, &[])
    }

    /// Queues all requests again that were read and not answered, marked with [`RESENT`]. Needs Linux 6.9.
    pub(crate) fn resend(&self) -> io::Result<()> {
        self.notify(RESEND, &[])
    }

    /// Replies to a request with an error. Returns false if it was not read, or has its reply.
    pub(crate) fn fail_request(&self, request: u64, errno: i32) -> io::Result<bool> {
        let mut reply = header(-errno, 0);
        reply[8..].copy_from_slice(&request.to_ne_bytes());
        was_cached((&self.0).write(&reply).map(drop))
    }

    /// Returns whether the filesystem was unmounted or its connection aborted.
    pub(crate) fn is_disconnected(&self) -> bool {
        let mut device = [PollFd::new(&self.0, PollFlags::empty())];
        poll(&mut device, Some(&Timespec::default())).is_ok() && device[0].revents().contains(PollFlags::ERR)
    }
}

/// Returns the header of a notification with a body of this length.
pub(crate) fn header(code: i32, body: usize) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    header[..4].copy_from_slice(&u32::try_from(HEADER + body).unwrap_or(u32::MAX).to_ne_bytes());
    header[4..8].copy_from_slice(&code.to_ne_bytes());
    header
}

fn was_cached(sent: io::Result<()>) -> io::Result<bool> {
    match sent {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn notifications_match_the_kernel_format() {
        let (ours, kernel) = UnixDatagram::pair().unwrap();
        let device = Device::of(&ours).unwrap();
        let mut kernel = File::from(OwnedFd::from(kernel));
        let mut sent = |notify: &dyn Fn()| {
            notify();
            let mut bytes = [0; 64];
            let len = kernel.read(&mut bytes).unwrap();
            bytes[..len].to_vec()
        };
        let name = sent(&|| device.invalidate_entry(0x0102, b"ab").unwrap());
        assert_eq!(name.len(), 16 + 16 + 3);
        assert_eq!(name[..8], [35, 0, 0, 0, 3, 0, 0, 0]);
        assert_eq!(name[16..], [2, 1, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, b'a', b'b', 0]);
        let attributes = sent(&|| assert!(device.invalidate_attrs(7).unwrap()));
        assert_eq!(attributes.len(), 40);
        assert_eq!(attributes[24..32], [0xff; 8]);
        let pages = sent(&|| assert!(device.invalidate_pages(7).unwrap()));
        assert_eq!(pages[24..40], [0; 16]);
        assert_eq!(sent(&|| device.invalidate_all_entries().unwrap()).len(), 16);
    }
}
