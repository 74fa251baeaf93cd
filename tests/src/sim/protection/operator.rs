//! An operator that sets quotas, takes, clones and deletes snapshots, and restores files from the trash during the
//! faults.

use std::sync::Arc;
use std::time::Duration;

use dfs_client::net::NetError;
use dfs_proto::admin::{RepairChunk, RepairWay};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::{FileKind, Name};
use dfs_proto::protect::{
    CopyTree, CreateSnapshot, DeleteSnapshot, Limit, ListTrash, RestoreTrash, SetQuota, Subject, Undelete,
};
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_sim_disk::Rng;

use super::{Cloned, Quotas, Snapshot};
use crate::sim::Shared;
use crate::sim::client::SimNet;
use crate::sim::operator::Operator;
use crate::sim::world::NewClient;

const RETRY_US: u64 = 100_000;
/// Longer than the master waits for an unresponsive client.
const DEADLINE: Duration = Duration::from_secs(15);
/// The most snapshots that exist at a time.
const SNAPSHOTS_MAX: usize = 3;

/// A tool that repeats its requests, as the `dfs` command does.
pub(super) struct Tool {
    shared: Arc<Shared>,
    operator: Operator,
    rng: Rng,
    /// The number of requests without a reply. The master may still receive them.
    unanswered: u64,
}

pub(super) fn name_of(text: &str) -> Name {
    text.as_bytes().to_vec().into()
}

/// Gives orders until the faults are over. A tool that was killed is started again.
pub(in crate::sim) async fn run(shared: Arc<Shared>) {
    while !shared.act(|world| world.quiet) {
        let mut new = shared.act(|world| world.new_client(Role::Tool, None));
        let tool = Tool::new(&shared, &new);
        let is_done = tokio::select! {
            biased;
            _ = &mut new.killed => false,
            () = tool.give_orders() => true,
        };
        if is_done {
            return shared.act(|world| world.stop(new.node, false));
        }
    }
}

/// Gives one order with a tool of its own.
async fn order(shared: &Arc<Shared>, give: impl AsyncFnOnce(&mut Tool)) {
    let mut new = shared.act(|world| world.new_client(Role::Tool, None));
    let mut tool = Tool::new(shared, &new);
    tokio::select! {
        biased;
        _ = &mut new.killed => {}
        () = give(&mut tool) => shared.act(|world| world.stop(new.node, false)),
    }
}

pub(in crate::sim) async fn snapshot_root(shared: &Arc<Shared>) {
    order(shared, async |tool| tool.create(Ino::ROOT).await).await;
}

pub(in crate::sim) async fn set_limit(shared: &Arc<Shared>, subject: Subject, limit: Limit) {
    // A lost log tail may have taken the directory.
    order(shared, async move |tool| _ = tool.request(&SetQuota { subject, limit }).await).await;
}

/// Repeats `read` for as long as it fails on data that a crash has lost, and acknowledges the losses as an operator would.
pub(in crate::sim) async fn past_losses<T, F: Future<Output = dfs_client::Result<T>>>(
    shared: &Arc<Shared>,
    read: impl Fn() -> F,
) -> dfs_client::Result<T> {
    loop {
        let result = read().await;
        let lost: Vec<ChunkId> = shared.act(|world| {
            let Some(state) = world.masters.state() else { return Vec::new() };
            let chunks = state.chunks.iter_from(ChunkId(0)).map(|(chunk, _)| chunk);
            chunks.filter(|chunk| state.durability.lost_range(*chunk).is_some()).collect()
        });
        if lost.is_empty() || !matches!(result, Err(dfs_client::Error::Io)) {
            return result;
        }
        order(shared, async move |tool| {
            for chunk in lost {
                let (version, config) = Default::default();
                tool.demand(&RepairChunk { chunk, version, config, way: RepairWay::Acknowledge }).await;
            }
        })
        .await;
    }
}

/// Tries to restore one of the files that were deleted below `dir`, into that directory.
pub(in crate::sim) async fn restore_into(shared: &Arc<Shared>, dir: Ino) {
    order(shared, async move |tool| {
        let Ok(list) = tool.request(&ListTrash { dir, rest: Vec::new(), from: 0 }).await else { return };
        let files: Vec<_> = list.entries.into_iter().filter(|entry| entry.kind == FileKind::File).collect();
        let Some(entry) = tool.pick(&files) else { return };
        let name = name_of(&format!("restored-{}", tool.rng.bits()));
        _ = tool
            .request(&RestoreTrash {
                entries: vec![Undelete { id: entry.id, ino: entry.ino, parent: dir, name }],
            })
            .await;
    })
    .await;
}

impl Tool {
    pub(super) fn new(shared: &Arc<Shared>, new: &NewClient) -> Tool {
        let operator = Operator::new(SimNet::new(Arc::clone(shared), new.node));
        Tool { shared: Arc::clone(shared), operator, rng: Rng::new(new.seed), unanswered: 0 }
    }

    /// Repeats a request until the master grants or refuses it.
    pub(super) async fn request<R: Request>(&mut self, request: &R) -> Result<R::Reply, NetError> {
        loop {
            match self.operator.request_within(request, DEADLINE).await {
                Err(NetError::Status(
                    Status::Recovering | Status::Recalling | Status::Overloaded | Status::NotLeader,
                    _,
                )) => {}
                Err(NetError::Deadline | NetError::Closed | NetError::Unreachable { .. }) => {
                    self.unanswered += 1;
                }
                result => return result,
            }
            self.shared.sleep_us(RETRY_US).await;
        }
    }

    /// Sends a request that no fault gives the master a reason to refuse.
    pub(super) async fn demand<R: Request + std::fmt::Debug>(&mut self, request: &R) -> Option<R::Reply> {
        let result = self.request(request).await;
        let refused =
            |error| self.shared.act(|world| world.violate("cause", format!("{request:?}: {error}")));
        result.map_err(refused).ok()
    }

    async fn give_orders(mut self) {
        let (settings, journals) =
            self.shared.act(|world| (world.shape.protection, world.protection.journals_dir));
        self.shared.sleep_us(self.rng.below(1_000_000)).await;
        self.set_quota(settings.quotas, journals).await;
        let Some(journals) = journals else { return };
        let mut reusable = None;
        while !self.shared.act(|world| world.quiet) {
            let kept = self.kept();
            match self.rng.below(8) {
                0 | 1 if !kept.is_empty() => reusable = self.copy(reusable).await,
                2 if settings.trash_keep_s > 0 => self.restore_from_trash(journals).await,
                3 if !kept.is_empty() => self.delete_any(&kept).await,
                _ if kept.len() >= SNAPSHOTS_MAX => self.delete_any(&kept).await,
                _ => {
                    let root = if self.rng.coin() { Ino::ROOT } else { journals };
                    self.create(root).await;
                }
            }
            self.shared.sleep_us(self.rng.below(1_000_000)).await;
        }
    }

    async fn set_quota(&mut self, quotas: Quotas, journals: Option<Ino>) {
        let (subject, bytes, inodes) = match (quotas, journals) {
            (Quotas::Generous, _) => {
                let subjects = [Subject::Directory(Ino::ROOT), Subject::User(0), Subject::Group(0)];
                (subjects[usize::try_from(self.rng.below(3)).unwrap_or(0)], 1 << 40, 1 << 20)
            }
            (Quotas::Tight, Some(dir)) => {
                (Subject::Directory(dir), 20_000 + self.rng.below(300_000), 10 + self.rng.below(30))
            }
            (Quotas::None | Quotas::Tight, _) => return,
        };
        self.demand(&SetQuota { subject, limit: Limit { bytes: Some(bytes), inodes: Some(inodes) } }).await;
    }

    /// Returns the indexes of the snapshots that exist.
    fn kept(&self) -> Vec<usize> {
        self.shared.act(|world| {
            let snapshots = world.protection.snapshots.iter().enumerate();
            snapshots.filter(|(_, snapshot)| !snapshot.is_deleted).map(|(index, _)| index).collect()
        })
    }

    pub(super) fn pick<T: Clone>(&mut self, choices: &[T]) -> Option<T> {
        choices.get(usize::try_from(self.rng.below(choices.len().max(1) as u64)).ok()?).cloned()
    }

    /// Takes a snapshot. That may fail, but only if the run has faults and they were not over when it began.
    pub(super) async fn create(&mut self, root: Ino) {
        let (began, may_fail) = self.shared.act(|world| {
            let began = world.history.tick();
            world.note([104, began.0, root.0], || format!("snapshot s{} of {root} is requested", began.0));
            (began, world.injects_faults && !world.quiet)
        });
        let request = CreateSnapshot { root, name: Some(name_of(&format!("s{}", began.0))), token: began.0 };
        let result = if may_fail { self.request(&request).await.ok() } else { self.demand(&request).await };
        self.shared.act(|world| {
            let during = began..world.history.tick();
            world.note([105, began.0, during.end.0], || format!("snapshot during {during:?}: {result:?}"));
            let snapshot =
                |created| Snapshot { root, during, created, tree: None, reads: 0, is_deleted: false };
            world.protection.snapshots.extend(result.map(snapshot));
        });
    }

    /// Deletes a snapshot, usually only once it has been read.
    async fn delete_any(&mut self, kept: &[usize]) {
        let (Some(index), is_hasty) = (self.pick(kept), self.rng.below(8) == 0) else { return };
        let id = self.shared.act(|world| {
            let snapshot = &mut world.protection.snapshots[index];
            snapshot.is_deleted = is_hasty || snapshot.tree.is_some();
            let id = snapshot.is_deleted.then_some(snapshot.created.snapshot.id)?;
            world.note([106, id, 0], || format!("snapshot {index} with id {id} is deleted"));
            Some(id)
        });
        if let Some(id) = id {
            self.demand(&DeleteSnapshot { id }).await;
        }
    }

    /// Copies a snapshot's journals over the clone `target`, or to a new one. Returns the clone if no late request can
    /// still change it.
    async fn copy(&mut self, target: Option<usize>) -> Option<usize> {
        let Some(source) = self.pick(&self.kept()) else { return target };
        let journals = self.shared.act(|world| world.protection.snapshots[source].journals());
        let Some(from) = journals.and_then(|tree| Some(tree.0.get("")?.attr.ino)) else { return target };
        let (index, name) = self.shared.act(|world| {
            let clones = &mut world.protection.clones;
            let index = target.unwrap_or(clones.len());
            if target.is_none() {
                clones.push(Cloned {
                    name: format!("clone-{index}"),
                    source: None,
                    copies: 0,
                    is_read: false,
                });
            }
            let clone = &mut clones[index];
            (clone.source, clone.copies, clone.is_read) = (None, clone.copies + 1, false);
            let name = name_of(&clone.name);
            world.note([107, from.0, index as u64], || format!("snapshot {source} is copied to {name:?}"));
            (index, Some(name))
        });
        let request = CopyTree { token: self.rng.bits(), from, parent: Ino::ROOT, name, exclusive: false };
        let unanswered = self.unanswered;
        while !self.demand(&request).await?.done {}
        self.shared.act(|world| world.protection.clones[index].source = Some(source));
        (self.unanswered == unanswered).then_some(index)
    }

    /// Restores one file of a journal under a new name in the root.
    async fn restore_from_trash(&mut self, journals: Ino) {
        let Some(list) = self.demand(&ListTrash { dir: journals, rest: Vec::new(), from: 0 }).await else {
            return;
        };
        let files: Vec<_> = list.entries.into_iter().filter(|entry| entry.kind == FileKind::File).collect();
        let Some(entry) = self.pick(&files) else { return };
        let name = name_of(&format!("restored-{}", self.rng.bits()));
        let entries = vec![Undelete { id: entry.id, ino: entry.ino, parent: Ino::ROOT, name }];
        let Some(restored) = self.demand(&RestoreTrash { entries }).await else { return };
        self.shared.act(|world| {
            world.note([108, entry.id, 0], || format!("restore {entry:?}: {restored:?}"));
            match restored.results[..] {
                [Status::Ok] => world.protection.restored.push(entry),
                // The entry may have expired since the listing.
                [Status::NotFound | Status::Recovering] => {}
                _ => world.violate("cause", format!("restore {entry:?}: {restored:?}")),
            }
        });
    }
}
