//! The last verdicts of a run: snapshots are consistent cuts, restored files are intact, and deleting all snapshots and the
//! trash leaves no chunk or saved inode behind.

use std::collections::BTreeSet;
use std::sync::Arc;

use dfs_client::{Client, Result};
use dfs_master::core::state::State;
use dfs_proto::admin::ClusterStatus;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{Cause, DeleteSnapshot, ListSnapshots, ListTrash, PurgeTrash, TrashEntry};
use dfs_proto::units::ChunkIndex;

use super::operator::{Tool, past_losses};
use super::{Snapshot, inspect, tree};
use crate::model::history::Read;
use crate::model::tree::{Observation, Observer, View};
use crate::model::{Actor, cut};
use crate::sim::client::SimNet;
use crate::sim::work::data::found_in;
use crate::sim::work::trees;
use crate::sim::{Shared, World, work};

/// The limit for each phase. It covers several session leases, which dead clients' open files have to outlast.
const LIMIT_US: u64 = 100_000_000;
const POLL_US: u64 = 300_000;
/// The reader of all snapshots in the history. It belongs to no client.
const READER: Actor = Actor { client: u16::MAX, stream: 0 };

pub(in crate::sim) async fn run(shared: &Arc<Shared>) {
    let new = shared.act(|world| world.new_client(Role::Tool, None));
    let mut tool = Tool::new(shared, &new);
    if shared.act(|world| world.shape.protection.snapshots) {
        match work::within(shared, LIMIT_US, read_all(shared, &mut tool)).await {
            Ok(Ok(())) => shared.act(judge_snapshots),
            failed => shared.act(|world| {
                world.violate("alive", format!("cannot take or read snapshots after healing: {failed:?}"));
            }),
        }
    }
    if shared.act(|world| !world.sites.is_empty())
        && work::within(shared, LIMIT_US, trees::judge_trees(shared)).await.is_err()
    {
        shared.act(|world| world.violate("alive", format!("reading the trees takes over {LIMIT_US} us")));
    }
    check_leaks(shared, &mut tool).await;
}

/// Deletes all snapshots and the trash, and waits until nothing of them is left.
pub(super) async fn check_leaks(shared: &Shared, tool: &mut Tool) {
    let mut left = "no request succeeded".to_owned();
    let emptied = work::within(shared, LIMIT_US, async {
        while let Some(found) = delete_all(shared, tool).await {
            left = found;
            shared.sleep_us(POLL_US).await;
        }
    });
    if emptied.await.is_err() {
        shared.act(|world| world.violate("leak", format!("{LIMIT_US} us after the last deletion: {left}")));
    }
}

async fn read_all(shared: &Arc<Shared>, tool: &mut Tool) -> Result<()> {
    if let Some(journals) = shared.act(|world| world.protection.journals_dir) {
        tool.create(journals).await;
    }
    let new = shared.act(|world| world.new_client(Role::Client, None));
    let client = work::connect(shared, &new, false).await.ok_or(dfs_client::Error::TimedOut)?;
    for index in 0..shared.act(|world| world.protection.snapshots.len()) {
        if !shared.act(|world| world.protection.snapshots[index].is_deleted) {
            past_losses(shared, || inspect::snapshot(shared, &client, index)).await?;
        }
    }
    for index in 0..shared.act(|world| world.protection.clones.len()) {
        past_losses(shared, || inspect::clone(shared, &client, index)).await?;
    }
    for entry in shared.act(|world| world.protection.restored.clone()) {
        past_losses(shared, || judge_restored(shared, &client, &entry)).await?;
    }
    Ok(())
}

/// Checks that a file from the trash has the contents that it had when it was removed or truncated.
async fn judge_restored(shared: &Shared, client: &Client<SimNet>, entry: &TrashEntry) -> Result<()> {
    let found = tree::contents_of(&tree::read_file(client, entry.ino).await?);
    shared.act(|world| {
        let mut journals = world.protection.journals.values();
        let journal = journals.find(|journal| journal.dir == entry.parent && journal.track.is_confirmed())?;
        let is_intact = match entry.cause {
            Cause::Truncated if journal.truncates_unflushed => return None,
            Cause::Truncated => journal.truncated.contains(&found),
            _ => journal.removed.get(&entry.ino) == Some(&found),
        };
        world.protection.judged.restores += 1;
        (!is_intact).then(|| world.violate("trash", format!("{entry:?} was restored as {found:?}")))
    });
    Ok(())
}

fn judge_snapshots(world: &mut World) {
    for snapshot in std::mem::take(&mut world.protection.snapshots) {
        let Some(tree) = snapshot.journals() else { continue };
        let is_responsive = |client: u16| {
            !snapshot.created.unresponsive.iter().any(|name| name.contains(&format!("Client({client})")))
        };
        let journals = world.protection.journals.iter().filter(|(_, journal)| is_responsive(journal.client));
        let found: Vec<_> = journals
            .map(|(name, journal)| (name.as_str(), &journal.track, tree.subtree(&format!("/{name}")).files()))
            .collect();
        if let Some(wrong) = cut::check(&snapshot.during, &found) {
            world.violate("cut", format!("snapshot {:?}: {wrong}", snapshot.created.snapshot.name));
        }
        record_reads(world, &snapshot);
        let whole = snapshot.tree.as_ref().filter(|_| snapshot.root == Ino::ROOT);
        for (site, whole) in world.sites.iter_mut().filter_map(|site| Some((site, whole?))) {
            let by = if is_responsive(site.builder) { Observer::Snapshot } else { Observer::HastySnapshot };
            let view = View::Whole(trees::entries_of(&whole.subtree(&format!("/{}", site.name))));
            site.model.observe(Observation { by, during: snapshot.during.clone(), view });
        }
        world.protection.judged.snapshots += 1;
    }
}

/// Adds the snapshot's shared files to the history, as reads that lasted from its request to its reply. The register oracle
/// then judges them.
fn record_reads(world: &mut World, snapshot: &Snapshot) {
    let Some(tree) = snapshot.tree.as_ref().filter(|_| snapshot.created.unresponsive.is_empty()) else {
        return;
    };
    for (file, _) in &world.files {
        if let Some(entry) = tree.0.get(&format!("/file-{}", file.0)) {
            let found = found_in(&entry.data, *file, 0, world.shape.geometry.file_sectors());
            let (invoke, at) = (snapshot.during.start, snapshot.during.end);
            let read = Read { actor: READER, file: *file, first: 0, found, invoke, at, cached: false };
            world.history.reads.push(read);
        }
    }
}

/// Deletes the snapshots and the trash. Describes the leftovers, if any.
async fn delete_all(shared: &Shared, tool: &mut Tool) -> Option<String> {
    let dir = Ino::ROOT;
    for snapshot in tool.demand(&ListSnapshots { dir, recursive: true, from: 0 }).await?.snapshots {
        tool.demand(&DeleteSnapshot { id: snapshot.id }).await?;
    }
    let entries = tool.demand(&ListTrash { dir, rest: Vec::new(), from: 0 }).await?.entries;
    if !entries.is_empty() {
        tool.demand(&PurgeTrash { ids: entries.iter().map(|entry| entry.id).collect() }).await?;
    }
    let report = tool.demand(&ClusterStatus {}).await?.protection;
    if report.snapshots + report.snapshot_inodes + report.trash_entries + report.trash_bytes > 0 {
        return Some(format!("{report:?}"));
    }
    shared.act(|world| match world.masters.state() {
        Some(state) => leaked(state).or_else(|| Some(format!("{:?}", state.check().err()?))),
        None => Some("no master has the newest state".to_owned()),
    })
}

/// Describes a chunk that no file with a name uses.
fn leaked(state: &State) -> Option<String> {
    let (mut used, mut dirs) = (BTreeSet::new(), vec![Ino::ROOT]);
    while let Some(dir) = dirs.pop() {
        let mut cookie = Some(0);
        while let Some(Ok(page)) = cookie.map(|cookie| state.ns.readdir(dir, cookie, u32::MAX, false)) {
            cookie = page.entries.last().map(|entry| entry.cookie).filter(|_| !page.end);
            for entry in page.entries {
                dirs.extend((entry.kind == FileKind::Dir).then_some(entry.ino));
                let chunks = state.ns.chunks(entry.ino, ChunkIndex(0), u64::MAX).unwrap_or_default();
                used.extend(chunks.into_iter().map(|(_, chunk)| chunk));
            }
        }
    }
    let (chunk, meta) = state.chunks.iter_from(ChunkId(0)).find(|(chunk, _)| !used.contains(chunk))?;
    Some(format!("no file uses chunk {chunk}: {meta:?}"))
}
