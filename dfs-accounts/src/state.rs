//! The state directory: JSON records that all gateways of a cluster share.
//!
//! A record is the file `COLLECTION/ID`. It is replaced atomically and durably, so a reader never needs a lock.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use dfs_client::fs::{self, Condition, DirBuilder, Filesystem, Metadata, PublishOptions};
use dfs_proto::ids::Ino;
use dfs_proto::protect::{ListTrash, SetTrash};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::seal::Sealer;
use crate::tools::{self, Tools};

/// The format of the records. Fields may be added without changing it.
pub(crate) const VERSION: u32 = 1;
/// The format of a record with restrictions. Gateways of 0.3.0 would ignore those, and refuse this version instead.
pub(crate) const RESTRICTED_VERSION: u32 = 2;
/// The format of a record with sealed secrets. Gateways of 0.5.0 would take the ciphertext for the secret.
pub(crate) const SEALED_VERSION: u32 = 3;
const ID_MAX: usize = 128;

/// Why a record cannot be read or written. Requests report it as a temporary failure of the server.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("gateway state: {0}")]
    Cluster(#[from] fs::Error),
    #[error("gateway state: {0}")]
    Master(#[from] tools::Error),
    #[error("gateway state: cannot read the record {path}: {reason}; restore or remove it")]
    Unreadable { path: String, reason: String },
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u32,
    #[serde(flatten)]
    record: T,
}

/// The state directory, accessed as root.
#[derive(Clone, Debug)]
pub struct State {
    pub fs: Filesystem,
    pub(crate) tools: Tools,
    pub(crate) sealer: Arc<Sealer>,
}

impl State {
    /// Opens the directory, and creates it if necessary. `cluster` must act as root.
    pub async fn open(cluster: &Filesystem, tools: &Tools, path: &Path) -> anyhow::Result<State> {
        // Even a mkdir that fails would wait for the leases of a gateway that has crashed.
        let created = match cluster.metadata(path).await {
            Ok(_) => Ok(()),
            Err(_) => DirBuilder::new().mode(0o700).create(cluster, path).await,
        };
        match created {
            Err(error) if error.errno() == libc::EEXIST => {}
            Err(error) if matches!(error.errno(), libc::EACCES | libc::EROFS) => {
                bail!("{error}; the gateway needs a writable credential: create its token with --squash none")
            }
            created => created.context("cannot create the state directory (--state-dir)")?,
        }
        let fs = cluster.with_root(path).await?.with_umask(0o077);
        let dir = fs.metadata("/").await?;
        ensure!(
            dir.uid() == 0 && dir.mode() & 0o077 == 0,
            "the state directory {} holds secrets, but has owner {} and mode {:04o}; it must belong to root and have \
             mode 0700, and the token of a credential needs --squash none",
            path.display(),
            dir.uid(),
            dir.mode() & 0o7777
        );
        turn_trash_off(tools, Ino(dir.ino()))
            .await
            .context("cannot turn the trash off in the state directory")?;
        let parent = Ino(cluster.metadata(path.join("..")).await?.ino());
        Ok(State { fs, tools: tools.clone(), sealer: Arc::new(Sealer::new(tools.clone(), parent)) })
    }

    /// Returns the records in the subdirectory `dir`, which is created on the first write.
    pub fn collection<T>(&self, dir: impl Into<PathBuf>) -> Collection<T> {
        Collection { fs: self.fs.clone(), dir: dir.into(), version_of: |_| VERSION }
    }
}

/// Keeps revoked keys and the parts of finished uploads out of the trash.
async fn turn_trash_off(tools: &Tools, dir: Ino) -> Result<(), tools::Error> {
    let trash = tools.call(None, &ListTrash { dir, rest: Vec::new(), from: u64::MAX }).await?;
    if trash.is_inherited || trash.keep_s != 0 {
        match tools.call(None, &SetTrash { dir, keep_s: Some(0) }).await {
            // An administrator's retention applies. Only root can reach the entries.
            Err(error) if error.errno() == libc::EPERM => {
                log::warn!("the trash stays on in the state directory: {error}")
            }
            result => _ = result?,
        }
    }
    Ok(())
}

/// Returns whether `id` can name a record. IDs come from requests, so they must not be able to form a path.
pub fn is_id(id: &str) -> bool {
    (1..=ID_MAX).contains(&id.len())
        && !id.starts_with('.')
        && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte))
}

/// Maps `ENOENT` to `None`.
pub fn if_exists<T>(result: fs::Result<T>) -> fs::Result<Option<T>> {
    match result {
        Err(error) if error.errno() == libc::ENOENT => Ok(None),
        result => result.map(Some),
    }
}

/// Records of one type. Reading or removing a malformed ID finds nothing; writing one is a bug.
#[derive(Clone, Debug)]
pub struct Collection<T> {
    fs: Filesystem,
    dir: PathBuf,
    version_of: fn(&T) -> u32,
}

impl<T: Serialize + DeserializeOwned> Collection<T> {
    /// Gives a later format to the records that an older gateway must not accept.
    #[must_use]
    pub(crate) fn with_versions(self, version_of: fn(&T) -> u32) -> Collection<T> {
        Collection { version_of, ..self }
    }

    pub async fn get(&self, id: &str) -> Result<Option<T>, Error> {
        if !is_id(id) {
            return Ok(None);
        }
        let path = self.dir.join(id);
        let Some(bytes) = if_exists(self.fs.read(&path).await)? else { return Ok(None) };
        let unreadable = |reason| Error::Unreadable { path: path.display().to_string(), reason };
        match serde_json::from_slice::<Versioned<T>>(&bytes) {
            Ok(Versioned { version: VERSION..=SEALED_VERSION, record }) => Ok(Some(record)),
            Ok(Versioned { version, .. }) => {
                Err(unreadable(format!("version {version} needs a newer gateway")))
            }
            // serde's message can quote a secret.
            Err(error) => Err(unreadable(format!("invalid JSON or field at column {}", error.column()))),
        }
    }

    /// Returns the version of a record, which changes whenever the record does. It usually needs no request to the master.
    pub async fn version(&self, id: &str) -> Result<Option<Metadata>, Error> {
        Ok(if is_id(id) { if_exists(self.fs.metadata(self.dir.join(id)).await)? } else { None })
    }

    /// Writes a record if it still has this [version](Collection::version), and returns whether it did.
    pub async fn replace(&self, id: &str, version: Option<Metadata>, record: &T) -> Result<bool, Error> {
        match self.write(id, record, version.map_or(Condition::Absent, Condition::Unchanged)).await {
            Err(error) if matches!(error.errno(), libc::EEXIST | libc::ESTALE | libc::ENOENT) => Ok(false),
            result => Ok(result.map(|()| true)?),
        }
    }

    /// Creates or replaces a record.
    pub async fn put(&self, id: &str, record: &T) -> Result<(), Error> {
        Ok(self.write(id, record, Condition::Any).await?)
    }

    /// Creates a record. Returns `false` if it exists.
    pub async fn insert(&self, id: &str, record: &T) -> Result<bool, Error> {
        match self.write(id, record, Condition::Absent).await {
            Err(error) if error.errno() == libc::EEXIST => Ok(false),
            result => Ok(result.map(|()| true)?),
        }
    }

    async fn write(&self, id: &str, record: &T, condition: Condition) -> fs::Result<()> {
        assert!(is_id(id), "a record's ID is validated or generated before it is written");
        let version = (self.version_of)(record);
        let bytes =
            serde_json::to_vec(&Versioned { version, record }).expect("records have only string keys");
        self.fs.create_dir_all(&self.dir).await?;
        let file = self.fs.create_atomic(self.dir.join(id), 0o600).await?;
        file.write_all_at(&bytes, 0).await?;
        file.publish(&PublishOptions { condition, ..PublishOptions::default() }).await?;
        file.close().await
    }

    /// Removes a record durably. Returns whether it existed.
    pub async fn remove(&self, id: &str) -> Result<bool, Error> {
        if !is_id(id) || if_exists(self.fs.remove_file(self.dir.join(id)).await)?.is_none() {
            return Ok(false);
        }
        self.fs.sync_dir(&self.dir).await?;
        Ok(true)
    }

    /// Returns all records, ordered by ID. Unreadable ones are logged and left out.
    pub async fn list(&self) -> Result<Vec<(String, T)>, Error> {
        let mut records = Vec::new();
        for id in names(&self.fs, &self.dir).await? {
            match self.get(&id).await {
                Ok(record) => records.extend(record.map(|record| (id, record))),
                Err(error @ Error::Unreadable { .. }) => log::warn!("{error}"),
                Err(error) => return Err(error),
            }
        }
        Ok(records)
    }
}

/// Returns the sorted names in a directory of the state, or none if it does not exist.
pub async fn names(fs: &Filesystem, dir: &Path) -> fs::Result<Vec<String>> {
    let mut names = Vec::new();
    if let Some(mut entries) = if_exists(fs.read_dir(dir).await)? {
        while let Some(entry) = entries.next_entry().await? {
            names.extend(entry.file_name().into_string());
        }
    }
    names.sort();
    Ok(names)
}
