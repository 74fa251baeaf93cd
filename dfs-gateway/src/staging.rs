//! Unfinished uploads: S3 multipart uploads and the file browser's resumable ones.
//!
//! An upload is the directory `uploads/ACCOUNT_ID/KIND/UPLOAD_ID` of the state, with the record `info` and the parts.
//! Any gateway can continue it. Keeping it out of the user's tree means that no listing, snapshot or `rmdir` sees it.
//! The master counts its parts against the quotas of its target.

use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_accounts::uploads::{self, DIR, INFO, dir_of};
use dfs_client::fs::{self, File, Filesystem};
use futures_util::{StreamExt, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::accounts::User;
use crate::state::{self, State, if_exists, is_id, names};
use crate::{clock, secret};

/// The most unfinished uploads of one kind per account.
pub(crate) const UPLOADS_MAX: u64 = 10_000;
/// The attribute of an upload's directory that holds its destination. A listing selects by it without reading each record.
const DESTINATION_XATTR: &str = "user.dfs.destination";
/// The parts that a completion opens while it joins earlier ones.
const OPEN_AHEAD: usize = 8;
/// The time after which a directory without a record counts as left behind by a killed gateway.
const LEFTOVER_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    State(#[from] state::Error),
    #[error("the account has {UPLOADS_MAX} unfinished uploads; complete or abort some")]
    TooMany,
    #[error("the upload does not exist; it may have been completed or aborted, or have expired")]
    Gone,
    #[error("the part does not fit into the quota of the upload's target")]
    Quota,
    /// A failure that names the upload's target.
    #[error(transparent)]
    Target(fs::Error),
}

impl From<fs::Error> for Error {
    fn from(error: fs::Error) -> Error {
        Error::State(error.into())
    }
}

/// Converts an error in an upload's directory, whose own message would name the state directory.
pub(crate) fn in_upload(error: fs::Error) -> Error {
    match error.errno() {
        libc::ENOENT => Error::Gone,
        libc::EDQUOT => Error::Quota,
        _ => error.into(),
    }
}

/// The file that an upload will become.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Destination<'a> {
    /// In the user's tree.
    pub(crate) path: &'a Path,
    pub(crate) may_replace: bool,
}

/// A stored part, as a completion expects to find it.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) path: PathBuf,
    pub(crate) len: u64,
    /// `None` accepts any version.
    pub(crate) ino: Option<u64>,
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
        to: Destination<'_>,
    ) -> Result<Staged<T>, Error> {
        let parent = dir_of(&user.account.id, kind);
        if if_exists(self.fs().metadata(&parent).await)?.is_some_and(|dir| dir.nlink() >= UPLOADS_MAX + 2) {
            return Err(Error::TooMany);
        }
        let id = format!("{:016x}{}", crate::transfer::nanos(clock::now()), secret::token());
        let dir = parent.join(&id);
        self.state.collection(&dir).put(INFO, &info).await?;
        let started = async {
            self.fs().set_xattr(&dir, DESTINATION_XATTR, to.path.as_os_str().as_encoded_bytes()).await?;
            // The record is older than the charge, so it counts against none of the user's quotas.
            self.charge(user, &dir, to, 0).await
        };
        if let Err(error) = started.await {
            uploads::remove(self.fs(), &dir).await?;
            return Err(error);
        }
        Ok(Staged { id, info, dir })
    }

    /// Counts an upload against the quotas that its destination has now, and fails unless `more` further bytes fit.
    async fn charge(&self, user: &User, dir: &Path, to: Destination<'_>, more: u64) -> Result<(), Error> {
        match self.joining_fs(user, dir).await?.charge_upload(to.path, to.may_replace, more).await {
            Err(error) if error.errno() == libc::ENOENT => Err(Error::Gone),
            charged => charged.map_err(Error::Target),
        }
    }

    /// Creates the unnamed file of a part in the upload `dir`, unless `len` bytes exceed a quota. Its publication checks
    /// the quotas again, which decides between concurrent writers.
    pub(crate) async fn create_part(
        &self,
        user: &User,
        (dir, number): (&Path, u64),
        len: u64,
        to: Destination<'_>,
    ) -> Result<File, Error> {
        let path = dir.join(number.to_string());
        let replaced = if_exists(self.fs().metadata(&path).await)?.map_or(0, |part| part.len());
        self.charge(user, dir, to, len.saturating_sub(replaced)).await?;
        self.fs().create_atomic(path, 0o600).await.map_err(in_upload)
    }

    /// Returns the user's handle whose `create_atomic` gives a file for [`Staging::join`]. That file takes over the charge
    /// of the upload `dir`.
    pub(crate) async fn joining_fs(&self, user: &User, dir: &Path) -> Result<Filesystem, Error> {
        user.fs.with_upload(self.fs(), dir).await.map_err(in_upload)
    }

    /// Fills an empty file with the parts. It shares the chunks that keep their place within a chunk, and has the chunk
    /// servers copy the rest. Stops at a part that is not as expected, and returns its position.
    pub(crate) async fn join(&self, file: &File, parts: Vec<Source>) -> Result<Option<usize>, Error> {
        if parts.len() > 1 {
            // Otherwise a part that ends within a chunk would be shared, and cloned again for the next part.
            file.set_len(parts.iter().map(|part| part.len).sum()).await.map_err(Error::Target)?;
        }
        let open = |part: Source| {
            let fs = self.fs().clone();
            // A task proceeds while the copy is awaited.
            tokio::spawn(async move {
                let source = fs.open(&part.path).await?;
                let found = source.metadata().await?;
                let is_same = found.len() == part.len && part.ino.is_none_or(|ino| ino == found.ino());
                Ok::<_, fs::Error>(is_same.then_some((source, part.len)))
            })
        };
        let (mut sources, mut offset) = (stream::iter(parts).map(open).buffered(OPEN_AHEAD).enumerate(), 0);
        while let Some((position, opened)) = sources.next().await {
            let opened = opened.expect("opening a part does not panic").map_err(in_upload)?;
            let Some((source, len)) = opened else { return Ok(Some(position)) };
            if len > 0 && file.copy_from(&source, 0, offset, len).await.map_err(Error::Target)? != len {
                return Ok(Some(position));
            }
            offset += len;
        }
        Ok(None)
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
        let dir = dir_of(&user.account.id, kind).join(id);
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
        for id in names(self.fs(), &dir_of(&user.account.id, kind)).await? {
            uploads.extend(self.get(user, kind, &id).await?);
        }
        Ok(uploads)
    }

    /// Returns the IDs of the user's uploads, with the destinations that they were started with. Uploads from gateways up to
    /// 0.5.0 have none. An upload may be gone already.
    pub(crate) async fn destinations(
        &self,
        user: &User,
        kind: &'static str,
    ) -> Result<Vec<(String, Option<String>)>, Error> {
        let (dir, mut found) = (dir_of(&user.account.id, kind), Vec::new());
        if let Some(mut entries) = if_exists(self.fs().read_dir_with_xattr(dir, DESTINATION_XATTR).await)? {
            while let Some(entry) = entries.next_entry().await? {
                let path = entry.xattr().and_then(|path| String::from_utf8(path.to_vec()).ok());
                found.extend(entry.file_name().into_string().map(|id| (id, path)));
            }
        }
        Ok(found)
    }

    /// Deletes an upload with its parts.
    pub(crate) async fn remove<T>(&self, upload: &Staged<T>) -> Result<(), Error> {
        Ok(uploads::remove(self.fs(), &upload.dir).await?)
    }

    /// Deletes the uploads that have received no part for `expiry`, and the remains of interrupted removals. Returns
    /// their number.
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
            let idle = clock::now().duration_since(metadata.modified()).unwrap_or_default();
            if idle >= expiry || (idle >= LEFTOVER_AFTER && !self.fs().try_exists(dir.join(INFO)).await?) {
                uploads::remove(self.fs(), &dir).await?;
                expired += 1;
            }
        }
        Ok(expired)
    }
}
