//! Reopens files in a new session after the previous one expired or was evicted.
//!
//! When a session ends, a handle that loses unflushed writes or a lock fails permanently. Every other handle is *suspended* and
//! then reopened: by the first call that needs it, or in the background, so that the master keeps idle files alive and
//! invalidates their pages again. No cached data survives. Unsynced chunks carry over through `io::unsynced_closed`, and unreported
//! errors carry over with the handle.
//!
//! A call that fails because of the session's end is repeated on the reopened file.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::Getattr;
use dfs_proto::planted;
use tokio::task::JoinSet;

use crate::config::{Ack, Caller, Changed};
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::file::Files;
use crate::file::leased::has_same_data;
use crate::file::open::OpenMode;
use crate::inode::{FileHandle, Inode, Leased, OpenFile, Phase, State};
use crate::lease::CachedAttr;
use crate::net::Net;
use crate::rpc::Scope;

/// Background reopens in flight at once.
const REOPENS_MAX: usize = 32;

/// Handles that are suspended or being reopened.
#[derive(Debug, Default)]
pub(super) struct Suspended(BTreeMap<(Ino, Handle), FileHandle>);

impl Suspended {
    pub(super) fn insert(&mut self, file: &FileHandle) {
        self.0.insert((file.ino(), file.0.first_id), file.clone());
    }

    fn remove(&mut self, file: &FileHandle) {
        self.0.remove(&(file.ino(), file.0.first_id));
    }

    pub(super) fn all(&self) -> Vec<FileHandle> {
        self.0.values().cloned().collect()
    }

    fn of(&self, ino: Ino) -> impl Iterator<Item = &FileHandle> {
        self.0.range((ino, Handle(0))..=(ino, Handle(u64::MAX))).map(|(_, file)| file)
    }
}

impl FileHandle {
    /// Returns whether the caller must now run [`Files::reopen`].
    fn begin_reopen(&self) -> bool {
        let mut binding = self.binding();
        let begins = matches!(binding.phase, Phase::Suspended(_));
        if begins {
            binding.phase = Phase::Reopening;
        }
        begins
    }
}

impl<N: Net> Files<N> {
    /// Returns whether a handle of the file waits to be reopened.
    pub(crate) fn is_suspended(&self, ino: Ino) -> bool {
        self.suspended.lock().of(ino).next().is_some()
    }

    /// Suspends or fails each handle of an inode whose session has ended. Must run before its dirty data is dropped.
    ///
    /// Returns whether one of them has lost writes.
    pub(super) fn suspend_handles(&self, ino: Ino, state: &mut State) -> bool {
        let mut lost_writes = false;
        self.pass_errors_to_suspended(ino, state);
        state.locks.clear_charges();
        for file in state.handles.take_descriptors() {
            let mut binding = file.binding();
            if binding.phase != Phase::Open {
                continue;
            }
            let lost = if binding.open.has_unflushed_writes(state) {
                lost_writes = true;
                "unflushed writes"
            } else if state.locks.holds_through(binding.open.id) && !planted!(ReopenWithoutLock) {
                "a lock"
            } else {
                binding.phase = Phase::Suspended(None);
                self.suspended.lock().insert(&file);
                continue;
            };
            log::error!(ino:%; "a descriptor lost {lost} with the session; the application must open the file again");
            binding.phase = Phase::Failed;
        }
        lost_writes
    }

    /// Passes the errors of an inode that leaves the table to handles that are still suspended from an earlier session. The
    /// inode had taken over their unsynced chunks, so its errors can concern their writes.
    pub(super) fn pass_errors_to_suspended(&self, ino: Ino, state: &State) {
        let Some(error) = state.errors.last() else { return };
        let files: Vec<_> = self.suspended.lock().of(ino).cloned().collect();
        for file in files {
            file.open().seen.lock().inherited = Some(error);
        }
    }

    /// Marks a handle as released, so that it is not reopened, and returns its last open.
    pub(super) fn unbind(&self, file: &FileHandle) -> Arc<OpenFile> {
        let mut binding = file.binding();
        if std::mem::replace(&mut binding.phase, Phase::Released) != Phase::Open {
            self.suspended.lock().remove(file);
        }
        Arc::clone(&binding.open)
    }

    /// Runs `call`, and repeats it on the reopened file whenever it fails because the session has ended.
    pub(crate) async fn across_sessions<T, F: Future<Output = Result<T>>>(
        self: &Arc<Self>,
        file: &FileHandle,
        until: Until,
        call: impl Fn(Arc<OpenFile>) -> F,
    ) -> Result<T> {
        if file.is_unregistered() {
            Box::pin(self.ensure_open(file, until)).await?;
        }
        loop {
            let open = file.open();
            let error = match call(Arc::clone(&open)).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            Box::pin(self.recover(file, &open, error, until)).await?;
        }
    }

    /// Waits until a call that failed on `open` may be repeated. Returns `error` if it may not.
    pub(crate) async fn recover(
        self: &Arc<Self>,
        file: &FileHandle,
        open: &OpenFile,
        error: Error,
        until: Until,
    ) -> Result<()> {
        if open.inode.ended_with(error) && self.ensure_open(file, until).await? { Ok(()) } else { Err(error) }
    }

    /// Reopens the handle if it is suspended. Returns false if it has failed permanently.
    pub(crate) async fn ensure_open(self: &Arc<Self>, file: &FileHandle, until: Until) -> Result<bool> {
        self.register(file);
        loop {
            let open = file.open();
            let mut changed = std::pin::pin!(open.inode.changed.notified());
            changed.as_mut().enable();
            if file.begin_reopen() {
                // In its own task: a cancelled open would leak a handle at the master.
                self.env.spawn(Arc::clone(self).reopen(file.clone()));
            }
            let waits = {
                let binding = file.binding();
                binding.phase == Phase::Reopening && Arc::ptr_eq(&binding.open, &open)
            };
            if waits {
                until.bound(changed).await?;
            }
            match file.binding().phase {
                Phase::Open => return Ok(true),
                Phase::Failed | Phase::Released => return Ok(false),
                Phase::Suspended(Some(error)) => return Err(error),
                Phase::Suspended(None) | Phase::Reopening | Phase::Leased => {}
            }
        }
    }

    /// Reopens all suspended handles.
    pub(crate) async fn reopen_suspended(self: Arc<Self>) {
        let files = self.suspended.lock().all();
        let mut tasks = JoinSet::new();
        for file in files {
            if tasks.len() >= REOPENS_MAX {
                tasks.join_next().await;
            }
            if file.begin_reopen() {
                self.env.spawn_in(&mut tasks, Arc::clone(&self).reopen(file));
            }
        }
        tasks.detach_all();
    }

    /// Takes a handle out of [`Phase::Reopening`] and wakes the calls that wait for it.
    pub(super) async fn reopen(self: Arc<Self>, file: FileHandle) {
        let (ino, old) = (file.ino(), file.open());
        if old.access.write {
            self.outwait_writes_in_doubt(&old.inode).await;
        }
        while file.binding().phase == Phase::Reopening {
            match self.open_again(&file).await {
                Ok((attr, new)) if attr.btime != file.0.btime => {
                    self.release(new);
                    self.reopen_failed(&file, Error::Stale);
                }
                Ok((attr, new)) if self.rebind(&file, &old, &new.open()) => {
                    let is_unchanged = |leased: &Leased| {
                        old.id == file.0.first_id && new.cached() && has_same_data(&leased.attr, &attr)
                    };
                    if old.access.read && !file.0.leased.as_deref().is_some_and(is_unchanged) {
                        // Page faults and sendfile use the kernel's size without revalidating it.
                        let changed = Changed { files: vec![(ino, attr.size)], ..Changed::default() };
                        self.env.upcalls.changed(changed, Ack::new().0);
                    }
                    break;
                }
                Ok((_, new)) => self.release(new),
                Err(error) => {
                    self.reopen_failed(&file, error);
                    break;
                }
            }
        }
        old.inode.changed.notify_waiters();
    }

    /// Returns the caller with as many rights to an open file as the export gives. Permissions were checked at the original open, and
    /// later changes should not affect an open file.
    pub(super) async fn reopener(&self, ino: Ino) -> Result<Caller> {
        if !self.env.squashes() {
            return Ok(Caller::default());
        }
        Ok(self.env.privileged(&self.rpc.call_in(&Getattr { ino }, Scope::Any, Until::NEVER).await?))
    }

    async fn open_again(self: &Arc<Self>, file: &FileHandle) -> Result<(CachedAttr, FileHandle)> {
        let ino = file.ino();
        let caller = self.reopener(ino).await?;
        let mode = OpenMode::Reopen { executes: file.executes(), appends: file.appends() };
        self.open_file(ino, file.access(), mode, caller, Until::NEVER).await
    }

    /// Waits until chunk servers reject the old session's unanswered writes, which could otherwise overwrite later ones. After an
    /// outage they already do. After an eviction this takes about one lease.
    async fn outwait_writes_in_doubt(&self, inode: &Inode) {
        let expiry = {
            let state = inode.lock();
            if !state.ops.any_in_doubt() {
                return;
            }
            state.gate.capabilities_expire()
        };
        tokio::time::sleep(Duration::from_micros(expiry.0.saturating_sub(self.env.net.now().0))).await;
    }

    /// Points the handle to `new`. Returns false if the handle was released or the new session has ended too.
    fn rebind(&self, file: &FileHandle, old: &OpenFile, new: &Arc<OpenFile>) -> bool {
        let old_errors = old.inode.lock().errors;
        let mut state = new.inode.lock();
        let mut binding = file.binding();
        // Only a live inode has descriptors.
        if !state.handles.is_bound(new.id) || binding.phase != Phase::Reopening {
            return false;
        }
        state.handles.bind(new.id, &file.0);
        let seen = old_errors.carry_over(*old.seen.lock());
        *new.seen.lock() = seen;
        let limit = old.stream.lock().limit;
        new.stream.lock().limit = limit;
        (binding.open, binding.phase) = (Arc::clone(new), Phase::Open);
        self.suspended.lock().remove(file);
        true
    }

    fn reopen_failed(&self, file: &FileHandle, error: Error) {
        let mut binding = file.binding();
        if binding.phase != Phase::Reopening {
            return;
        }
        // The last three mean that the inode number is no longer a regular file's.
        if matches!(error, Error::Stale | Error::NotFound | Error::IsDir | Error::Loop | Error::Invalid) {
            log::warn!(ino:% = file.ino(); "cannot reopen the file: it was deleted");
            binding.phase = Phase::Failed;
            self.suspended.lock().remove(file);
        } else {
            log::warn!(ino:% = file.ino(); "cannot reopen the file: {error}; the next call on it retries");
            binding.phase = Phase::Suspended(Some(error));
        }
    }
}
