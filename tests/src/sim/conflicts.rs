//! The last phase of some runs. One member of a few finalized chunks gets other data with the same checksums, and a process fails
//! during the scrub that follows. All members must end with the original bytes, by a majority or by the operator's choice.
//!
//! The exception is a chunk that gains a member meanwhile, because a backfill can copy the changed block and so give it the majority
//! (see the known issues). Its members must only end equal.

use std::sync::Arc;

use dfs_client::net::NetError;
use dfs_proto::admin::{
    ClusterStatus, ConflictId, ConflictState, ListConflicts, Resolution, ResolveConflict, ScrubNow,
};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, ServerNum};

use super::client::SimNet;
use super::fabric::Node;
use super::operator::Operator;
use super::server::Server;
use super::world::World;
use super::{Shared, equal, work};
use crate::replica::Replica;
use crate::rot::POLYNOMIAL;

const CHUNKS_MAX: usize = 6;
const LIMIT_US: u64 = 120_000_000;

struct Changed {
    chunk: ChunkId,
    server: ServerNum,
    members: Vec<ServerNum>,
    original: Replica,
}

pub(super) async fn run(shared: &Arc<Shared>) {
    let (node, changed) = shared.act(|world| (world.new_client(Role::Tool, None).node, change_some(world)));
    let mut operator = Operator::new(SimNet::new(Arc::clone(shared), node));
    // A failed order is repeated below.
    _ = operator.request(&ScrubNow { server: None }).await;
    shared.sleep_us(shared.act(|world| world.fabric.rng.below(300_000))).await;
    shared.act(restart_one);
    let unrepaired = |world: &mut World| changed.iter().find(|it| !is_repaired(world, it)).map(|it| it.chunk);
    let repaired = work::within(shared, LIMIT_US, async {
        while shared.act(unrepaired).is_some() {
            _ = attend(&mut operator, &changed).await;
            shared.sleep_us(500_000).await;
        }
    });
    if repaired.await.is_err() {
        shared.act(|world| {
            let chunk = unrepaired(world);
            let conflicts = world.masters.state().map(|state| &state.comparison.conflicts);
            world.violate("equal", format!("{chunk:?} does not regain its data; conflicts: {conflicts:?}"));
        });
    }
}

fn server_of(world: &World, server: ServerNum) -> Option<&Server> {
    let Node::Server(num) = world.fabric.server_of(server)? else { return None };
    world.servers.get(usize::from(num))
}

fn change_some(world: &mut World) -> Vec<Changed> {
    world.comparisons.stop();
    let chunks = world.masters.state().into_iter().flat_map(|state| state.chunks.iter_from(ChunkId(0)));
    let chunks: Vec<_> = chunks
        .filter(|(_, meta)| !meta.open && !meta.is_coded() && meta.layout.replicas().len() > 1)
        .collect();
    let changed = chunks.into_iter().filter_map(|(chunk, meta)| {
        let members = meta.layout.replicas().as_slice();
        let server = members[usize::try_from(world.fabric.rng.below(members.len() as u64)).ok()?];
        let original = change(server_of(world, server)?, chunk)?;
        Some(Changed { chunk, server, members: members.to_vec(), original })
    });
    changed.take(CHUNKS_MAX).collect()
}

/// Changes the first block of a replica, and returns its former bytes.
fn change(server: &Server, chunk: ChunkId) -> Option<Replica> {
    let (original, stored) = (equal::read(server, chunk)?, server.stored(chunk)?.ok()?);
    if stored.data.end - stored.data.start <= POLYNOMIAL.len() as u64 {
        return None;
    }
    for (at, term) in stored.data.zip(POLYNOMIAL) {
        (0..8)
            .filter(|bit| term >> bit & 1 == 1)
            .for_each(|bit| _ = server.disk().flip_bit(&stored.data_file, at, bit));
    }
    // The block may be a hole.
    equal::read(server, chunk)?.differing_block(&original).map(|_| original)
}

fn restart_one(world: &mut World) {
    let server = u16::try_from(world.fabric.rng.below(world.shape.servers.into())).unwrap_or(0);
    let (node, power) = if world.fabric.rng.coin() {
        (world.masters.leader(), false)
    } else {
        (Node::Server(server), world.fabric.rng.coin())
    };
    world.stop(node, power);
    world.start(node);
}

/// Decides ties against the changed replicas, and scrubs again, because a scrub passes over the chunks of an absent server.
async fn attend(operator: &mut Operator, changed: &[Changed]) -> Result<(), NetError> {
    let list = operator.request(&ListConflicts { ino: None, from: ConflictId::default() }).await?;
    for conflict in list.conflicts.iter().filter(|conflict| conflict.state == ConflictState::Undecided) {
        let is_unchanged = |server: &ServerNum| {
            changed.iter().all(|it| (it.chunk, it.server) != (conflict.id.chunk, *server))
        };
        if let Some(server) = conflict.versions.iter().map(|version| version.server).find(is_unchanged) {
            operator
                .request(&ResolveConflict { id: conflict.id, resolution: Resolution::Choose(server) })
                .await?;
        }
    }
    if !operator.request(&ClusterStatus {}).await?.comparison.forced {
        operator.request(&ScrubNow { server: None }).await?;
    }
    Ok(())
}

fn is_repaired(world: &World, Changed { chunk, members, original, .. }: &Changed) -> bool {
    let read = |server| server_of(world, server).and_then(|server| equal::read(server, *chunk));
    // A chunk of a deleted snapshot may disappear meanwhile.
    world.masters.state().is_some_and(|state| {
        state.chunks.get(*chunk).is_none_or(|meta| {
            let copied =
                meta.layout.replicas().iter().find(|server| !members.contains(server)).and_then(read);
            // The master may meanwhile zero uncommitted data beyond the file's end.
            let size = state.ns.getattr(meta.ino).map_or(u64::MAX, |attr| attr.size);
            let end = size.saturating_sub(state.ns.chunk_size().start_of(meta.index));
            let trimmed =
                meta.layout.replicas().primary().and_then(read).filter(|it| {
                    it.differing_block(original).is_some_and(|block| block >= (end / 4096).max(1))
                });
            let expected = copied.as_ref().or(trimmed.as_ref()).unwrap_or(original);
            meta.is_active()
                && !state.comparison.is_disputed(*chunk)
                && meta.layout.replicas().iter().all(|server| read(server).as_ref() == Some(expected))
        })
    })
}
