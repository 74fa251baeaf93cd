//! Calls that the kernel repeats.
//!
//! A call by path is a lookup and then a request for the inode. Between the two another mount can rename a new file over that
//! one, which is then gone: ESTALE. The kernel tries once more and hands a second ESTALE to the program, which on a local disk
//! would have found either file. So the file that the second lookup finds is held open for a moment, and outlives its name.
//!
//! A rename is two lookups and then a request. Between the lookups another mount can make the same rename: the kernel finds one
//! inode under both names, for which POSIX has a rename do nothing, and tells its program that it succeeded. Two workers would
//! have taken one job. So a rename that finds an inode which the kernel has under another name is made to begin anew.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dfs_client::{Caller, Error, Found};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, FileKind};

use super::Shared;
use crate::inodes::{Inodes, NameHash};
use crate::{clock, procfs};

/// How long a thread may take from one request of a call to the next.
const NEXT_REQUEST: Duration = Duration::from_secs(2);
/// Of what another mount or the scheduler can spoil; then the kernel is left to its luck.
const TRIES: usize = 100;
/// Between two looks at a thread that has made its request and is not asleep yet.
const FALLING_ASLEEP: Duration = Duration::from_millis(1);

/// Why a thread was answered ESTALE.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    /// The inode that had this name was gone.
    Gone(NameHash),
    /// Its rename found an inode that has moved. Until the kernel sends that rename, or a name is not there; so it lingers where
    /// the kernel ends the call by itself.
    Moved,
}

/// Calls that are being repeated.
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
    /// By its last lookup.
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

    /// The thread is about to hear that the inode is gone. Whether it has just heard so of what had that name.
    pub(super) fn gone(&self, pid: u32, ino: Ino) -> bool {
        let Some(cause) = self.inodes.name(ino).map(Cause::Gone) else { return false };
        let again = self.has(pid, cause);
        self.begin(pid, cause);
        again
    }

    fn begin(&self, pid: u32, cause: Cause) {
        self.end(pid, cause);
        self.young().push(Retry { pid, cause, since: clock::now(), found: None });
    }

    fn has(&self, pid: u32, cause: Cause) -> bool {
        self.young().iter().any(|retry| retry.is(pid, cause))
    }

    pub(super) fn end(&self, pid: u32, cause: Cause) {
        self.young().retain(|retry| !retry.is(pid, cause));
    }

    /// A rename that is being repeated has found this. What it found before.
    fn found(&self, pid: u32, entry: Entry) -> Option<Entry> {
        self.young().iter_mut().find(|retry| retry.is(pid, Cause::Moved))?.found.replace(entry)
    }

    fn young(&self) -> MutexGuard<'_, Vec<Retry>> {
        let mut retries = self.all.lock().unwrap_or_else(PoisonError::into_inner);
        retries.retain(|retry| clock::now().duration_since(retry.since) < NEXT_REQUEST);
        retries
    }
}

async fn renames(pid: u32) -> bool {
    for _ in 0..TRIES {
        match procfs::renames(pid) {
            Some(renames) => return renames,
            None => tokio::time::sleep(FALLING_ASLEEP).await,
        }
    }
    false
}

impl Shared {
    /// What the kernel is to find under a name. `None`: it is to repeat the call.
    pub(super) async fn look_up(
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
            // This time both lookups come here. The program would hear of a refusal: better that than a false success.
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

    /// A lookup for a call whose inode was gone.
    async fn find_and_hold(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Found, Error> {
        for _ in 0..TRIES {
            let found = self.client.find(parent, name, caller).await?;
            let attr = match &found {
                Found::Inode(attr) if attr.kind == FileKind::File => attr,
                Found::Inode(_) | Found::Nothing(_) => return Ok(found),
            };
            // No program gets this handle, and its call may be one that takes no right to read.
            let holder = self.client.privileged_caller(attr);
            match self.client.open(attr.ino, Access { read: true, write: false }, false, holder).await {
                Err(Error::Stale) => continue,
                // The call meets it, if it matters to it.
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
