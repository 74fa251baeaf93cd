//! Frees inodes that have lost their last name. The proposer must ensure that they are no longer open.

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{Limit, Schedule, Subject};
use dfs_proto::units::ChunkIndex;
use serde::{Deserialize, Serialize};

use super::NsOutcome;
use crate::core::state::namespace::{Guarded, Namespace, assign};

/// Frees orphans. Other inodes are skipped, so the command cannot fail.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FreeInodes {
    pub inos: Vec<Ino>,
}

impl FreeInodes {
    pub(super) fn apply(&self, ns: &mut Namespace) -> NsOutcome {
        let mut inos = Vec::new();
        let mut dropped = Vec::new();
        for ino in &self.inos {
            let Ok(mut inode) = ns.inode(*ino) else { continue };
            if ns.orphans.remove(ino.0).is_none() {
                continue;
            }
            ns.recharge(ns.charge(*ino, &inode), None);
            dropped.append(&mut ns.take_chunks(*ino, &mut inode, ChunkIndex(0)));
            ns.directory_count -= u64::from(inode.kind == FileKind::Dir);
            ns.reservations.remove(*ino);
            ns.symlinks.remove(ino.0);
            ns.xattrs.remove(ino.0);
            ns.goals.remove(*ino);
            ns.subtrees.marks.remove(ino.0);
            ns.intents.remove(ino);
            ns.uploads.drafts.remove(ino.0);
            if inode.kind == FileKind::Dir {
                ns.totals.dirs.remove(ino.0);
                ns.totals.footprints.dirs.remove(ino.0);
                ns.totals.heights.remove(ino.0);
                assign(&mut ns.creators.schedules, *ino, 0);
                ns.set_quota(Subject::Directory(*ino), Limit::default());
                ns.trash.set_retention(*ino, None);
                ns.snapshots.set_schedule(*ino, Schedule::default());
                [Guarded::Quota(Subject::Directory(*ino)), Guarded::Retention(*ino), Guarded::Schedule(*ino)]
                    .into_iter()
                    .for_each(|what| ns.set_authority(what, None));
            }
            ns.inodes.remove(*ino);
            ns.unindex_name(*ino);
            ns.release_settings(*ino);
            inos.push(*ino);
        }
        NsOutcome::Freed { inos, dropped }
    }
}
