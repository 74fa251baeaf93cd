//! Moves file contents for differential steps: test patterns, mappings, copies and scans of sparse files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

use dfs_proto::checksum::crc32c;
use dfs_proto::units::BLOCK_SIZE;
use dfs_sim_disk::Rng;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use rustix::mm::{MapFlags, MsyncFlags, ProtFlags, mmap, msync, munmap};

use super::geometry::BLOCK;

/// A prime, so that data misplaced by whole blocks, requests or chunks differs from the expected data.
const PERIOD: usize = 100_003;
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut rng = Rng::new(0);
    (0..PERIOD).map(|_| rng.bits().to_le_bytes()[0].max(1)).collect()
});

fn in_memory(len: u64) -> usize {
    usize::try_from(len).expect("a call's data fits in memory")
}

/// Returns `len` non-zero bytes that depend on `salt`.
pub(super) fn pattern(len: u64, salt: u8) -> Vec<u8> {
    let (len, skip) = (in_memory(len), usize::from(salt) * (PERIOD / 256));
    NOISE.repeat((skip + len).div_ceil(PERIOD))[skip..skip + len].to_vec()
}

/// Reads `len` bytes, or up to the end of the file, in calls of at most `call` bytes.
pub(super) fn read(file: &File, at: u64, len: u64, call: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; in_memory(len)];
    let mut filled = 0;
    while filled < bytes.len() {
        let end = bytes.len().min(filled + in_memory(call));
        match file.read_at(&mut bytes[filled..end], at + filled as u64)? {
            0 => break,
            count => filled += count,
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

/// Reads the part of a range that lies within the file through a new shared mapping. With `salt`, then overwrites it.
pub(super) fn map(file: &File, at: u64, len: u64, salt: Option<u8>) -> io::Result<Vec<u8>> {
    let len = len.min(file.metadata()?.len().saturating_sub(at));
    if len == 0 {
        return Ok(Vec::new());
    }
    // A multiple of every page size.
    let skip = at % (64 << 10);
    let mapped = in_memory(skip + len);
    let access = if salt.is_some() { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };
    // SAFETY: the kernel chooses the address. Steps run one at a time, so the file is not truncated meanwhile.
    let base = unsafe { mmap(std::ptr::null_mut(), mapped, access, MapFlags::SHARED, file, at - skip) }?;
    let start = base.cast::<u8>().wrapping_add(in_memory(skip));
    // SAFETY: `len` bytes are mapped at `start`.
    let bytes = unsafe { std::slice::from_raw_parts(start, in_memory(len)) }.to_vec();
    let synced = salt.map_or(Ok(()), |salt| {
        // SAFETY: the mapping is writable, and the pattern is as long as the mapped range at `start`.
        unsafe {
            start.copy_from_nonoverlapping(pattern(len, salt).as_ptr(), bytes.len());
            msync(base, mapped, MsyncFlags::SYNC)
        }
    });
    // SAFETY: no reference into the mapping is left.
    unsafe { munmap(base, mapped) }?;
    synced?;
    Ok(bytes)
}

/// Copies with copy_file_range(2) until `len` bytes are done or the source ends. Returns the number of bytes.
pub(super) fn copy(from: &File, to: &File, [mut from_at, mut to_at]: [u64; 2], len: u64) -> io::Result<u64> {
    // The kernel stops at its cached size of the source, which fstat refreshes: docs/reference/semantics.md.
    from.metadata()?;
    let mut left = len;
    while left > 0 {
        match rustix::fs::copy_file_range(from, Some(&mut from_at), to, Some(&mut to_at), in_memory(left))? {
            0 => break,
            count => left -= count as u64,
        }
    }
    Ok(len - left)
}

/// Returns the offset and checksum of every non-zero block. Skips holes with SEEK_DATA, because files span gigabytes.
pub(super) fn scan(file: &File) -> io::Result<BTreeSet<(u64, u32)>> {
    static ZEROS: [u8; BLOCK_SIZE as usize] = [0; BLOCK_SIZE as usize];
    if file.metadata()?.is_dir() {
        return Err(Errno::ISDIR.into());
    }
    let (mut blocks, mut end) = (BTreeSet::new(), 0);
    loop {
        let data = match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return Ok(blocks),
            data => data?,
        };
        let start = data - data % BLOCK;
        end = seek(file, SeekFrom::Hole(data))?.next_multiple_of(BLOCK);
        let bytes = read(file, start, end - start, end - start)?;
        for (at, block) in (start..).step_by(ZEROS.len()).zip(bytes.chunks(ZEROS.len())) {
            if *block != ZEROS[..block.len()] {
                blocks.insert((at, crc32c(block).0));
            }
        }
    }
}
