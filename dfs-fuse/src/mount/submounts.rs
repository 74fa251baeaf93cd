//! Detects filesystems that are mounted inside this one. The kernel unmounts any mount at or below a name that it
//! invalidates.
//!
//! Only this process's mount namespace is visible.

use std::fs::File;
use std::io::{self, Read, Seek};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::table::{self, Device};

/// Watches the mount table for submounts.
#[derive(Debug)]
pub(crate) struct Submounts {
    ours: Device,
    /// Held while the table is read, which touches no filesystem.
    seen: Mutex<Seen>,
}

#[derive(Debug)]
struct Seen {
    /// The mount table. A poll reports each change once.
    table: File,
    /// The cached result, or `None` if the table must be read.
    any: Option<bool>,
}

impl Submounts {
    pub(crate) fn of(ours: Device) -> io::Result<Submounts> {
        Ok(Submounts { ours, seen: Mutex::new(Seen { table: File::open(table::PATH)?, any: None }) })
    }

    /// Returns whether there is a submount now. This takes one system call, unless the mount table has changed.
    pub(crate) fn any(&self) -> io::Result<bool> {
        let Seen { table, any } = &mut *self.seen.lock();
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
