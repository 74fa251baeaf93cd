//! The steps that make a live tree equal to one in a snapshot. The leader plans them and checks the caller's rights.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, Name};
use dfs_proto::protect::{Cause, Usage};
use dfs_proto::security::CROSS_EXPORT;
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::node::{add_name, check_placement};
use super::removal::{Victim, remove_name};
use crate::core::state::namespace::{Inode, Namespace, Removal};

/// The owner of an unprivileged user's copies. `None` keeps the source's.
pub type Owner = Option<(u32, u32)>;

/// Variants and fields are append-only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyStep {
    /// Moves a name to the trash. A directory must be empty.
    Remove { parent: Ino, name: Name, ino: Ino },
    /// Creates a copy that shares the chunks of `from`. A directory starts empty and private.
    Create { from: Ino, parent: Ino, name: Name, owner: Owner },
    /// Adds a hard link to the inode that has the name `of`.
    Link { of: (Ino, Name), parent: Ino, name: Name },
    /// Gives a directory whose entries are complete the attributes of `from`.
    Finish { from: Ino, dir: Ino, owner: Owner },
    /// Like `Create`, for a restore whose result the leader has found to fit. It may use [`RESTORE_HEADROOM`].
    Restore { from: Ino, parent: Ino, name: Name, owner: Owner },
}

/// A running restore may raise a usage to this multiple of its limit. It holds moved files twice for a while, and other
/// writers must not stop it halfway. The log's meaning depends on it.
pub const RESTORE_HEADROOM: u64 = 2;

/// Checks that a copy of `size` stays within [`RESTORE_HEADROOM`].
fn check_headroom(ns: &Namespace, parent: Ino, inode: &Inode, size: Usage) -> Result<(), Status> {
    let fits = |limit: Option<u64>, used: u64, more: u64| {
        more == 0
            || limit.is_none_or(|limit| used.saturating_add(more) <= limit.saturating_mul(RESTORE_HEADROOM))
    };
    let has_headroom = ns.quotas_on(parent, inode.uid, inode.gid).all(|subject| {
        let (limit, used) = (ns.limit(subject), ns.used_by(subject));
        fits(limit.bytes, used.bytes, size.bytes) && fits(limit.inodes, used.inodes, size.inodes)
    });
    if has_headroom { Ok(()) } else { Err(Status::Quota) }
}

const NONE: Ino = Ino(0);

impl CopyStep {
    /// Applies the step for user `uid`. Returns the inode that it created, if any.
    pub(crate) fn apply(&self, ns: &mut Namespace, uid: u32, now: Timespec) -> Result<Option<Ino>, Status> {
        match *self {
            CopyStep::Remove { parent, ref name, ino } => {
                ns.child(parent, name).filter(|(found, _)| *found == ino).ok_or(Status::NotFound)?;
                let victim = Victim { dir: ns.dir(parent)?, ino, inode: ns.inode(ino)? };
                victim.check_empty(ns)?;
                let removal = Removal { parent, cause: Cause::SnapshotRestore, now, uid };
                ns.tracked([ino, NONE], [parent, NONE], |ns| remove_name(ns, victim, name, removal));
            }
            CopyStep::Create { from, parent, ref name, owner }
            | CopyStep::Restore { from, parent, ref name, owner } => {
                let mut node = ns.node(from)?.owned_by(owner);
                check_placement(ns, parent, name, &Inode { nlink: 0, ..node.inode })?;
                let size = ns.size_of(from, &node.inode);
                if matches!(self, CopyStep::Restore { .. }) {
                    check_headroom(ns, parent, &node.inode, size)?;
                } else {
                    ns.check_quota_space(parent, (node.inode.uid, node.inode.gid), size)?;
                }
                node.inode.btime = now;
                let node = if node.inode.kind == FileKind::Dir { node.private() } else { node };
                return ns.tracked([NONE; 2], [parent, NONE], |ns| {
                    let ino = ns.store_copy(&node, parent)?;
                    add_name(ns, ino, parent, name, now);
                    Ok(Some(ino))
                });
            }
            CopyStep::Link { ref of, parent, ref name } => {
                let (ino, _) =
                    ns.child(of.0, &of.1).filter(|it| it.1 != FileKind::Dir).ok_or(Status::NotFound)?;
                check_placement(ns, parent, name, &ns.inode(ino)?)?;
                if ns.subtrees.of(ino) != ns.subtrees.of(parent) {
                    return Err(CROSS_EXPORT);
                }
                ns.tracked([ino, NONE], [parent, NONE], |ns| add_name(ns, ino, parent, name, now));
            }
            CopyStep::Finish { from, dir, owner } => {
                let node = ns.node(from)?.owned_by(owner);
                ns.dir(dir)?;
                ns.tracked([dir, NONE], [NONE; 2], |ns| {
                    ns.copy_attributes(dir, &node);
                    ns.update(dir, |inode| inode.ctime = now);
                });
            }
        }
        Ok(None)
    }
}
