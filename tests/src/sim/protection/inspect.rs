//! Reads snapshots and clones. A snapshot never changes, and a clone equals its source.

use dfs_client::{Client, Result};
use dfs_proto::ids::Ino;
use dfs_proto::meta::Attr;
use dfs_proto::protect::SNAPSHOTS_DIR;
use dfs_sim_disk::Rng;

use super::tree::Tree;
use super::{JOURNALS, Snapshot};
use crate::sim::Shared;
use crate::sim::client::SimNet;
use crate::sim::work::ROOT;

/// Programs read a snapshot at most this often, which bounds the cost of a run.
const READS_MAX: u32 = 2;

impl Snapshot {
    /// Returns the journals' directory as it was first read.
    pub(super) fn journals(&self) -> Option<Tree> {
        let path = if self.root == Ino::ROOT { format!("/{JOURNALS}") } else { String::new() };
        Some(self.tree.as_ref()?.subtree(&path))
    }
}

/// Reads a clone or a snapshot that is due, if there is one.
pub(in crate::sim) async fn any(shared: &Shared, client: &Client<SimNet>, rng: &mut Rng) -> Result<()> {
    let (due_clone, due_snapshot) = shared.act(|world| {
        let protection = &mut world.protection;
        let due_clone = protection.clones.iter().position(|clone| clone.source.is_some() && !clone.is_read);
        let wants_rereads = rng.below(8) == 0;
        let most = if wants_rereads { READS_MAX } else { 1 };
        let is_due = |snapshot: &Snapshot| !snapshot.is_deleted && snapshot.reads < most;
        (due_clone, protection.snapshots.iter().position(is_due))
    });
    match (due_snapshot, due_clone) {
        (Some(index), _) => snapshot(shared, client, index).await,
        (None, Some(index)) => clone(shared, client, index).await,
        (None, None) => Ok(()),
    }
}

async fn read_snapshot(client: &Client<SimNet>, root: Ino, name: &[u8]) -> Result<Tree> {
    let snapshots = client.lookup(root, SNAPSHOTS_DIR, ROOT).await?.ino;
    Tree::read(client, client.lookup(snapshots, name, ROOT).await?.ino).await
}

/// Reads a snapshot and compares it with the first read. A read that overlaps the deletion may fail.
pub(super) async fn snapshot(shared: &Shared, client: &Client<SimNet>, index: usize) -> Result<()> {
    let (root, name) = shared.act(|world| {
        let snapshot = &mut world.protection.snapshots[index];
        snapshot.reads += 1;
        (snapshot.root, snapshot.created.snapshot.name.clone())
    });
    let read = read_snapshot(client, root, &name).await;
    shared.act(|world| {
        world.operations += 1;
        let outcome = read.as_ref().map(|tree| tree.0.len());
        world.note([103, index as u64, 0], || format!("read snapshot {name:?}: {outcome:?}"));
        let snapshot = &mut world.protection.snapshots[index];
        let tree = match read {
            Ok(tree) => tree,
            Err(_) if snapshot.is_deleted => return Ok(()),
            Err(error) => return Err(error),
        };
        let first = snapshot.tree.get_or_insert_with(|| tree.clone());
        if let Some(difference) = first.difference(&tree, |attr| *attr) {
            world.violate("frozen", format!("snapshot {name:?} has changed: {difference}"));
        }
        Ok(())
    })
}

/// Compares a clone with its source, unless another copy into it begins meanwhile.
pub(super) async fn clone(shared: &Shared, client: &Client<SimNet>, index: usize) -> Result<()> {
    let (name, source, copies) = shared.act(|world| {
        let clone = &mut world.protection.clones[index];
        clone.is_read = true;
        (clone.name.clone(), clone.source, clone.copies)
    });
    let Some(source) = source else { return Ok(()) };
    let read = async { Tree::read(client, client.lookup(Ino::ROOT, name.as_bytes(), ROOT).await?.ino).await };
    let read = read.await;
    shared.act(|world| {
        world.operations += 1;
        let expected = world.protection.snapshots[source].journals();
        let Some(expected) = expected.filter(|_| world.protection.clones[index].copies == copies) else {
            return Ok(());
        };
        let copied = |attr: &Attr| (attr.kind, attr.mode, attr.uid, attr.gid, attr.size, attr.mtime);
        if let Some(difference) = expected.difference(&read?, copied) {
            world.violate("clone", format!("{name} differs from snapshot {source}: {difference}"));
        }
        world.protection.judged.clones += 1;
        Ok(())
    })
}
