//! Decides from the target's state how a run begins, and refuses a target whose contents it would destroy.

use anyhow::bail;
use dfs_proto::protect::{MirrorCopy, MirrorPhase, MirrorState, SnapshotId, SnapshotReport};

use crate::changes::{self, Changes, examples, shown_name};
use crate::clock;
use crate::lock::Lock;
use crate::site::{Site, find_snapshot, id_of};
use crate::state::Copy;

/// What the live target is equal to.
pub(crate) enum Start {
    Empty,
    /// A run has not completed.
    Unfinished(Box<MirrorState>),
    /// The last copy, whose source snapshot may be gone. With the baseline of [`Changes`].
    Copy(Box<Copy>, Option<u64>),
    /// Its contents are saved, and may be replaced.
    Overwritten {
        /// The source's snapshot that it now equals, if any.
        base: Option<SnapshotId>,
        baseline: Option<u64>,
        /// The snapshot to which a promotion returns it, until the run is complete.
        last: Option<MirrorCopy>,
        /// It may still have files that another writer has changed without changing their times.
        has_false_stamps: bool,
    },
}

/// Both ends of a run, while it has the lock.
pub(crate) struct Ends<'a> {
    pub(crate) source: &'a Site<'a>,
    pub(crate) target: &'a Site<'a>,
    pub(crate) lock: &'a Lock<'a>,
    /// The source's snapshots that a run may read.
    pub(crate) snapshots: &'a [SnapshotReport],
    /// The source's other snapshots, which show an unfinished run of another mirror.
    pub(crate) unfinished: &'a [SnapshotId],
    pub(crate) newest: &'a SnapshotReport,
}

impl Ends<'_> {
    /// Returns the start, and the name of the snapshot in which overwritten contents were saved.
    pub(crate) fn start(&self, overwrite: bool) -> anyhow::Result<(Start, Option<String>)> {
        let own = self.target.snapshots()?;
        let copies = self.target.copies(&own)?;
        match self.examine(&copies)? {
            Ok(start) => Ok((start, None)),
            Err(_) if overwrite => self.overwrite(&own, &copies),
            Err(obstacle) => {
                bail!("{obstacle}. To save its contents in a snapshot and replace them, add --overwrite")
            }
        }
    }

    /// Returns the start, or why the target must not be changed.
    fn examine(&self, copies: &[Copy]) -> anyhow::Result<Result<Start, String>> {
        let (target, name) = (self.target, &self.target.name);
        let Some(state) = target.state()? else {
            let is_empty = target.driver.run(target.fs.list(target.root))?.is_empty();
            let obstacle = || format!("{name} is not empty, and is not the target of a mirror");
            return Ok(is_empty.then_some(Start::Empty).ok_or_else(obstacle));
        };
        let (old, new) = (state.source.id, self.source.id());
        if old != new {
            let what = if old.cluster == new.cluster { "directory" } else { "cluster" };
            let address = state.source.address;
            return Ok(Err(format!("{name} is a mirror of another {what}, which was at {address}")));
        }
        Ok(match (copies.iter().rfind(|copy| copy.completes(&state)), state.phase) {
            (Some(copy), _) => {
                let Changes { paths, baseline, .. } = Changes::since(target, &copy.snapshot)?;
                if paths.is_empty() {
                    return Ok(Ok(Start::Copy(copy.clone().into(), baseline)));
                }
                let last = shown_name(&copy.snapshot);
                Err(format!("{name} was changed after its last copy {last} ({})", examples(&paths)))
            }
            (None, MirrorPhase::Done) => Err(format!(
                "{name} cannot be checked for changes, because its last copy {} was deleted",
                state.next.name
            )),
            (None, MirrorPhase::Diverged) => {
                Err(format!("{name} was changed by another writer during the last run"))
            }
            (None, _) => Ok(Start::Unfinished(state.into())),
        })
    }

    /// Saves the target's contents. Returns it to the newest snapshot that both ends have, or else to a mirror's last copy.
    fn overwrite(&self, own: &[SnapshotReport], copies: &[Copy]) -> anyhow::Result<(Start, Option<String>)> {
        self.require_current()?;
        let state = self.target.state()?.filter(|state| state.source.id == self.source.id());
        let (theirs, ours) = self.common_snapshot(own, copies)?.unzip();
        let ours = ours.or(self.last_copy()?.filter(|_| state.is_some()).map(|copy| copy.snapshot));
        let changes = ours.as_ref().map(|ours| Changes::since(self.target, ours)).transpose()?;
        let (saved, is_restored, baseline) = match ours.as_ref().zip(changes) {
            Some((_, changes)) if changes.paths.is_empty() => (None, true, changes.baseline),
            Some((ours, changes)) => {
                let saved = changes::save(self.target)?;
                self.ensure_state(&saved)?;
                (Some(saved), changes.undo(self.target, self.lock, ours)?, None)
            }
            None => (Some(changes::save(self.target)?), false, None),
        };
        let last = match (state.clone(), saved.clone()) {
            (Some(state), _) if copies.iter().any(|copy| copy.completes(&state)) => Some(state.next),
            // The last copy was deleted.
            (Some(state), Some(name)) if state.phase == MirrorPhase::Done => {
                Some(MirrorCopy { name, ..state.next })
            }
            (Some(state), _) => state.last,
            (None, Some(name)) => Some(MirrorCopy { name, taken: clock::now() }),
            (None, None) => ours.map(|ours| MirrorCopy {
                name: String::from_utf8_lossy(&ours.name).into_owned(),
                taken: theirs.as_ref().map_or(ours.created, |theirs| ours.created.min(theirs.created)),
            }),
        };
        let diverged = state.as_ref().filter(|state| state.phase == MirrorPhase::Diverged);
        // A plan that has failed the comparison of the listings would fail again if the common snapshots differ.
        let has_failed_plan = diverged.is_some_and(|it| it.base.is_some() && it.baseline.is_none());
        let base = theirs.as_ref().filter(|_| is_restored && !has_failed_plan).map(id_of);
        // A first run that has met another writer keeps its progress, as after any other interruption.
        let has_false_stamps = !is_restored && diverged.is_none_or(|it| it.last.is_some());
        if let Some(state) = state.filter(|_| saved.is_some()) {
            // A restore brings back the state of an older copy, which a promotion would take for the last one.
            self.target.mark_diverged(MirrorState { last: last.clone(), ..state })?;
        }
        Ok((Start::Overwritten { base, baseline, last, has_false_stamps }, saved))
    }

    /// Gives a state to a target that has none, so that a partly restored tree does not pass for an ordinary directory.
    fn ensure_state(&self, saved: &str) -> anyhow::Result<()> {
        if self.target.state()?.is_some() {
            return Ok(());
        }
        let last = Some(MirrorCopy { name: saved.to_owned(), taken: clock::now() });
        self.target.mark_diverged(MirrorState { last, ..self.new_state()? })
    }

    /// Returns a snapshot of the source and one of the target, of which either is a copy of the other.
    fn common_snapshot(
        &self,
        own: &[SnapshotReport],
        copies: &[Copy],
    ) -> anyhow::Result<Option<(SnapshotReport, SnapshotReport)>> {
        let origin = |copy: &Copy, site: &Site, snapshots| {
            find_snapshot(snapshots, copy.state.snapshot)
                .filter(|_| copy.state.source.id == site.id())
                .cloned()
        };
        let forward = copies
            .iter()
            .filter_map(|copy| Some((origin(copy, self.source, self.snapshots)?, copy.snapshot.clone())));
        let reverse = self.source.copies(self.snapshots)?;
        let reverse =
            reverse.iter().filter_map(|copy| Some((copy.snapshot.clone(), origin(copy, self.target, own)?)));
        Ok(forward.chain(reverse).max_by_key(|(_, ours)| ours.id))
    }
}
