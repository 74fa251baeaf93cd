//! `dfs snapshot diff`: lists the changes between two snapshots.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::io::{BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use dfs_manage::diff::Diff;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};
use dfs_proto::protect::{Differences, Naming, Pairing};
use serde::Serialize;

use super::{compare, find};
use crate::connect::Target;
use crate::location::Location;
use crate::output::{print_json, shown};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A directory on a dfs mount
    pub(super) dir: PathBuf,
    /// The name of the earlier snapshot
    from: OsString,
    /// The name of the later snapshot (default: the live directory)
    to: Option<OsString>,
    /// Print only paths, each followed by a NUL, for rsync, tar and backup tools. A rename counts as a removal and as the
    /// addition of everything under the new name. A removed directory stands for its contents
    #[arg(long, short = '0')]
    null: bool,
    /// List only these changes
    #[arg(long, value_name = "CHANGE", value_delimiter = ',')]
    only: Vec<Kind>,
}

/// In the order in which the changes of one path are listed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Removed,
    Renamed,
    Added,
    Modified,
}

#[derive(Debug)]
struct Change {
    kind: Kind,
    path: PathBuf,
    /// The earlier path of a renamed entry.
    from: Option<PathBuf>,
    attr: Attr,
    differences: Differences,
}

impl Change {
    fn new(kind: Kind, path: PathBuf, attr: Attr) -> Change {
        Change { kind, path, from: None, attr, differences: Differences::default() }
    }
}

pub(super) fn run(target: &Target, dir: &Location, args: &Args) -> anyhow::Result<()> {
    ensure!(!(args.null && target.json), "use either --null or --json");
    let diff = fetch(dir, args)?;
    let mut changes = if args.null { by_path(&diff) } else { by_inode(&diff) };
    changes.retain(|change| args.only.is_empty() || args.only.contains(&change.kind));
    changes.sort_by(|a, b| (&a.path, a.kind).cmp(&(&b.path, b.kind)));
    print(&mut changes, args.null, target.json.then_some(!diff.is_partial))?;
    ensure!(!diff.is_partial, "the list is incomplete: it leaves out directories that you may not list");
    Ok(())
}

/// Prints the changes: as JSON if `complete` is given, as NUL-terminated paths with `null`, and otherwise one per line.
fn print(changes: &mut Vec<Change>, null: bool, complete: Option<bool>) -> anyhow::Result<()> {
    if let Some(complete) = complete {
        let changes = Vec::from_iter(changes.iter().map(json));
        return print_json(&serde_json::json!({ "changes": changes, "complete": complete }));
    }
    let mut out = BufWriter::new(std::io::stdout().lock());
    if null {
        changes.dedup_by(|a, b| a.path == b.path);
        changes.iter().try_for_each(|it| out.write_all(&[it.path.as_os_str().as_bytes(), b"\0"].concat()))?;
    } else {
        changes.iter().try_for_each(|change| writeln!(out, "{}", line(change)))?;
    }
    out.flush().context("cannot write the list")
}

fn fetch(dir: &Location, args: &Args) -> anyhow::Result<Diff> {
    let (ino, from) = (dir.directory()?, find(dir, &args.from)?.id);
    let pairing = if args.null { Pairing::Path } else { Pairing::Inode };
    let to = args.to.as_ref().map(|name| find(dir, name)).transpose()?.map(|it| it.id);
    let diff = compare(&dir.conn, ino, (from, to), pairing, usize::MAX);
    let to = args.to.as_deref().unwrap_or(OsStr::new("the live directory"));
    diff.with_context(|| {
        format!("cannot compare snapshot {} of {} with {}", shown(&args.from), dir.name(), shown(to))
    })
}

/// Lists every path that a copy has to update. That includes all names of a file with a new hard link. It omits the root,
/// for which rsync and tar would read all of its entries.
fn by_path(diff: &Diff) -> Vec<Change> {
    let changes = [&diff.old, &diff.new].into_iter().flat_map(|tree| {
        tree.changes().filter(|(index, _)| *index != 0).map(|(index, entry)| {
            let kind = match entry.naming {
                Naming::Removed => Kind::Removed,
                Naming::Added => Kind::Added,
                Naming::Kept => Kind::Modified,
            };
            Change::new(kind, tree.path(index), entry.attr)
        })
    });
    changes.collect()
}

/// Joins the removed and added names of one inode to renames, and those of one path to replacements.
fn by_inode(diff: &Diff) -> Vec<Change> {
    // A name can move into a new directory of the same path.
    let added = diff.new.changes().filter(|(_, it)| it.naming == Naming::Added);
    let added = BTreeSet::from_iter(added.map(|(at, it)| (it.attr.ino.live(), diff.new.path(at))));
    let (mut removed, mut in_place) = (BTreeMap::<Ino, VecDeque<Change>>::new(), BTreeSet::new());
    for (index, entry) in diff.old.changes() {
        let name = (entry.attr.ino.live(), diff.old.path(index));
        if added.contains(&name) {
            in_place.insert(name);
        } else {
            removed.entry(name.0).or_default().push_back(Change::new(Kind::Removed, name.1, entry.attr));
        }
    }
    let mut changes = Vec::new();
    for (index, entry) in diff.new.changes() {
        let (ino, path, differences) =
            (entry.attr.ino.live(), diff.new.path(index), entry.differences.unwrap_or_default());
        if entry.naming == Naming::Added && !in_place.contains(&(ino, path.clone())) {
            let from = removed.get_mut(&ino).and_then(VecDeque::pop_front).map(|it| it.path);
            if from.is_none() {
                changes.push(Change::new(Kind::Added, path, entry.attr));
                continue;
            }
            changes.push(Change { from, ..Change::new(Kind::Renamed, path.clone(), entry.attr) });
        }
        if differences.is_modified() {
            changes.push(Change { differences, ..Change::new(Kind::Modified, path, entry.attr) });
        }
    }
    let mut removed = BTreeMap::from_iter(removed.into_values().flatten().map(|it| (it.path.clone(), it)));
    for change in changes.iter_mut().filter(|change| change.kind == Kind::Added) {
        if removed.get(&change.path).is_some_and(|old| old.attr.kind == change.attr.kind) {
            removed.remove(&change.path);
            (change.kind, change.differences.inode) = (Kind::Modified, true);
        }
    }
    changes.extend(removed.into_values());
    let explained = directories_with_changed_names(diff);
    let only_mtime = |it: Differences| !(it.data || it.attributes || it.inode);
    changes.retain(|it| {
        !(it.kind == Kind::Modified && only_mtime(it.differences) && explained.contains(&it.attr.ino.live()))
    });
    changes
}

/// Returns the directories whose new mtime needs no mention, because their added or removed names explain it.
fn directories_with_changed_names(diff: &Diff) -> BTreeSet<Ino> {
    let dirs = [&diff.old, &diff.new].into_iter().flat_map(|tree| {
        let has_changed = |at: &usize| tree.nodes[*at].entry.naming != Naming::Kept;
        tree.nodes.iter().filter(move |dir| dir.children.iter().any(has_changed))
    });
    dirs.map(|dir| dir.entry.attr.ino.live()).collect()
}

fn line(change: &Change) -> String {
    let slash = if change.attr.kind == FileKind::Dir { "/" } else { "" };
    let from = change.from.as_ref().map(|from| format!("{}{slash} -> ", shown(from))).unwrap_or_default();
    format!("{:8}  {from}{}{slash}", format!("{:?}", change.kind).to_lowercase(), shown(&change.path))
}

fn json(change: &Change) -> serde_json::Value {
    let Differences { data, attributes, mtime, inode, .. } = change.differences;
    let all = [(data, "data"), (attributes, "attributes"), (mtime, "mtime"), (inode, "replaced")];
    serde_json::json!({
        "change": change.kind,
        "path": change.path.to_string_lossy(), "from": change.from.as_ref().map(|from| from.to_string_lossy()),
        "kind": change.attr.kind,
        "inode": change.attr.ino.live(),
        "size": change.attr.size,
        "differences": Vec::from_iter(all.into_iter().filter_map(|(differs, name)| differs.then_some(name))),
    })
}
