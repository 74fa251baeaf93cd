//! Retries opens that fail because no file descriptor is free.
//!
//! Callers treat an I/O error as a disk failure, often in the middle of a sync that cannot be repeated. Waiting here
//! keeps EMFILE and ENFILE away from all of them.

use std::io;
use std::sync::OnceLock;

use rustix::io::Errno;

static WAIT: OnceLock<fn(&io::Error, u32)> = OnceLock::new();

/// Enables retries for this process. `wait` runs before each, with the number of earlier retries, and must bound them.
pub fn retry_with(wait: fn(&io::Error, u32)) {
    WAIT.get_or_init(|| wait);
}

pub(crate) fn retry<T>(open: impl Fn() -> Result<T, Errno>) -> Result<T, Errno> {
    let mut retries = 0;
    loop {
        match (open(), WAIT.get()) {
            (Err(errno @ (Errno::MFILE | Errno::NFILE)), Some(wait)) => wait(&errno.into(), retries),
            (result, _) => return result,
        }
        retries += 1;
    }
}
