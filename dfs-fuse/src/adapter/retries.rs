//! Handles system calls that the kernel retries after ESTALE.
//!
//! A call by path is a lookup followed by a request for the inode. Between the two, another client can rename a new
//! file over the name, and the request fails with ESTALE. The kernel retries once and returns a second ESTALE to the
//! application, which on a local disk would have found one of the files. The file that the second lookup finds is
//! therefore held open briefly, so that it outlives its name.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dfs_client::{Caller, Error, Found};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, FileKind};
use parking_lot::{Mutex, MutexGuard};

use super::Shared;
use crate::clock;
use crate::inodes::{Inodes, NameHash};

/// The longest time between two requests of one system call.
const NEXT_REQUEST: Duration = Duration::from_secs(2);
/// The most attempts at a step that another client can disrupt. After that, the call proceeds unprotected.
const TRIES: usize = 100;

/// What a thread's earlier request means for its next one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    /// The earlier request got ESTALE, because the inode with this name no longer existed.
    Gone(NameHash),
    /// The earlier request was a rename, and got an [alias](super::renames).
    Aliased,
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

    pub(super) fn begin(&self, pid: u32, cause: Cause) {
        self.end(pid, cause);
        self.recent().push(Retry { pid, cause, since: clock::now() });
    }

    fn has(&self, pid: u32, cause: Cause) -> bool {
        self.recent().iter().any(|retry| retry.is(pid, cause))
    }

    /// Removes the entry, and returns whether there was one.
    pub(super) fn end(&self, pid: u32, cause: Cause) -> bool {
        self.recent().extract_if(.., |retry| retry.is(pid, cause)).count() > 0
    }

    fn recent(&self) -> MutexGuard<'_, Vec<Retry>> {
        let mut retries = self.all.lock();
        retries.retain(|retry| clock::now().duration_since(retry.since) < NEXT_REQUEST);
        retries
    }
}

impl Shared {
    /// Looks up a name for the kernel.
    pub(super) async fn lookup_with_retry(
        &self,
        parent: Ino,
        name: &[u8],
        hash: NameHash,
        caller: Caller,
    ) -> Result<Found, Error> {
        if self.tasks.retries.has(caller.pid, Cause::Gone(hash)) {
            Box::pin(self.find_and_hold(parent, name, caller)).await
        } else {
            self.client.find(parent, name, caller).await
        }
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
