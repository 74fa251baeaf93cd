//! Checks each inode against the directory entries that refer to it, and against its side tables.

use dfs_proto::admin::FindingKind;
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::FileKind;
use dfs_proto::units::ChunkIndex;

use super::book::{Book, Seen};
use super::cursor::Cursor;
use crate::core::state::State;
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::namespace::{Inode, Namespace, Payload};

/// Returns whether all inodes were checked.
pub(super) fn step(state: &State, book: &mut Book, at: &mut Cursor) -> bool {
    let records = state.ns.inodes.records_from(at.key).map(|(ino, record)| (ino.0, record));
    at.walk(records, |ino, record| {
        book.looked.inodes += 1;
        match Inode::decode(record) {
            Some(inode) => one(state, book, Ino(ino), &inode),
            None => book.find(FindingKind::Names, format!("inode {}", Ino(ino)), "its record is malformed"),
        }
    })
}

fn one(state: &State, book: &mut Book, ino: Ino, inode: &Inode) {
    let ns = &state.ns;
    let seen = book.seen(ino);
    let mut problems = Vec::new();
    if ino.0 == 0 || ino.0 >= ns.next_ino {
        let what = format!("its number is not below {}, the next free inode number", ns.next_ino);
        book.find_ino(ns, FindingKind::Id, ino, what);
    }
    if inode.kind == FileKind::Dir {
        book.directories += 1;
        book.seen_mut(ino).is_dir = true;
        directory(ns, ino, inode, seen, &mut problems);
    } else {
        links(ns, ino, inode, seen, &mut problems);
    }
    parts(ns, ino, inode, &mut problems);
    super::protect::count_inode(ns, book, ino, inode);
    for what in problems {
        book.find_ino(ns, FindingKind::Names, ino, what);
    }
    if let Payload::First(chunk) = inode.payload {
        check_reference(state, book, (ino, inode), ChunkIndex(0), chunk);
    }
}

/// Checks that a directory has one name, and a link for each subdirectory.
fn directory(ns: &Namespace, ino: Ino, inode: &Inode, seen: Seen, problems: &mut Vec<String>) {
    let orphan = ns.is_orphan(ino) || ns.trash().holds(ino);
    let names = u32::from(ino != Ino::ROOT && !orphan);
    if seen.names != names {
        problems.push(format!("a directory with {} names, not {names}", seen.names));
    }
    let links = if orphan { 0 } else { seen.subdirs.saturating_add(2) };
    if inode.nlink != links {
        let (subdirs, nlink) = (seen.subdirs, inode.nlink);
        let what = format!("its {subdirs} subdirectories imply {links} links, but its link count is {nlink}");
        problems.push(what);
    }
    if ino == Ino::ROOT && (inode.parent != Ino::ROOT || orphan) {
        problems.push(format!("the root has parent {}", inode.parent));
    }
}

/// Checks that a non-directory's link count matches its names, and is 0 exactly if it is an orphan or in the trash.
fn links(ns: &Namespace, ino: Ino, inode: &Inode, seen: Seen, problems: &mut Vec<String>) {
    if seen.names != inode.nlink {
        problems.push(format!("has {} names, but its link count is {}", seen.names, inode.nlink));
    }
    if (inode.nlink == 0 && !ns.trash().holds(ino)) != ns.is_orphan(ino) {
        let what = if inode.nlink == 0 { "no links but is not an orphan" } else { "links but is an orphan" };
        problems.push(format!("has {what}"));
    }
    if ino == Ino::ROOT {
        problems.push("the root is not a directory".to_owned());
    }
}

/// Checks that the side tables have exactly the rows that the inode requires.
fn parts(ns: &Namespace, ino: Ino, inode: &Inode, problems: &mut Vec<String>) {
    let is_device = matches!(inode.kind, FileKind::BlockDev | FileKind::CharDev);
    let fits = match inode.payload {
        Payload::Nothing => true,
        Payload::First(_) | Payload::List => inode.kind == FileKind::File,
        Payload::Device(_) => is_device,
    };
    if !fits {
        problems.push(format!("a {:?} holds {:?}", inode.kind, inode.payload));
    }
    if (inode.payload == Payload::List) != ns.chunk_lists.contains(ino.0) {
        problems.push("its chunk list is missing or unexpected".to_owned());
    }
    if inode.xattrs != ns.xattrs.contains(ino.0) {
        problems.push("its extended attributes are missing or unexpected".to_owned());
    }
    match (inode.kind == FileKind::Symlink, ns.symlinks.get(ino.0)) {
        (true, Some(target)) if target.len() as u64 == inode.size => {}
        (false, None) => {}
        (true, Some(_)) => problems.push(format!("a symlink whose target is not {} bytes long", inode.size)),
        (true, None) => problems.push("a symlink without a target".to_owned()),
        (false, Some(_)) => problems.push("has a target but is not a symlink".to_owned()),
    }
}

/// Counts a file's reference to a chunk, and checks that the chunk refers back to that slot.
pub(super) fn check_reference(
    state: &State,
    book: &mut Book,
    (ino, inode): (Ino, &Inode),
    index: ChunkIndex,
    chunk: ChunkId,
) {
    book.count_reference(chunk);
    let mut find = |what: String| book.find_ino(&state.ns, FindingKind::File, ino, what);
    let Some(meta) = state.chunks.get(chunk) else {
        let reason = if state.tombstones.get(chunk).is_some() { "was deleted" } else { "is not in the map" };
        return find(format!("at index {} it points to chunk {chunk}, which {reason} (I18)", index.0));
    };
    if !meta.slots().any(|slot| slot == ChunkSlot { ino, index }) {
        find(format!(
            "at index {} it points to chunk {chunk}, which belongs to inode {} at {} (I18)",
            index.0, meta.ino, meta.index.0
        ));
    }
    let beyond = index.0 >= state.ns.chunk_size.chunks_for(inode.size);
    // The chunk of a pending size is finalized before that size takes effect.
    if beyond && meta.written && state.ns.intent(ino).is_none() && !state.dir_grants.expects(ino, chunk) {
        let (index, size) = (index.0, inode.size);
        find(format!(
            "chunk {chunk} at index {index} was committed, and lies beyond the size of {size} bytes"
        ));
    }
}
