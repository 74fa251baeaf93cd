//! Unfinished uploads: S3 multipart uploads and the file browser's resumable ones.
//!
//! An upload is the directory `uploads/ACCOUNT_ID/KIND/UPLOAD_ID` of the state, with the record `info` and the parts.
//! Any gateway can continue it. Keeping it out of the user's tree means that no listing, snapshot or `rmdir` sees it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_client::fs::{self, Filesystem};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::accounts::User;
use crate::state::{self, State, if_exists, is_id, names};
use crate::{clock, secret};

const DIR: &str = "uploads";
/// The name of an upload's record. Parts must have other names.
pub(crate) const INFO: &str = "info";
/// The most unfinished uploads of one kind per account.
pub(crate) const UPLOADS_MAX: u64 = 10_000;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    State(#[from] state::Error),
    #[error("the account has {UPLOADS_MAX} unfinished uploads; complete or abort some")]
    TooMany,
    #[error(
        "not enough space or quota: unfinished uploads need {needed} bytes, and {available} are available"
    )]
    NoSpace { needed: u64, available: u64 },
}

impl From<fs::Error> for Error {
    fn from(error: fs::Error) -> Error {
        Error::State(error.into())
    }
}

/// One unfinished upload.
#[derive(Debug)]
pub(crate) struct Staged<T> {
    pub(crate) id: String,
    pub(crate) info: T,
    /// Its directory in [`Staging::fs`].
    pub(crate) dir: PathBuf,
}

#[derive(Debug)]
pub(crate) struct Staging {
    state: State,
}

impl Staging {
    pub(crate) fn new(state: &State) -> Staging {
        Staging { state: state.clone() }
    }

    /// Returns the handle for reading and writing parts. It acts as root, so part names must not come from a request.
    pub(crate) fn fs(&self) -> &Filesystem {
        &self.state.fs
    }

    /// Starts an upload. IDs sort by the time of creation. The caller checks that the user may write the target.
    pub(crate) async fn create<T: Serialize + DeserializeOwned>(
        &self,
        user: &User,
        kind: &'static str,
        info: T,
    ) -> Result<Staged<T>, Error> {
        let parent = account_dir(user).join(kind);
        if if_exists(self.fs().metadata(&parent).await)?.is_some_and(|dir| dir.nlink() >= UPLOADS_MAX + 2) {
            return Err(Error::TooMany);
        }
        let id = format!("{:016x}{}", crate::transfer::nanos(clock::now()), secret::token());
        let dir = parent.join(&id);
        self.state.collection(&dir).put(INFO, &info).await?;
        Ok(Staged { id, info, dir })
    }

    /// Returns one of the user's uploads.
    pub(crate) async fn get<T: Serialize + DeserializeOwned>(
        &self,
        user: &User,
        kind: &'static str,
        id: &str,
    ) -> Result<Option<Staged<T>>, Error> {
        if !is_id(id) {
            return Ok(None);
        }
        let dir = account_dir(user).join(kind).join(id);
        let info = self.state.collection(&dir).get(INFO).await?;
        Ok(info.map(|info| Staged { id: id.to_owned(), info, dir }))
    }

    /// Returns the user's uploads, oldest first.
    pub(crate) async fn list<T: Serialize + DeserializeOwned>(
        &self,
        user: &User,
        kind: &'static str,
    ) -> Result<Vec<Staged<T>>, Error> {
        let mut uploads = Vec::new();
        for id in names(self.fs(), &account_dir(user).join(kind)).await? {
            uploads.extend(self.get(user, kind, &id).await?);
        }
        Ok(uploads)
    }

    /// Deletes an upload with its parts.
    pub(crate) async fn remove<T>(&self, upload: &Staged<T>) -> Result<(), Error> {
        Ok(self.remove_dir(&upload.dir).await?)
    }

    async fn remove_dir(&self, dir: &Path) -> fs::Result<()> {
        // The record goes first, so that no request finds an upload that has lost some of its parts.
        if_exists(self.fs().remove_file(dir.join(INFO)).await)?;
        match if_exists(self.fs().remove_dir_all(dir).await) {
            // A part arrived meanwhile. It expires.
            Err(error) if error.errno() == libc::ENOTEMPTY => Ok(()),
            result => result.map(drop),
        }
    }

    /// Fails unless `more` bytes, with all of the user's staged parts, fit under the directory quotas at `target`.
    /// Parts are stored outside the user's tree, so the master cannot check this.
    pub(crate) async fn check_space(&self, user: &User, target: &Path, more: u64) -> Result<(), Error> {
        let usage = if_exists(self.fs().xattr(account_dir(user), "dfs.usage").await)?.flatten();
        let needed = usage.as_deref().and_then(used_bytes).unwrap_or(0).saturating_add(more);
        for dir in target.ancestors().skip(1).chain([Path::new("/")]) {
            if let Ok(space) = user.fs.space(dir).await {
                let available = space.available_bytes();
                // Sparse files that are being written can make the available space look smaller than it is.
                // The directories between this one and the target may not exist yet.
                let name = if target.parent() == Some(dir) {
                    target.to_owned()
                } else {
                    dir.join(".dfs-space-check")
                };
                let recounted = async { user.fs.create_atomic(name, 0o600).await?.check_space(needed).await };
                let fits = needed <= available || (needed <= space.total_bytes() && recounted.await.is_ok());
                return if fits { Ok(()) } else { Err(Error::NoSpace { needed, available }) };
            }
        }
        Ok(())
    }

    /// Deletes the uploads that have received no part for `expiry`, and returns their number.
    pub(crate) async fn expire(&self, expiry: Duration) -> fs::Result<u64> {
        let mut dirs = vec![PathBuf::from(DIR)];
        // Accounts, kinds, uploads.
        for _ in 0..3 {
            let mut below = Vec::new();
            for dir in &dirs {
                below.extend(names(self.fs(), dir).await?.into_iter().map(|name| dir.join(name)));
            }
            dirs = below;
        }
        let mut expired = 0;
        for dir in dirs {
            let Some(metadata) = if_exists(self.fs().metadata(&dir).await)? else { continue };
            if clock::now().duration_since(metadata.modified()).is_ok_and(|idle| idle >= expiry) {
                self.remove_dir(&dir).await?;
                expired += 1;
            }
        }
        Ok(expired)
    }
}

fn account_dir(user: &User) -> PathBuf {
    Path::new(DIR).join(&user.account.id)
}

/// Reads the field `length` of the attribute `dfs.usage`.
fn used_bytes(usage: &[u8]) -> Option<u64> {
    str::from_utf8(usage)
        .ok()?
        .split_whitespace()
        .find_map(|field| field.strip_prefix("length="))?
        .parse()
        .ok()
}
