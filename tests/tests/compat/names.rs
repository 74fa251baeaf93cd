//! Pins the released field names, variant names, operation numbers and status numbers. Additions need no change here.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::scan::{Shape, shapes};

const RELEASED: &str = include_str!("../../fixtures/0.5.0/names.txt");

/// Tells whether a file's types are encoded only with postcard, which stores no names.
fn is_postcard_only(file: &Path) -> bool {
    let under = |stems: &[&str]| {
        stems.iter().any(|stem| file.with_extension("").starts_with(Path::new("dfs-master/src").join(stem)))
    };
    under(&["core", "wal"]) && !under(&["core/policy", "core/rebuild", "wal/identity"])
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path())
}

fn current_shapes() -> Vec<Shape> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let numbers = |label: &str, names| Shape { label: label.to_owned(), names, ..Shape::default() };
    let mut all = vec![
        numbers("operations", Op::ALL.iter().map(|op| format!("{op:?}={}", op.code())).collect()),
        numbers(
            "statuses",
            Status::ALL.iter().map(|&status| format!("{status:?}={}", u16::from(status))).collect(),
        ),
    ];
    let mut pending: Vec<_> =
        entries(root).filter(|dir| !dir.ends_with("tests")).map(|dir| dir.join("src")).collect();
    while let Some(path) = pending.pop() {
        let relative = path.strip_prefix(root).unwrap();
        if path.is_dir() {
            pending.extend(entries(&path));
        } else if path.extension().is_some_and(|ext| ext == "rs") && !is_postcard_only(relative) {
            let package = relative.iter().next().unwrap().display();
            let found = shapes(&fs::read_to_string(&path).unwrap()).into_iter();
            all.extend(found.map(|shape| Shape { label: format!("{package} {}", shape.label), ..shape }));
        }
    }
    all
}

fn listing(shapes: &[Shape]) -> String {
    let line = |shape: &Shape| {
        shape.names.iter().fold(format!("{}:", shape.label), |line, name| line + " " + name) + "\n"
    };
    shapes.iter().map(line).collect::<BTreeSet<_>>().into_iter().collect()
}

fn differences(released: &BTreeSet<String>, shape: &Shape) -> Vec<String> {
    let missing = released.difference(&shape.names).map(|name| format!("`{name}` was renamed or removed"));
    let in_old_message =
        |name: &&String| name.split_once('.').is_none_or(|(variant, _)| released.contains(variant));
    let required = shape.required.difference(released).filter(in_old_message);
    missing.chain(required.map(|name| format!("new field `{name}` needs #[serde(default)]"))).collect()
}

fn incompatibilities(released: &str, current: &[Shape]) -> Vec<String> {
    assert!(!released.is_empty(), "the fixture is empty");
    let mut found = Vec::new();
    for line in released.lines() {
        let (label, names) = line.split_once(':').unwrap();
        let names = names.split_whitespace().map(str::to_owned).collect();
        // Labels omit the module so that types can move. Of several types with one label, the closest counts.
        let candidates = current.iter().filter(|shape| shape.label == label);
        match candidates.map(|shape| differences(&names, shape)).min_by_key(Vec::len) {
            Some(problems) => found.extend(problems.iter().map(|problem| format!("{label}: {problem}"))),
            None => found
                .push(format!("{label}: not found; if the type was renamed, change its label in names.txt")),
        }
    }
    found
}

#[test]
fn released_names_are_unchanged() {
    let current = current_shapes();
    // The next release takes its fixture from here.
    let next = Path::new(env!("CARGO_TARGET_TMPDIR")).join("names.txt");
    dfs_disk::real::replace_file_at(&next, listing(&current).as_bytes()).unwrap();
    let found = incompatibilities(RELEASED, &current);
    assert!(found.is_empty(), "incompatible with the previous release:\n{}", found.join("\n"));
}

#[test]
fn only_breaking_changes_are_reported() {
    const OLD: &str = r#"
        #[derive(Serialize, Deserialize)] struct Message { #[serde(default)] size: u64 }
        #[derive(Serialize, Deserialize)] enum Event { Idle, Moved { to: u8 } }
        fn show() { json!({ "path": 1 }); }"#;
    let released = listing(&shapes(OLD));
    for (from, to, breaks) in [
        ("size", "len", true),
        ("size", r#"#[serde(rename = "size")] len"#, false),
        ("size", r#"#[serde(rename(deserialize = "len"))] size"#, true),
        ("size", "#[serde(skip)] size", true),
        ("u64", "u64, more: u8", true),
        ("u64", "u64, #[serde(default)] more: u8, other: Option<u8>", false),
        ("Message", "Other", true),
        ("Idle,", "", true),
        ("Idle,", "Idle, Added { field: u8 },", false),
        ("to:", "target:", true),
        ("enum", r#"#[serde(rename_all = "snake_case")] enum"#, true),
        ("enum", "#[serde(untagged)] enum", true),
        ("path", "file", true),
        (": 1", r#": 1, "more": 2"#, false),
    ] {
        let found = incompatibilities(&released, &shapes(&OLD.replace(from, to)));
        assert_eq!(!found.is_empty(), breaks, "{from} -> {to}: {found:?}");
    }
}
