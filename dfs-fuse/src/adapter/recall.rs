//! Connects the library's recalls and callbacks to the invalidation of the kernel's caches.

use std::io;
use std::sync::Arc;

use dfs_client::{Ack, Changed, Process, Upcalls};
use dfs_proto::ids::{Ino, SessionId};
use tokio::runtime::Handle;

use super::appends::{Appends, RECHECK};
use super::numbers::Numbers;
use crate::callbacks::{Callbacks, KernelNames};
use crate::device::Device;
use crate::inodes::Inodes;
use crate::page_cache::notify::KernelCache;
use crate::page_cache::{Invalidator, RequestQueue, Work};
use crate::procfs;
use crate::saved::{ChangeRecords, Saved};
use crate::slots::Slots;

/// Receives the library's upcalls. It is created before the mount.
#[derive(Clone)]
pub(crate) struct Recalls {
    pub(crate) inodes: Arc<Inodes>,
    pub(crate) pages: Invalidator,
    pub(crate) callbacks: Callbacks,
    pub(crate) saved: Saved,
    pub(crate) changes: ChangeRecords,
    pub(crate) slots: Arc<Slots>,
    pub(crate) runtime: Handle,
}

impl Upcalls for Recalls {
    fn invalidate(&self, ino: Ino, done: Ack) {
        let pages = self.pages.clone();
        self.runtime.spawn(async move {
            pages.invalidate(ino).await;
            done.ack();
        });
    }

    fn grant_ends(&self, ino: Ino) -> Option<Work<'static>> {
        self.pages.after_appends(ino)
    }

    fn may_be_dirty(&self, ino: Ino) -> bool {
        self.pages.may_be_dirty(ino)
    }

    fn changed(&self, changed: Changed, done: Ack) {
        if changed.files.is_empty() {
            return self.callbacks.changed(&self.runtime, changed, done);
        }
        let (this, refreshed) = (self.clone(), self.pages.called_back(&changed.files));
        self.runtime.spawn(async move {
            refreshed.await;
            this.callbacks.changed(&this.runtime, changed, done);
        });
    }

    fn forget_all(&self, done: Ack) {
        self.callbacks.invalidate_all(&self.runtime, done);
    }

    fn groups(&self, pid: u32) -> Option<Vec<u32>> {
        procfs::groups(pid)
    }

    fn process(&self, pid: u32) -> Option<Process> {
        procfs::process(pid)
    }

    fn kernel_checks_permissions(&self) -> bool {
        // Only a mount of an export that maps users lacks `default_permissions`, and the client then ignores this.
        true
    }

    fn caller_waits(&self) -> bool {
        super::tasks::caller_waits()
    }

    fn transfers_paused(&self, count: usize) {
        self.slots.make_room(count);
    }

    fn session_opened(&self, session: SessionId) {
        self.saved.set_session(session);
        self.inodes.session_opened();
    }

    fn queue_at_risk(&self, at_risk: dfs_client::QueueAtRisk) {
        self.saved.set_queue_at_risk(at_risk);
    }

    fn change_at_risk(&self, ino: Ino, begins: bool) {
        self.changes.update(&self.saved, ino, begins);
    }

    fn change_queued(&self, number: u64, encode: &dyn Fn() -> Vec<u8>) -> bool {
        !self.saved.survives_crash() || self.saved.queue_change(number, &encode())
    }

    fn changes_sent(&self, number: u64, request: dfs_proto::ids::RequestId) {
        self.saved.note_changes_sent(number, request);
    }

    fn changes_follow(&self, term: dfs_proto::ids::Term, index: dfs_proto::ids::LogIndex) {
        self.saved.note_log_seen(term, index);
    }

    fn changes_resolved(&self, number: u64) -> bool {
        self.saved.resolve_changes(number)
    }
}

/// The device and its readers.
#[derive(Debug)]
pub(super) struct Queue(pub(super) Device, pub(super) Arc<Appends>);

impl RequestQueue for Queue {
    fn dispatched(&self) -> Work<'_> {
        /// The queue of a busy mount is never empty, but it is shorter than this.
        const QUEUED_MAX: u64 = 2048;
        let Queue(device, readers) = self;
        let until = readers.dispatched() + QUEUED_MAX;
        Box::pin(async move {
            while device.has_request() && readers.dispatched() < until && !device.is_disconnected() {
                tokio::time::sleep(RECHECK).await;
            }
            readers.drain_readers(None).await;
        })
    }
}

/// The kernel's caches.
#[derive(Debug)]
pub(crate) struct Kernel {
    pub(super) device: Device,
    pub(super) numbers: Numbers,
}

impl Kernel {
    /// Returns the number under which the kernel may have an inode, or 0. The cluster's root is not part of the mount of a
    /// subdirectory, and its number means that subdirectory to the kernel.
    fn node(&self, ino: Ino) -> u64 {
        if ino == Ino::ROOT && self.numbers.root != Ino::ROOT { 0 } else { self.numbers.number(ino).0 }
    }
}

impl KernelCache for Kernel {
    fn invalidate_pages(&self, ino: Ino, offset: u64, len: u64) -> io::Result<()> {
        self.device.invalidate_inode(self.node(ino), offset.cast_signed(), len.cast_signed()).map(drop)
    }

    fn raise_size(&self, ino: Ino, size: u64) -> io::Result<()> {
        self.device.raise_size(self.node(ino), size)
    }
}

impl KernelNames for Kernel {
    fn invalidate_attrs(&self, ino: Ino) -> io::Result<bool> {
        self.device.invalidate_attrs(self.node(ino))
    }

    fn invalidate_dir(&self, dir: Ino) -> io::Result<bool> {
        self.device.invalidate_pages(self.node(dir))
    }

    fn invalidate_entry(&self, dir: Ino, name: &[u8]) -> io::Result<()> {
        self.device.invalidate_entry(self.node(dir), name)
    }

    fn invalidate_all_entries(&self) -> io::Result<()> {
        self.device.invalidate_all_entries()
    }
}
