//! Checks that every linked directory is reachable from the root and is not its own ancestor. Follows parent pointers
//! from each directory up to one that is already classified.

use dfs_proto::admin::FindingKind;
use dfs_proto::ids::Ino;

use super::book::{Book, Reached};
use super::cursor::Cursor;
use crate::core::state::State;

/// Returns whether all directories were checked.
pub(super) fn step(state: &State, book: &mut Book, at: &mut Cursor) -> bool {
    while at.left > 0 {
        at.left -= 1;
        if let Some(ino) = book.up {
            follow(state, book, ino);
            continue;
        }
        let Some((ino, seen)) = book.seen.iter_from(at.key).next() else { return true };
        let begins = seen.is_dir && seen.reached == Reached::Unknown && !is_removed(state, Ino(ino));
        book.up = begins.then_some(Ino(ino));
        let Some(next) = ino.checked_add(1) else { return true };
        at.key = next;
    }
    false
}

fn is_removed(state: &State, dir: Ino) -> bool {
    state.ns.is_orphan(dir) || state.ns.trash().holds(dir)
}

/// Takes one step upwards. Once the result is known, gives it to every directory on the path.
fn follow(state: &State, book: &mut Book, ino: Ino) {
    let seen = book.seen(ino);
    let verdict = match seen.reached {
        known @ (Reached::Yes | Reached::No) => known,
        Reached::OnPath => {
            book.find(FindingKind::Names, format!("inode {ino}"), "a directory that is its own ancestor");
            Reached::No
        }
        Reached::Unknown if ino == Ino::ROOT => {
            book.path.push(ino);
            Reached::Yes
        }
        Reached::Unknown => {
            if let Some(inode) = state.ns.inode(ino).ok().filter(|inode| seen.is_dir && inode.nlink > 0) {
                book.seen_mut(ino).reached = Reached::OnPath;
                book.path.push(ino);
                book.up = Some(inode.parent);
                return;
            }
            let from = book.path.last().copied().unwrap_or(ino);
            let what = format!("the path to the root ends at inode {ino}, which is not a live directory");
            book.find(FindingKind::Names, format!("inode {from}"), what);
            Reached::No
        }
    };
    // This takes no more steps than following the path did.
    while let Some(ino) = book.path.pop() {
        book.seen_mut(ino).reached = verdict;
    }
    book.up = None;
}
