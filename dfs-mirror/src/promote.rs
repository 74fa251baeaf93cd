//! Turns a target into an ordinary directory with the contents of its last copy.

use anyhow::{Context, ensure};
use dfs_proto::protect::{MirrorCopy, MirrorPhase, MirrorState, SnapshotReport};

use crate::Mirror;
use crate::changes::{self, Changes};
use crate::lock::Lock;
use crate::site::Site;

#[derive(Debug)]
pub struct Promotion {
    /// The copy whose contents the target has.
    pub contents: MirrorCopy,
    /// The snapshot that holds the files of an unfinished run.
    pub saved: Option<String>,
}

impl Mirror {
    /// Ends the mirror. If a run is unfinished, the target returns to its last complete copy.
    pub fn promote(&self) -> anyhow::Result<Promotion> {
        let target = Site::target(self, None)?;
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
                Some((
                    snapshots.iter().find(|it| &it.name[..] == copy.name.as_bytes()).filter(is_earlier)?,
                    copy,
                ))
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
        Ok(Promotion { contents, saved })
    }
}
