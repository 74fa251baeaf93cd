//! Checks directory entries: each must refer to an existing inode of the same kind, and be found by a name lookup.

use dfs_proto::admin::FindingKind;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;

use super::book::Book;
use super::cursor::Cursor;
use crate::core::state::State;
use crate::core::state::namespace::{Directory, NameEntry, check_name};

/// Returns whether all directories were checked.
pub(super) fn step(state: &State, book: &mut Book, at: &mut Cursor) -> bool {
    while at.left > 0 {
        let Some((dir, directory)) = state.ns.directories.iter_from(at.key).next() else { return true };
        if dir != at.key || at.within == 0 {
            at.move_to(dir);
            begin(state, book, Ino(dir), directory);
        }
        let entries = directory.from(at.within).map(|entry| (entry.cookie, entry));
        let is_complete = at.walk_within(entries, |_, entry| one(state, book, Ino(dir), directory, &entry));
        if is_complete {
            if at.visited != directory.len() {
                let what = format!("has {} entries, but its entry count is {}", at.visited, directory.len());
                book.find_ino(&state.ns, FindingKind::Names, Ino(dir), what);
            }
            let Some(next) = dir.checked_add(1) else { return true };
            at.move_to(next);
        }
    }
    false
}

fn begin(state: &State, book: &mut Book, dir: Ino, directory: &Directory) {
    book.looked.directories += 1;
    let what = match state.ns.inode(dir) {
        Err(_) => "has entries but does not exist",
        Ok(inode) if inode.kind != FileKind::Dir => "has entries but is not a directory",
        Ok(inode) if inode.nlink == 0 => "has entries, and was removed",
        Ok(_) if directory.is_empty() => "has an empty entry list",
        Ok(_) => return,
    };
    book.find_ino(&state.ns, FindingKind::Names, dir, what);
}

fn one(state: &State, book: &mut Book, dir: Ino, directory: &Directory, entry: &NameEntry<'_>) {
    book.looked.names += 1;
    let NameEntry { ino, kind, name, cookie } = *entry;
    let mut find = |what: String| {
        let what = format!("its entry {:?} {what}", String::from_utf8_lossy(name));
        book.find_ino(&state.ns, FindingKind::Names, dir, what);
    };
    if check_name(name).is_err() {
        find("is not a valid name".to_owned());
    } else if directory.find(name).is_none_or(|found| found.cookie != cookie) {
        find("is not found by its name".to_owned());
    }
    match state.ns.inode(ino) {
        Err(_) => find(format!("names inode {ino}, which does not exist")),
        Ok(inode) if inode.kind != kind => {
            find(format!("has type {kind:?}, but inode {ino} is {:?}", inode.kind))
        }
        Ok(inode) if inode.kind == FileKind::Dir && inode.parent != dir => {
            find(format!("is directory {ino}, whose parent is inode {}", inode.parent));
        }
        Ok(inode) if inode.nlink > 0 && !state.ns.parents(ino, &inode).any(|parent| parent == dir) => {
            find(format!("is inode {ino}, which does not record this directory"));
        }
        Ok(_) if !state.ns.subtrees().fits(dir, ino) => {
            find(format!("is inode {ino}, which is marked for another export"));
        }
        Ok(_) => {}
    }
    let seen = book.seen_mut(entry.ino);
    seen.names = seen.names.saturating_add(1);
    if entry.kind == FileKind::Dir {
        let above = book.seen_mut(dir);
        above.subdirs = above.subdirs.saturating_add(1);
    }
}
