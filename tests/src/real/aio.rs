//! One asynchronous read or write, made as libaio does.

use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::io::{Errno, Result};

const READ: u16 = 0;
const WRITE: u16 = 1;

/// Reads at `offset`.
///
/// # Errors
/// Those of the read.
pub fn read(file: BorrowedFd<'_>, buffer: &mut [u8], offset: i64) -> Result<usize> {
    run(READ, file, (buffer.as_mut_ptr() as u64, buffer.len()), offset)
}

/// Writes at `offset`.
///
/// # Errors
/// Those of the write.
pub fn write(file: BorrowedFd<'_>, data: &[u8], offset: i64) -> Result<usize> {
    run(WRITE, file, (data.as_ptr() as u64, data.len()), offset)
}

/// Makes a write from an unmapped buffer, which fails in the kernel.
///
/// # Errors
/// EFAULT.
pub fn write_unreadable(file: BorrowedFd<'_>, offset: i64) -> Result<usize> {
    run(WRITE, file, (4096, 4096), offset)
}

fn run(operation: u16, file: BorrowedFd<'_>, (buffer, len): (u64, usize), offset: i64) -> Result<usize> {
    // SAFETY: all zeros is a valid, empty request.
    let mut request: libc::iocb = unsafe { std::mem::zeroed() };
    (request.aio_lio_opcode, request.aio_fildes) = (operation, file.as_raw_fd().cast_unsigned());
    (request.aio_buf, request.aio_nbytes, request.aio_offset) = (buffer, len as u64, offset);
    // `struct io_event`, whose third word is the result.
    let (mut context, mut event, requests) = (0_u64, [0_i64; 4], [&raw mut request]);
    // SAFETY: the structures match these calls, and the request ends before they and its buffer are dropped.
    unsafe {
        assert_eq!(libc::syscall(libc::SYS_io_setup, 1, &raw mut context), 0);
        assert_eq!(libc::syscall(libc::SYS_io_submit, context, 1_i64, requests.as_ptr()), 1);
        assert_eq!(
            libc::syscall(libc::SYS_io_getevents, context, 1_i64, 1_i64, event.as_mut_ptr(), 0_u64),
            1
        );
        assert_eq!(libc::syscall(libc::SYS_io_destroy, context), 0);
    }
    usize::try_from(event[2])
        .map_err(|_| Errno::from_raw_os_error(i32::try_from(-event[2]).unwrap_or(libc::EIO)))
}
