//! Calls that the kernel repeats.
//!
//! A call by path is a lookup and then a request for the inode. Between the two another mount can rename a new file over that
//! one, which is then gone: ESTALE. The kernel tries once more and hands a second ESTALE to the program, which on a local disk
//! would have found either file. So the file that the second lookup finds is held open for a moment, and outlives its name.
//!
//! A rename is two lookups and then a request. Between the lookups another mount can make the same rename: the kernel finds one
//! inode under both names, for which POSIX has a rename do nothing, and tells its program that it succeeded. Two workers would
//! have taken one job. So a rename that finds an inode which the kernel has under another name is made to begin anew.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use dfs_client::{Caller, Error, Found, Told};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, FileKind};

use super::Shared;
use crate::inodes::NameHash;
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
    /// An inode was gone. Until a file is held for it.
    Gone,
    /// Its rename found an inode that has moved. Until the kernel sends that rename, or a name is not there.
    Moved,
}

/// Calls that are being repeated.
#[derive(Debug, Default)]
pub(super) struct Retries(Mutex<Vec<Retry>>);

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
    pub(super) fn begin(&self, pid: u32, cause: Cause) {
        self.end(pid, cause);
        self.young().push(Retry { pid, cause, since: clock::now(), found: None });
    }

    pub(super) fn has(&self, pid: u32, cause: Cause) -> bool {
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
        let mut retries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
        caller: Caller,
    ) -> Result<Option<Found>, Error> {
        let (retries, pid) = (&self.tasks.retries, caller.pid);
        let found = if retries.has(pid, Cause::Gone) {
            Box::pin(self.find_and_hold(parent, name, caller)).await?
        } else {
            self.client.find(parent, name, caller).await?
        };
        let Found::Inode(attr) = &found else { return Ok(Some(found)) };
        let has_other_name = self.inodes.has_other_name(attr.ino, NameHash::of(parent, name));
        if retries.has(pid, Cause::Moved) {
            // This time both lookups come here, and there is no third time.
            let before = retries.found(pid, Entry { parent, name: name.to_vec(), ino: attr.ino });
            if let Some(source) = before.filter(|before| has_other_name && before.ino == attr.ino) {
                return Ok(match Box::pin(self.client.find(source.parent, &source.name, caller)).await? {
                    // Two links of one file.
                    Found::Inode(now) if now.ino == attr.ino => Some(found),
                    Found::Inode(_) => None,
                    // The kernel sends the rename then, and the master refuses it.
                    Found::Nothing(_) => Some(Found::Nothing(Told::default())),
                });
            }
        } else if has_other_name && Box::pin(renames(pid)).await {
            retries.begin(pid, Cause::Moved);
            return Ok(None);
        }
        Ok(Some(found))
    }

    /// A lookup for a call whose inode was gone.
    async fn find_and_hold(&self, parent: Ino, name: &[u8], caller: Caller) -> Result<Found, Error> {
        for _ in 0..TRIES {
            let found = self.client.find(parent, name, caller).await?;
            let ino = match &found {
                Found::Inode(attr) if attr.kind == FileKind::File => attr.ino,
                Found::Inode(_) | Found::Nothing(_) => return Ok(found),
            };
            // No program gets this handle, and its call may be one that takes no right to read.
            let root = Caller { uid: 0, gid: 0, ..caller };
            match self.client.open(ino, Access { read: true, write: false }, false, root).await {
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
            self.tasks.retries.end(caller.pid, Cause::Gone);
            return Ok(found);
        }
        self.client.find(parent, name, caller).await
    }
}
