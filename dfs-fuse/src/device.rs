//! The mount's device beside fuser: whether a request waits, and what this process tells the kernel unasked, a message each in
//! the kernel's form (`linux/fuse.h`). fuser knows three of the four, and keeps to itself whether the kernel knew what it was told to forget.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// FUSE_NOTIFY_INVAL_INODE, _INVAL_ENTRY, _STORE and _INC_EPOCH.
const INVAL_INODE: i32 = 2;
const INVAL_ENTRY: i32 = 3;
const STORE: i32 = 4;
const INC_EPOCH: i32 = 8;

/// Length of `struct fuse_out_header`: length, code, and the number of a request, which is 0 here.
const HEADER: usize = 16;

/// The device of a mount, beside those who answer requests on it.
#[derive(Debug)]
pub(crate) struct Device(File);

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Device {
    /// Another descriptor of the same mount.
    pub(crate) fn of(device: impl AsFd) -> io::Result<Device> {
        Ok(Device(File::from(device.as_fd().try_clone_to_owned()?)))
    }

    /// Whether a read would return at once: with a request, or because the mount is gone.
    pub(crate) fn has_request(&self) -> bool {
        let mut device = [PollFd::new(&self.0, PollFlags::IN)];
        poll(&mut device, Some(&Timespec::default())) != Ok(0)
    }

    fn tell(&self, code: i32, body: &[&[u8]]) -> io::Result<()> {
        let header = header(code, body.iter().map(|part| part.len()).sum());
        let parts: Vec<IoSlice<'_>> =
            std::iter::once(&header[..]).chain(body.iter().copied()).map(IoSlice::new).collect();
        // The kernel takes a message in one piece or not at all.
        (&self.0).write_vectored(&parts).map(drop)
    }

    /// The attributes of an inode are asked for again. False: the kernel does not know it.
    pub(crate) fn forget_attributes(&self, number: u64) -> io::Result<bool> {
        // An offset below 0 stands for no pages.
        self.forget_inode(number, -1)
    }

    /// And what is kept of its bytes, which of a directory is its listing. Waits for who is reading them.
    pub(crate) fn forget_pages(&self, number: u64) -> io::Result<bool> {
        self.forget_inode(number, 0)
    }

    fn forget_inode(&self, number: u64, offset: i64) -> io::Result<bool> {
        // To the end.
        let len = 0_i64;
        let told =
            self.tell(INVAL_INODE, &[&number.to_ne_bytes(), &offset.to_ne_bytes(), &len.to_ne_bytes()]);
        known(told)
    }

    /// The file is taken for at least so long, which is not 0. Waits for who has its last page.
    ///
    /// No message says just that. A store makes the file reach to the end of its bytes, of which there has to be one; but a byte
    /// would go over what a program may have put into that page. The kernel sets the size before it fetches the byte
    /// (`fuse_notify_store`), so it is given one that can't be fetched. The test of that is in `tests/tests/clients/coherence.rs`.
    pub(crate) fn raise_size(&self, number: u64, size: u64) -> io::Result<()> {
        let (offset, len, padding) = (size.saturating_sub(1), 1_u32, [0; 4]);
        let body = [&number.to_ne_bytes()[..], &offset.to_ne_bytes(), &len.to_ne_bytes(), &padding].concat();
        let message = [&header(STORE, body.len() + 1)[..], &body].concat();
        let parts = [
            libc::iovec { iov_base: message.as_ptr().cast_mut().cast(), iov_len: message.len() },
            libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 1 },
        ];
        // SAFETY: the kernel only reads the two parts, checks each address as it does, and keeps none.
        if unsafe { libc::writev(self.0.as_raw_fd(), parts.as_ptr(), 2) } >= 0 {
            return Ok(());
        }
        match io::Error::last_os_error() {
            error if error.raw_os_error() == Some(libc::EFAULT) => Ok(()),
            error => known(Err(error)).map(drop),
        }
    }

    /// A name is looked up again. Waits for its directory's lock.
    pub(crate) fn forget_name(&self, dir: u64, name: &[u8]) -> io::Result<()> {
        let len = u32::try_from(name.len()).unwrap_or(u32::MAX);
        let flags = 0_u32;
        let told = self
            .tell(INVAL_ENTRY, &[&dir.to_ne_bytes(), &len.to_ne_bytes(), &flags.to_ne_bytes(), name, &[0]]);
        known(told).map(drop)
    }

    /// All names are looked up again. EINVAL from kernels before 6.16.
    pub(crate) fn forget_names(&self) -> io::Result<()> {
        self.tell(INC_EPOCH, &[])
    }
}

/// Of a message with so many bytes behind it.
fn header(code: i32, body: usize) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    header[..4].copy_from_slice(&u32::try_from(HEADER + body).unwrap_or(u32::MAX).to_ne_bytes());
    header[4..8].copy_from_slice(&code.to_ne_bytes());
    header
}

fn known(told: io::Result<()>) -> io::Result<bool> {
    match told {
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
    fn messages_have_the_kernels_form() {
        let (ours, kernel) = UnixDatagram::pair().unwrap();
        let device = Device::of(&ours).unwrap();
        let mut kernel = File::from(OwnedFd::from(kernel));
        let mut told = |tell: &dyn Fn()| {
            tell();
            let mut bytes = [0; 64];
            let len = kernel.read(&mut bytes).unwrap();
            bytes[..len].to_vec()
        };
        let name = told(&|| device.forget_name(0x0102, b"ab").unwrap());
        assert_eq!(name.len(), 16 + 16 + 3);
        assert_eq!(name[..8], [35, 0, 0, 0, 3, 0, 0, 0]);
        assert_eq!(name[16..], [2, 1, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, b'a', b'b', 0]);
        let attributes = told(&|| assert!(device.forget_attributes(7).unwrap()));
        assert_eq!(attributes.len(), 40);
        assert_eq!(attributes[24..32], [0xff; 8]);
        let pages = told(&|| assert!(device.forget_pages(7).unwrap()));
        assert_eq!(pages[24..40], [0; 16]);
        assert_eq!(told(&|| device.forget_names().unwrap()).len(), 16);
    }
}
