//! Reads a directory in the order of its keys, and follows its symlinks. A subdirectory sorts as its name plus a slash.

use std::collections::VecDeque;

use dfs_client::fs::{self, DirEntry, Filesystem, KeyRange, Metadata};

use super::error::is_missing;
use super::record::{Content, Record, XATTR};

/// The entries in the first request after a seek, which another seek may discard.
const AFTER_SEEK: usize = 16;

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
            let content = Record::of_file(record, &metadata).map(|(content, _)| content).unwrap_or_default();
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

/// A position in a directory, with the entries that were fetched and not yet returned.
#[derive(Debug, Default)]
pub(super) struct Reader {
    dir: String,
    range: KeyRange,
    fetched: VecDeque<(Vec<u8>, DirEntry)>,
    /// The `from` of the next request, or `None` at the end.
    next: Option<Vec<u8>>,
    has_sought: bool,
    /// Whether `next` has met a symlink, listed or not.
    pub(super) has_symlinks: bool,
}

impl Reader {
    /// Selects the names from `from` on that start with `prefix`. Only the first of those with one common prefix is read.
    pub(super) fn new(dir: String, from: &str, prefix: &str, delimiter: &str) -> Reader {
        let (prefix, delimiter, xattr) = (prefix.into(), delimiter.into(), Some(XATTR.to_owned()));
        let range = KeyRange { prefix, delimiter, xattr, ..KeyRange::default() };
        Reader { dir, range, next: Some(from.into()), ..Reader::default() }
    }

    /// Returns the next entry that can be a key. The caller expects to need `wanted` more.
    pub(super) async fn next(&mut self, fs: &Filesystem, wanted: usize) -> fs::Result<Option<Entry>> {
        loop {
            while let Some((key, found)) = self.fetched.pop_front() {
                self.has_symlinks |= found.file_type().is_symlink();
                let entry = match found.file_name().to_str() {
                    Some(name) => if_visible(Entry::listed(fs, &found, name).await)?.flatten(),
                    None => None,
                };
                // A symlink comes under two keys, of which one fits its target.
                match entry.filter(|entry| entry.name.as_bytes() == key) {
                    Some(entry) => return Ok(Some(entry)),
                    None => self.reject(&key),
                }
            }
            let Some(from) = self.next.take() else { return Ok(None) };
            let limit =
                if std::mem::take(&mut self.has_sought) { AFTER_SEEK } else { wanted.max(AFTER_SEEK) };
            (self.range.from, self.range.limit) = (from, limit);
            let page = fs.read_dir_sorted(&self.dir, &self.range).await?;
            (self.fetched, self.next) = (page.entries.into(), page.next);
        }
    }

    /// Notes that the last entry is not listed. The next name with its common prefix must then stand for that prefix.
    pub(super) fn reject(&mut self, name: &[u8]) {
        if let Some(from) = self.range.omitted_after(name) {
            (self.fetched, self.next, self.has_sought) = (VecDeque::new(), Some(from), true);
        }
    }

    /// Skips the names that start with `prefix`.
    pub(super) fn skip(&mut self, prefix: &[u8]) {
        self.fetched.drain(..self.fetched.iter().take_while(|(key, _)| key.starts_with(prefix)).count());
        if self.next.as_ref().is_some_and(|next| next.starts_with(prefix)) {
            (self.next, self.has_sought) = (KeyRange::after(prefix), true);
        }
    }
}
