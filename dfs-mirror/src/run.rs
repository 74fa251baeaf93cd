//! Brings the target up to the source's newest snapshot.

use std::ffi::OsString;
use std::rc::Rc;

use anyhow::{Context, anyhow, bail, ensure};
use dfs_manage::output::warn;
use dfs_manage::retry::status_of;
use dfs_proto::protect::{MirrorPhase, MirrorState, Pairing, SNAPSHOTS_DIR, SnapshotId, SnapshotReport};
use dfs_proto::words::in_words;
use serde::Serialize;
use tokio::time::Instant;

use crate::changes::{self, examples, free_name, shown_name};
use crate::choice::Choice;
use crate::copy::{Copier, HardLinks, Holding, PLAN_MAX, Plan};
use crate::failure::{Failure, Side};
use crate::lock::Lock;
use crate::metadata::Metadata;
use crate::site::{Site, find_snapshot, id_of};
use crate::start::Ends;
use crate::step::{Step, Wishes};
use crate::tasks::Tasks;
use crate::transfer::Transfer;
use crate::{Mirror, Reading, Retention};

/// How often a run starts again with a newer snapshot.
const RESTARTS_MAX: usize = 3;

#[derive(Debug)]
pub struct RunOptions {
    /// The directory to copy, as the user has named it.
    pub source: OsString,
    pub reading: Reading,
    pub retention: Retention,
    /// Save a target that was changed or is not a mirror of this source in a snapshot, and replace it.
    pub overwrite: bool,
    /// Read all data at both sites, and rewrite what differs.
    pub repair: bool,
}

/// The result of a run, and the schema of `--json`.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The target's newest copy.
    pub snapshot: String,
    pub copied: Vec<Copied>,
    /// The snapshot that holds the overwritten contents.
    pub saved: Option<String>,
    /// The copies that the retention has deleted.
    pub deleted: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct Copied {
    pub snapshot: String,
    /// Only the changes were visited.
    pub incremental: bool,
    pub entries: u64,
    pub bytes_read: u64,
    pub elapsed_ms: u64,
}

impl Mirror {
    /// Copies the changes since the last run, or continues an interrupted one.
    pub fn run(&self, args: &RunOptions) -> anyhow::Result<Report> {
        let mut report = Report::default();
        let (mut restarts, mut wishes) = (0..RESTARTS_MAX, Wishes { repair: args.repair, abandons: false });
        while let Some(Restart(why)) = attempt(self, args, wishes, &mut report)? {
            ensure!(
                restarts.next().is_some(),
                "{why}, and the run has already started again {RESTARTS_MAX} times"
            );
            warn(&format!("dfs: {why}; continuing with the newest snapshot"));
            wishes.abandons = true;
        }
        Ok(report)
    }
}

/// Why a run has to start again with the source's newest snapshot.
struct Restart(String);

/// Runs with one session at each end.
fn attempt(
    mirror: &Mirror,
    args: &RunOptions,
    mut wishes: Wishes,
    report: &mut Report,
) -> anyhow::Result<Option<Restart>> {
    let source = Site::source(mirror, &args.source, None, args.reading.credential.as_deref())?;
    let Choice { snapshots, unfinished, newest, is_inherited } = &source.choose()?;
    let target = Site::target(mirror, Some(&source))?;
    let lock = Lock::take(&target)?;
    let ends = Ends { source: &source, target: &target, lock: &lock, snapshots, unfinished, newest };
    let run = Run { ends, args, inherited: is_inherited.then(|| id_of(newest)) };
    log::info!("step: checking the target");
    if args.repair {
        run.ends.require_current()?;
    }
    let (mut start, saved) = run.ends.start(args.overwrite)?;
    report.saved = saved.or(report.saved.take());
    loop {
        let (snapshot, mut state) = match run.ends.next_step(start, wishes)? {
            Step::Copy(snapshot, state) => (snapshot, state),
            Step::None(state) => {
                report.snapshot = state.next.name.clone();
                break run.complete(state)?;
            }
        };
        match run.copy(snapshot, &mut state) {
            Ok(copied) => report.copied.push(copied),
            Err(error) if let Some(restart) = run.restart(snapshot, &state, &error) => {
                return Ok(Some(restart));
            }
            Err(error) => return Err(run.explain(snapshot, state, &error)),
        }
        report.snapshot = state.next.name;
        if snapshot.id == newest.id {
            break;
        }
        (start, wishes.repair) = (run.ends.start(false)?.0, wishes.repair && !state.is_repair);
    }
    report.deleted = args.retention.apply(&target, source.id())?;
    Ok(None)
}

struct Run<'a> {
    ends: Ends<'a>,
    args: &'a RunOptions,
    /// The newest snapshot, if it belongs to a directory above the source.
    inherited: Option<SnapshotId>,
}

impl Run<'_> {
    /// Returns the changes from the state's base to its snapshot, if they can be had.
    fn plan(&self, state: &MirrorState) -> anyhow::Result<Option<Plan>> {
        let (source, Some(base)) = (self.ends.source, state.base) else { return Ok(None) };
        if self.inherited == Some(state.snapshot) {
            // The master compares only snapshots of the same directory.
            return Ok(None);
        }
        let is_kept = || Ok::<_, anyhow::Error>(find_snapshot(&source.snapshots()?, base).is_some());
        let fetch = || {
            source.master.compare(source.root, (base.id, Some(state.snapshot.id)), Pairing::Inode, PLAN_MAX)
        };
        let reason = match find_snapshot(self.ends.snapshots, base).map(|_| fetch()) {
            Some(Ok(diff)) => match Plan::new(diff, source.fs.client.chunk_size()) {
                Some(plan) => return Ok(Some(plan)),
                None => {
                    "The changes are too many, or involve a hard link from outside or an entry named .snapshots"
                }
            },
            Some(Err(error)) if is_kept().unwrap_or(true) => {
                return Err(error.context("cannot list the source's changes"));
            }
            _ => "The source no longer has the snapshot of the last copy",
        };
        warn(&format!("{reason}. Comparing the whole trees."));
        Ok(None)
    }

    /// Takes the state through the remaining phases.
    fn copy(&self, snapshot: &SnapshotReport, state: &mut MirrorState) -> anyhow::Result<Copied> {
        let (Ends { source, target, lock, .. }, clock) = (&self.ends, Instant::now());
        if source.driver.run(source.fs.lookup(snapshot.ino, SNAPSHOTS_DIR))?.is_some() {
            warn(
                "dfs: the source's entry named .snapshots is not copied, because it would hide the copies; rename it",
            );
        }
        let plan = self.plan(state)?.map(Rc::new);
        if plan.is_none() {
            (state.base, state.baseline, state.phase) = (None, None, MirrorPhase::Copying);
        }
        let total = plan.as_deref().map_or(snapshot.bytes, Plan::bytes);
        let copier = Rc::new(Copier {
            source: source.fs.clone(),
            target: target.fs.clone(),
            source_cluster: source.id().cluster,
            root: target.root,
            transfer: Transfer::new(self.args.reading.rate, total),
            plan: plan.clone(),
            salt: state.salt,
            repairs: state.is_repair,
            tasks: Tasks::new(),
            holding: Holding::new(state.token),
            links: HardLinks::default(),
        });
        if state.phase == MirrorPhase::Removing {
            target.set_state(Some(state))?;
            log::info!("step: removing names");
            lock.guard(copier.remove_names())?;
        }
        state.phase = MirrorPhase::Copying;
        target.set_state(Some(state))?;
        log::info!("step: copying");
        lock.guard(copier.copy(snapshot.ino))?;
        let (entries, bytes_read) = (copier.transfer.entries.get(), copier.transfer.read.get());
        drop(copier);
        log::info!("step: checking for other writers");
        self.check_for_other_writers(snapshot, plan.as_deref(), state)?;
        self.take_snapshot(snapshot, state)?;
        let elapsed_ms = clock.elapsed().as_millis().try_into()?;
        let incremental = state.base.is_some();
        Ok(Copied { snapshot: state.next.name.clone(), incremental, entries, bytes_read, elapsed_ms })
    }

    /// Fails if the target has changes that are not the run's. Every later copy would inherit them.
    fn check_for_other_writers(
        &self,
        snapshot: &SnapshotReport,
        plan: Option<&Plan>,
        state: &mut MirrorState,
    ) -> anyhow::Result<()> {
        let Ends { source, target, lock, .. } = self.ends;
        let paths = match state.baseline.zip(plan) {
            Some((baseline, plan)) if target.snapshots()?.iter().any(|it| it.id == baseline) => {
                changes::beside_plan(target, baseline, plan)?
            }
            _ => changes::beside_source([source, target], lock, snapshot)?,
        };
        if !paths.is_empty() {
            state.phase = MirrorPhase::Diverged;
            bail!("another writer has changed the target ({})", examples(&paths));
        }
        Ok(())
    }

    fn take_snapshot(&self, snapshot: &SnapshotReport, state: &mut MirrorState) -> anyhow::Result<()> {
        let Ends { source, target, lock, .. } = self.ends;
        lock.guard(async {
            let (wanted, old) = tokio::join!(
                Metadata::of_root(&source.fs, snapshot.ino),
                Metadata::of_root(&target.fs, target.root)
            );
            wanted?.apply(&target.fs, old?, None).await
        })?;
        (state.next.name, state.phase) =
            (free_name(&target.snapshots()?, &state.next.name), MirrorPhase::Copied);
        target.set_state(Some(state))?;
        log::info!("step: taking the snapshot");
        let created = target.master.take_snapshot(target.root, &state.next.name);
        if created.context("cannot take the target's snapshot")?.is_hidden {
            warn(
                "dfs: the target's entry named .snapshots hides the copies; move it away, and run the mirror with --overwrite",
            );
        }
        log::info!("step: recording the copy");
        self.complete(state.clone())
    }

    /// Records that the state's snapshot exists.
    fn complete(&self, state: MirrorState) -> anyhow::Result<()> {
        let done = MirrorState { phase: MirrorPhase::Done, last: Some(state.next.clone()), ..state };
        let target = self.ends.target;
        if target.state()?.as_ref() == Some(&done) { Ok(()) } else { target.set_state(Some(&done)) }
    }

    /// Returns why the run should go on with a newer snapshot after this error, if it should.
    fn restart(
        &self,
        snapshot: &SnapshotReport,
        state: &MirrorState,
        error: &anyhow::Error,
    ) -> Option<Restart> {
        let (failure, name) = (error.downcast_ref::<Failure>(), shown_name(snapshot));
        if state.base.is_some() && failure.is_some_and(Failure::crosses_export) {
            let why = "an export at the target prevents a rename or link, so the whole trees are compared";
            return Some(Restart(why.to_owned()));
        }
        let has_newer = snapshot.id != self.ends.newest.id;
        // A lost chunk at the source is a timeout too. Unlike with a lost link, its master then responds.
        let is_outage =
            |it: &Failure| it.error == dfs_client::Error::TimedOut && !(has_newer && it.side == Side::Source);
        if failure.map_or_else(|| status_of(error).is_none(), is_outage) {
            return None;
        }
        if find_snapshot(&self.ends.source.snapshots_at_or_above().ok()?, id_of(snapshot)).is_none() {
            return Some(Restart(format!("the source has deleted snapshot {name} during its copy")));
        }
        // The file that is unreadable or too large may be gone by now.
        let stuck = failure.filter(|_| has_newer && !is_diverged(state, error));
        stuck.map(|failure| Restart(format!("cannot finish the copy of {name}: {failure}")))
    }

    /// Describes a failed copy. Records it if a repeat would fail in the same way.
    fn explain(&self, snapshot: &SnapshotReport, state: MirrorState, error: &anyhow::Error) -> anyhow::Error {
        let advice = if is_diverged(&state, error) {
            // Otherwise the next run finds the change again.
            _ = self.ends.target.mark_diverged(state);
            "To save the changed target in a snapshot and replace it, add --overwrite"
        } else {
            "Repeat the command to continue"
        };
        let (name, target, cause) = (shown_name(snapshot), &self.ends.target.name, in_words(error.as_ref()));
        anyhow!("cannot copy snapshot {name} to {target}: {cause}. Earlier copies are intact. {advice}")
    }
}

/// Returns whether a run has failed because of another writer, in a way that a repeat would too.
fn is_diverged(state: &MirrorState, error: &anyhow::Error) -> bool {
    state.phase == MirrorPhase::Diverged
        || (state.base.is_some() && error.downcast_ref().is_some_and(Failure::is_unexpected_entry))
}
