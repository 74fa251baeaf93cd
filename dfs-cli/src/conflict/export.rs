//! Writes a copy of a file with chosen versions of its conflicting blocks.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use anyhow::Context;
use dfs_proto::units::{BLOCK_SIZE, IO_MAX};

use super::Version;
use crate::connect::Connection;
use crate::damaged::byte_ranges;
use crate::output::{say, shown};

/// Creates `to` from the versions, and from the other bytes of the file at `path`. Leaves no file after an error.
pub(super) fn write(
    conn: &Connection,
    versions: &[Version],
    path: Option<&Path>,
    to: &Path,
) -> anyhow::Result<()> {
    let copy = File::options().write(true).create_new(true).mode(0o600).open(to);
    let copy = copy.with_context(|| format!("cannot create {}", shown(to)))?;
    fill(conn, versions, path, &copy)
        .inspect_err(|_| _ = fs::remove_file(to))
        .with_context(|| format!("cannot export to {}", shown(to)))?;
    say!("wrote {}", shown(to));
    Ok(())
}

fn fill(conn: &Connection, versions: &[Version], path: Option<&Path>, copy: &File) -> anyhow::Result<()> {
    let mut ranges = Vec::new();
    for version in versions {
        let start = version.conflict.offset;
        version.read(conn, |mut block| {
            block.data.resize(BLOCK_SIZE as usize, 0);
            Ok(copy.write_all_at(&block.data, start + u64::from(block.block) * u64::from(BLOCK_SIZE))?)
        })?;
        ranges.extend(byte_ranges(start, &version.conflict.runs, u64::MAX));
    }
    if let Some(path) = path {
        // The kernel's read-ahead would wait for the retries of each disputed block.
        let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path);
        let file = file.with_context(|| format!("cannot open {}", shown(path)))?;
        let size = file.metadata()?.len();
        ranges.sort_unstable();
        let mut done = 0;
        for (from, to) in ranges.into_iter().chain([(size, size)]) {
            copy_range(&file, copy, done, from.min(size))?;
            done = done.max(to);
        }
        copy.set_len(size)?;
    }
    Ok(copy.sync_all()?)
}

/// Copies a range, and leaves holes in place of zeros.
fn copy_range(file: &File, copy: &File, from: u64, to: u64) -> anyhow::Result<()> {
    let zeros = vec![0; IO_MAX as usize];
    let mut buffer = zeros.clone();
    for offset in (from..to).step_by(zeros.len()) {
        let bytes = &mut buffer[..usize::try_from(to - offset)?.min(zeros.len())];
        file.read_exact_at(bytes, offset)
            .with_context(|| format!("cannot read the file at offset {offset} (see `dfs damaged`)"))?;
        if !zeros.starts_with(bytes) {
            copy.write_all_at(bytes, offset)?;
        }
    }
    Ok(())
}
