//! Chunks that several files share: when sharing is allowed, and how a chunk slot gets a private copy.

use dfs_proto::checksum::digest_of;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, ChunkVersion, Handle, Ino, ServerNum, SizeEpoch};
use dfs_proto::meta::{Attr, ChunkPlace, Commit, MapRead, Release, ShareChunk, Unlink};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::admin::fsck::check;
use crate::cluster::{Client, Cluster, RO, commit, set_size};

/// A chunk is finalized after this idle time.
const FINALIZED_MS: u64 = 40_000;
const SIZE: u64 = 50_000;

/// Creates and closes a file of one chunk.
fn file(cluster: &mut Cluster, client: Client, name: &str) -> (Attr, ChunkPlace) {
    let created = cluster.create(client, name, 1).unwrap();
    let location = created.opened.first.expect("servers are up");
    cluster.write(&location, 1, 11);
    cluster.commit_synced(client, &created.opened.attr, &location, SIZE);
    release(cluster, client, created.opened.attr.ino, 1);
    (created.opened.attr, location)
}

fn release(cluster: &mut Cluster, client: Client, ino: Ino, handle: u64) {
    let handles = vec![(ino, Handle(handle))];
    cluster.call(client.conn, &Release { handles, unsettled: Vec::new() }).unwrap();
}

fn share_of(from: Ino, to: &Attr) -> ShareChunk {
    ShareChunk {
        ino: to.ino,
        index: ChunkIndex(0),
        size_epoch: to.size_epoch,
        size_at_least: SIZE,
        from,
        from_index: ChunkIndex(0),
    }
}

fn chunk_of(cluster: &mut Cluster, client: Client, ino: Ino) -> ChunkId {
    let map = MapRead { ino, first: ChunkIndex(0), count: 1, follow: None };
    let locations = cluster.call(client.conn, &map).unwrap().places;
    assert_eq!((locations[0].capability.ino, locations[0].index), (ino, ChunkIndex(0)));
    locations[0].chunk()
}

/// Creates two files that share a chunk. The second is open for writing.
fn shared(cluster: &mut Cluster, client: Client) -> (Attr, Attr, ChunkPlace) {
    let (from, location) = file(cluster, client, "from");
    cluster.run(FINALIZED_MS);
    assert!(!cluster.meta(location.chunk()).open);
    cluster.open(client, from.ino, 2, RO).unwrap();
    let to = cluster.create(client, "to", 3).unwrap().opened;
    let first = to.first.expect("servers are up").chunk();
    let after = cluster.call(client.conn, &share_of(from.ino, &to.attr)).unwrap();
    assert_eq!((after.size, after.size_epoch), (SIZE, SizeEpoch(1)));
    assert!(cluster.core.state().tombstones.get(first).is_some(), "the replaced chunk is deleted");
    assert_eq!(chunk_of(cluster, client, after.ino), location.chunk());
    cluster.core.state().check().unwrap();
    (from, after, location)
}

/// Returns the chunk that a write to the file goes to. Retries while it is being prepared.
fn written(cluster: &mut Cluster, client: Client, ino: Ino) -> Result<ChunkId, Status> {
    for _ in 0..100 {
        match cluster.map_write(client, ino, 0) {
            Err(Status::Recovering) => cluster.run(100),
            other => return other.map(|location| location.chunk()),
        }
    }
    Err(Status::Recovering)
}

fn unlink(cluster: &mut Cluster, client: Client, name: &str) {
    let (parent, name) = (Ino::ROOT, name.as_bytes().to_vec().into());
    cluster.call(client.conn, &Unlink { parent, name, creds: dfs_proto::meta::Creds::default() }).unwrap();
}

#[test]
fn first_writer_gets_a_private_copy() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, to, location) = shared(&mut cluster, client);
    assert_eq!(cluster.meta(location.chunk()).refs(), 2);
    let own = written(&mut cluster, client, to.ino).unwrap();
    assert_ne!(own, location.chunk());
    for member in &location.members {
        let replicas = &cluster.server(member.server).replicas;
        assert_eq!(replicas[&own].digest, replicas[&location.chunk()].digest);
    }
    assert_eq!(chunk_of(&mut cluster, client, from.ino), location.chunk());
    let meta = cluster.meta(location.chunk());
    assert!(!meta.is_shared(), "it is written in place from now on");
    cluster.core.state().check().unwrap();
    assert_eq!(cluster.core.state().ns.getattr(to.ino).unwrap().size, SIZE);
    cluster.restart(0);
    cluster.core.state().check().unwrap();
}

#[test]
fn server_failure_during_a_clone_delays_the_write_briefly() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, to, location) = shared(&mut cluster, client);
    let at = cluster.at(location.members[2].server);
    cluster.servers[at].clone_hangs = true;
    assert_eq!(cluster.map_write(client, to.ino, 0).unwrap_err(), Status::Recovering);
    // A clone in progress is not a finding.
    let tool = cluster.connect(Role::Tool);
    assert_eq!(check(&mut cluster, tool).0, []);
    cluster.servers[at].cut_off = true;
    let own = written(&mut cluster, client, to.ino).unwrap();
    assert_ne!(own, location.chunk());
    cluster.core.state().check().unwrap();
}

/// A chunk that may be empty through data loss is kept for clients with unsynced writes. Its copies need no chunk for
/// that.
#[test]
fn copy_of_an_empty_chunk_is_a_hole() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, location) = file(&mut cluster, client, "from");
    location.members.iter().for_each(|member| cluster.kill(member.server));
    location.members.iter().for_each(|member| cluster.revive(member.server, true));
    cluster.until(60_000, |cluster| cluster.meta(location.chunk()).lossy > ChunkVersion(0));
    cluster.run(2_000);
    for member in &location.members {
        let replica = cluster.server_mut(member.server).replicas.get_mut(&location.chunk()).unwrap();
        replica.digest = digest_of(&[]).0;
    }
    cluster.run(FINALIZED_MS);
    cluster.open(client, from.ino, 2, RO).unwrap();
    let to = cluster.create(client, "to", 3).unwrap().opened.attr;
    cluster.call(client.conn, &share_of(from.ino, &to)).unwrap();
    assert_eq!(cluster.map_write(client, to.ino, 0).unwrap_err(), Status::Recovering);
    cluster.run(1_000);
    assert_eq!(cluster.core.state().ns.chunk_at(to.ino, ChunkIndex(0)), Ok(None));
    assert_eq!(cluster.meta(location.chunk()).refs(), 1);
    assert!(cluster.map_write(client, to.ino, 0).unwrap().new);
    cluster.core.state().check().unwrap();
}

#[test]
fn shared_chunk_outlives_its_original_file_and_is_still_copied_on_write() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, to, location) = shared(&mut cluster, client);
    release(&mut cluster, client, from.ino, 2);
    unlink(&mut cluster, client, "from");
    cluster.run(5_000);
    let meta = cluster.meta(location.chunk());
    assert_eq!((meta.refs(), meta.ino), (1, to.ino));
    // Its replicas still have the size epochs of the deleted file.
    assert_eq!(meta.header_slot().ino, from.ino);
    let hash = cluster.core.state().hash();
    cluster.assert_recovers_to(hash);
    let own = written(&mut cluster, client, to.ino).unwrap();
    assert_ne!(own, location.chunk());
    assert!(cluster.core.state().tombstones.get(location.chunk()).is_some());
    cluster.core.state().check().unwrap();
}

#[test]
fn recently_written_or_writable_file_is_not_shared() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, location) = file(&mut cluster, client, "from");
    let to = cluster.create(client, "to", 3).unwrap().opened.attr;
    let share = share_of(from.ino, &to);
    assert_eq!(cluster.call(client.conn, &share), Err(Status::BadHandle));
    cluster.open(client, from.ino, 2, RO).unwrap();
    assert_eq!(cluster.call(client.conn, &share), Err(Status::Busy), "it was written lately");
    cluster.run(FINALIZED_MS);
    cluster.open(client, from.ino, 4, crate::cluster::RW).unwrap();
    assert_eq!(cluster.call(client.conn, &share), Err(Status::Busy));
    release(&mut cluster, client, from.ino, 4);
    let lost = ShareChunk { size_epoch: SizeEpoch(3), ..share };
    assert_eq!(cluster.call(client.conn, &lost), Err(Status::OldEpoch));
    let behind = ShareChunk { index: ChunkIndex(1), ..share };
    assert_eq!(cluster.call(client.conn, &behind), Err(Status::Invalid));
    cluster.call(client.conn, &share).unwrap();
    assert_eq!(chunk_of(&mut cluster, client, to.ino), location.chunk());
}

#[test]
fn truncate_unshares_the_chunk_first() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, to, location) = shared(&mut cluster, client);
    assert_eq!(cluster.call(client.conn, &set_size(to.ino, 100)), Err(Status::Recovering));
    cluster.run(1_000);
    assert_eq!(cluster.call(client.conn, &set_size(to.ino, 100)).unwrap().size, 100);
    let zeroed = |chunk, server: ServerNum| cluster.server(server).replicas[&chunk].zeroed;
    assert_eq!(zeroed(location.chunk(), location.members[0].server), None);
    assert_eq!(cluster.core.state().ns.getattr(from.ino).unwrap().size, SIZE);
    assert_ne!(chunk_of(&mut cluster, client, to.ino), location.chunk());
    // A truncation to a chunk boundary needs no copy.
    cluster.call(client.conn, &set_size(to.ino, 0)).unwrap();
    cluster.core.state().check().unwrap();
}

#[test]
fn new_leader_drops_an_unfinished_clone() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, to, location) = shared(&mut cluster, client);
    let last = location.members[2].server;
    cluster.server_mut(last).clone_error = Some(Status::Io);
    assert_eq!(cluster.map_write(client, to.ino, 0).unwrap_err(), Status::Recovering);
    // A power cut loses the record that dropped the clone.
    let spare = |cluster: &Cluster| {
        cluster.core.state().ns.chunk_at(to.ino, ChunkIndex(0).spare()).unwrap().is_some()
    };
    while !spare(&cluster) {
        cluster.restart(1);
    }
    cluster.rejoin_all();
    cluster.until(60_000, |cluster| !spare(cluster));
    cluster.core.state().check().unwrap();
    let meta = cluster.meta(location.chunk());
    assert_eq!(meta.slots().map(|slot| slot.ino).collect::<Vec<_>>(), [from.ino, to.ino]);
}

#[test]
fn shared_chunk_has_the_highest_goal_of_its_files() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, to, location) = shared(&mut cluster, client);
    assert_eq!(cluster.core.state().goal_of(&cluster.meta(location.chunk())), 2);
    let goal = dfs_proto::admin::Goal { goal: Some(3), max: None };
    let tool = cluster.connect(dfs_proto::conn::Role::Tool);
    cluster.call(tool, &dfs_proto::admin::SetGoal { ino: to.ino, goal, below: None }).unwrap();
    assert_eq!(cluster.core.state().goal_of(&cluster.meta(location.chunk())), 3);
}

#[test]
fn commit_from_before_the_share_is_refused() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, to, _) = shared(&mut cluster, client);
    let late = Commit { size_at_least: Some(2 * SIZE), ..commit(to.ino) };
    assert_eq!(cluster.call(client.conn, &late), Err(Status::OldEpoch));
}

#[test]
fn write_that_waits_for_its_copy_is_reported() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, to, _) = shared(&mut cluster, client);
    cluster.servers.iter_mut().for_each(|server| server.clone_error = Some(Status::Recovering));
    for _ in 0..2 {
        cluster.run(500);
        assert_eq!(cluster.map_write(client, to.ino, 0), Err(Status::Recovering));
    }
    assert_eq!(crate::control::routine::stalls(&cluster), ["MapWrite chunk-copy"]);
}
