//! Backup, and recovery from a loss of metadata.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod backup;
mod clean;
mod from_servers;
mod group;
mod hold;
mod rebuild;

use std::fs;
use std::io::Write;
use std::path::Path;

/// Corrupts the middle of the used part of each file in the subdirectories of a backup or log mirror.
fn corrupt_files(copy: &Path, subdirectories: &[&str]) {
    // More than a record's padding, which no checksum covers.
    const BYTES: usize = dfs_master::wal::record::ALIGN;
    for file in subdirectories.iter().flat_map(|dir| fs::read_dir(copy.join(dir)).unwrap()) {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        bytes[used / 2..][..BYTES].iter_mut().for_each(|byte| *byte ^= 0x10);
        fs::File::create(&path).unwrap().write_all(&bytes).unwrap();
    }
}
