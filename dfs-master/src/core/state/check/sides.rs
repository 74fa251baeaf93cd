//! Checks the inodes' side tables: chunk lists, symlink targets, extended attributes, goals, orphans and truncations in
//! progress. Each entry must have a matching inode.

use dfs_proto::admin::FindingKind;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::units::{ChunkIndex, FILE_SIZE_MAX};

use super::book::Book;
use super::cursor::Cursor;
use super::inodes::check_reference;
use crate::core::state::State;
use crate::core::state::namespace::{Payload, has_goal};
use crate::core::state::ops::Boundary;

/// Returns whether all chunk lists were checked.
pub(super) fn lists(state: &State, book: &mut Book, at: &mut Cursor) -> bool {
    let (last, _) = state.ns.chunk_size.locate(FILE_SIZE_MAX - 1);
    while at.left > 0 {
        let Some((key, list)) = state.ns.chunk_lists.iter_from(at.key).next() else { return true };
        if key != at.key {
            at.move_to(key);
        }
        let (ino, inode) = (Ino(key), state.ns.inode(Ino(key)).ok());
        let mut find = |what| book.find_ino(&state.ns, FindingKind::File, ino, what);
        match inode {
            _ if at.within > 0 => {}
            None => find("has a chunk list but does not exist"),
            Some(inode) if inode.payload != Payload::List => {
                find("has a chunk list but is marked as having none")
            }
            // A sole chunk at index 0 must be stored in the inode.
            Some(_) if list.is_empty() || (list.len() == 1 && list.contains(0)) => {
                find("has an unnecessary chunk list")
            }
            Some(_) => {}
        }
        let is_complete = at.walk_within(list.iter_from(at.within), |index, chunk| {
            // A private copy in progress has a spare index beyond the maximum, so check the index of its target slot.
            if ChunkIndex(index).awaited() > last {
                let what = format!("has a chunk at index {index}, beyond the maximum file size");
                book.find_ino(&state.ns, FindingKind::File, ino, what);
            }
            match &inode {
                Some(inode) => check_reference(state, book, (ino, inode), ChunkIndex(index), *chunk),
                None => book.count_reference(*chunk),
            }
        });
        if is_complete {
            let Some(next) = key.checked_add(1) else { return true };
            at.move_to(next);
        }
    }
    false
}

pub(super) fn symlinks(State { ns, .. }: &State, book: &mut Book, at: &mut Cursor) -> bool {
    at.walk(ns.symlinks.iter_from(at.key), |ino, _| {
        if ns.inode(Ino(ino)).is_err() {
            book.find_ino(ns, FindingKind::Names, Ino(ino), "a symlink target without its inode");
        }
    })
}

pub(super) fn xattrs(State { ns, .. }: &State, book: &mut Book, at: &mut Cursor) -> bool {
    at.walk(ns.xattrs.iter_from(at.key), |ino, _| {
        if ns.inode(Ino(ino)).is_err() {
            book.find_ino(ns, FindingKind::Names, Ino(ino), "attributes without their inode");
        }
    })
}

pub(super) fn goals(state: &State, book: &mut Book, at: &mut Cursor) -> bool {
    at.walk(state.ns.goals.iter_from(at.key), |ino, _| goal(state, book, Ino(ino)))
}

pub(super) fn orphans(State { ns, .. }: &State, book: &mut Book, at: &mut Cursor) -> bool {
    at.walk(ns.orphans.iter_from(at.key), |ino, ()| match ns.inode(Ino(ino)) {
        Ok(inode) if inode.nlink == 0 => {}
        Ok(_) => book.find_ino(ns, FindingKind::Names, Ino(ino), "an orphan with a nonzero link count"),
        Err(_) => book.find_ino(ns, FindingKind::Names, Ino(ino), "an orphan that does not exist"),
    })
}

fn goal(state: &State, book: &mut Book, ino: Ino) {
    let goal = state.ns.goals.get(ino);
    if let Some(goals) = book.goals.get_mut(usize::from(goal.goal.unwrap_or(0))) {
        *goals += 1;
    }
    let what = match state.ns.inode(ino) {
        Err(_) => "has a goal but does not exist".to_owned(),
        Ok(inode) if !has_goal(inode.kind) => format!("has a goal, and is {:?}", inode.kind),
        Ok(_) if goal.is_empty() => "has an empty goal".to_owned(),
        Ok(_) if !goal.is_sound() => format!("has an invalid goal: {goal:?}"),
        Ok(_) => return,
    };
    book.find_ino(&state.ns, FindingKind::File, ino, what);
}

/// Checks all truncations in one step, because there are always few.
pub(super) fn truncations(state: &State, book: &mut Book, _: &mut Cursor) -> bool {
    let ns = &state.ns;
    for (ino, intent) in ns.intents() {
        let Boundary { chunk, index, size_epoch, .. } = intent.boundary;
        let what = match ns.inode(ino) {
            Err(_) => "is being truncated but does not exist".to_owned(),
            Ok(inode) if inode.kind != FileKind::File => "is being truncated but is not a file".to_owned(),
            Ok(inode) if inode.size_epoch != size_epoch => {
                format!("is being truncated at epoch {size_epoch}, but its epoch is {}", inode.size_epoch)
            }
            Ok(_) if ns.chunk_at(ino, index) != Ok(Some(chunk)) => {
                format!("is being truncated in chunk {chunk}, which is not at index {}", index.0)
            }
            Ok(_) => continue,
        };
        book.find_ino(ns, FindingKind::File, ino, what);
    }
    for ino in state.truncations.keys().filter(|ino| ns.intent(**ino).is_none()) {
        book.find_ino(ns, FindingKind::File, *ino, "a client waits for a truncation that is not in progress");
    }
    true
}
