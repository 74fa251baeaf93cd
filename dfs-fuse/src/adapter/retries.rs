//! Handles system calls that the kernel retries after ESTALE.
//!
//! A call by path is a lookup followed by a request for the inode. Between the two, another client can rename a new
//! file over the name, and the request fails with ESTALE. The kernel retries once and returns a second ESTALE to the
//! application, which on a local disk would have found one of the files. The file that the second lookup finds is
//! therefore held open briefly, so that it outlives its name.
//!
//! A rename is two lookups followed by a request. Between the lookups, another client can make the same rename. The
//! kernel then finds one inode under both names, which POSIX defines as a no-op, and reports success. Two workers could
//! thus claim the same job. A rename is therefore restarted if it finds an inode that the kernel has under another
//! name.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dfs_client::{Caller, Error, Found};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, FileKind};
use parking_lot::{Mutex, MutexGuard};

use super::Shared;
use crate::inodes::{Inodes, NameHash};
use crate::{clock, procfs};

/// The longest time between two requests of one system call.
const NEXT_REQUEST: Duration = Duration::from_secs(2);
/// The most attempts at a step that another client or the scheduler can disrupt. After that, the call proceeds
/// unprotected.
const TRIES: usize = 100;
/// The interval between checks of a thread that has sent its request but is not asleep yet.
const RECHECK: Duration = Duration::from_millis(1);

/// The reason why a thread got ESTALE.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    /// The inode with this name no longer existed.
    Gone(NameHash),
    /// The thread's rename found an inode that has moved. The entry ends when the kernel sends that rename or a lookup
    /// finds no name, so it lingers if the kernel completes the call by itself.
    Moved,
}

/// The system calls that are being retried.
#[derive(Debug)]
pub(crate) struct Retries {
    inodes: Arc<Inodes>,
    /// No other lock is taken under it.
    all: Mutex<Vec<Retry>>,
}

#[derive(Debug)]
struct Retry {
    pid: u32,
    cause: Cause,
    since: Instant,
    /// The result of the call's last lookup.
    found: Option<Entry>,
}

#[derive(Debug)]
struct Entry {
    parent: Ino,
    name: Vec<u8>,
    ino: Ino,
}

impl Retry {
    fn is(&self, pid: u32, cause: Cause) -> bool {
        (self.pid, self.cause) == (pid, cause)
    }
}

impl Retries {
    pub(super) fn new(inodes: Arc<Inodes>) -> Arc<Retries> {
        Arc::new(Retries { inodes, all: Mutex::default() })
    }

    /// Records that the thread is about to get ESTALE for the inode. Returns whether it recently got ESTALE for the
    /// same name.
    pub(super) fn gone(&self, pid: u32, ino: Ino) -> bool {
        let Some(cause) = self.inodes.name(ino).map(Cause::Gone) else { return false };
        let again = self.has(pid, cause);
        self.begin(pid, cause);
        again
    }

    fn begin(&self, pid: u32, cause: Cause) {
        self.end(pid, cause);
        self.recent().push(Retry { pid, cause, since: clock::now(), found: None });
    }

    fn has(&self, pid: u32, cause: Cause) -> bool {
        self.recent().iter().any(|retry| retry.is(pid, cause))
    }

    pub(super) fn end(&self, pid: u32, cause: Cause) {
        self.recent().retain(|retry| !retry.is(pid, cause));
    }

    /// Records a lookup result of a retried rename, and returns the previous one.
    fn found(&self, pid: u32, entry: Entry) -> Option<Entry> {
        self.recent().iter_mut().find(|retry| retry.is(pid, Cause::Moved))?.found.replace(entry)
    }

    fn recent(&self) -> MutexGuard<'_, Vec<Retry>> {
        let mut retries = self.all.lock();
        retries.retain(|retry| clock::now().duration_since(retry.since) < NEXT_REQUEST);
        retries
    }
}

async fn renames(pid: u32) -> bool {
    for _ in 0..TRIES {
        match procfs::renames(pid) {
            Some(renames) => return renames,
            None => tokio::time::sleep(RECHECK).await,
        }
    }
    false
}

impl Shared {
    /// Looks up a name for the kernel. `None` means that the kernel must retry the call.
    pub(super) async fn lookup_with_retry(
        &self,
        parent: Ino,
        name: &[u8],
        hash: NameHash,
        caller: Caller,
    ) -> Result<Option<Found>, Error> {
        let (retries, pid) = (&self.tasks.retries, caller.pid);
        let found = if retries.has(pid, Cause::Gone(hash)) {
            Box::pin(self.find_and_hold(parent, name, caller)).await?
        } else {
            self.client.find(parent, name, caller).await?
        };
        let Found::Inode(attr) = &found else { return Ok(Some(found)) };
        let mut suspect = self.inodes.has_other_name(attr.ino, hash);
        if retries.has(pid, Cause::Moved) {
            // On the retry, both lookups arrive here. Another ESTALE would reach the application, which is better than
            // a false success.
            let before = retries.found(pid, Entry { parent, name: name.to_vec(), ino: attr.ino });
            let source = before.filter(|before| suspect && before.ino == attr.ino);
            suspect = match source {
                Some(source) => !Box::pin(self.still_is(&source, caller)).await,
                None => false,
            };
        }
        if suspect && Box::pin(renames(pid)).await {
            retries.begin(pid, Cause::Moved);
            return Ok(None);
        }
        Ok(Some(found))
    }

    async fn still_is(&self, entry: &Entry, caller: Caller) -> bool {
        self.client.lookup(entry.parent, &entry.name, caller).await.is_ok_and(|attr| attr.ino == entry.ino)
    }

    /// Looks up a name for a call that is retried after ESTALE, and holds the file open briefly.
    async fn find_and_hold(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Found, Error> {
        for _ in 0..TRIES {
            let found = self.client.find(parent, name, caller).await?;
            let attr = match &found {
                Found::Inode(attr) if attr.kind == FileKind::File => attr,
                Found::Inode(_) | Found::Nothing(_) => return Ok(found),
            };
            // No application gets this handle, and the retried call may not need read permission.
            let holder = self.client.privileged_caller(attr);
            match self.client.open(attr.ino, Access { read: true, write: false }, false, holder).await {
                Err(Error::Stale) => continue,
                // If the error affects the call, the call will encounter it too.
                Err(_) => {}
                Ok(file) => {
                    let client = self.client.clone();
                    tokio::spawn(async move {
                        tokio::time::sleep(NEXT_REQUEST).await;
                        client.release(file);
                    });
                }
            }
            return Ok(found);
        }
        self.client.find(parent, name, caller).await
    }
}
