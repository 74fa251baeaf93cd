//! `dfs mirror run`: brings the target up to the source's newest snapshot, and reports the result.

use std::process::ExitCode;
use std::rc::Rc;

use anyhow::{Context, anyhow, ensure};
use dfs_proto::meta::Name;
use dfs_proto::protect::{
    MIRROR_VERSION, MirrorCopy, MirrorPhase, MirrorSource, MirrorState, Pairing, SnapshotId, SnapshotReport,
};
use dfs_proto::words::in_words;
use serde::Serialize;

use super::RunArgs;
use super::changes::{self, examples, free_name, shown_name};
use super::copy::{Copier, Job, PLAN_MAX, Plan};
use super::driver::Driver;
use super::failure::{Failure, Side};
use super::lock::Lock;
use super::metadata::Metadata;
use super::site::{Site, find_snapshot, id_of};
use super::start::{Ends, Start};
use super::transfer::Transfer;
use crate::clock::{self, Stopwatch};
use crate::connect::{Target, TooOld};
use crate::copy_tree::new_token;
use crate::diff::Diff;
use crate::output::{bytes, counted, print_json, say, span, warn};
use crate::snapshot::take;

/// How often a run starts again after the source has deleted the snapshot that it was copying.
const RESTARTS_MAX: usize = 3;
/// A copy's name leaves room for a number.
const NAME_MAX: usize = 240;

/// The result, and the schema of `--json`.
#[derive(Default, Serialize)]
struct Report {
    /// The target's newest copy.
    snapshot: String,
    copied: Vec<Copied>,
    /// The snapshot that holds the overwritten contents.
    saved: Option<String>,
    /// The copies that the retention has deleted.
    deleted: Vec<String>,
}

#[derive(Serialize)]
struct Copied {
    snapshot: String,
    /// Only the changes were visited.
    incremental: bool,
    entries: u64,
    bytes_read: u64,
    elapsed_ms: u64,
}

pub(super) fn run(driver: &Driver, options: &Target, args: &RunArgs) -> anyhow::Result<ExitCode> {
    let mut report = Report::default();
    let mut restarts = 0..RESTARTS_MAX;
    while let Some(deleted) = attempt(driver, options, args, &mut report)? {
        ensure!(
            restarts.next().is_some(),
            "the source keeps deleting the snapshots that are being copied, most recently {deleted}; keep more of them there"
        );
        warn(&format!("The source has deleted snapshot {deleted}. Continuing with its newest one."));
    }
    if options.json {
        print_json(&report)?;
        return Ok(ExitCode::SUCCESS);
    }
    for Copied { snapshot, entries, bytes_read, elapsed_ms, .. } in &report.copied {
        let entries = counted(*entries, "entry", "entries");
        say!("Copied {snapshot}: {entries} visited, {} read, in {}.", bytes(*bytes_read), span(*elapsed_ms));
    }
    if report.copied.is_empty() {
        say!("The last copy, {}, is up to date: the source has no newer snapshot.", report.snapshot);
    }
    if !report.deleted.is_empty() {
        say!(
            "Deleted {}: {}.",
            counted(report.deleted.len() as u64, "old copy", "old copies"),
            report.deleted.join(", ")
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs with one session at each end. Returns the name of the snapshot if the source has deleted it meanwhile.
fn attempt(
    driver: &Driver,
    options: &Target,
    args: &RunArgs,
    report: &mut Report,
) -> anyhow::Result<Option<String>> {
    let source = Site::source(driver, (&args.source, None), &args.reading, args.target.timeout)?;
    let snapshots = source.snapshots()?;
    let newest = snapshots.last().with_context(|| {
        format!(
            "{} has no snapshot to copy; at the source, run `dfs snapshot create` or `dfs snapshot schedule`",
            source.name
        )
    })?;
    let target = Site::target(driver, options, &args.target, true)?;
    ensure!(
        !source.contains(&target)? && !target.contains(&source)?,
        "{} and {} overlap; choose a target outside the source",
        source.name,
        target.name
    );
    let lock = Lock::take(&target)?;
    let run =
        Run { ends: Ends { source: &source, target: &target, lock: &lock, snapshots: &snapshots }, args };
    log::info!("step: checking the target");
    let (mut start, saved) = run.ends.start(args.overwrite)?;
    report.saved = saved.or(report.saved.take());
    while let Some((snapshot, mut state)) = run.next(start, newest, report)? {
        match run.copy(snapshot, &mut state) {
            Ok(copied) => report.copied.push(copied),
            Err(error) if run.is_deleted(snapshot, &error) => return Ok(Some(shown_name(snapshot))),
            Err(error) => return Err(run.explain(snapshot, state, &error)),
        }
        report.snapshot = state.next.name;
        if snapshot.id == newest.id {
            break;
        }
        start = run.ends.start(false)?.0;
    }
    report.deleted = args.retention.apply(&target, source.id())?;
    Ok(None)
}

struct Run<'a> {
    ends: Ends<'a>,
    args: &'a RunArgs,
}

impl<'a> Run<'a> {
    /// Returns the snapshot to copy and the state to begin with, or `None` if the target is up to date.
    fn next(
        &self,
        start: Start,
        newest: &'a SnapshotReport,
        report: &mut Report,
    ) -> anyhow::Result<Option<(&'a SnapshotReport, MirrorState)>> {
        let (base, baseline, token) = match start {
            Start::Unknown => (None, None, self.ends.target.state()?.map(|it| it.token)),
            Start::Common(theirs, baseline) => (Some(id_of(&theirs)), baseline, None),
            Start::Unfinished(state) => match find_snapshot(self.ends.snapshots, state.snapshot) {
                Some(snapshot) if !self.args.repair => {
                    warn(&format!("Continuing the unfinished copy of {}.", shown_name(snapshot)));
                    return Ok(Some((snapshot, *state)));
                }
                Some(_) => (None, None, Some(state.token)),
                None => {
                    warn(&format!(
                        "The source no longer has snapshot {}. Comparing the whole trees.",
                        state.next.name
                    ));
                    (None, None, Some(state.token))
                }
            },
            Start::Copy(copy, baseline) => {
                let last = copy.state.snapshot;
                // The source may have deleted its newest snapshot. An older one must not replace it.
                let is_older = newest.id < last.id && newest.created < last.created;
                if is_older || (id_of(newest) == last && !self.args.repair) {
                    report.snapshot = copy.state.next.name.clone();
                    return self
                        .complete(MirrorState { source: self.source(newest), ..copy.state })
                        .map(|()| None);
                }
                (Some(last), baseline, None)
            }
        };
        let base = base.filter(|_| !self.args.repair);
        Ok(Some((newest, self.new_state(newest, base, baseline, token)?)))
    }

    fn source(&self, snapshot: &SnapshotReport) -> MirrorSource {
        let source = self.ends.source;
        let credential = source.conn.route().map(|(_, credential)| match credential.path {
            Some(path) => std::path::absolute(&path).unwrap_or(path).to_string_lossy().into_owned(),
            None => dfs_auth::NONE.to_owned(),
        });
        MirrorSource { id: source.id(), address: source.address(snapshot), credential }
    }

    fn new_state(
        &self,
        snapshot: &SnapshotReport,
        base: Option<SnapshotId>,
        baseline: Option<u64>,
        token: Option<u64>,
    ) -> anyhow::Result<MirrorState> {
        let Ends { source, target, .. } = self.ends;
        // If the source is a mirror too, its snapshot is newer than its contents.
        let upstream = source.copies(std::slice::from_ref(snapshot))?.pop();
        let taken = upstream.map_or(snapshot.created, |copy| copy.state.next.taken).min(clock::now());
        let name = String::from_utf8_lossy(&snapshot.name);
        let name = name[..name.floor_char_boundary(NAME_MAX)].to_owned();
        let copies = target.copies(&target.snapshots()?)?;
        Ok(MirrorState {
            version: MIRROR_VERSION,
            target: target.id(),
            source: self.source(snapshot),
            snapshot: id_of(snapshot),
            phase: MirrorPhase::Removing,
            base,
            baseline,
            token: token.map_or_else(new_token, Ok)?,
            next: MirrorCopy { name, taken },
            last: copies
                .into_iter()
                .rfind(|copy| copy.state.source.id == source.id())
                .map(|copy| copy.state.next),
        })
    }

    /// Returns the changes from the state's base to its snapshot, if they can be had.
    fn plan(&self, state: &MirrorState) -> anyhow::Result<Option<Plan>> {
        let (source, Some(base)) = (self.ends.source, state.base) else { return Ok(None) };
        let is_kept = || Ok::<_, anyhow::Error>(find_snapshot(&source.snapshots()?, base).is_some());
        let fetch =
            || Diff::fetch(&source.conn, source.root, [base.id, state.snapshot.id], Pairing::Inode, PLAN_MAX);
        let reason = match find_snapshot(self.ends.snapshots, base).map(|_| fetch()) {
            Some(Ok(diff)) => match Plan::new(diff, source.fs.client.chunk_size()) {
                Some(plan) => return Ok(Some(plan)),
                None => "The changes are too many, or include a hard link from outside the directory",
            },
            Some(Err(error)) if error.is::<TooOld>() => "The source's master is too old to list changes",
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
        let (Ends { source, target, lock, .. }, clock) = (&self.ends, Stopwatch::start());
        let plan = self.plan(state)?;
        if plan.is_none() {
            (state.base, state.baseline, state.phase) = (None, None, MirrorPhase::Copying);
        }
        let copier = Copier::new(Job {
            source: source.fs.clone(),
            target: target.fs.clone(),
            source_cluster: source.id().cluster,
            root: target.root,
            token: state.token,
            transfer: Transfer::new(
                self.args.reading.bwlimit,
                plan.as_ref().map_or(snapshot.bytes, Plan::bytes),
            ),
            plan,
            repairs: self.args.repair,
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
        log::info!("step: checking for other writers");
        self.check_for_other_writers(&copier, state)?;
        let (entries, bytes_read) = (copier.transfer.entries.get(), copier.transfer.read.get());
        drop(copier);
        self.take_snapshot(snapshot, state)?;
        let elapsed_ms = clock.elapsed().as_millis().try_into()?;
        Ok(Copied {
            snapshot: state.next.name.clone(),
            incremental: state.base.is_some(),
            entries,
            bytes_read,
            elapsed_ms,
        })
    }

    fn check_for_other_writers(&self, copier: &Rc<Copier>, state: &mut MirrorState) -> anyhow::Result<()> {
        let target = self.ends.target;
        let Some((baseline, plan)) = state.baseline.zip(copier.plan()) else { return Ok(()) };
        if target.snapshots()?.iter().all(|snapshot| snapshot.id != baseline) {
            return Ok(());
        }
        let paths = changes::beside_plan(target, baseline, plan)?;
        if !paths.is_empty() {
            state.phase = MirrorPhase::Diverged;
        }
        ensure!(paths.is_empty(), "another writer has changed the target ({})", examples(&paths));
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
        take(&target.conn, target.root, Some(Name::from(state.next.name.as_bytes())))
            .context("cannot take the target's snapshot")?;
        log::info!("step: recording the copy");
        self.complete(state.clone())
    }

    /// Records that the state's snapshot exists.
    fn complete(&self, state: MirrorState) -> anyhow::Result<()> {
        let done = MirrorState { phase: MirrorPhase::Done, last: Some(state.next.clone()), ..state };
        if self.ends.target.state()?.as_ref() == Some(&done) {
            Ok(())
        } else {
            self.ends.target.set_state(Some(&done))
        }
    }

    /// Returns whether the source has deleted the snapshot, which then explains the error.
    fn is_deleted(&self, snapshot: &SnapshotReport, error: &anyhow::Error) -> bool {
        let failure = error.downcast_ref::<Failure>();
        let may_be = failure.map_or_else(
            || crate::connect::status_of(error).is_some(),
            |it| it.side == Side::Source && it.error != dfs_client::Error::TimedOut,
        );
        may_be && self.ends.source.snapshots().is_ok_and(|all| find_snapshot(&all, id_of(snapshot)).is_none())
    }

    /// Describes a failed copy. Records it if a repeat would fail in the same way.
    fn explain(
        &self,
        snapshot: &SnapshotReport,
        mut state: MirrorState,
        error: &anyhow::Error,
    ) -> anyhow::Error {
        let is_unexpected =
            state.base.is_some() && error.downcast_ref().is_some_and(Failure::is_unexpected_entry);
        let advice = if is_unexpected || state.phase == MirrorPhase::Diverged {
            state.phase = MirrorPhase::Diverged;
            // Otherwise the next run finds the change again.
            _ = self.ends.target.set_state(Some(&state));
            "To save the changed target in a snapshot and replace it, add --overwrite"
        } else {
            "Repeat the command to continue"
        };
        let (name, cause) = (shown_name(snapshot), in_words(error.as_ref()));
        anyhow!(
            "cannot copy snapshot {name} to {}: {cause}. Earlier copies are intact. {advice}",
            self.ends.target.name
        )
    }
}
