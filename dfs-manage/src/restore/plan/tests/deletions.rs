//! Which entries form a deletion.

use super::super::deletion::{COMMAND_GAP, PROCESS_GAP, UNKNOWN_GAP};
use super::*;
use dfs_proto::protect::Intent::{Deliberate, Routine, Unsure};
use dfs_proto::protect::{Intent, Remover};

const SHELL: u32 = 100;

fn at(ms: u64) -> Timespec {
    Timespec {
        sec: i64::try_from(1_000 + ms / 1_000).unwrap(),
        nsec: u32::try_from(ms % 1_000).unwrap() * 1_000_000,
    }
}

fn ms(gap: std::time::Duration) -> u64 {
    u64::try_from(gap.as_millis()).unwrap()
}

fn by(process: u32, intent: Intent) -> Option<Remover> {
    Some(Remover { process, family: process, writes: 0, intent })
}

/// A process that a shell has started.
fn rm(process: u32) -> Option<Remover> {
    Some(Remover { process, family: SHELL, writes: 0, intent: Deliberate })
}

/// Builds the trash of `d` (inode 2) and `d/s` (inode 3) from (path, time in ms, remover).
fn history(entries: &[(&str, u64, Option<Remover>)]) -> Vec<Item> {
    let rows = (10..).zip(entries).map(|(ino, (path, ..))| match *path {
        "d/" => (*path, 2, 1),
        "d/s/" => (*path, 3, 2),
        _ => (*path, ino, if path.starts_with("d/s/") { 3 } else { 2 }),
    });
    let mut items = trash(&rows.collect::<Vec<_>>());
    for (item, (_, ms, remover)) in items.iter_mut().zip(entries) {
        (item.entry.deleted, item.entry.remover) = (at(*ms), *remover);
    }
    items
}

/// Returns the restored names, and then those that are left out.
fn outcome(items: &[Item], live: &[&str], path: &str, scope: Scope) -> String {
    let (existing, path) = (Path::new("/m"), Path::new("/m").join(path));
    let plan = plan(items, &Request { path: &path, id: None, to: None, existing, scope }, probe(live));
    let name = |item: &Item| item.path.strip_prefix(existing).unwrap().display().to_string();
    let restored = plan.steps.iter().map(|step| match step {
        Step::Restore { item, .. } | Step::RestoreInPlace { item } => name(item),
        Step::MakeDir { .. } => panic!("{step:?}"),
    });
    restored
        .chain(plan.left_out.iter().map(|(item, why)| format!("{why:?}:{}", name(item))))
        .collect::<Vec<_>>()
        .join(" ")
}

fn deleted(items: &[Item]) -> String {
    outcome(items, &[], "d", Scope::LatestDeletion)
}

fn existing(items: &[Item]) -> String {
    outcome(items, &["d/"], "d", Scope::LatestDeletion)
}

#[test]
fn routine_removals_of_the_same_process_are_left_out_unless_requested() {
    let items =
        history(&[("d/j", 0, by(1, Routine)), ("d/db", 1, by(1, Deliberate)), ("d/", 2, by(1, Routine))]);
    assert_eq!(deleted(&items), "d d/db Routine:d/j");
    assert_eq!(outcome(&items, &[], "d", Scope::AllDeletions), "d d/db Routine:d/j");
    assert_eq!(outcome(&items, &[], "d", Scope::Everything), "d d/db d/j");
    assert_eq!(outcome(&items, &[], "d/j", Scope::LatestDeletion), "d d/j");
}

#[test]
fn recursive_removal_excludes_the_command_before_it() {
    assert_eq!(
        deleted(&history(&[("d/old", 0, rm(1)), ("d/f", 1, rm(2)), ("d/", 2, rm(2))])),
        "d d/f OtherDeletion:d/old"
    );
}

#[test]
fn directory_that_was_emptied_first_returns_with_its_files() {
    let after = |gap| deleted(&history(&[("d/f", 0, by(1, Deliberate)), ("d/", gap, rm(2))]));
    assert_eq!([after(ms(PROCESS_GAP) - 1), after(ms(PROCESS_GAP))], ["d d/f", "d OtherDeletion:d/f"]);
}

#[test]
fn each_kind_of_pause_has_its_limit() {
    for (gap, first, second) in
        [(COMMAND_GAP, rm(1), rm(2)), (PROCESS_GAP, rm(1), rm(1)), (UNKNOWN_GAP, None, None)]
    {
        let after = |gap| existing(&history(&[("d/a", 0, first), ("d/b", gap, second)]));
        assert_eq!([after(ms(gap) - 1), after(ms(gap))], ["d/a d/b", "d/b OtherDeletion:d/a"], "{gap:?}");
    }
}

#[test]
fn different_programs_form_one_deletion_only_if_they_overlap() {
    let (one, two) = (by(1, Deliberate), by(2, Deliberate));
    assert_eq!(existing(&history(&[("d/a", 0, one), ("d/b", 1, two)])), "d/b OtherDeletion:d/a");
    assert_eq!(existing(&history(&[("d/a", 0, two), ("d/b", 1, one), ("d/c", 2, two)])), "d/a d/b d/c");
}

#[test]
fn later_write_ends_a_deletion_unless_one_run_spans_it() {
    let wrote = Some(Remover { writes: 1, ..rm(1).unwrap() });
    for (first, second, expected) in [
        (rm(1), rm(1), "d/a d/b"),
        (rm(1), wrote, "d/b OtherDeletion:d/a"),
        (None, None, "d/b OtherDeletion:d/a"),
    ] {
        let mut items = history(&[("d/a", 0, first), ("d/b", 9, second)]);
        items[1].entry.mtime = at(10);
        assert_eq!(existing(&items), "d/a d/b", "an mtime in the future says nothing");
        items[1].entry.mtime = at(5);
        assert_eq!(existing(&items), expected);
        (items[1].entry.mtime, items[1].entry.created) = (at(0), Some(at(5)));
        assert_eq!(existing(&items), expected);
    }
}

#[test]
fn existing_directory_gets_its_latest_deliberate_deletion() {
    let items = history(&[("d/old", 0, rm(1)), ("d/notes", 5_000, rm(2)), ("d/j", 9_000, by(3, Routine))]);
    assert_eq!(existing(&items), "d/notes Routine:d/j OtherDeletion:d/old");
    assert_eq!(outcome(&items, &["d/"], "d", Scope::AllDeletions), "d/notes d/old Routine:d/j");
    assert_eq!(existing(&items[2..]), "Routine:d/j");
}

#[test]
fn deletion_whose_names_exist_again_does_not_hide_the_one_before() {
    let items = history(&[("d/notes", 0, rm(1)), ("d/out", 1, by(2, Deliberate))]);
    assert_eq!(outcome(&items, &["d/", "d/out"], "d", Scope::LatestDeletion), "d/notes OtherDeletion:d/out");
}

#[test]
fn remover_with_an_open_file_counts_only_if_it_removes_the_directory() {
    let items = history(&[("d/db", 0, by(1, Unsure)), ("d/", 1, by(1, Deliberate))]);
    assert_eq!([deleted(&items), existing(&items[..1])], ["d d/db", "Routine:d/db"]);
}

#[test]
fn temporary_directory_returns_only_by_name() {
    let items = history(&[
        ("d/notes", 0, rm(1)),
        ("d/s/t", 5_000, by(2, Deliberate)),
        ("d/s/", 5_001, by(2, Routine)),
    ]);
    assert_eq!(
        [existing(&items), outcome(&items, &["d/"], "d/s", Scope::LatestDeletion)],
        ["d/notes Routine:d/s Routine:d/s/t", "d/s d/s/t"]
    );
}

#[test]
fn no_journal_lands_beside_an_existing_database() {
    let items = history(&[("d/db", 0, rm(1)), ("d/db-wal", 1, rm(1))]);
    assert_eq!(existing(&items), "d/db d/db-wal");
    assert_eq!(outcome(&items, &["d/", "d/db"], "d", Scope::LatestDeletion), "Routine:d/db-wal");
    assert_eq!(outcome(&items, &["d/", "d/db"], "d/db-wal", Scope::LatestDeletion), "d/db-wal");
}

#[test]
fn named_database_brings_only_the_journals_that_were_deleted_with_it() {
    let named = |items: &[Item]| outcome(items, &["d/"], "d/db", Scope::LatestDeletion);
    let mut items = history(&[
        ("d/db-journal", 0, by(1, Routine)),
        ("d/db-shm", 10, rm(2)),
        ("d/db", 11, rm(2)),
        ("d/db-wal", 12, rm(2)),
    ]);
    assert_eq!(named(&items), "d/db d/db-wal d/db-shm");
    assert_eq!(outcome(&items, &["d/", "d/db"], "d/db", Scope::LatestDeletion), "");
    items[2].entry.mtime = at(11);
    items[3].entry.created = Some(at(12));
    assert_eq!(named(&items), "d/db", "one is older than the last write, and one is a successor's");
    for (gap, expected) in [(ms(PROCESS_GAP) - 1, "d/db d/db-wal"), (ms(PROCESS_GAP), "d/db")] {
        assert_eq!(named(&history(&[("d/db", 0, rm(1)), ("d/db-wal", gap, rm(2))])), expected);
    }
}

#[test]
fn journal_does_not_return_with_a_database_of_another_deletion() {
    let mut items = history(&[("d/db", 0, rm(1)), ("d/db-wal", 1, rm(1)), ("d/db", 5_000, rm(2))]);
    items[2].entry.mtime = at(4_000);
    assert_eq!(outcome(&items, &["d/"], "d", Scope::AllDeletions), "d/db Routine:d/db-wal");
    items[0].entry.mtime = at(9_000);
    assert_eq!(outcome(&items[..2], &["d/"], "d", Scope::AllDeletions), "d/db d/db-wal", "a future mtime");
}

#[test]
fn everything_gives_old_journals_harmless_names() {
    let items = history(&[("d/db-journal", 0, by(1, Routine)), ("d/db", 10, rm(2)), ("d/db-wal", 11, rm(2))]);
    let renamed = |live: &[&str]| {
        let (path, existing) = (Path::new("/m/d"), Path::new("/m"));
        plan(&items, &Request { path, id: None, to: None, existing, scope: Scope::Everything }, probe(live))
            .renamed
    };
    assert_eq!(renamed(&["d/"]), [Path::new("/m/d/db-journal.old")]);
    assert_eq!(renamed(&["d/", "d/db"]), ["/m/d/db-journal.old", "/m/d/db-wal.old"].map(Path::new));
}

#[test]
fn journal_of_an_unknown_process_is_left_out() {
    assert_eq!(
        deleted(&history(&[("d/db-journal", 0, None), ("d/db", 1, None), ("d/", 2, None)])),
        "d d/db Routine:d/db-journal"
    );
    assert_eq!(deleted(&history(&[("d/work-journal", 0, None), ("d/", 1, None)])), "d d/work-journal");
}

fn request(source: u32, number: u32) -> Option<Remover> {
    Some(Remover::of_request(source, number, false))
}

fn recursive(source: u32, number: u32) -> Option<Remover> {
    Some(Remover::of_request(source, number, true))
}

#[test]
fn request_stays_whole_across_any_pause() {
    let late = 10 * ms(PROCESS_GAP);
    for by in [request(1, 1), recursive(1, 1)] {
        let items = history(&[("d/db-journal", 0, by), ("d/db", late, by), ("d/", 2 * late, by)]);
        assert_eq!(deleted(&items), "d d/db d/db-journal");
    }
}

#[test]
fn recursive_request_takes_only_its_retries_and_concurrent_removals() {
    let last = recursive(1, 1);
    for earlier in [recursive(2, 2), request(2, 2), rm(2), None] {
        assert_eq!(deleted(&history(&[("d/old", 0, earlier), ("d/", 1, last)])), "d OtherDeletion:d/old");
    }
    assert_eq!(deleted(&history(&[("d/a", 0, recursive(1, 2)), ("d/", 9_000, last)])), "d d/a");
    assert_eq!(
        deleted(&history(&[("d/a", 0, last), ("d/b", 1, recursive(2, 2)), ("d/", 2, last)])),
        "d d/a d/b"
    );
}

#[test]
fn requests_continue_each_other_for_longer_on_one_connection() {
    for (gap, first) in
        [(UNKNOWN_GAP, request(2, 2)), (UNKNOWN_GAP, recursive(2, 2)), (PROCESS_GAP, request(1, 2))]
    {
        let after = |gap| existing(&history(&[("d/a", 0, first), ("d/b", gap, request(1, 1))]));
        assert_eq!([after(ms(gap) - 1), after(ms(gap))], ["d/a d/b", "d/b OtherDeletion:d/a"], "{gap:?}");
    }
    let pool =
        history(&[("d/a", 0, request(1, 1)), ("d/b", 1, request(2, 2)), ("d/c", 9_000, request(1, 3))]);
    assert_eq!(existing(&pool), "d/a d/b d/c");
}

#[test]
fn entries_with_abbreviated_paths_follow_their_directories() {
    let mut items = history(&[("d/s/f", 0, rm(1)), ("d/s/", 1, rm(1)), ("d/", 2, rm(1))]);
    (items[0].path, items[0].entry.is_abbreviated) = ("/m/d/inode-3/f".into(), true);
    assert_eq!(deleted(&items), "d d/s d/inode-3/f");
    assert_eq!(outcome(&items, &["d/", "d/s"], "d", Scope::LatestDeletion), "");
}
