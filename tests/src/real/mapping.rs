//! A shared mapping of a file, whose stores the compiler can neither merge nor remove.

use std::os::fd::AsFd;

use rustix::io::Result;
use rustix::mm::{Advice, MapFlags, MsyncFlags, ProtFlags, madvise, mmap, msync, munmap};

/// Child processes do not inherit it, so starting a program writes nothing back.
#[derive(Debug)]
pub struct Mapping {
    start: *mut u8,
    len: usize,
}

impl Mapping {
    /// Maps `len` bytes at `offset`, which is a multiple of the page size.
    ///
    /// # Errors
    /// Those of mmap(2).
    pub fn new(file: impl AsFd, offset: u64, len: usize) -> Result<Mapping> {
        let rights = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses the address, and the advice covers exactly the mapping.
        unsafe {
            let start = mmap(std::ptr::null_mut(), len, rights, MapFlags::SHARED, file, offset)?;
            madvise(start, len, Advice::LinuxDontFork)?;
            Ok(Mapping { start: start.cast(), len })
        }
    }

    fn at(&self, offset: usize) -> *mut u8 {
        assert!(offset < self.len);
        self.start.wrapping_add(offset)
    }

    /// Loads one byte.
    #[must_use]
    pub fn get(&self, offset: usize) -> u8 {
        // SAFETY: `at` checks that the offset is within the mapping.
        unsafe { self.at(offset).read_volatile() }
    }

    /// Stores bytes, one after the other.
    pub fn store(&self, offset: usize, bytes: &[u8]) {
        for (at, byte) in (offset..).zip(bytes) {
            // SAFETY: as in `get`.
            unsafe { self.at(at).write_volatile(*byte) };
        }
    }

    /// Calls msync(2).
    ///
    /// # Errors
    /// Those of the writeback.
    pub fn sync(&self) -> Result<()> {
        // SAFETY: the range is exactly the mapping.
        unsafe { msync(self.start.cast(), self.len, MsyncFlags::SYNC) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: no pointer into it is left.
        _ = unsafe { munmap(self.start.cast(), self.len) };
    }
}
