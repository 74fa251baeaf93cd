//! Whether other file systems are mounted inside ours: the kernel unmounts what is mounted on a name that it forgets, or below.
//!
//! Only this process's mount namespace is seen.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::sync::{Mutex, PoisonError};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::table::{self, Device};

/// See the module.
#[derive(Debug)]
pub(crate) struct Inside {
    ours: Device,
    /// Held while the table is read, which touches no file system.
    seen: Mutex<Seen>,
}

#[derive(Debug)]
struct Seen {
    /// The table, which tells once that it has changed.
    table: File,
    /// `None`: it has to be read.
    any: Option<bool>,
}

impl Inside {
    pub(super) fn of(ours: Device) -> io::Result<Inside> {
        Ok(Inside { ours, seen: Mutex::new(Seen { table: File::open(table::PATH)?, any: None }) })
    }

    /// Whether something is mounted inside now. One system call, unless mounts have come or gone.
    pub(crate) fn any(&self) -> io::Result<bool> {
        let Seen { table, any } = &mut *self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let mut changes = [PollFd::new(table, PollFlags::PRI)];
        if rustix::io::retry_on_intr(|| poll(&mut changes, Some(&Timespec::default())))? > 0 {
            *any = None;
        }
        if let Some(any) = any {
            return Ok(*any);
        }
        let mut text = Vec::new();
        table.rewind()?;
        table.read_to_end(&mut text)?;
        Ok(*any.insert(table::has_inside(&text, self.ours)))
    }
}
