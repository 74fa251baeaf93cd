//! Opens files speculatively, and reads the small ones. An application that opens the files of a listing in turn would
//! otherwise wait for the master and a chunk server for each.
//!
//! These are ordinary opens. If the grant or the metadata lease ends first, the file is opened again for the
//! application. An unused open is closed after a second.

pub(super) mod predict;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, DirEntry, FileKind};
use dfs_proto::units::Micros;
use tokio::sync::oneshot;

use crate::config::Caller;
use crate::deadline::Until;
use crate::file::OpenMode;
use crate::inode::{FileHandle, Plan};
use crate::lease::LeaseStamp;
use crate::net::Net;
use crate::prefetch::Prefetch;
use crate::prefetch::open::predict::Reader;

const READ: Access = Access { read: true, write: false };
/// How long a prefetched file waits for the application's open.
const LIFE_US: u64 = 1_000_000;
const LIFE: Duration = Duration::from_micros(LIFE_US);
/// Larger files are opened but not read, because the application may want only a part.
const SMALL: u64 = 1 << 20;
/// The most prefetched files: enough for a few nested directories.
const WAITING_MAX: usize = 512;

/// The speculative opens and their predictor.
#[derive(Debug, Default)]
pub(super) struct OpenPrefetch {
    reader: Reader,
    /// The caller of the latest open.
    caller: Caller,
    files: BTreeMap<Ino, Opening>,
    /// The task that closes unused files is running.
    swept: bool,
}

/// A speculative open, in flight or complete.
#[derive(Debug)]
struct Opening {
    caller: Caller,
    since: Micros,
    /// The file was predicted a second time, which restarted its lifetime.
    is_renewed: bool,
    file: oneshot::Receiver<(FileHandle, LeaseStamp)>,
}

/// Returns whether two callers have the same permissions. Supplementary groups belong to the process.
fn has_same_rights(a: Caller, b: Caller) -> bool {
    (a.uid, a.gid) == (b.uid, b.gid) && (a.uid == 0 || a.pid == b.pid)
}

/// Polls all tasks as one, so that their concurrent requests to a server are sent in one batch.
async fn together<N: Net>(net: N, mut tasks: Vec<Pin<Box<impl Future<Output = ()>>>>) {
    poll_fn(|context| {
        net.together(|| tasks.retain_mut(|task| task.as_mut().poll(context).is_pending()));
        if tasks.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

impl<N: Net> Prefetch<N> {
    /// Returns the file if it was prefetched for this caller. Also reports the open to the predictor.
    pub(crate) async fn take_open(self: &Arc<Self>, ino: Ino, caller: Caller) -> Option<FileHandle> {
        let (opening, mut next, is_fast) = {
            let mut opens = self.opens.lock();
            opens.caller = caller;
            (opens.files.remove(&ino), opens.reader.opened(ino), opens.reader.is_fast())
        };
        if is_fast && opening.as_ref().is_some_and(|opening| has_same_rights(opening.caller, caller)) {
            next.extend(self.coming_files());
        }
        if opening.is_none() && next.is_empty() {
            next = self.dirs.unread_siblings(ino);
        }
        self.prefetch_files(next, caller);
        let opening = opening?;
        if !has_same_rights(opening.caller, caller) {
            self.close_prefetched([opening]);
            return None;
        }
        let (file, told) = opening.file.await.ok()?;
        if self.is_as_opened(&file, told) {
            // The application opens the file only now, so earlier errors do not concern it.
            let now = file.open().inode.lock().errors.now();
            *file.open().seen.lock() = now;
            return Some(file);
        }
        self.files.release(file);
        None
    }

    /// Reports a page of a listing to the predictor. `starts` and `ends` mark the first and the last page.
    pub(crate) fn listed(self: &Arc<Self>, dir: Ino, starts: bool, entries: &[DirEntry], ends: bool) {
        let (next, caller) = {
            let mut opens = self.opens.lock();
            (opens.reader.listed(dir, starts, entries, ends), opens.caller)
        };
        self.prefetch_files(next, caller);
    }

    /// See [`Reader::in_order`].
    pub(super) fn in_order(&self, entries: &[DirEntry], kind: FileKind) -> Vec<Ino> {
        self.opens.lock().reader.in_order(entries, kind)
    }

    /// Closes a prefetched file that was removed. The application is deleting the directory's files, not reading them.
    pub(crate) fn was_removed(&self, ino: Ino) {
        let opening = {
            let mut opens = self.opens.lock();
            let opening = opens.files.remove(&ino);
            if opening.is_some() {
                opens.reader.note_misprediction();
            }
            opening
        };
        self.close_prefetched(opening);
    }

    /// Returns whether the grant and the leases guarantee that the file and its permissions are unchanged since the
    /// open.
    fn is_as_opened(&self, file: &FileHandle, told: LeaseStamp) -> bool {
        if file.lease().is_some() && self.cache.trust_unwritten(file.ino(), told).is_zero() {
            return false;
        }
        let lease_is_valid = self.session.lease_is_valid(self.env.now());
        let open = file.open();
        let state = open.inode.lock();
        let as_opened = file.cached() && state.may_cache() && state.gate.is_open();
        lease_is_valid && as_opened && !self.cache.trust(file.ino(), told).is_zero()
    }

    fn prefetch_files(self: &Arc<Self>, files: Vec<Ino>, caller: Caller) {
        let mut tasks = Vec::with_capacity(files.len());
        let now = self.env.now();
        for ino in files {
            if let Some(opening) = self.opens.lock().files.get_mut(&ino)
                && has_same_rights(opening.caller, caller)
            {
                // The file was predicted far ahead, and the application is now close to it.
                if !std::mem::replace(&mut opening.is_renewed, true) {
                    opening.since = now;
                }
                continue;
            }
            if self.opens.lock().files.len() >= WAITING_MAX {
                break;
            }
            // The application already has this file open.
            if self.inodes.get(ino).is_some_and(|inode| !inode.lock().handles.is_empty()) {
                continue;
            }
            let (opened, file) = oneshot::channel();
            let opening = Opening { caller, since: now, is_renewed: false, file };
            let (replaced, first) = {
                let mut opens = self.opens.lock();
                (opens.files.insert(ino, opening), !std::mem::replace(&mut opens.swept, true))
            };
            self.close_prefetched(replaced);
            if first {
                self.env.spawn(Arc::clone(self).close_expired());
            }
            let prefetch = Arc::clone(self);
            tasks.push(Box::pin(async move {
                if let Some(found) = prefetch.open_and_fetch(ino, caller).await
                    && let Err((file, _)) = opened.send(found)
                {
                    prefetch.files.release(file);
                }
            }));
        }
        if !tasks.is_empty() {
            self.env.spawn(together(self.env.net.clone(), tasks));
        }
    }

    async fn open_and_fetch(&self, ino: Ino, caller: Caller) -> Option<(FileHandle, LeaseStamp)> {
        let (file, attr) = match self.files.open_leased(ino, caller) {
            Some((file, attr)) if file.keeps_pages() => return Some((file, attr.told)),
            Some(leased) => leased,
            None => {
                let opened =
                    self.files.open_file(ino, READ, OpenMode::Plain, caller, Until::within(LIFE)).await;
                opened.map(|(attr, file)| (file, attr)).ok()?
            }
        };
        let open = file.open();
        let inode = &open.inode;
        let fetches = {
            let mut state = inode.lock();
            let all = Plan { ahead_to: state.visible_size(), behind: 0, reach: 12 * SMALL, limit: u64::MAX };
            let is_wanted = state.may_cache() && (1..=SMALL).contains(&state.visible_size());
            is_wanted.then(|| self.io.plan_ahead(inode, &mut state, (0, 0), (open.id, all)))
        };
        for mut fetch in fetches.into_iter().flatten().map(Box::pin) {
            // Polled once here, so that its request is batched with those of the other files.
            if fetch.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                self.env.spawn(fetch);
            }
        }
        Some((file, attr.told))
    }

    fn close_prefetched(&self, files: impl IntoIterator<Item = Opening>) {
        for mut opening in files {
            // From now on, the opening task releases the file itself.
            opening.file.close();
            if let Ok((file, _)) = opening.file.try_recv() {
                let inode = Arc::clone(&file.open().inode);
                self.files.release(file);
                // No application has read the file, so a deferred close is useless.
                self.files.close_deferred(&inode);
            }
        }
    }

    /// Closes the prefetched files that have expired, until none is left.
    async fn close_expired(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LIFE / 2).await;
            let now = self.env.now();
            let (old, over) = {
                let mut opens = self.opens.lock();
                let is_old = |opening: &Opening| now.0.saturating_sub(opening.since.0) > LIFE_US;
                let old: Vec<_> = opens.files.extract_if(.., |_, opening| is_old(opening)).collect();
                opens.swept = !opens.files.is_empty();
                opens.reader.aged(old.len());
                if !opens.swept {
                    opens.reader.note_idle();
                }
                (old, !opens.swept)
            };
            self.close_prefetched(old.into_iter().map(|(_, opening)| opening));
            if over || self.session.view().closed {
                return;
            }
        }
    }
}
