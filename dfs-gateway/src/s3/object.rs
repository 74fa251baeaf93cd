//! Opens the object that a key names, and changes its headers.

use std::time::{Duration, SystemTime};

use dfs_client::fs::{File, Metadata};
use s3s::dto::{ETag, Timestamp};

use super::buckets;
use super::error::{Result, error, if_present, is_missing};
use super::lifecycle::Candidate;
use super::location::Location;
use super::record::{Content, Headers, Record, XATTR};
use crate::accounts::User;
use crate::transfer;

/// The last second of the year 9999, which is the latest time that HTTP and XML can express.
const TIME_MAX: Duration = Duration::from_secs(253_402_300_799);

/// One version of an object.
#[derive(Debug)]
pub(super) struct Object {
    /// `None` for a directory marker.
    pub(super) file: Option<File>,
    pub(super) metadata: Metadata,
    pub(super) content: Content,
    pub(super) headers: Headers,
}

impl Object {
    /// Opens an object, or fails with `NoSuchKey` or `NoSuchBucket`.
    pub(super) async fn open(user: &User, bucket: &str, key: &str) -> Result<Object> {
        if let Ok(location) = Location::new(bucket, key)
            && let Some(object) = Object::find(user, &location).await?
        {
            return Ok(object);
        }
        buckets::check(user, bucket).await?;
        Err(error!(NoSuchKey, "the key {key:?} does not exist"))
    }

    pub(super) async fn find(user: &User, location: &Location<'_>) -> Result<Option<Object>> {
        if location.is_marker() {
            return Object::find_marker(user, location).await;
        }
        let file = match user.fs.open(location.path()).await {
            Ok(file) => file,
            // Directories, FIFOs and devices are not objects.
            Err(error) if is_missing(&error) || matches!(error.errno(), libc::EISDIR | libc::EINVAL) => {
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        let metadata = file.metadata().await?;
        let record = Record::of_file(file.xattr(XATTR).await?.as_deref(), &metadata);
        let (content, headers) =
            record.unwrap_or_else(|| (Content::default(), Headers::guessed(location.key)));
        Ok(Some(Object { file: Some(file), metadata, content, headers }))
    }

    async fn find_marker(user: &User, location: &Location<'_>) -> Result<Option<Object>> {
        let metadata = if_present(user.fs.metadata(location.path()).await)?;
        let Some(metadata) = metadata.filter(Metadata::is_dir) else { return Ok(None) };
        let Some(record) = if_present(user.fs.xattr(location.path(), XATTR).await)? else { return Ok(None) };
        let headers = match Record::decode(record.as_deref()) {
            Some(Record::Implicit) => return Ok(None),
            Some(Record::Marker(headers)) => headers,
            Some(Record::File { .. }) | None => Headers::default(),
        };
        Ok(Some(Object { file: None, metadata, content: Content::empty(), headers }))
    }

    /// Replaces the headers of the opened inode durably, and keeps its digests and its ETag. It needs write permission.
    pub(super) async fn set_headers(
        &self,
        user: &User,
        location: &Location<'_>,
        headers: Headers,
    ) -> Result<()> {
        if let Some(file) = &self.file {
            let record = match Record::decode(file.xattr(XATTR).await?.as_deref()) {
                Some(Record::File { size, modified, content, .. }) => {
                    Record::File { size, modified, content, headers }
                }
                _ => {
                    let modified = transfer::nanos(self.metadata.modified());
                    Record::File { size: self.len(), modified, content: Content::default(), headers }
                }
            };
            file.set_xattr(XATTR, &record.encode()).await?;
        } else {
            let deleted = || error!(NoSuchKey, "the key {:?} was deleted during the request", location.key);
            // The handle stays with the directory if another one takes its name.
            let dir = if_present(user.fs.with_root(location.path()).await)?.ok_or_else(deleted)?;
            let is_same = dir.metadata("/").await?.ino() == self.metadata.ino();
            if !is_same || Record::decode(dir.xattr("/", XATTR).await?.as_deref()) == Some(Record::Implicit) {
                return Err(deleted());
            }
            dir.set_xattr("/", XATTR, &Record::Marker(headers).encode()).await?;
        }
        Ok(user.fs.sync_dir("/").await?)
    }

    pub(super) fn len(&self) -> u64 {
        size(&self.metadata)
    }

    pub(super) fn candidate<'a>(&'a self, key: &'a str) -> Candidate<'a> {
        Candidate::new(key, &self.metadata, &self.headers.tags)
    }

    pub(super) fn etag(&self) -> ETag {
        self.content.etag(&self.metadata)
    }

    pub(super) fn modified(&self) -> SystemTime {
        printable(self.metadata.modified())
    }
}

/// Returns the size of a file or marker.
pub(super) fn size(metadata: &Metadata) -> u64 {
    if metadata.is_dir() { 0 } else { metadata.len() }
}

/// Converts a size to the type that `s3s` uses.
pub(super) fn signed(size: u64) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

/// Limits a time to the range in which formatting it does not panic. Users can give their files any mtime.
pub(super) fn printable(time: SystemTime) -> SystemTime {
    time.clamp(SystemTime::UNIX_EPOCH, SystemTime::UNIX_EPOCH + TIME_MAX)
}

/// Returns a time in whole seconds, so that listings agree with `Last-Modified`.
pub(super) fn timestamp(time: SystemTime) -> Timestamp {
    (SystemTime::UNIX_EPOCH + Duration::from_secs(crate::clock::unix(printable(time)))).into()
}
