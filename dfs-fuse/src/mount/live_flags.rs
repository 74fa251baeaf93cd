//! The current flags of this mount. A remount can change them at any time, with or without the mount helper.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rustix::event::{PollFd, PollFlags, poll};

use super::{Device, Mount, table};
use crate::config::Flags;

/// The shortest interval between two background reads of the mount table, which can be large and change often.
const REREAD_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct LiveFlags {
    current: RwLock<Flags>,
    /// Locked before `current`.
    watched: Mutex<Option<Watched>>,
}

#[derive(Debug)]
struct Watched {
    device: Device,
    path: PathBuf,
    /// The kernel's flags when last read. Only a change counts, because fusermount3 cannot set every flag.
    seen: Option<Flags>,
}

impl LiveFlags {
    pub(crate) fn new(flags: Flags) -> Arc<LiveFlags> {
        Arc::new(LiveFlags { current: RwLock::new(flags), watched: Mutex::default() })
    }

    pub(crate) fn get(&self) -> Flags {
        *self.current.read()
    }

    /// Starts a thread that follows the mount table.
    pub(crate) fn watch(self: &Arc<Self>, mount: &Mount) -> io::Result<()> {
        let table = File::open(table::PATH)?;
        let watched =
            Watched { device: mount.device, path: mount.path().to_owned(), seen: mount.initial_flags };
        *self.watched.lock() = Some(watched);
        let flags = Arc::clone(self);
        let follow = move || loop {
            flags.refresh();
            std::thread::sleep(REREAD_INTERVAL);
            // After an error, the table is reread at the interval.
            let _ = poll(&mut [PollFd::new(&table, PollFlags::PRI)], None);
        };
        std::thread::Builder::new().name("mount-flags".into()).spawn(follow).map(drop)
    }

    /// Rereads the mount table, which touches no filesystem.
    pub(crate) fn refresh(&self) {
        let mut watched = self.watched.lock();
        if let Some(Watched { device, path, seen }) = &mut *watched
            && let Some(flags) = device.flags(path)
            && seen.replace(flags) != Some(flags)
        {
            *self.current.write() = flags;
            log::info!("remounted {}", if flags.read_only { "read-only" } else { "read-write" });
        }
    }
}
