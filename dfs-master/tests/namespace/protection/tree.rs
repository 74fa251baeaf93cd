//! A deep copy of everything that reads show of a tree.

use std::collections::BTreeMap;

use dfs_master::core::state::namespace::Namespace;
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::{Attr, FileKind, ListKeys, Name};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::keys;
use crate::support::{CHUNK, root};

/// The only names that the sequences use.
pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];

/// An inode as a snapshot must show it. Inode numbers are the live ones.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Item {
    pub(super) attr: Attr,
    pub(super) xattrs: Vec<(Name, Vec<u8>)>,
    pub(super) target: Option<Vec<u8>>,
    pub(super) chunks: Vec<(ChunkIndex, ChunkId)>,
    pub(super) entries: Vec<(Name, Ino)>,
}

pub(super) type Tree = BTreeMap<Ino, Item>;

fn live(ino: Ino) -> Ino {
    Ino(ino.0 % (1 << Ino::LIVE_BITS))
}

/// Lists a directory in pages of two, and checks that lookups and the listing in key order agree.
fn entries(ns: &Namespace, dir: Ino) -> Vec<(Name, Ino)> {
    let (mut entries, mut cookie) = (Vec::new(), Some(0));
    while let Some(after) = cookie {
        let page = ns.readdir(dir, after, 2, false).unwrap();
        cookie = page.entries.last().map(|entry| entry.cookie).filter(|_| !page.end);
        entries.extend(page.entries.into_iter().map(|entry| (entry.name, entry.ino)));
    }
    for name in NAMES.map(str::as_bytes) {
        let listed = entries.iter().find(|entry| entry.0.as_slice() == name).map(|entry| entry.1);
        assert_eq!(ns.lookup(dir, name, &root()).map(|attr| attr.ino), listed.ok_or(Status::NotFound));
    }
    let mut expected = Vec::new();
    for (name, ino) in &entries {
        let slashes = ns.getattr(*ino).unwrap().kind.key_slashes().iter();
        expected.extend(slashes.map(|has_slash| (name.to_vec(), *has_slash, *ino)));
    }
    expected.sort();
    let listed = keys::list(ns, ListKeys { max: 2, ..keys::all(dir) }).concat().into_iter();
    assert!(
        listed.map(|it| (it.entry.name.to_vec(), it.has_slash, it.entry.ino)).eq(expected),
        "keys of {dir}"
    );
    entries
}

/// Copies one inode, without its entries.
pub(super) fn item(ns: &Namespace, ino: Ino) -> Item {
    let attr = ns.getattr(ino).unwrap_or_else(|status| panic!("{ino}: {status}"));
    let value = |name: Name| (name.clone(), ns.getxattr(ino, &name).unwrap().value.to_vec());
    let mut chunks = ns.chunks(ino, ChunkIndex(0), u64::MAX).unwrap_or_default();
    let mut atime = attr.atime;
    if !ino.is_in_snapshot() {
        chunks.retain(|(index, _)| index.0 * CHUNK < attr.size);
        atime = attr.mtime;
    }
    Item {
        attr: Attr { ino: live(ino), atime, ..attr },
        xattrs: ns.listxattr(ino).unwrap().names.into_iter().map(value).collect(),
        target: ns.readlink(ino).ok().map(|link| link.target.to_vec()),
        chunks,
        entries: Vec::new(),
    }
}

pub(super) fn copy(ns: &Namespace, top: Ino) -> Tree {
    let (mut tree, mut pending) = (Tree::new(), vec![(top, None)]);
    while let Some((ino, parent)) = pending.pop() {
        let mut item = item(ns, ino);
        if item.attr.kind == FileKind::Dir {
            let dotdot = ns.readdir(ino, 0, 1, false).unwrap().parent;
            assert_eq!(dotdot, parent.unwrap_or(dotdot), "the parent of {ino}");
            for (name, child) in entries(ns, ino) {
                item.entries.push((name, live(child)));
                pending.push((child, Some(ino)));
            }
        }
        tree.insert(live(ino), item);
    }
    tree
}
