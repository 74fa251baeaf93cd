//! A copy of a directory tree, read through a client.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_client::{Client, Result};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};

use super::JOURNAL_FILE;
use crate::model::cut::{Contents, Files};
use crate::model::stamp::{Found, SECTOR, Stamp};
use crate::sim::client::SimNet;
use crate::sim::work::data::found_in;
use crate::sim::work::{READ, ROOT};

#[derive(Clone, PartialEq, Debug)]
pub(in crate::sim) struct Entry {
    pub(in crate::sim) attr: Attr,
    pub(in crate::sim) data: Bytes,
}

/// Entries by path. The root's path is empty, and all others start with a slash.
#[derive(Clone, Debug)]
pub(in crate::sim) struct Tree(pub(in crate::sim) BTreeMap<String, Entry>);

pub(in crate::sim) async fn read_file(client: &Client<SimNet>, ino: Ino) -> Result<Bytes> {
    let handle = client.open(ino, READ, false, ROOT).await?;
    let data = client.read(&handle, 0, u32::MAX).await;
    client.release(handle);
    data
}

/// Parses a journal file. A damaged record gets a stamp that no write has.
pub(super) fn contents_of(data: &[u8]) -> Contents {
    let sectors = data.len().div_ceil(SECTOR) as u64;
    let stamps = found_in(data, JOURNAL_FILE, 0, sectors).into_iter().map(|found| match found {
        Found::Stamp(stamp) => stamp,
        Found::Garbage => Stamp(u64::MAX),
    });
    Contents { sectors, records: (0..).zip(stamps).filter(|(_, stamp)| *stamp != Stamp::ZERO).collect() }
}

impl Tree {
    pub(in crate::sim) async fn read(client: &Client<SimNet>, root: Ino) -> Result<Tree> {
        let (mut entries, mut pending) = (BTreeMap::new(), vec![(String::new(), root)]);
        while let Some((path, ino)) = pending.pop() {
            let attr = *client.getattr(ino).await?;
            let mut data = Bytes::new();
            if attr.kind == FileKind::File {
                data = read_file(client, ino).await?;
            }
            let mut cookie = (attr.kind == FileKind::Dir).then_some(0);
            while let Some(after) = cookie {
                let page = client.readdir(&client.opendir(ino), after).await?;
                cookie = page.entries.last().map(|entry| entry.cookie).filter(|_| !page.end);
                for entry in page.entries {
                    pending.push((format!("{path}/{}", String::from_utf8_lossy(&entry.name)), entry.ino));
                }
            }
            entries.insert(path, Entry { attr, data });
        }
        Ok(Tree(entries))
    }

    /// Returns the directory at `path` as a tree of its own.
    pub(super) fn subtree(&self, path: &str) -> Tree {
        let below = self.0.iter().filter_map(|(full, entry)| {
            let rest = full.strip_prefix(path).filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
            Some((rest.to_owned(), entry.clone()))
        });
        Tree(below.collect())
    }

    /// Parses the files of a journal's directory.
    pub(super) fn files(&self) -> Files {
        let parse = |(path, entry): (&String, &Entry)| {
            Some((path.strip_prefix('/')?.to_owned(), contents_of(&entry.data)))
        };
        self.0.iter().filter_map(parse).collect()
    }

    /// Describes the first difference in names, data or the attributes that `compared` selects.
    pub(super) fn difference<T: PartialEq>(
        &self,
        other: &Tree,
        compared: impl Fn(&Attr) -> T,
    ) -> Option<String> {
        self.0.keys().chain(other.0.keys()).find_map(|path| match (self.0.get(path), other.0.get(path)) {
            (Some(old), Some(new)) if compared(&old.attr) != compared(&new.attr) => {
                Some(format!("'{path}' has {:?} instead of {:?}", new.attr, old.attr))
            }
            (Some(old), Some(new)) => (old.data != new.data).then(|| {
                let at = old.data.iter().zip(&new.data).position(|(old, new)| old != new);
                format!("the data of '{path}' (inode {}) differs, first at {at:?}", new.attr.ino)
            }),
            (Some(_), None) => Some(format!("'{path}' is missing")),
            (None, _) => Some(format!("'{path}' is extra")),
        })
    }
}
