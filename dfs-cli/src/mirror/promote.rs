//! `dfs mirror promote`: turns a target into an ordinary directory with the contents of its last copy.

use std::process::ExitCode;

use anyhow::{Context, ensure};
use dfs_proto::protect::{MirrorCopy, MirrorPhase, MirrorState, SnapshotReport};

use super::TargetArgs;
use super::changes::{self, Changes};
use super::driver::Driver;
use super::lock::Lock;
use super::site::Site;
use crate::connect::Target;
use crate::output::{date, print_json, say};

pub(super) fn run(driver: &Driver, options: &Target, args: &TargetArgs) -> anyhow::Result<ExitCode> {
    let target = Site::target(driver, options, args, None)?;
    target.required_state()?;
    let lock = Lock::take(&target)?;
    let (state, snapshots) = (target.required_state()?, target.snapshots()?);
    let (mut contents, mut saved, copies) = (state.next.clone(), None, target.copies(&snapshots)?);
    if state.phase != MirrorPhase::Done && !copies.iter().any(|copy| copy.completes(&state)) {
        let earlier = copies
            .into_iter()
            .rev()
            .filter(|copy| copy.state.source.id == state.source.id)
            .map(|copy| copy.state.next);
        // A snapshot that was taken during the unfinished run may have reused the name. An interrupted overwrite still has the
        // token of the last complete run.
        let is_earlier = |it: &&SnapshotReport| {
            target.state_in(it.ino).is_ok_and(|inner| {
                inner.is_none_or(|inner| {
                    inner.token != state.token
                        || matches!(inner.phase, MirrorPhase::Copied | MirrorPhase::Done)
                })
            })
        };
        let existing = |copy: MirrorCopy| {
            Some((snapshots.iter().find(|it| &it.name[..] == copy.name.as_bytes()).filter(is_earlier)?, copy))
        };
        let (snapshot, last) = state.last.clone().into_iter().chain(earlier).find_map(existing).with_context(|| {
            format!("{} has no complete copy; its files are those of an unfinished run, and some may be incomplete", target.name)
        })?;
        let changes = Changes::since(&target, snapshot)?;
        // The unfinished run may have files that exist nowhere else now.
        saved = (!changes.paths.is_empty()).then(|| changes::save(&target)).transpose()?;
        let is_restored = changes.undo(&target, &lock, snapshot)?;
        if !is_restored {
            target.set_state(Some(&MirrorState { phase: MirrorPhase::Diverged, ..state }))?;
        }
        ensure!(
            is_restored,
            "some entries of {} cannot be restored; see `dfs snapshot restore`",
            target.name
        );
        contents = last;
    }
    target.set_state(None)?;
    let taken = date(contents.taken.sec);
    if options.json {
        print_json(&serde_json::json!({ "snapshot": contents.name, "taken": taken, "saved": saved }))?;
    } else {
        say!("{} is no longer a mirror. Its last copy is {}, taken {taken}.", target.name, contents.name);
    }
    Ok(ExitCode::SUCCESS)
}
