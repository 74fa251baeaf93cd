//! `dfs snapshot restore`: makes a live path equal to its state in a snapshot.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::AtomicBool;

use anyhow::{Context, anyhow, bail, ensure};
use dfs_manage::retry::new_token;
use dfs_proto::meta::Name;
use dfs_proto::protect::{CopyProgress, CopyTree};
use dfs_proto::words::in_words;

use super::{find, path_of};
use crate::connect::Target;
use crate::copy_tree;
use crate::location::{Location, Resolver};
use crate::output::{counted, shown};

pub(super) fn run(target: &Target, dir: &Location, name: &OsStr, path: Option<&Path>) -> anyhow::Result<()> {
    let (snapshot, root) = (find(dir, name)?, path_of(&dir.dir, name));
    let (token, parent) = (new_token()?, dir.directory()?);
    let mut request = CopyTree { token, from: snapshot.ino, parent, name: None, exclusive: false };
    let mut selected = PathBuf::new();
    if let Some(path) = path {
        let is_visible = dir.inode_at(&root).is_ok_and(|ino| ino == snapshot.ino);
        ensure!(
            is_visible,
            "cannot open {}; if an entry named .snapshots hides it, rename that",
            shown(&root)
        );
        let below = select(target, dir, &root, path)
            .with_context(|| format!("snapshot {} of {} has no {}", shown(name), dir.name(), shown(path)))?;
        if below.parent().is_some() {
            let existing = existing_parent(&dir.dir, &below)?;
            // The master creates the directories between `existing` and the path, so a refused restore leaves none behind.
            let from = if Some(existing) == below.parent() { &below } else { existing };
            request.from = dir.inode_at(&root.join(from))?;
            request.parent = dir.inode_at(&dir.dir.join(existing))?;
            request.name = Some(Name::from(below.strip_prefix(existing)?.as_os_str().as_bytes()));
            selected = below;
        }
    }
    let live: PathBuf = dir.path().iter().chain(&selected).collect();
    let subject = format!("{} from snapshot {}", shown(dir.spell(&live)), shown(name));
    let (mut total, interrupted) = (CopyProgress::default(), AtomicBool::new(false));
    let result = copy_tree::run(&dir.conn, &mut request, &mut total, &interrupted);
    result.map_err(|error| {
        let hint = if total == CopyProgress::default() { "" } else { "; repeat the command to continue" };
        anyhow!("cannot restore {subject}: {}{hint}", in_words(error.as_ref()))
    })?;
    let created = counted(total.created, "entry", "entries");
    let summary = format!("Restored {subject}: {created} created, {} moved to the trash.", total.removed);
    copy_tree::report(&total, target.json, &summary)
}

/// Returns the part of `path` below the snapshot's root, if the snapshot has it.
///
/// A relative path starts at `dir`. If the snapshot has none such, it starts at the working directory.
fn select(target: &Target, dir: &Location, root: &Path, path: &Path) -> Option<PathBuf> {
    let is_in_snapshot = |below: &PathBuf| {
        let is_dir = |above: &Path| root.join(above).symlink_metadata().is_ok_and(|found| found.is_dir());
        below.components().all(|part| matches!(part, Component::Normal(_)))
            && below.ancestors().skip(1).all(is_dir)
            && root.join(below).symlink_metadata().is_ok()
    };
    let from_dir: PathBuf = path.components().filter(|part| *part != Component::CurDir).collect();
    Some(from_dir).filter(is_in_snapshot).or_else(|| {
        let absolute = Resolver::new(target).entry(path).ok()?.path();
        let below = absolute.strip_prefix(root).or(absolute.strip_prefix(&dir.dir)).ok()?;
        Some(below.to_owned()).filter(is_in_snapshot)
    })
}

/// Returns the deepest directory above `below` that exists in `live`.
fn existing_parent<'a>(live: &Path, below: &'a Path) -> anyhow::Result<&'a Path> {
    let (mut parents, mut deepest): (Vec<&Path>, _) = (below.ancestors().skip(1).collect(), Path::new(""));
    while let Some(parent) = parents.pop() {
        let path = live.join(parent);
        match path.symlink_metadata() {
            Ok(found) if found.is_dir() => deepest = parent,
            Ok(_) => bail!("{} is no longer a directory; restore that path instead", shown(&path)),
            Err(error) if error.kind() == ErrorKind::NotFound => break,
            Err(error) => return Err(error).with_context(|| shown(&path)),
        }
    }
    Ok(deepest)
}
