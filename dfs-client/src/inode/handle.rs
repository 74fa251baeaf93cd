//! File handles. A [`FileHandle`] belongs to the application and can outlive sessions. It points to an [`OpenFile`], which
//! belongs to one session and is replaced by `file::reopen`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Access, Attr};
use dfs_proto::units::Timespec;
use parking_lot::{Mutex, MutexGuard};

use crate::error::{Error, Result};
use crate::handover::{AtRisk, SavedHandle, SavedPhase};
use crate::inode::Inode;
use crate::inode::errseq::Seen;
use crate::inode::follower::Follower;
use crate::inode::lock_quota::{LockCharge, LockQuota};
use crate::inode::read_pattern::Stream;
use crate::inode::state::State;
use crate::lease::CachedAttr;

/// An open file. Clones are the same open file.
///
/// If the session expires, the client reopens the file in the next one. See [`FileHandle::is_stale`] for the exceptions.
#[derive(Clone, Debug)]
pub struct FileHandle(pub(crate) Arc<Descriptor>);

/// The part of an open file that is independent of the session.
#[derive(Debug)]
pub(crate) struct Descriptor {
    ino: Ino,
    /// Identifies the file together with `ino`: a master that was restored from an old backup can reuse inode numbers.
    pub(crate) btime: Timespec,
    /// The handle number of the original open.
    pub(crate) first_id: Handle,
    access: Access,
    pages: Pages,
    pub(crate) leased: Option<Box<Leased>>,
    /// The quota of the user who first locked the file through this handle. Without one, only the session's limit applies.
    pub(crate) lock_quota: OnceLock<LockQuota>,
    pub(crate) follower: Mutex<Follower>,
    /// Locked after the inode's state and before the client's leaf locks.
    binding: Mutex<Binding>,
}

/// The state of a file when it was opened under its directory's lease.
#[derive(Debug)]
pub(crate) struct Leased {
    pub(crate) attr: CachedAttr,
    /// Whether the kernel's pages are from under that lease. All such opens of the file share it.
    pub(crate) in_kernel: Arc<AtomicBool>,
}

/// A descriptor's most recent open at the master.
#[derive(Debug)]
pub(crate) struct Binding {
    pub(crate) open: Arc<OpenFile>,
    pub(crate) phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Open,
    /// The master does not know the open. See `file::leased`.
    Leased,
    /// The session has ended. Holds the error of the last attempt to reopen, if there was one.
    Suspended(Option<Error>),
    Reopening,
    /// It lost data, a lock or its file, and is never reopened.
    Failed,
    Released,
}

/// An open of a file in one session.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub(crate) inode: Arc<Inode>,
    pub(crate) id: Handle,
    /// The inode's number of opens, including this one.
    pub(crate) serial: u64,
    pub(crate) access: Access,
    /// Locked after the inode's state.
    pub(crate) seen: Mutex<Seen>,
    /// Locked after the inode's state.
    pub(crate) stream: Mutex<Stream>,
    /// The inode's write count after the last write through this handle that returned before it was committed.
    last_write: AtomicU64,
}

impl OpenFile {
    /// Records that the inode's latest uncommitted write came through this handle.
    pub(crate) fn note_write(&self, state: &State) {
        self.last_write.store(state.writeback.writes(), Ordering::Relaxed);
    }

    pub(crate) fn has_written(&self) -> bool {
        self.last_write.load(Ordering::Relaxed) > 0
    }

    /// Returns whether a write through this handle is still buffered or uncommitted.
    pub(crate) fn has_unflushed_writes(&self, state: &State) -> bool {
        !state.is_flushed() && !state.writeback.has_flushed(self.last_write.load(Ordering::Relaxed))
    }

    /// Returns an error of an earlier write that this handle has not reported, once.
    pub(crate) fn report(&self) -> Result<()> {
        self.inode.lock().errors.check(&mut self.seen.lock())
    }

    /// Returns the same error as [`OpenFile::report`], but leaves it for the next fsync to report again.
    pub(crate) fn at_close(&self) -> Result<()> {
        self.inode.lock().errors.at_close(&mut self.seen.lock())
    }
}

/// How a kernel may cache the pages of a newly opened file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pages {
    /// Not at all: there is no grant.
    Uncached,
    /// The grant is new, so pages from earlier opens are invalid.
    Fresh,
    /// The grant was held all along.
    Kept,
}

impl FileHandle {
    /// Creates a handle and registers it with its inode.
    pub(crate) fn new(
        inode: &Arc<Inode>,
        state: &mut State,
        attr: &Attr,
        id: Handle,
        access: Access,
        pages: Pages,
    ) -> FileHandle {
        FileHandle::build(inode, state, attr, (id, id, access), pages, None)
    }

    /// Saves the handle for a successor.
    pub(crate) fn save(&self) -> SavedHandle {
        let (open, phase) = (self.open(), self.binding().phase);
        let state = open.inode.lock();
        let error = state.errors.due(*open.seen.lock()).err().map(Error::status);
        SavedHandle {
            ino: self.0.ino,
            btime: self.0.btime,
            access: self.0.access,
            first_id: self.0.first_id,
            cached: self.cached(),
            phase: match phase {
                Phase::Open => SavedPhase::Open(open.id),
                Phase::Leased | Phase::Suspended(_) | Phase::Reopening => SavedPhase::Suspended,
                Phase::Failed | Phase::Released => SavedPhase::Failed,
            },
            error,
            follows: state.handles.has_followed(open.id),
            lockers: (
                state.locks.owners_through(open.id).collect(),
                self.0.lock_quota.get().map(|quota| quota.uid),
            ),
        }
    }

    /// Works like [`FileHandle::new`]. A predecessor's handle may have had another `first_id`. One that is `leased` was opened under
    /// its directory's lease, for an inode outside the table.
    pub(crate) fn build(
        inode: &Arc<Inode>,
        state: &mut State,
        attr: &Attr,
        (first_id, id, access): (Handle, Handle, Access),
        pages: Pages,
        leased: Option<Box<Leased>>,
    ) -> FileHandle {
        let open = Arc::new(OpenFile {
            inode: Arc::clone(inode),
            id,
            access,
            serial: state.handles.count_open(),
            seen: Mutex::new(state.errors.now()),
            stream: Mutex::default(),
            last_write: AtomicU64::new(0),
        });
        let binding =
            Mutex::new(Binding { open, phase: if leased.is_some() { Phase::Leased } else { Phase::Open } });
        let descriptor = Arc::new(Descriptor {
            ino: inode.ino,
            btime: attr.btime,
            first_id,
            access,
            pages,
            leased,
            lock_quota: OnceLock::new(),
            follower: Mutex::default(),
            binding,
        });
        state.handles.bind(id, &descriptor);
        FileHandle(descriptor)
    }

    pub(crate) fn binding(&self) -> MutexGuard<'_, Binding> {
        self.0.binding.lock()
    }

    /// Returns the most recent open. Its session may have ended.
    pub(crate) fn open(&self) -> Arc<OpenFile> {
        Arc::clone(&self.binding().open)
    }

    /// Returns the attributes and the lease on which the handle depends, unless it is registered.
    pub(crate) fn lease(&self) -> Option<CachedAttr> {
        self.0.leased.as_ref().filter(|_| self.binding().phase == Phase::Leased).map(|leased| leased.attr)
    }

    /// Returns whether the handle still has the inode of its own from an open under a lease.
    pub(crate) fn is_unregistered(&self) -> bool {
        self.0.leased.is_some() && self.id() == self.0.first_id
    }

    /// Moves a handle from [`Phase::Leased`] to [`Phase::Reopening`]. Returns its open if it did.
    pub(crate) fn begin_registration(&self) -> Option<Arc<OpenFile>> {
        self.0.leased.as_ref()?;
        let mut binding = Some(self.binding()).filter(|binding| binding.phase == Phase::Leased)?;
        binding.phase = Phase::Reopening;
        Some(Arc::clone(&binding.open))
    }

    /// Charges a request that can add a lock, if the handle has a lock quota.
    pub(crate) fn reserve_lock(&self) -> Result<Option<LockCharge>> {
        self.0.lock_quota.get().map(LockQuota::reserve).transpose()
    }

    /// Returns the file's inode number.
    #[must_use]
    pub fn ino(&self) -> Ino {
        self.0.ino
    }

    /// Returns the file's birth time, which identifies it together with its inode number.
    #[must_use]
    pub fn btime(&self) -> Timespec {
        self.0.btime
    }

    /// Returns whether the file was opened with [`Client::open_program`](crate::Client::open_program).
    #[must_use]
    pub fn executes(&self) -> bool {
        self.0.first_id.executes()
    }

    /// Returns whether the file was opened with [`Client::open_to_append`](crate::Client::open_to_append).
    #[must_use]
    pub fn appends(&self) -> bool {
        self.0.first_id.appends()
    }

    /// Returns whether the handle is a follower, or `None` if it cannot become one.
    #[must_use]
    pub fn follows(&self) -> Option<bool> {
        let follower = self.0.follower.lock();
        (!self.access().write && !self.executes() && !follower.is_excluded()).then(|| follower.is_following())
    }

    /// Returns what a crash would cost this handle now. One that has failed counts as having lost both.
    #[must_use]
    pub fn at_risk(&self) -> AtRisk {
        let open = self.open();
        let state = open.inode.lock();
        if self.binding().phase == Phase::Failed {
            return AtRisk { writes: true, locks: true };
        }
        let locks = !state.is_dead() && state.locks.holds_through(open.id);
        AtRisk { writes: open.has_unflushed_writes(&state), locks }
    }

    /// Returns the handle's number, which is unique in the session. It changes when the file is reopened.
    #[must_use]
    pub fn id(&self) -> Handle {
        self.binding().open.id
    }

    /// Returns the access mode of the open.
    #[must_use]
    pub fn access(&self) -> Access {
        self.0.access
    }

    /// Returns the size that the master last reported, extended by buffered writes.
    #[must_use]
    pub fn known_size(&self) -> u64 {
        self.open().inode.lock().visible_size()
    }

    /// Stops reads through this handle from prefetching at or beyond `end`.
    pub fn limit_read_ahead(&self, end: u64) {
        self.open().stream.lock().limit = Some(end);
    }

    /// Returns whether the handle has failed permanently: it lost unflushed writes or a lock when its session ended, or its file
    /// was deleted before it could be reopened.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        let phase = self.binding().phase;
        phase == Phase::Failed || (phase == Phase::Released && self.open().inode.lock().is_dead())
    }

    /// Returns whether all of this client's writes and attribute changes to the file are committed.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.open().inode.lock().is_flushed()
    }

    /// Returns whether the file was opened under a grant, so that the kernel may cache pages.
    #[must_use]
    pub fn cached(&self) -> bool {
        self.0.pages != Pages::Uncached
    }

    /// Returns whether another client may have written the file before this client reopened it in the present session.
    #[must_use]
    pub fn was_taken_over(&self) -> bool {
        self.open().inode.lock().was_taken_over
    }

    /// Returns whether the kernel's pages from earlier opens are valid: the grant or lease was held since it last dropped them.
    #[must_use]
    pub fn keeps_pages(&self) -> bool {
        match &self.0.leased {
            Some(leased) => leased.in_kernel.load(Ordering::Acquire),
            None => {
                self.0.pages == Pages::Kept
                    && self.open().inode.lock().granted.as_ref().is_some_and(|it| it.in_kernel)
            }
        }
    }

    /// Records that a kernel receives this open, and so drops its pages unless [`FileHandle::keeps_pages`].
    pub fn reaches_kernel(&self) {
        self.0.leased.iter().for_each(|leased| leased.in_kernel.store(true, Ordering::Release));
        self.open().inode.lock().granted.iter_mut().for_each(|granted| granted.in_kernel = true);
    }
}
