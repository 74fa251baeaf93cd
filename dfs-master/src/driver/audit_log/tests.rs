//! Tests the writer on real files, without its thread.

use dfs_master::core::state::namespace::Change;
use serde_json::Value;

use super::*;

const LIMIT: u64 = 1 << 20;

fn writer(dir: &Path, checkpoint: u64, last: u64) -> Writer {
    let args =
        AuditArgs { audit_log: None, audit_log_bytes: LIMIT, audit_log_keep: Duration::from_secs(3600) };
    let mut writer = Writer::new(Files::new(dir, &args, ClusterId(1)), LogIndex(checkpoint), LogIndex(last));
    write(&mut writer, Item::Sync(None));
    writer
}

fn write(writer: &mut Writer, item: Item) -> AuditHealth {
    writer.write(vec![item, Item::Sync(None)], Micros(1))
}

fn unlink(index: u64, path: &[u8]) -> Item {
    let changes = vec![Change { op: "unlink", path: path.to_vec(), ..Change::default() }];
    Item::Records(vec![Audited {
        index: LogIndex(index),
        time: Default::default(),
        client: None,
        credential: None,
        via: Default::default(),
        changes,
    }])
}

fn files(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::from_iter(std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()));
    files.retain(|path| path.extension().is_some_and(|extension| extension == "jsonl"));
    files.sort();
    files
}

fn text(dir: &Path) -> String {
    files(dir).iter().map(|path| std::fs::read_to_string(path).unwrap()).collect()
}

/// Returns each line as `op index`, or `gap after-index`.
fn summary(dir: &Path) -> Vec<String> {
    let brief = |line: Value| match line["op"].as_str().unwrap() {
        "gap" => format!("gap {}-{}", line["after_index"], line["index"]),
        op => format!("{op} {}", line["index"]),
    };
    text(dir).lines().map(|line| brief(serde_json::from_str(line).unwrap())).collect()
}

#[test]
fn restart_continues_or_reports_what_the_metadata_log_cannot_repeat() {
    for (checkpoint, last, from, line) in
        [(7, 9, 7, None), (0, 7, 7, None), (8, 9, 8, Some("gap 7-8")), (0, 6, 6, Some("gap 7-6"))]
    {
        let dir = tempfile::tempdir().unwrap();
        write(&mut writer(dir.path(), 2, 5), unlink(7, b"/a"));
        let mut torn = std::fs::OpenOptions::new().append(true).open(&files(dir.path())[0]).unwrap();
        io::Write::write_all(&mut torn, b"{\"time").unwrap();
        assert_eq!(writer(dir.path(), checkpoint, last).received, LogIndex(from));
        assert_eq!(summary(dir.path()), Vec::from_iter(["start 5", "unlink 7"].into_iter().chain(line)));
    }
}

#[test]
fn checkpoint_moves_the_position_past_records_without_changes() {
    let dir = tempfile::tempdir().unwrap();
    write(&mut writer(dir.path(), 0, 5), Item::Sync(Some(LogIndex(50))));
    writer(dir.path(), 50, 60);
    assert_eq!(summary(dir.path()), ["start 5"]);
}

#[test]
fn installed_checkpoint_is_a_gap_except_for_a_new_member() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = writer(dir.path(), 0, 0);
    assert!(!write(&mut writer, Item::Skipped(LogIndex(10), CAUGHT_UP)).has_recent_gap);
    assert!(write(&mut writer, Item::Skipped(LogIndex(20), CAUGHT_UP)).has_recent_gap);
    assert_eq!(summary(dir.path()), ["start 0", "start 10", "gap 10-20"]);
}

#[test]
fn full_log_deletes_nothing_and_reports_its_gap_once_files_have_expired() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = writer(dir.path(), 0, 0);
    let states = Vec::from_iter((1..=12).map(|index| write(&mut writer, unlink(index, &[b'a'; 100_000]))));
    assert_eq!(states.iter().position(AuditHealth::is_nearly_full), Some(8));
    assert_eq!(states.iter().position(|health| health.is_failing), Some(11));
    assert!(write(&mut writer, unlink(13, b"/a")).is_failing);
    assert_eq!(summary(dir.path()).len(), 12);
    let old = std::time::UNIX_EPOCH;
    files(dir.path()).iter().for_each(|path| std::fs::File::open(path).unwrap().set_modified(old).unwrap());
    assert!(!write(&mut writer, unlink(14, b"/a")).is_failing);
    assert_eq!(summary(dir.path()), ["gap 11-13", "unlink 14"]);
}

#[test]
fn directory_that_another_master_uses_fails_until_it_is_free() {
    let dir = tempfile::tempdir().unwrap();
    let (first, mut second) = (writer(dir.path(), 0, 3), writer(dir.path(), 0, 3));
    assert!(write(&mut second, unlink(4, b"/a")).is_failing);
    drop(first);
    write(&mut second, unlink(5, b"/a"));
    assert_eq!(summary(dir.path()), ["start 3", "gap 3-4", "unlink 5"]);
}

#[test]
fn rotation_loses_no_line_and_a_truncation_is_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let (mut writer, rotated) = (writer(dir.path(), 0, 3), dir.path().join("rotated"));
    let first = files(dir.path()).remove(0);
    std::fs::rename(&first, &rotated).unwrap();
    std::fs::File::create(&first).unwrap();
    std::fs::remove_file(rotated).unwrap();
    assert!(!write(&mut writer, unlink(4, b"/a")).has_recent_gap);
    assert_eq!(summary(dir.path()), ["unlink 4"]);

    files(dir.path()).iter().for_each(|path| _ = std::fs::File::create(path).unwrap());
    assert!(write(&mut writer, unlink(5, b"/a")).has_recent_gap);
    assert_eq!(summary(dir.path()), ["unlink 5", "gap 3-5"]);
}

#[test]
fn name_cannot_break_or_add_a_line() {
    let dir = tempfile::tempdir().unwrap();
    let name = "/a\"}\n{\"op\":\"gap\"}\r\u{85}\u{2028}\u{202e}\u{7f}\u{1b}[2J";
    let mut writer = writer(dir.path(), 0, 0);
    write(&mut writer, unlink(1, name.as_bytes()));
    write(&mut writer, unlink(2, b"/\xff"));
    let text = text(dir.path());
    let lines = Vec::from_iter(text.lines().skip(1));
    assert!(lines[0].bytes().all(|byte| (b' '..=b'~').contains(&byte)), "{}", lines[0]);
    let parsed = Vec::from_iter(lines.iter().map(|line| serde_json::from_str::<Value>(line).unwrap()));
    assert_eq!((parsed.len(), &parsed[0]["path"], &parsed[1]["path_hex"]), (2, &name.into(), &"2fff".into()));
}
