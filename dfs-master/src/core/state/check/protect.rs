//! Checks the usage totals, the link table, the trash, uploads, and the history that snapshots keep.

use std::collections::BTreeSet;

use dfs_proto::admin::FindingKind;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::Subject;
use dfs_proto::units::ChunkIndex;

use super::book::Book;
use super::cursor::Cursor;
use crate::core::state::State;
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::namespace::{Inode, Namespace};
use crate::core::state::table::CowTable;

/// Adds an inode to the recount. If each total equals the sum of the charges directly below it, all are right (P1).
pub(super) fn count_inode(ns: &Namespace, book: &mut Book, ino: Ino, inode: &Inode) {
    if let Some(mut charge) = ns.charge(ino, inode) {
        charge.dir = charge.dir.filter(|dir| ns.inodes.contains(*dir));
        book.totals.add_directly(&charge);
    }
    let expected = if inode.kind != FileKind::Dir && inode.nlink > 1 { inode.nlink as usize } else { 0 };
    let listed = ns.links.get(ino.0).map_or(0, |list| list.len());
    if listed != expected {
        let what = format!("its link table has {listed} rows, not {expected}");
        book.find_ino(ns, FindingKind::Names, ino, what);
    }
}

/// Returns whether all entries were checked.
pub(super) fn trash(state: &State, book: &mut Book, at: &mut Cursor) -> bool {
    let (ns, trash) = (&state.ns, state.ns.trash());
    at.walk(trash.iter_from(at.key), |id, entry| {
        let is_indexed = trash.holders.get(entry.ino.0).is_some_and(|ids| ids.binary_search(&id).is_ok());
        if !ns.inodes.contains(entry.ino) || ns.is_orphan(entry.ino) || !is_indexed {
            let what = format!("does not hold its inode {} (P4)", entry.ino);
            book.find(FindingKind::Names, format!("trash entry {id}"), what);
        }
    })
}

/// Counts the chunk references that only saved versions have. Returns whether all were checked.
pub(super) fn history(state: &State, book: &mut Book, at: &mut Cursor) -> bool {
    let ns = &state.ns;
    for (ino, past) in ns.history.pasts.iter_from(at.key) {
        if at.left == 0 {
            return false;
        }
        let ino = Ino(ino);
        let saved =
            past.versions.iter().flat_map(|version| version.node.chunks(ns.chunk_size, ChunkIndex(0)));
        let saved: BTreeSet<_> = saved.collect();
        (at.left, at.key) = (at.left.saturating_sub(1 + saved.len() * past.versions.len()), ino.0 + 1);
        book.versions += past.versions.len() as u64;
        for (index, chunk) in
            saved.into_iter().filter(|(index, chunk)| ns.chunk_at(ino, *index) != Ok(Some(*chunk)))
        {
            book.count_reference(chunk);
            let meta = state.chunks.get(chunk);
            if !meta.is_some_and(|meta| meta.slots().any(|slot| slot == ChunkSlot { ino, index })) {
                let shown = ns.numbers_holding(ino, index, chunk).pop().unwrap_or(ino);
                let what =
                    format!("at index {} it points to chunk {chunk}, which is not kept for it (P3)", index.0);
                book.find_ino(ns, FindingKind::File, shown, what);
            }
        }
    }
    true
}

/// Compares the totals with the recount, and checks the small tables.
pub(super) fn finish(ns: &Namespace, book: &mut Book) {
    let mut counted = std::mem::take(&mut book.totals);
    ns.upload_charges(&counted.parts).iter().for_each(|charge| counted.add_directly(charge));
    compare(book, "parts of upload", &ns.totals.parts, &counted.parts);
    uploads(ns, book);
    compare(book, "directory", &ns.totals.dirs, &counted.dirs);
    compare(book, "user", &ns.totals.users, &counted.users);
    compare(book, "trash of user", &ns.totals.trash_of_users, &counted.trash_of_users);
    compare(book, "group", &ns.totals.groups, &counted.groups);
    let (stored, footprints) = (&ns.totals.footprints, &counted.footprints);
    compare(book, "metadata in directory", &stored.dirs, &footprints.dirs);
    compare(book, "metadata of user", &stored.users, &footprints.users);
    compare(book, "metadata of group", &stored.groups, &footprints.groups);
    book.compare("usage of the trash", ns.totals.trash, counted.trash);
    book.compare("inode versions of snapshots", ns.saved_versions(), book.versions);
    for snapshot in ns.snapshots().iter_from(0).filter(|snapshot| ns.inode(snapshot.ino()).is_err()) {
        book.find(FindingKind::Names, format!("snapshot {}", snapshot.id), "has no root (P3)");
    }
    let limited = ns.quotas().filter_map(|(subject, _)| match subject {
        Subject::Directory(dir) => Some(dir),
        Subject::User(_) | Subject::Group(_) => None,
    });
    let dirs =
        limited.chain(ns.trash.retention.keys().copied()).chain(ns.snapshots.schedules.keys().copied());
    for dir in dirs.filter(|dir| ns.dir(*dir).is_err()) {
        let what = "has a quota, a retention or a schedule, but is not a directory";
        book.find_ino(ns, FindingKind::Names, dir, what);
    }
}

fn uploads(ns: &Namespace, book: &mut Book) {
    let dirs =
        ns.uploads.iter().flat_map(|(dir, it)| it.payer.map(|payer| payer.dir).into_iter().chain([dir]));
    for dir in dirs.filter(|dir| ns.live_dir(*dir).is_err()) {
        let what = "holds an upload or is charged for one, but is not a directory with a name";
        book.find_ino(ns, FindingKind::Names, dir, what);
    }
    for (draft, dir) in ns.uploads.drafts.iter().filter(|(draft, _)| !ns.inodes.contains(Ino(*draft))) {
        book.find(FindingKind::Names, format!("upload {dir}"), format!("its draft {draft} does not exist"));
    }
}

fn compare<T: Copy + Default + PartialEq + std::fmt::Debug>(
    book: &mut Book,
    kind: &str,
    stored: &CowTable<T>,
    counted: &CowTable<T>,
) {
    let only_counted = counted.iter().filter(|(key, _)| !stored.contains(*key));
    for (key, _) in stored.iter().chain(only_counted) {
        let [recorded, sum] = [stored, counted].map(|table| table.get(key).copied().unwrap_or_default());
        book.compare(format_args!("usage of {kind} {key}"), recorded, sum);
    }
}
