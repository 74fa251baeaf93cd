//! Turns a target into an ordinary directory with the contents of its last copy.

use anyhow::{Context, bail};
use dfs_proto::protect::{MirrorCopy, MirrorPhase, MirrorState};

use crate::Mirror;
use crate::changes::{self, Changes};
use crate::lock::Lock;
use crate::site::Site;
use crate::state::is_unfinished;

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
        let (copies, name) = (target.copies(&snapshots)?, &target.name);
        if state.phase == MirrorPhase::Done || copies.iter().any(|copy| copy.completes(&state)) {
            target.set_state(None)?;
            return Ok(Promotion { contents: state.next, saved: None });
        }
        let earlier = copies.into_iter().rev().filter(|copy| copy.state.source.id == state.source.id);
        // A snapshot that was taken during the unfinished run may have reused the name. An interrupted overwrite still has the
        // token of the last complete run.
        let is_complete = |inner: MirrorState| inner.token != state.token || !is_unfinished(&inner);
        let existing = |copy: MirrorCopy| {
            let snapshot = snapshots.iter().find(|it| &it.name[..] == copy.name.as_bytes())?;
            let inner = target.state_of(target.root, snapshot.ino).ok()?;
            inner.is_none_or(is_complete).then_some((snapshot, copy))
        };
        let mut candidates = state.last.clone().into_iter().chain(earlier.map(|copy| copy.state.next));
        let (snapshot, contents) = candidates.find_map(existing).with_context(|| {
            format!("{name} has no complete copy; its files are those of an unfinished run, and some may be incomplete")
        })?;
        let changes = Changes::since(&target, snapshot)?;
        // The unfinished run may have files that exist nowhere else now.
        let saved = (!changes.paths.is_empty()).then(|| changes::save(&target)).transpose()?;
        if !changes.undo(&target, &lock, snapshot)? {
            target.mark_diverged(state)?;
            bail!("some entries of {name} cannot be restored; see `dfs snapshot restore`");
        }
        target.set_state(None)?;
        Ok(Promotion { contents, saved })
    }
}
