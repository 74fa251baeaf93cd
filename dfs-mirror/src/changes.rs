//! Finds the changes that other writers have made to a target, and undoes them after saving them in a snapshot.

use std::path::PathBuf;

use anyhow::Context;
use dfs_manage::diff::Diff;
use dfs_manage::output::{date, shown, warn};
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{Naming, Pairing, SnapshotReport};

use crate::compare::{Comparison, Depth};
use crate::copy::{PLAN_MAX, Plan};
use crate::failure::Failure;
use crate::lock::Lock;
use crate::metadata::Metadata;
use crate::site::Site;
use crate::transfer::Transfer;

/// The paths that a message names.
const EXAMPLES: usize = 3;
/// The start of the names of the snapshots that [`save`] takes.
pub(crate) const SAVED_PREFIX: &str = "overwritten-";

/// The differences of the live target from one of its snapshots.
pub(crate) struct Changes {
    /// Some or all of the changed paths.
    pub(crate) paths: Vec<PathBuf>,
    /// The snapshot's id, if a later diff by inode against it shows only later changes. A restore replaces inodes by equal ones.
    pub(crate) baseline: Option<u64>,
    diff: Diff,
}

/// Compares the live target with a snapshot.
fn diff_live(site: &Site, snapshot: u64, pairing: Pairing) -> anyhow::Result<Diff> {
    site.master
        .compare(site.root, (snapshot, None), pairing, PLAN_MAX)
        .context("cannot check the target for changes")
}

impl Changes {
    pub(crate) fn since(site: &Site, snapshot: &SnapshotReport) -> anyhow::Result<Changes> {
        let diff = diff_live(site, snapshot.id, Pairing::Path)?;
        let trees = [&diff.old, &diff.new].into_iter();
        let mut changed =
            Vec::from_iter(trees.flat_map(|tree| tree.visible_changes().map(move |it| (tree, it))));
        // A directory's new mtime says less than the entry that has caused it.
        changed.sort_by_key(|(_, (_, it))| it.naming == Naming::Kept && it.attr.kind == FileKind::Dir);
        let mut paths =
            Vec::from_iter(changed.into_iter().take(EXAMPLES + 1).map(|(tree, (at, _))| tree.path(at)));
        paths.extend((diff.is_truncated && paths.is_empty()).then(|| ".".into()));
        let is_restored = diff.new.changes().any(|(_, it)| it.differences.is_some_and(|it| it.inode));
        let baseline = (!is_restored).then_some(snapshot.id);
        let roots = async {
            let old = Metadata::of_root(&site.fs, snapshot.ino).await?;
            let mut live = Metadata::of_root(&site.fs, site.root).await?;
            // The mirror's own work changes these, and each run ends by setting them.
            (live.flags, live.attr.mtime) = (old.flags, old.attr.mtime);
            Ok::<_, Failure>(old.difference(&live))
        };
        paths.extend(site.driver.run(roots)?.map(|_| ".".into()));
        Ok(Changes { paths, baseline, diff })
    }

    /// Returns the target to the snapshot. Returns `false` if some entries could not be restored.
    pub(crate) fn undo(&self, site: &Site, lock: &Lock, snapshot: &SnapshotReport) -> anyhow::Result<bool> {
        // An unfinished run must not continue on a partly restored tree. The restore's last step replaces the state.
        if let Some(state) = site.state()? {
            site.mark_diverged(state)?;
        }
        // A restore skips immutable entries.
        let entries = self.diff.new.nodes.iter().map(|node| node.entry.attr);
        lock.guard(async {
            for ino in entries.filter(|attr| attr.xattrs).map(|attr| attr.ino.live()).chain([site.root]) {
                site.fs.unprotect(ino).await?;
            }
            Ok(())
        })?;
        log::info!("step: restoring the target");
        let restored = site.master.restore(snapshot.ino, site.root);
        let name = shown_name(snapshot);
        let total = restored.with_context(|| format!("cannot restore snapshot {name} of {}", site.name))?;
        lock.announce()?;
        Ok(total.skipped == 0)
    }
}

/// Returns some paths that have changed since the baseline, although the plan does not change them.
pub(crate) fn beside_plan(site: &Site, baseline: u64, plan: &Plan) -> anyhow::Result<Vec<PathBuf>> {
    Ok(plan.unexplained(&diff_live(site, baseline, Pairing::Inode)?).take(EXAMPLES + 1).collect())
}

/// Returns some paths at which the live target's listings differ from those of the source's snapshot. It walks both trees.
pub(crate) fn beside_source(
    [source, target]: [&Site; 2],
    lock: &Lock,
    snapshot: &SnapshotReport,
) -> anyhow::Result<Vec<PathBuf>> {
    let comparison =
        Comparison::new([source.fs.clone(), target.fs.clone()], Depth::Listing, Transfer::new(None, 0));
    lock.guard(comparison.below([snapshot.ino, target.root]))?;
    Ok(comparison.differences().0.into_iter().map(|(path, _)| path).collect())
}

/// Saves the live target in a snapshot that no retention deletes, and returns its name.
pub(crate) fn save(site: &Site) -> anyhow::Result<String> {
    let name =
        free_name(&site.snapshots()?, &format!("{SAVED_PREFIX}{}", compact_date(crate::clock::now().sec)));
    site.master
        .take_snapshot(site.root, &name)
        .with_context(|| format!("cannot save the contents of {}", site.name))?;
    warn(&format!("Saved the previous contents of {} as snapshot {name}.", site.name));
    Ok(name)
}

/// Formats a time without the colons, which SMB clients cannot use in names.
pub(crate) fn compact_date(unix_s: i64) -> String {
    date(unix_s).replace(':', "")
}

/// Returns `name`, with a number at its end if a snapshot has it.
pub(crate) fn free_name(snapshots: &[SnapshotReport], name: &str) -> String {
    let is_free = |name: &String| snapshots.iter().all(|snapshot| &snapshot.name[..] != name.as_bytes());
    let numbered = (2..).map(|number| format!("{name}.{number}"));
    std::iter::once(name.to_owned()).chain(numbered).find(is_free).expect("the numbers do not end")
}

pub(crate) fn shown_name(snapshot: &SnapshotReport) -> String {
    dfs_proto::words::printable_bytes(&snapshot.name)
}

/// Names the first few paths.
pub(crate) fn examples(paths: &[PathBuf]) -> String {
    let more = (paths.len() > EXAMPLES).then(|| "and more".to_owned());
    Vec::from_iter(paths.iter().take(EXAMPLES).map(shown).chain(more)).join(", ")
}
