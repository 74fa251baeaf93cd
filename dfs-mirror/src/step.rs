//! Chooses the snapshot that a run copies next, and the state that it begins with.

use anyhow::ensure;
use dfs_manage::output::warn;
use dfs_manage::retry::new_token;
use dfs_proto::protect::{
    MIRROR_VERSION, MirrorCopy, MirrorPhase, MirrorSource, MirrorState, SnapshotReport,
};

use crate::changes::shown_name;
use crate::clock;
use crate::site::{find_snapshot, id_of};
use crate::start::{Ends, Start};
use crate::state::Copy;

/// A copy's name leaves room for a number.
const NAME_MAX: usize = 240;

pub(crate) enum Step<'a> {
    /// The state of the copy that is up to date.
    None(MirrorState),
    Copy(&'a SnapshotReport, MirrorState),
}

/// The options that decide a step.
#[derive(Clone, Copy)]
pub(crate) struct Wishes {
    pub(crate) repair: bool,
    /// Go to the newest snapshot, even if an older one is unfinished.
    pub(crate) abandons: bool,
}

impl<'a> Ends<'a> {
    pub(crate) fn last_copy(&self) -> anyhow::Result<Option<Copy>> {
        Ok(self.target.copies_of(self.source.id())?.pop())
    }

    /// Fails if the source has deleted the snapshot of the last copy and has only older ones, which must not replace that.
    pub(crate) fn require_current(&self) -> anyhow::Result<()> {
        let Some(last) = self.last_copy()? else { return Ok(()) };
        ensure!(
            !self.is_behind(&last),
            "the source has only snapshots that are older than the last copy {}; take a new one there",
            last.state.next.name
        );
        Ok(())
    }

    fn is_behind(&self, copy: &Copy) -> bool {
        // Release 0.4.0 has copied such snapshots. A complete one replaces that copy, even if it is older.
        if self.unfinished.contains(&copy.state.snapshot) {
            return false;
        }
        // A clock can go back, and so can the ids of a restored cluster.
        self.newest.id < copy.state.snapshot.id && self.newest.created < copy.state.snapshot.created
    }

    pub(crate) fn next_step(&self, start: Start, wishes: Wishes) -> anyhow::Result<Step<'a>> {
        let mut state = match start {
            Start::Empty => {
                MirrorState { last: self.last_copy()?.map(|copy| copy.state.next), ..self.new_state()? }
            }
            Start::Overwritten { base, baseline, last, has_false_stamps } => {
                let state = self.new_state()?;
                let salt = if has_false_stamps { new_token()? } else { state.salt };
                MirrorState { base, baseline, last, salt, ..state }
            }
            Start::Unfinished(old) => {
                let snapshot = find_snapshot(self.snapshots, old.snapshot);
                let may_continue = !wishes.abandons && (old.is_repair || !wishes.repair);
                if let Some(snapshot) = snapshot.filter(|_| may_continue) {
                    warn(&format!("Continuing the unfinished copy of {}.", shown_name(snapshot)));
                    return Ok(Step::Copy(snapshot, *old));
                }
                if snapshot.is_none() {
                    let name = &old.next.name;
                    warn(&format!("The source no longer has snapshot {name}. Comparing the whole trees."));
                }
                let MirrorState { token, is_repair, last, .. } = *old;
                MirrorState { token, is_repair, last, ..self.new_state()? }
            }
            Start::Copy(copy, baseline) => {
                if self.is_behind(&copy) || (id_of(self.newest) == copy.state.snapshot && !wishes.repair) {
                    return Ok(Step::None(MirrorState { source: self.described_source(), ..copy.state }));
                }
                let (base, last) = (Some(copy.state.snapshot), Some(copy.state.next));
                MirrorState { base, baseline, last, ..self.new_state()? }
            }
        };
        self.require_current()?;
        if wishes.repair && !state.is_repair {
            (state.base, state.is_repair, state.salt) = (None, true, new_token()?);
        }
        Ok(Step::Copy(self.newest, state))
    }

    fn described_source(&self) -> MirrorSource {
        let credential = Some(match &self.source.credential {
            Some(path) => std::path::absolute(path).as_ref().unwrap_or(path).to_string_lossy().into_owned(),
            None => dfs_auth::NONE.to_owned(),
        });
        MirrorSource { id: self.source.id(), address: self.source.address(self.newest), credential }
    }

    /// Returns the state of a run that compares the target with the newest snapshot.
    pub(crate) fn new_state(&self) -> anyhow::Result<MirrorState> {
        // If the source is a mirror too, its snapshot is newer than its contents.
        let upstream = self.source.copies(std::slice::from_ref(self.newest))?.pop();
        let taken = upstream.map_or(self.newest.created, |copy| copy.state.next.taken).min(clock::now());
        let name = String::from_utf8_lossy(&self.newest.name);
        Ok(MirrorState {
            version: MIRROR_VERSION,
            target: self.target.id(),
            source: self.described_source(),
            snapshot: id_of(self.newest),
            phase: MirrorPhase::Removing,
            base: None,
            baseline: None,
            token: new_token()?,
            salt: self.target.state()?.map_or(0, |state| state.salt),
            is_repair: false,
            next: MirrorCopy { name: name[..name.floor_char_boundary(NAME_MAX)].to_owned(), taken },
            last: None,
        })
    }
}
