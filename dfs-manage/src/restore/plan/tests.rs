//! Tests of the restore planner. The live directory `/m` has inode 1.

mod deletions;

use super::*;
use dfs_proto::protect::Cause;
use dfs_proto::units::Timespec;

/// Builds a trash from (path, inode, parent) in the order of deletion. Ids count from 1. A final slash marks a directory.
fn trash(entries: &[(&str, u64, u64)]) -> Vec<Item> {
    let item = |(id, (path, ino, parent)): (u64, &(&str, u64, u64))| Item {
        path: Path::new("/m").join(path.trim_end_matches('/')),
        entry: TrashEntry {
            id,
            path: Vec::new().into(),
            ino: Ino(*ino),
            parent: Ino(*parent),
            kind: if path.ends_with('/') { FileKind::Dir } else { FileKind::File },
            mode: 0o700,
            uid: 0,
            gid: 0,
            size: 0,
            mtime: Timespec::default(),
            deleted: Timespec::default(),
            deleted_by: 0,
            cause: Cause::Deleted,
            expires_in_s: 1,
            created: None,
            remover: None,
            is_abbreviated: false,
            client: None,
        },
    };
    (1..).zip(entries).map(item).collect()
}

fn probe(live: &[&str]) -> impl Fn(&Path) -> Found {
    |path| match live.iter().find(|live| Path::new("/m").join(live) == path) {
        Some(live) if live.ends_with('/') => Found::Directory,
        Some(_) => Found::Other,
        None => Found::Nothing,
    }
}

/// Returns the steps, then the skipped paths. `live` lists the existing paths.
fn planned(items: &[Item], live: &[&str], path: &str, id: Option<u64>, to: Option<&str>) -> Vec<String> {
    let existing = Path::new("/m");
    let (path, to) = (existing.join(path), to.map(|to| existing.join(to)));
    let plan = plan(
        items,
        &Request { path: &path, id, to: to.as_deref(), existing, scope: Scope::LatestDeletion },
        probe(live),
    );
    let short = |path: &Path| path.strip_prefix(existing).unwrap().display().to_string();
    let steps = plan.steps.iter().map(|step| match step {
        Step::Restore { item, to } => format!("{} {}", item.entry.id, short(to)),
        Step::RestoreInPlace { item } => item.entry.id.to_string(),
        Step::MakeDir { model, at } => format!("mkdir {} like {}", short(at), short(model)),
    });
    steps.chain(plan.skipped.iter().map(|(path, why)| format!("{why:?} {}", short(path)))).collect()
}

/// A tree with two versions of a file and a hard link.
fn tree() -> Vec<Item> {
    trash(&[
        ("d/f", 4, 2),
        ("d/f", 5, 2),
        ("d/s/g", 6, 3),
        ("d/s/", 3, 2),
        ("d/s.link", 6, 2),
        ("d/", 2, 1),
        ("dx", 7, 1),
    ])
}

/// A directory that was deleted, created again and deleted again.
fn twice() -> Vec<Item> {
    trash(&[("d/old", 3, 2), ("d/f", 4, 2), ("d/", 2, 1), ("d/f", 6, 5), ("d/", 5, 1)])
}

#[test]
fn tree_returns_whole_with_the_newest_entry_per_name() {
    assert_eq!(planned(&tree(), &[], "d", None, None), ["6 d", "2 d/f", "4 d/s", "3 d/s/g", "5 d/s.link"]);
}

#[test]
fn older_directory_of_the_same_name_needs_its_id() {
    assert_eq!(planned(&twice(), &[], "d", None, None), ["5 d", "4 d/f"]);
    assert_eq!(planned(&twice(), &[], "d", Some(3), None), ["3 d", "2 d/f", "1 d/old"]);
}

#[test]
fn existing_directories_are_merged_into_and_files_are_skipped() {
    assert_eq!(
        planned(&tree(), &["d/", "d/s/", "d/f"], "d", None, None),
        ["3 d/s/g", "5 d/s.link", "Exists d/f"]
    );
}

#[test]
fn file_in_place_of_a_directory_skips_its_contents() {
    assert_eq!(planned(&tree(), &["d/", "d/s"], "d", None, None), ["2 d/f", "5 d/s.link", "Exists d/s"]);
    assert_eq!(planned(&tree(), &["d"], "d/s/g", None, None), ["NoDirectory d/s/g"]);
}

#[test]
fn interrupted_restore_continues() {
    let rest = trash(&[("d/s/g", 6, 3), ("d/s/", 3, 2), ("d/z", 7, 2)]);
    assert_eq!(planned(&rest, &["d/"], "", None, None), ["2 d/s", "1 d/s/g", "3 d/z"]);
}

#[test]
fn missing_ancestors_return_without_their_other_contents() {
    assert_eq!(planned(&tree(), &[], "d/s/g", None, None), ["6 d", "4 d/s", "3 d/s/g"]);
    assert_eq!(planned(&tree(), &["d/"], "d/s/g", None, None), ["4 d/s", "3 d/s/g"]);
    assert_eq!(planned(&twice(), &[], "d/old", None, None), ["3 d", "1 d/old"]);
}

#[test]
fn new_name_takes_a_version_or_a_tree_and_no_ancestors() {
    assert_eq!(planned(&tree(), &["d/", "d/f"], "d/f", Some(1), Some("new")), ["1 new"]);
    assert_eq!(planned(&tree(), &[], "d/s", None, Some("new")), ["4 new", "3 new/g"]);
    assert_eq!(planned(&tree(), &["new"], "d/f", None, Some("new")), ["Exists new"]);
}

#[test]
fn directories_outside_the_trash_are_created_only_under_a_new_name() {
    let files = trash(&[("d/s/g", 6, 3)]);
    assert_eq!(planned(&files, &[], "d", None, None), ["NoDirectory d/s/g"]);
    let expected = ["mkdir new like d", "mkdir new/s like d/s", "1 new/s/g"];
    assert_eq!(planned(&files, &["d/", "d/s/"], "d", None, Some("new")), expected);
}

#[test]
fn id_excludes_the_deletions_of_a_live_successor() {
    let items = trash(&[("d/old", 3, 2), ("d/", 2, 1), ("d/later", 6, 5)]);
    assert_eq!(planned(&items, &["d/"], "d", Some(2), Some("new")), ["2 new", "1 new/old"]);
    assert_eq!(planned(&items, &["d/"], "d", None, None), ["3 d/later", "1 d/old"]);
}
