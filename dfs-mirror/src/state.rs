//! Reads and writes the state on a mirror's target, and finds the snapshots that are complete copies.

use anyhow::{Context, ensure};
use dfs_proto::ids::Ino;
use dfs_proto::protect::{
    DirectoryId, MIRROR_VERSION, MIRROR_XATTR, MirrorPhase, MirrorState, SnapshotReport,
};
use futures_util::future::join_all;
use serde::Deserialize;

use crate::failure;
use crate::site::Site;

/// A snapshot that a run has taken.
#[derive(Clone, Debug)]
pub(crate) struct Copy {
    pub(crate) snapshot: SnapshotReport,
    /// The state inside it.
    pub(crate) state: MirrorState,
}

impl Copy {
    /// Returns whether it is the result of the run that `live` describes.
    pub(crate) fn completes(&self, live: &MirrorState) -> bool {
        !is_unfinished(live) && (self.state.token, &self.state.next) == (live.token, &live.next)
    }
}

/// Returns whether a tree with this state can have missing or truncated files.
pub(crate) fn is_unfinished(state: &MirrorState) -> bool {
    !matches!(state.phase, MirrorPhase::Copied | MirrorPhase::Done)
}

/// Returns whether a value of [`MIRROR_XATTR`] is the directory's own state, and that of an unfinished run.
pub(crate) fn shows_unfinished_run(value: &[u8], dir: DirectoryId) -> bool {
    serde_json::from_slice::<MirrorState>(value).is_ok_and(|it| it.target == dir && is_unfinished(&it))
}

/// Returns whether a run has taken the snapshot, which has `state` inside it.
pub(crate) fn is_copy(snapshot: &SnapshotReport, state: &MirrorState) -> bool {
    state.phase == MirrorPhase::Copied && state.next.name.as_bytes() == &snapshot.name[..]
}

/// The part of the state that every version has.
#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

impl Site<'_> {
    fn parse(&self, dir: Ino, value: Option<Vec<u8>>) -> anyhow::Result<Option<MirrorState>> {
        let Some(value) = value else { return Ok(None) };
        let above = if dir == self.root { "" } else { "a directory above " };
        let name = format!("{above}{}", self.name);
        let invalid =
            || format!("the attribute {MIRROR_XATTR} of {name} is invalid; remove it with setfattr");
        let Versioned { version } = serde_json::from_slice(&value).with_context(invalid)?;
        ensure!(version <= MIRROR_VERSION, "a later release has mirrored to {name}; upgrade dfs");
        let state: MirrorState = serde_json::from_slice(&value).with_context(invalid)?;
        Ok((state.target == DirectoryId { ino: dir, ..self.id() }).then_some(state))
    }

    /// Returns the live directory's state, if it is the target of a mirror.
    pub(crate) fn state(&self) -> anyhow::Result<Option<MirrorState>> {
        self.state_of(self.root, self.root)
    }

    /// Returns the state of `dir`, which is this directory or one above it. `version` is `dir` or one of its snapshots.
    pub(crate) fn state_of(&self, dir: Ino, version: Ino) -> anyhow::Result<Option<MirrorState>> {
        self.parse(dir, self.driver.run(self.fs.xattr(version, MIRROR_XATTR.as_bytes()))?)
    }

    /// Like [`Site::state`], but fails if there is none.
    pub(crate) fn required_state(&self) -> anyhow::Result<MirrorState> {
        self.state()?.with_context(|| {
            format!("{} is not the target of a mirror; see `dfs help mirror run`", self.name)
        })
    }

    /// Returns those of the snapshots that are copies, in the same order.
    pub(crate) fn copies(&self, snapshots: &[SnapshotReport]) -> anyhow::Result<Vec<Copy>> {
        let copies =
            snapshots.iter().zip(self.states(self.root, snapshots)?).filter_map(|(snapshot, state)| {
                let state = state.filter(|state| is_copy(snapshot, state))?;
                Some(Copy { snapshot: snapshot.clone(), state })
            });
        Ok(copies.collect())
    }

    /// Returns the copies of one source, oldest first.
    pub(crate) fn copies_of(&self, source: DirectoryId) -> anyhow::Result<Vec<Copy>> {
        let mut copies = self.copies(&self.snapshots()?)?;
        copies.retain(|copy| copy.state.source.id == source);
        Ok(copies)
    }

    /// Returns the state inside each of these snapshots of `dir`. An invalid one counts as none, because nobody can remove it.
    pub(crate) fn states(
        &self,
        dir: Ino,
        snapshots: &[SnapshotReport],
    ) -> anyhow::Result<Vec<Option<MirrorState>>> {
        let read = |ino: Ino| async move {
            match self.fs.xattr(ino, MIRROR_XATTR.as_bytes()).await {
                // It was deleted meanwhile.
                Err(failure) if failure.error == dfs_client::Error::Stale => Ok(None),
                result => result,
            }
        };
        let all = async { join_all(snapshots.iter().map(|it| read(it.ino))).await.into_iter().collect() };
        let values: Vec<_> = self.driver.run::<_, failure::Failure>(all)?;
        Ok(values.into_iter().map(|value| self.parse(dir, value).ok().flatten()).collect())
    }

    /// Stores the state as that of a target which a run must not continue.
    pub(crate) fn mark_diverged(&self, state: MirrorState) -> anyhow::Result<()> {
        self.set_state(Some(&MirrorState { phase: MirrorPhase::Diverged, ..state }))
    }

    /// Stores the state durably, or removes it.
    pub(crate) fn set_state(&self, state: Option<&MirrorState>) -> anyhow::Result<()> {
        let (fs, name, value) =
            (&self.fs, MIRROR_XATTR.as_bytes(), state.map(serde_json::to_vec).transpose()?);
        let change = async {
            match &value {
                Some(value) => fs.set_xattr(self.root, name, value).await,
                None => fs.remove_xattr(self.root, name).await,
            }
        };
        self.driver.run(async {
            fs.unprotected(self.root, change).await?;
            fs.sync(self.root).await
        })
    }
}
