//! RENAME_WHITEOUT: a rename that leaves a character device 0:0 under the old name, as overlayfs requires.

use dfs_proto::meta::{FileKind, RenameMode, Renamed};
use dfs_proto::status::Status;

use super::node::NewNode;
use super::rename::{Plan, Rename};
use crate::core::state::namespace::{Inode, Namespace, Payload};

fn node(rename: &Rename) -> NewNode<'_> {
    let Rename { parent, ref name, now, ref by, .. } = *rename;
    NewNode {
        payload: Payload::Device(0),
        ..NewNode::new(parent, name, FileKind::CharDev, 0.into(), now, by)
    }
}

/// Returns the whiteout's inode, or `None` if both names are links to one inode and the rename does nothing.
pub(super) fn check(rename: &Rename, ns: &Namespace) -> Result<Option<Inode>, Status> {
    if rename.mode == RenameMode::Exchange {
        return Err(Status::Invalid);
    }
    let Plan::Move { source, .. } = rename.check(ns)? else { return Ok(None) };
    let (inode, _acls) = node(rename).inode_in(ns, &source.dir)?;
    Ok(Some(Inode { xattrs: false, ..inode }))
}

pub(super) fn apply(rename: &Rename, ns: &mut Namespace) -> Result<Renamed, Status> {
    let whiteout = check(rename, ns)?;
    let renamed = rename.apply(ns)?;
    if let Some(inode) = whiteout {
        let ino = node(rename).store(ns, &inode, None);
        ns.edit_entry(rename.parent, &rename.name, |entries| entries.insert(&rename.name, ino, inode.kind));
    }
    Ok(renamed)
}
