//! Chooses the newest snapshot of the source that shows no unfinished run.
//!
//! The source can be the target of another mirror, or lie inside one. A snapshot that was taken during that mirror's run has missing and
//! truncated files.

use anyhow::{Context, bail};
use dfs_manage::output::warn;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{MirrorState, SnapshotId, SnapshotReport};

use crate::changes::{SAVED_PREFIX, shown_name};
use crate::site::{Site, id_of};
use crate::state::{is_copy, is_unfinished};

pub(crate) struct Choice {
    /// The snapshots that a run may read. They include `newest`.
    pub(crate) snapshots: Vec<SnapshotReport>,
    /// The source's other snapshots, which show an unfinished run.
    pub(crate) unfinished: Vec<SnapshotId>,
    pub(crate) newest: SnapshotReport,
    /// `newest` is the source's part of a snapshot of a directory above it.
    pub(crate) is_inherited: bool,
}

/// The mirror states of one directory.
struct History {
    live: Option<MirrorState>,
    /// Oldest first, each with the state inside it.
    snapshots: Vec<(SnapshotReport, Option<MirrorState>)>,
}

impl History {
    fn read(site: &Site, dir: Ino, snapshots: Vec<SnapshotReport>) -> anyhow::Result<History> {
        let states = site.states(dir, &snapshots)?;
        Ok(History { live: site.state_of(dir, dir)?, snapshots: snapshots.into_iter().zip(states).collect() })
    }

    fn newest_complete(&self) -> Option<&SnapshotReport> {
        // The newest state so far. Once there is one, a snapshot without a state predates the mirror.
        let mut mirror = self.live.as_ref();
        for (snapshot, state) in self.snapshots.iter().rev() {
            let last = mirror.and_then(|it| it.last.as_ref());
            let is_last = last.is_some_and(|last| last.name.as_bytes() == &snapshot.name[..]);
            // It holds changes that the mirror has discarded.
            let is_saved = snapshot.name.starts_with(SAVED_PREFIX.as_bytes());
            let is_complete = match state {
                Some(state) => !is_unfinished(state) && (is_last || !is_saved || is_copy(snapshot, state)),
                None => is_last || mirror.is_none(),
            };
            if is_complete {
                return Some(snapshot);
            }
            mirror = mirror.or(state.as_ref());
        }
        None
    }
}

impl Site<'_> {
    /// Chooses the snapshot to copy. Warns if that leaves out newer contents.
    pub(crate) fn choose(&self) -> anyhow::Result<Choice> {
        let mut choice = self.choose_own()?;
        for dir in self.ancestors()? {
            let snapshots = self.snapshots_of(dir)?;
            if self.was_idle_at(dir, &snapshots, choice.newest.id)? {
                continue;
            }
            let (name, newest) = (&self.name, shown_name(&choice.newest));
            let why = format!(
                "{name} is inside the target of a mirror, and its snapshot {newest} may show an unfinished run"
            );
            let advice = "when no run is unfinished, take a new snapshot";
            let history = History::read(self, dir, snapshots)?;
            let copy = history
                .newest_complete()
                .with_context(|| format!("{why}. That target has no complete copy; {advice}"))?;
            let Some(ino) = self.root_in(copy)? else {
                bail!("{why}. The last complete copy {} lacks the directory; {advice}", shown_name(copy));
            };
            warn(&format!("dfs: {why}; using the last complete copy {}", shown_name(copy)));
            // The source's own usage is the better estimate for the progress.
            let (path, bytes) = (choice.newest.path.clone(), choice.newest.bytes);
            choice.newest = SnapshotReport { ino, path, bytes, ..copy.clone() };
            choice.is_inherited = true;
        }
        if choice.is_inherited {
            choice.snapshots.push(choice.newest.clone());
        }
        Ok(choice)
    }

    /// Chooses among the source's own snapshots.
    fn choose_own(&self) -> anyhow::Result<Choice> {
        let (history, name) = (History::read(self, self.root, self.snapshots()?)?, &self.name);
        let Some(newest) = history.newest_complete().cloned() else {
            if history.live.is_none() && history.snapshots.is_empty() {
                bail!(
                    "{name} has no snapshot to copy; at the source, run `dfs snapshot create` or `dfs snapshot schedule`"
                );
            }
            bail!(
                "{name} has no complete copy, and its other snapshots predate its mirror or show an unfinished run. Complete a run to it, or if it is no longer a mirror, take a new snapshot"
            );
        };
        let latest = history.snapshots.last().map(|(snapshot, _)| snapshot);
        let used = format!("using the last complete copy {}", shown_name(&newest));
        if let Some(latest) = latest.filter(|latest| latest.id != newest.id).map(shown_name) {
            warn(&format!(
                "dfs: snapshot {latest} of {name} is from an unfinished run, or is not a copy; {used}"
            ));
        } else if history.live.as_ref().is_some_and(is_unfinished) {
            warn(&format!("dfs: {name} is the target of an unfinished run; {used}"));
        }
        let (mut snapshots, mut unfinished) = (Vec::new(), Vec::new());
        for (snapshot, state) in history.snapshots {
            if state.as_ref().is_some_and(is_unfinished) {
                unfinished.push(id_of(&snapshot));
            } else {
                snapshots.push(snapshot);
            }
        }
        Ok(Choice { snapshots, unfinished, newest, is_inherited: false })
    }

    /// Returns whether no run to `dir`, which has `snapshots`, can have been unfinished when the cluster took the snapshot `id`.
    ///
    /// The start of a run is not recorded, so the first later state decides. It must still belong to a copy from before `id`.
    fn was_idle_at(&self, dir: Ino, snapshots: &[SnapshotReport], id: u64) -> anyhow::Result<bool> {
        let (earlier, later) = snapshots.split_at(snapshots.partition_point(|it| it.id < id));
        let Some(state) = self.state_of(dir, later.first().map_or(dir, |it| it.ino))? else {
            return Ok(true);
        };
        Ok(!is_unfinished(&state) && earlier.iter().any(|it| &it.name[..] == state.next.name.as_bytes()))
    }

    /// Returns the directories above this one, nearest first, up to the root of the credential's export.
    fn ancestors(&self) -> anyhow::Result<Vec<Ino>> {
        let (mut all, mut dir, top) = (Vec::new(), self.root, self.fs.client.export().root);
        while dir != top && dir != Ino::ROOT {
            let parent = self.driver.run(self.fs.parent(dir));
            dir = parent.with_context(|| format!("cannot find the directories above {}", self.name))?;
            all.push(dir);
        }
        Ok(all)
    }

    /// Returns the snapshots of this directory and of those above it, which are all that a run can have chosen.
    pub(crate) fn snapshots_at_or_above(&self) -> anyhow::Result<Vec<SnapshotReport>> {
        let mut all = self.snapshots()?;
        for dir in self.ancestors()? {
            all.extend(self.snapshots_of(dir)?);
        }
        Ok(all)
    }

    /// Returns the directory at this one's path, in one of [`Site::snapshots_at_or_above`].
    pub(crate) fn root_in(&self, snapshot: &SnapshotReport) -> anyhow::Result<Option<Ino>> {
        let mut dir = snapshot.ino;
        if dir.live() == self.root {
            return Ok(Some(dir));
        }
        let names = self.driver.run(self.fs.path_of(dir.live(), self.root))?;
        for name in names {
            match self.driver.run(self.fs.lookup(dir, &name))? {
                Some(found) if found.kind == FileKind::Dir => dir = found.ino,
                _ => return Ok(None),
            }
        }
        Ok(Some(dir))
    }
}
