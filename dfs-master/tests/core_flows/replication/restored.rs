//! Chunks whose replicas were replaced under records that a restored log lacks.

use dfs_proto::admin::{AdoptStripe, AdoptedFragment, Damaged, Recover, RepairChunk, RepairWay};
use dfs_proto::coding::Shape;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, Generation, OpenNum};
use dfs_proto::meta::{CloseSession, Commit, LostKind};
use dfs_proto::status::Status;

use crate::cluster::{Cluster, RW, commit};
use crate::engine::hold::put_on_hold;

/// Starts the next generation, in which no server has a replica of the chunks in `deleted`.
pub(super) fn accept_lost_records(cluster: &mut Cluster, deleted: &[ChunkId]) {
    put_on_hold(cluster);
    let tool = cluster.connect(Role::Tool);
    let last = cluster.call(tool, &Recover { accept: None }).unwrap().last_index;
    cluster.call(tool, &Recover { accept: Some(last) }).unwrap();
    for server in cluster.servers.iter().map(|server| server.num).collect::<Vec<_>>() {
        deleted.iter().for_each(|chunk| _ = cluster.server_mut(server).replicas.remove(chunk));
        cluster.kill(server);
        cluster.revive(server, false);
    }
    cluster.run(60_000);
}

/// Gives the first three servers an unknown 2+1 stripe of the chunk's first write epoch.
fn plant_stripe(cluster: &mut Cluster, chunk: ChunkId) -> AdoptStripe {
    plant_stripe_from(cluster, chunk, 0)
}

fn plant_stripe_from(cluster: &mut Cluster, chunk: ChunkId, first_server: u8) -> AdoptStripe {
    let plant = |number: u8| {
        let id = ChunkId::new(Generation(1), (1 << 40) + u64::from(first_server + number));
        let server = &mut cluster.servers[usize::from(first_server + number)];
        server.write(id, ChunkVersion(1), ConfigNum(1), 1, 5);
        server.replicas.get_mut(&id).unwrap().closed = true;
        AdoptedFragment { number, id, server: server.num, digest: 5 }
    };
    let shape = Shape { code: "2+1".parse().unwrap(), blocks: 1 };
    AdoptStripe {
        chunk,
        open_num: OpenNum(1),
        digest: 11,
        shape,
        allow_older: false,
        fragments: (0..3).map(plant).collect(),
    }
}

fn adopt(cluster: &mut Cluster, stripe: &AdoptStripe) -> Result<(), Status> {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, stripe).map(drop)
}

fn damaged(cluster: &mut Cluster) -> Vec<ChunkId> {
    let (tool, mut all, mut next) = (cluster.connect(Role::Tool), Vec::new(), Some(0));
    while let Some(from) = next {
        let part = cluster.call(tool, &Damaged { ino: None, from }).unwrap();
        all.extend(part.chunks.iter().map(|damaged| damaged.chunk));
        next = part.next;
    }
    all
}

/// Writes two chunks and commits their size, without a sync. The log marks only the second as written.
fn unsynced_chunks(cluster: &mut Cluster) -> [ChunkId; 2] {
    let client = cluster.client();
    let (attr, first) = cluster.written_file(client, "f");
    let second = cluster.map_write(client, attr.ino, 1).unwrap();
    cluster.write(&second, 1, 11);
    let size = Commit { size_epoch: attr.size_epoch, size_at_least: Some(100_000), ..commit(attr.ino) };
    cluster.call(client.conn, &size).unwrap();
    [first.chunk(), second.chunk()]
}

#[test]
fn unsynced_chunks_without_replicas_are_damaged_instead_of_empty() {
    let mut cluster = Cluster::new(3, 2);
    let chunks = unsynced_chunks(&mut cluster);
    let stripe = plant_stripe(&mut cluster, chunks[0]);
    accept_lost_records(&mut cluster, &chunks);
    assert_eq!(damaged(&mut cluster), chunks);

    assert_eq!(adopt(&mut cluster, &stripe), Ok(()));
    assert_eq!(cluster.core.state().durability.lost_range(chunks[0]), None);
    let (tool, meta) = (cluster.connect(Role::Tool), cluster.meta(chunks[1]));
    let discard =
        RepairChunk { chunk: chunks[1], version: meta.fence(), config: meta.config, way: RepairWay::Zeros };
    cluster.call(tool, &discard).unwrap();
    cluster.until(10_000, |cluster| cluster.meta(chunks[1]).is_active());
    assert_eq!(damaged(&mut cluster), []);
}

#[test]
fn fragments_do_not_replace_data_that_was_written_after_the_restore() {
    let mut cluster = Cluster::new(5, 2);
    let chunk = cluster.finalized_files("f", 1)[0];
    let members = cluster.members(chunk);
    cluster.servers.sort_by_key(|server| members.contains(server.num));
    let stripe = plant_stripe(&mut cluster, chunk);
    accept_lost_records(&mut cluster, &[]);
    let (client, ino) = (cluster.client(), cluster.meta(chunk).ino);
    cluster.open(client, ino, 1, RW).unwrap();
    let location = cluster.map_write(client, ino, 0).unwrap();
    cluster.write(&location, 2, 22);

    members.iter().for_each(|server| cluster.kill(server));
    cluster.run(20_000);
    assert_eq!(damaged(&mut cluster), [chunk]);
    assert_eq!(adopt(&mut cluster, &stripe), Err(Status::Busy));
    // The lost records may have reached the same write epoch.
    let same_epoch = AdoptStripe { open_num: cluster.meta(chunk).open_num, ..stripe };
    assert_eq!(adopt(&mut cluster, &same_epoch), Err(Status::Busy));
}

#[test]
fn equal_digest_does_not_make_older_fragments_current() {
    let mut cluster = Cluster::new(5, 2);
    let chunk = cluster.finalized_files("f", 1)[0];
    let (members, digest) = (cluster.members(chunk), cluster.meta(chunk).digest);
    cluster.servers.sort_by_key(|server| members.contains(server.num));
    let stripe = AdoptStripe { digest, ..plant_stripe(&mut cluster, chunk) };
    accept_lost_records(&mut cluster, &[]);
    let (client, ino) = (cluster.client(), cluster.meta(chunk).ino);
    cluster.open(client, ino, 1, RW).unwrap();
    let location = cluster.map_write(client, ino, 0).unwrap();
    cluster.write(&location, 2, digest);
    cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
    cluster.clients.pop();
    cluster.until(60_000, |cluster| !cluster.meta(chunk).open);

    members.iter().for_each(|server| cluster.kill(server));
    cluster.run(20_000);
    assert_eq!(adopt(&mut cluster, &stripe), Err(Status::Busy));
    let same_epoch = AdoptStripe { open_num: cluster.meta(chunk).open_num, ..stripe.clone() };
    assert_eq!(adopt(&mut cluster, &same_epoch), Err(Status::Busy));
    let allowed = AdoptStripe { allow_older: true, ..stripe.clone() };
    assert_eq!(adopt(&mut cluster, &allowed), Err(Status::Busy), "the newer replicas may return");

    for server in members.iter() {
        cluster.server_mut(server).replicas.remove(&chunk);
        cluster.revive(server, false);
    }
    cluster.run(60_000);
    assert_eq!(adopt(&mut cluster, &stripe), Err(Status::Busy));
    assert_eq!(adopt(&mut cluster, &allowed), Ok(()));
    cluster.restart_from_checkpoint();
    assert_eq!(
        cluster.core.state().durability.lost_range(chunk).map(|lost| lost.kind),
        Some(LostKind::Older)
    );
}

#[test]
fn fragments_of_another_write_epoch_do_not_complete_a_stripe() {
    let mut cluster = Cluster::new(6, 2);
    let chunk = cluster.finalized_files("f", 1)[0];
    let own = AdoptStripe { open_num: OpenNum(5), ..plant_stripe(&mut cluster, chunk) };
    let mut other = plant_stripe_from(&mut cluster, chunk, 3);
    other.fragments.truncate(1);
    accept_lost_records(&mut cluster, &[chunk]);
    assert_eq!(adopt(&mut cluster, &own), Ok(()));
    own.fragments[..2].iter().for_each(|fragment| cluster.kill(fragment.server));
    cluster.run(20_000);

    for (epoch, expected) in [(4, Err(Status::Busy)), (6, Err(Status::Busy)), (5, Ok(()))] {
        let offered = AdoptStripe { open_num: OpenNum(epoch), allow_older: true, ..other.clone() };
        assert_eq!(adopt(&mut cluster, &offered), expected, "epoch {epoch}");
    }
}

#[test]
fn thousands_of_lost_chunks_are_all_listed_and_delay_no_recovery() {
    let mut cluster = Cluster::new(3, 2);
    let chunks = cluster.finalized_files("f", 2100);
    let (intact, lost) = chunks.split_last().unwrap();
    let member = cluster.members(*intact).iter().next().unwrap();
    cluster.server_mut(member).replicas.remove(intact);
    accept_lost_records(&mut cluster, lost);
    assert!(damaged(&mut cluster) == lost);
    assert!(cluster.meta(*intact).version > ChunkVersion(1));
}
