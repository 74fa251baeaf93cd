//! Reads a directory in the order of its keys, and caches large ones for the next page of a listing.
//!
//! The master lists in hash order, so a page needs the whole directory. A subdirectory sorts as its name plus a slash.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use dfs_client::fs::{self, DirEntry, Filesystem, Metadata};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::error::is_missing;
use super::record::{Content, Record, XATTR};

/// The most entries in a window. A larger directory is read once for each window.
const WINDOW_MAX: usize = 100_000;
/// A directory with at most this many entries is read again for each page.
const SMALL_MAX: usize = 1000;
/// With more entries than this, reading a directory again after each change would make a recursive deletion quadratic.
const REFRESH_MAX: usize = 20_000;
/// The most large directories that are read at one time.
const READERS_MAX: usize = 4;
const CACHE_BYTES_MAX: usize = 64 << 20;
const CACHE_LIFETIME: Duration = Duration::from_secs(30);

#[derive(Clone, Debug)]
pub(super) struct Entry {
    /// A directory's name ends with a slash.
    pub(super) name: String,
    /// Of the target, for a symlink.
    pub(super) metadata: Metadata,
    pub(super) kind: Kind,
    pub(super) is_symlink: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Kind {
    File(Content),
    /// A directory that is always a key.
    Marker,
    /// A directory that is never a key.
    Implicit,
    /// A directory that was not created through S3. It is a key while it is empty.
    Plain,
}

impl Entry {
    /// Returns `None` for a FIFO, socket or device.
    fn new(name: &str, metadata: Metadata, record: Option<&[u8]>, is_symlink: bool) -> Option<Entry> {
        let (name, kind) = if metadata.is_dir() {
            let kind = match Record::decode(record) {
                Some(Record::Marker(_)) => Kind::Marker,
                Some(Record::Implicit) => Kind::Implicit,
                Some(Record::File { .. }) | None => Kind::Plain,
            };
            (format!("{name}/"), kind)
        } else if metadata.is_file() {
            let mut content =
                Record::of_file(record, &metadata).map(|(content, _)| content).unwrap_or_default();
            // Listings need neither of these, and they can be long.
            content.multipart.iter_mut().for_each(|multipart| multipart.runs = Vec::new());
            content.checksum.iter_mut().for_each(|checksum| checksum.value = Vec::new());
            (name.to_owned(), Kind::File(content))
        } else {
            return None;
        };
        Some(Entry { name, metadata, kind, is_symlink })
    }

    /// Follows a path. An unreadable record counts as absent.
    pub(super) async fn at(fs: &Filesystem, path: &std::path::Path, name: &str) -> fs::Result<Option<Entry>> {
        let metadata = fs.metadata(path).await?;
        let record = if_visible(fs.xattr(path, XATTR).await)?.flatten();
        Ok(Entry::new(name, metadata, record.as_deref(), true))
    }

    async fn listed(fs: &Filesystem, entry: &DirEntry, name: &str) -> fs::Result<Option<Entry>> {
        if entry.file_type().is_symlink() {
            return Entry::at(fs, &entry.path(), name).await;
        }
        Ok(Entry::new(name, entry.metadata().await?, entry.xattr(), false))
    }
}

/// Maps the failures that leave an entry out of a listing to `None`.
pub(super) fn if_visible<T>(result: fs::Result<T>) -> fs::Result<Option<T>> {
    match result {
        Err(error) if is_missing(&error) || matches!(error.errno(), libc::EACCES | libc::ENAMETOOLONG) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Identifies the entries of a directory that one listing needs.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Scope {
    pub(super) account: String,
    /// From the continuation token. Version 1 of `ListObjects` has none.
    pub(super) listing: Option<[u8; 8]>,
    pub(super) dir: String,
    pub(super) name_prefix: String,
}

/// Consecutive entries of a directory, sorted by name.
#[derive(Debug)]
pub(super) struct Window {
    /// No entry at or after this name is missing, up to the last one.
    from: String,
    pub(super) entries: Vec<Entry>,
    /// No entries follow.
    pub(super) is_last: bool,
    /// The directory's inode and ctime before it was read.
    version: (u64, SystemTime),
    expiry: Instant,
}

impl Window {
    fn covers(&self, from: &str) -> bool {
        self.from.as_str() <= from
            && (self.is_last || self.entries.last().is_some_and(|last| from <= last.name.as_str()))
    }

    fn bytes(&self) -> usize {
        self.entries.iter().map(|entry| size_of::<Entry>() + entry.name.len()).sum()
    }
}

#[derive(Debug)]
pub(super) struct Windows {
    /// With their sizes in bytes.
    cache: Mutex<HashMap<Scope, (Arc<Window>, usize)>>,
    readers: Semaphore,
}

impl Default for Windows {
    fn default() -> Windows {
        Windows { cache: Mutex::default(), readers: Semaphore::new(READERS_MAX) }
    }
}

impl Windows {
    fn cache(&self) -> MutexGuard<'_, HashMap<Scope, (Arc<Window>, usize)>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the entries whose names are at least `from`. `dir` holds the directory's attributes from before the call.
    pub(super) async fn read(
        &self,
        fs: &Filesystem,
        scope: &Scope,
        dir: &Metadata,
        from: &str,
    ) -> fs::Result<Window> {
        let mut listing = fs.read_dir_with_xattr(&scope.dir, XATTR).await?;
        let (mut entries, mut is_last, mut permit) = (Vec::new(), true, None);
        let mut keep_first = |entries: &mut Vec<Entry>| {
            entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
            is_last &= entries.len() <= WINDOW_MAX;
            entries.truncate(WINDOW_MAX);
        };
        while let Some(found) = listing.next_entry().await? {
            let Ok(name) = found.file_name().into_string() else { continue };
            if !name.starts_with(&scope.name_prefix) || (name.as_str() < from && !from.starts_with(&name)) {
                continue;
            }
            let entry = if_visible(Entry::listed(fs, &found, &name).await)?.flatten();
            entries.extend(entry.filter(|entry| entry.name.as_str() >= from));
            if entries.len() > REFRESH_MAX && permit.is_none() {
                permit = self.readers.acquire().await.ok();
            }
            if entries.len() >= WINDOW_MAX + WINDOW_MAX / 4 {
                keep_first(&mut entries);
            }
        }
        keep_first(&mut entries);
        entries.shrink_to_fit();
        let (version, expiry) = ((dir.ino(), dir.changed()), Instant::now() + CACHE_LIFETIME);
        Ok(Window { from: from.to_owned(), entries, is_last, version, expiry })
    }

    /// Returns the window that an earlier page left, if it can still be used.
    pub(super) async fn resume(
        &self,
        fs: &Filesystem,
        scope: &Scope,
        from: &str,
    ) -> fs::Result<Option<Arc<Window>>> {
        let cached = self.cache().remove(scope).map(|(window, _)| window);
        let Some(window) = cached.filter(|window| Instant::now() < window.expiry && window.covers(from))
        else {
            return Ok(None);
        };
        let dir = fs.metadata(&scope.dir).await?;
        // A token proves that the window was read after the listing began.
        let may_lag =
            scope.listing.is_some() && window.entries.len() > REFRESH_MAX && dir.ino() == window.version.0;
        Ok((may_lag || (dir.ino(), dir.changed()) == window.version).then_some(window))
    }

    /// Keeps a window for the next page.
    pub(super) fn keep(&self, scope: Scope, window: Arc<Window>) {
        if window.entries.len() <= SMALL_MAX {
            return;
        }
        let (bytes, now) = (window.bytes(), Instant::now());
        let mut cache = self.cache();
        cache.insert(scope, (window, bytes));
        cache.retain(|_, (window, _)| now < window.expiry);
        while cache.values().map(|(_, bytes)| bytes).sum::<usize>() > CACHE_BYTES_MAX {
            let oldest =
                cache.iter().min_by_key(|(_, (window, _))| window.expiry).map(|(scope, _)| scope.clone());
            oldest.and_then(|scope| cache.remove(&scope));
        }
    }
}
