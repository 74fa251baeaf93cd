//! Checks that every linked directory is reachable from the root and is not its own ancestor. Follows parent pointers
//! from each directory up to one that is already classified.

use dfs_proto::admin::FindingKind;
use dfs_proto::ids::Ino;

use super::book::{Book, Reached};
use crate::core::state::State;

/// The next directory to start from, and the path being followed upwards.
#[derive(Debug, Default)]
pub(super) struct At {
    next: u64,
    path: Vec<Ino>,
    /// The next ancestor to visit, or `None` between two paths.
    up: Option<Ino>,
}

/// Returns whether all directories were checked.
pub(super) fn step(state: &State, book: &mut Book, at: &mut At, left: &mut usize) -> bool {
    while *left > 0 {
        *left -= 1;
        match at.up {
            Some(ino) => follow(state, book, at, ino),
            None => {
                let Some((ino, seen)) = book.seen.iter_from(at.next).next() else { return true };
                let begins = seen.is_dir && seen.reached == Reached::Unknown && !is_removed(state, Ino(ino));
                at.up = begins.then_some(Ino(ino));
                let Some(next) = ino.checked_add(1) else { return true };
                at.next = next;
            }
        }
    }
    false
}

fn is_removed(state: &State, dir: Ino) -> bool {
    state.ns.is_orphan(dir) || state.ns.trash().holds(dir)
}

fn follow(state: &State, book: &mut Book, at: &mut At, ino: Ino) {
    let seen = book.seen(ino);
    let verdict = match seen.reached {
        Reached::Yes => Some(Reached::Yes),
        Reached::No => Some(Reached::No),
        Reached::OnPath => {
            let what = "a directory that is its own ancestor".to_owned();
            book.find(FindingKind::Names, format!("inode {ino}"), what);
            Some(Reached::No)
        }
        Reached::Unknown if ino == Ino::ROOT => {
            at.path.push(ino);
            Some(Reached::Yes)
        }
        Reached::Unknown => match state.ns.inode(ino) {
            Ok(inode) if seen.is_dir && inode.nlink > 0 => {
                book.seen_mut(ino).reached = Reached::OnPath;
                at.path.push(ino);
                at.up = Some(inode.parent);
                None
            }
            Ok(_) | Err(_) => {
                let from = at.path.last().copied().unwrap_or(ino);
                let what = format!("the path to the root ends at inode {ino}, which is not a live directory");
                book.find(FindingKind::Names, format!("inode {from}"), what);
                Some(Reached::No)
            }
        },
    };
    if let Some(verdict) = verdict {
        // This takes no more steps than following the path did.
        for ino in at.path.drain(..) {
            book.seen_mut(ino).reached = verdict;
        }
        at.up = None;
    }
}
