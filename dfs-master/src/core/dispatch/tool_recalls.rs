//! Recalls the directory grants that would hide changes from a tool's request, or whose terms that request changes.

use dfs_proto::admin::{FileInfo, SetGoal, SetStorage, ShowGoal};
use dfs_proto::ids::Ino;
use dfs_proto::protect::{
    CopyTree, CreateSnapshot, ListSnapshots, ListTrash, RestoreTrash, SetQuota, SetSchedule, SetTrash,
    ShowUsage, Subject,
};
use dfs_proto::request::Op;
use dfs_proto::security::CreateToken;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::engine::request::{Caller, decode};
use crate::core::state::security::Limits;

/// Returns the trees and the single inodes that a request reaches. Snapshots recall their trees themselves.
fn reached_by(op: Op, body: &[u8]) -> Result<(Option<Ino>, Vec<Ino>), Status> {
    let tree = match op {
        Op::ShowUsage => match decode(body)? {
            ShowUsage { may_lag: true, .. } => return Ok((None, Vec::new())),
            ShowUsage { ino, .. } => ino,
        },
        Op::SetGoal => decode::<SetGoal>(body)?.ino,
        Op::SetStorage => decode::<SetStorage>(body)?.ino,
        Op::SetTrash => decode::<SetTrash>(body)?.dir,
        Op::ListTrash => decode::<ListTrash>(body)?.dir,
        Op::CopyTree => {
            let CopyTree { from, parent, .. } = decode(body)?;
            return Ok((Some(parent), vec![parent, from]));
        }
        Op::SetQuota => match decode::<SetQuota>(body)?.subject {
            Subject::Directory(dir) => dir,
            Subject::User(_) | Subject::Group(_) => Ino::ROOT,
        },
        Op::CreateToken if decode::<CreateToken>(body)?.path.is_some() => Ino::ROOT,
        Op::FileInfo => return Ok((None, vec![decode::<FileInfo>(body)?.ino])),
        // The inode may still be a staged one.
        Op::ShowGoal => return Ok((None, vec![decode::<ShowGoal>(body)?.ino])),
        Op::CreateSnapshot => return Ok((None, vec![decode::<CreateSnapshot>(body)?.root])),
        Op::ListSnapshots => return Ok((None, vec![decode::<ListSnapshots>(body)?.dir])),
        Op::SetSchedule => return Ok((None, vec![decode::<SetSchedule>(body)?.dir])),
        Op::RestoreTrash => {
            let entries = decode::<RestoreTrash>(body)?.entries;
            return Ok((None, entries.iter().flat_map(|entry| [entry.parent, entry.ino]).collect()));
        }
        _ => return Ok((None, Vec::new())),
    };
    Ok((Some(tree), vec![tree]))
}

impl Core {
    /// Returns whether the request must wait for a recall. Its handler refuses a malformed one, or one outside its export.
    pub(super) fn recall_for_tool(&mut self, caller: Caller, limits: Limits, body: &[u8]) -> bool {
        let Ok((tree, mut inos)) = reached_by(caller.op, body) else { return false };
        inos.retain(|ino| self.tool_confinement(caller, limits).visible(*ino).is_ok());
        self.fs_decide(|fs, cx| {
            let recalls = fs.recalls();
            let mut waits =
                tree.is_some_and(|root| inos.contains(&root) && !recalls.recall_tree(cx, root).is_empty());
            for ino in inos {
                waits |= recalls.recall_around(cx, ino, None);
            }
            waits
        })
    }
}
