//! Holds changes to files that are still being created.
//!
//! A new file gets its name when its upload is complete. But MapReduce and Spark set its permissions and replication by
//! name, right after they have opened it. The first step of CREATE therefore registers the upload, and such changes wait
//! here. They reach an upload that was redirected to a peer through a record in the state directory.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Call;
use super::error::{Result, bail};
use crate::state::{Collection, State};
use crate::{clock, secret};

/// The most registered uploads. Further ones work, but cannot be changed before they are complete.
const UPLOADS_MAX: usize = 16_384;
/// How long an upload stays registered unless this gateway receives its data.
const REGISTERED_FOR: Duration = Duration::from_secs(60);
const RECORDS_MAX: usize = 1024;
/// The age at which a record counts as left behind by a killed peer.
const RECORD_LIFETIME_S: u64 = 7 * 24 * 3600;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Changes {
    pub(super) permission: Option<u32>,
    pub(super) replication: Option<u8>,
}

/// The record `webhdfs-uploads/ID`.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    target: String,
    changes: Changes,
    created: u64,
}

#[derive(Debug)]
struct Upload {
    /// Identifies the account and the path.
    target: String,
    /// `None` while this gateway receives the data.
    expiry: Option<Instant>,
    is_on_peer: bool,
    changes: Changes,
}

impl Upload {
    fn is_live(&self) -> bool {
        self.expiry.is_none_or(|expiry| Instant::now() < expiry)
    }
}

#[derive(Debug)]
pub(super) struct Pending {
    /// By a random ID, which the redirect carries.
    uploads: Mutex<HashMap<String, Upload>>,
    records: Collection<Record>,
}

fn target(call: &Call) -> String {
    secret::digest(&format!("{} {}", call.user.account.id, hex::encode(call.path.as_os_str().as_bytes())))
}

impl Pending {
    pub(super) fn new(state: &State) -> Pending {
        Pending { uploads: Mutex::default(), records: state.collection("webhdfs-uploads") }
    }

    /// Registers an upload, and returns its ID.
    pub(super) fn register(&self, call: &Call, is_on_peer: bool) -> String {
        let (id, expiry) = (secret::token(), Some(Instant::now() + REGISTERED_FOR));
        let upload = Upload { target: target(call), expiry, is_on_peer, changes: Changes::default() };
        let mut uploads = self.uploads.lock();
        if uploads.len() >= UPLOADS_MAX {
            uploads.retain(|_, upload| upload.is_live());
        }
        if uploads.len() < UPLOADS_MAX {
            uploads.insert(id.clone(), upload);
        }
        id
    }

    /// Keeps an upload registered until [`Pending::finish`]. Returns whether it was registered and had not expired or started.
    pub(super) fn start(&self, call: &Call, id: &str) -> bool {
        let (target, mut uploads) = (target(call), self.uploads.lock());
        let upload = uploads.get_mut(id).filter(|upload| upload.target == target);
        upload.and_then(|upload| upload.expiry.take()).is_some_and(|expiry| Instant::now() < expiry)
    }

    /// Unregisters an upload, and returns the changes to it.
    pub(super) async fn finish(&self, call: &Call, id: &str) -> Result<Changes> {
        let target = target(call);
        let upload = self.uploads.lock().remove(id).filter(|upload| upload.target == target);
        if let Some(upload) = upload.filter(|upload| !upload.is_on_peer) {
            return Ok(upload.changes);
        }
        let record = self.records.get(id).await?.filter(|record| record.target == target);
        let Some(record) = record else { return Ok(Changes::default()) };
        self.records.remove(id).await?;
        Ok(record.changes)
    }

    /// Notes a change for the uploads to the request's path, and returns whether there are any.
    pub(super) async fn change(&self, call: &Call, new: Changes, path_exists: bool) -> Result<bool> {
        let (target, mut is_found, mut on_peers) = (target(call), false, Vec::new());
        for (id, upload) in
            self.uploads.lock().iter_mut().filter(|(_, it)| it.target == target && it.is_live())
        {
            upload.changes.permission = new.permission.or(upload.changes.permission);
            upload.changes.replication = new.replication.or(upload.changes.replication);
            is_found = true;
            // Only new files are created on peers, so if the path exists, that upload is over.
            if upload.is_on_peer && !path_exists {
                on_peers.push((id.clone(), upload.changes));
            }
        }
        for (id, changes) in on_peers {
            self.make_room().await?;
            self.records
                .put(&id, &Record { target: target.clone(), changes, created: clock::unix_now() })
                .await?;
        }
        Ok(is_found)
    }

    async fn make_room(&self) -> Result<()> {
        let mut kept = 0;
        for (id, record) in self.records.list().await? {
            if clock::unix_now().saturating_sub(record.created) < RECORD_LIFETIME_S {
                kept += 1;
            } else {
                self.records.remove(&id).await?;
            }
        }
        if kept >= RECORDS_MAX {
            bail!(Busy, "too many unfinished files have changes; close the file, then change it");
        }
        Ok(())
    }
}
