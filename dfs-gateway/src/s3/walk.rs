//! Walks a bucket in the byte order of its keys, only as far as one page needs.

use std::path::Path;
use std::time::Duration;

use dfs_client::fs::{self, Filesystem, Metadata};
use dfs_proto::ids::Ino;
use tokio::time::Instant;

use super::buckets;
use super::error::{Result, if_present};
use super::location::{KEY_MAX, Location};
use super::service::Call;
use super::sorted::{Entry, Kind, Reader, if_visible};

/// After this time a page ends at the next directory, so that a tree with few keys does not make the client time out.
const PAGE_TIME_MAX: Duration = Duration::from_secs(5);

/// The parameters of a listing.
#[derive(Debug)]
pub(super) struct Selection<'a> {
    pub(super) prefix: &'a str,
    /// Empty for none.
    pub(super) delimiter: &'a str,
    /// Only keys and common prefixes above this one are listed.
    pub(super) after: String,
    pub(super) max: usize,
}

/// Returns the common prefix that stands for a key, which must start with `prefix`.
pub(super) fn common_prefix<'k>(key: &'k str, prefix: &str, delimiter: &str) -> Option<&'k str> {
    let at = key[prefix.len()..].find(delimiter).filter(|_| !delimiter.is_empty())?;
    Some(&key[..prefix.len() + at + delimiter.len()])
}

#[derive(Debug, Default)]
pub(super) struct Page {
    pub(super) objects: Vec<(String, Entry)>,
    pub(super) prefixes: Vec<String>,
    /// Where to continue, if the page is truncated.
    pub(super) next: Option<String>,
}

/// A directory that is being walked.
struct Frame {
    /// Empty for the bucket. Otherwise it ends with a slash.
    key: String,
    reader: Reader,
    /// The first entry, until the walk takes it.
    first: Option<Entry>,
}

struct Walk<'a> {
    call: &'a Call,
    fs: Filesystem,
    /// Its field `after` advances with the page.
    selection: Selection<'a>,
    stack: Vec<Frame>,
    deadline: Instant,
    page: Page,
}

pub(super) async fn page(call: &Call, selection: Selection<'_>) -> Result<Page> {
    let (bucket, prefix, deadline) = (&call.bucket, selection.prefix, Instant::now() + PAGE_TIME_MAX);
    let (key, name_prefix) = prefix.split_at(prefix.rfind('/').map_or(0, |slash| slash + 1));
    let fs = call.user.fs.walking();
    let top = if key.is_empty() {
        let metadata = buckets::check(&call.user, bucket).await?;
        Some(Entry { name: String::new(), metadata, kind: Kind::Implicit, is_symlink: false })
    } else if let Ok(location) = Location::new(bucket, key) {
        if_present(Entry::at(&fs, location.path(), "").await)?.flatten()
    } else {
        None
    };
    let mut walk = Walk { call, fs, selection, stack: Vec::new(), deadline, page: Page::default() };
    let is_wanted = walk.selection.max > 0 && walk.reaches(key);
    let entered = match top.filter(|top| top.metadata.is_dir() && is_wanted) {
        Some(top) => if_present(walk.enter(key.to_owned(), top, name_prefix).await)?,
        None => None,
    };
    match entered {
        Some(()) => walk.run().await?,
        None => _ = buckets::check(&call.user, bucket).await?,
    }
    Ok(walk.page)
}

impl Walk<'_> {
    async fn run(&mut self) -> fs::Result<()> {
        while self.page.next.is_none()
            && let Some((key, entry)) = self.next_entry().await?
        {
            let Selection { prefix, delimiter, .. } = self.selection;
            if !self.reaches(&key) {
                continue;
            }
            let is_linked_dir = entry.is_symlink && entry.metadata.is_dir();
            let is_excluded =
                key.len() > KEY_MAX || (is_linked_dir && self.is_loop(&key, &entry.metadata).await?);
            let frame = self.stack.last_mut().expect("the entry came from a directory");
            if is_excluded {
                frame.reader.reject(entry.name.as_bytes());
            } else if let Some(common) = common_prefix(&key, prefix, delimiter) {
                frame.reader.skip(common.as_bytes().get(frame.key.len()..).unwrap_or_default());
                if self.advance(common) {
                    self.page.prefixes.push(common.to_owned());
                }
            } else if !entry.metadata.is_dir() {
                self.add(key, entry);
            } else {
                let position =
                    (Instant::now() >= self.deadline && key > self.selection.after).then(|| key.clone());
                if_visible(self.enter(key, entry, "").await)?;
                self.page.next = self.page.next.take().or(position);
            }
        }
        Ok(())
    }

    /// Returns whether a key, or one below it, can be above the position.
    fn reaches(&self, key: &str) -> bool {
        key > self.selection.after.as_str() || self.selection.after.starts_with(key)
    }

    /// Moves to a key or common prefix, and returns whether it belongs on the page.
    fn advance(&mut self, name: &str) -> bool {
        if name <= self.selection.after.as_str() {
            return false;
        }
        if self.page.objects.len() + self.page.prefixes.len() == self.selection.max {
            self.page.next = Some(self.selection.after.clone());
            return false;
        }
        name.clone_into(&mut self.selection.after);
        true
    }

    fn add(&mut self, key: String, entry: Entry) {
        if self.advance(&key) {
            self.page.objects.push((key, entry));
        }
    }

    /// Lists a directory's own key if it has one, and continues the walk inside it.
    async fn enter(&mut self, key: String, entry: Entry, name_prefix: &str) -> fs::Result<()> {
        if self.call.visitor.is_some() && Ino(entry.metadata.ino()).is_in_snapshot() {
            return Ok(());
        }
        let rest = self.selection.after.strip_prefix(&key).unwrap_or_default();
        let from = rest.split_inclusive('/').next().unwrap_or_default();
        let dir = format!("/{}/{key}", self.call.bucket);
        let mut reader = Reader::new(dir, from, name_prefix, self.selection.delimiter);
        if matches!(entry.kind, Kind::Marker) && name_prefix.is_empty() {
            self.add(key.clone(), entry.clone());
        }
        let first = reader.next(&self.fs, self.wanted()).await?;
        // A dangling symlink counts as content. Otherwise deleting its target would turn this directory into a new key.
        let is_empty = name_prefix.is_empty() && first.is_none() && !reader.has_symlinks;
        if matches!(entry.kind, Kind::Plain) && is_empty {
            self.add(key.clone(), entry);
        }
        self.stack.push(Frame { key, reader, first });
        Ok(())
    }

    /// Returns the entries that the page still needs, with the one at its start position and the one that shows its truncation.
    fn wanted(&self) -> usize {
        self.selection.max - self.page.objects.len() - self.page.prefixes.len() + 2
    }

    async fn next_entry(&mut self) -> fs::Result<Option<(String, Entry)>> {
        let wanted = self.wanted();
        while let Some(frame) = self.stack.last_mut() {
            let entry = match frame.first.take() {
                None => if_visible(frame.reader.next(&self.fs, wanted).await)?.flatten(),
                first => first,
            };
            match entry {
                Some(entry) => return Ok(Some((format!("{}{}", frame.key, entry.name), entry))),
                None => drop(self.stack.pop()),
            }
        }
        Ok(None)
    }

    /// Returns whether a symlink leads to a directory on its own path.
    async fn is_loop(&self, key: &str, target: &Metadata) -> fs::Result<bool> {
        let path = format!("/{}/{key}", self.call.bucket);
        for dir in Path::new(&path).ancestors().skip(1) {
            if if_visible(self.fs.metadata(dir).await)?.is_some_and(|dir| dir.ino() == target.ino()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
