//! A read-only view of a disk, for tools that run a daemon's recovery code on a directory that must not change. Changes
//! report success but have no effect, except that creating a file fails.
//!
//! The view does not remember the ignored changes, so it suits only code that does not read back its own writes.

use std::io::{self, IoSlice};

use crate::{Disk, DiskFile, Entry, Open, Space};

/// Wraps a disk and ignores all changes to it.
#[derive(Clone, Debug)]
pub struct ReadOnly<D>(pub D);

/// An open file of a [`ReadOnly`] disk.
#[derive(Debug)]
pub struct ReadOnlyFile<F>(F);

impl<D: Disk> Disk for ReadOnly<D> {
    type File = ReadOnlyFile<D::File>;

    fn open(&self, path: &str, how: Open) -> io::Result<Self::File> {
        match how {
            Open::Existing => self.0.open(path, how).map(ReadOnlyFile),
            Open::New | Open::OrNew => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
        }
    }

    fn create_dir_all(&self, _path: &str) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<Entry>> {
        self.0.list(dir)
    }

    fn names(&self, dir: &str) -> io::Result<Vec<Entry>> {
        self.0.names(dir)
    }

    fn rename(&self, _from: &str, _to: &str) -> io::Result<()> {
        Ok(())
    }

    fn remove(&self, _path: &str) -> io::Result<()> {
        Ok(())
    }

    fn exists(&self, path: &str) -> io::Result<bool> {
        self.0.exists(path)
    }

    fn sync_dir(&self, _dir: &str) -> io::Result<()> {
        Ok(())
    }

    fn syncfs(&self) -> io::Result<()> {
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        Ok(())
    }

    fn space(&self) -> io::Result<Space> {
        self.0.space()
    }

    /// Takes the real lock, because concurrent changes to the directory would invalidate the reads.
    fn lock(&self) -> io::Result<()> {
        self.0.lock()
    }
}

impl<F: DiskFile> DiskFile for ReadOnlyFile<F> {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buf, offset)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        self.0.read_cached_at(buf, offset)
    }

    fn write_at(&self, _bufs: &[IoSlice<'_>], _offset: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        Ok(())
    }

    fn allocate(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }

    fn punch(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }

    fn start_writeback(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }
}
