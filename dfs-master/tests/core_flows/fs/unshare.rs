//! Chunks that places of several files have: when one may, and how a place gets one of its own.

use dfs_proto::checksum::digest_of;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, ChunkVersion, Handle, Ino, ServerNum, SizeEpoch};
use dfs_proto::meta::{Attr, ChunkPlace, Commit, MapRead, Release, ShareChunk, Unlink};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::admin::fsck::check;
use crate::cluster::{Client, Cluster, RO, commit, set_size};

/// Idle so long, a chunk is closed.
const CLOSED_MS: u64 = 40_000;
const SIZE: u64 = 50_000;

/// A file of one chunk that nobody has open.
fn file(cluster: &mut Cluster, client: Client, name: &str) -> (Attr, ChunkPlace) {
    let created = cluster.create(client, name, 1).unwrap();
    let place = created.opened.first.expect("servers are up");
    cluster.write(&place, 1, 11);
    cluster.commit_synced(client, &created.opened.attr, &place, SIZE);
    release(cluster, client, created.opened.attr.ino, 1);
    (created.opened.attr, place)
}

fn release(cluster: &mut Cluster, client: Client, ino: Ino, handle: u64) {
    let handles = vec![(ino, Handle(handle))];
    cluster.ask(client.conn, &Release { handles, unsettled: Vec::new() }).unwrap();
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
    let map = MapRead { ino, first: ChunkIndex(0), count: 1 };
    let places = cluster.ask(client.conn, &map).unwrap().places;
    assert_eq!((places[0].capability.ino, places[0].index), (ino, ChunkIndex(0)));
    places[0].chunk()
}

/// Two files with one chunk; the second is open for writing.
fn shared(cluster: &mut Cluster, client: Client) -> (Attr, Attr, ChunkPlace) {
    let (from, place) = file(cluster, client, "from");
    cluster.run(CLOSED_MS);
    assert!(!cluster.meta(place.chunk()).open);
    cluster.open(client, from.ino, 2, RO).unwrap();
    let to = cluster.create(client, "to", 3).unwrap().opened;
    let first = to.first.expect("servers are up").chunk();
    let after = cluster.ask(client.conn, &share_of(from.ino, &to.attr)).unwrap();
    assert_eq!((after.size, after.size_epoch), (SIZE, SizeEpoch(1)));
    assert!(cluster.core.state().tombstones.get(first).is_some(), "what was there before is gone");
    assert_eq!(chunk_of(cluster, client, after.ino), place.chunk());
    cluster.core.state().check().unwrap();
    (from, after, place)
}

/// The chunk that a write of the file goes to, asked for as long as that takes.
fn written(cluster: &mut Cluster, client: Client, ino: Ino) -> Result<ChunkId, Status> {
    for _ in 0..100 {
        match cluster.map_write(client, ino, 0) {
            Err(Status::Recovering) => cluster.run(100),
            other => return other.map(|place| place.chunk()),
        }
    }
    Err(Status::Recovering)
}

fn unlink(cluster: &mut Cluster, client: Client, name: &str) {
    let (parent, name) = (Ino::ROOT, name.as_bytes().to_vec().into());
    cluster.ask(client.conn, &Unlink { parent, name, creds: dfs_proto::meta::Creds::default() }).unwrap();
}

#[test]
fn whoever_writes_first_gets_a_chunk_of_its_own() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, to, place) = shared(&mut cluster, client);
    assert_eq!(cluster.meta(place.chunk()).refs(), 2);
    let own = written(&mut cluster, client, to.ino).unwrap();
    assert_ne!(own, place.chunk());
    for member in &place.members {
        let replicas = &cluster.server(member.server).replicas;
        assert_eq!(replicas[&own].digest, replicas[&place.chunk()].digest);
    }
    assert_eq!(chunk_of(&mut cluster, client, from.ino), place.chunk());
    let meta = cluster.meta(place.chunk());
    assert!(!meta.is_shared(), "it is written in place from now on");
    cluster.core.state().check().unwrap();
    assert_eq!(cluster.core.state().ns.getattr(to.ino).unwrap().size, SIZE);
    cluster.restart(0);
    cluster.core.state().check().unwrap();
}

#[test]
fn a_server_that_stops_as_it_makes_the_copy_does_not_hold_the_write_for_long() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, to, place) = shared(&mut cluster, client);
    let at = cluster.at(place.members[2].server);
    cluster.servers[at].clones_for_ever = true;
    assert_eq!(cluster.map_write(client, to.ino, 0).unwrap_err(), Status::Recovering);
    // What is being made is no damage.
    let tool = cluster.connect(Role::Tool);
    assert_eq!(check(&mut cluster, tool).0, []);
    cluster.servers[at].cut_off = true;
    let own = written(&mut cluster, client, to.ino).unwrap();
    assert_ne!(own, place.chunk());
    cluster.core.state().check().unwrap();
}

/// One may be empty for what it lost, and is kept for those who owe a sync of it. Its copies need no chunk for that.
#[test]
fn a_copy_of_nothing_is_a_hole() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, place) = file(&mut cluster, client, "from");
    place.members.iter().for_each(|member| cluster.kill(member.server));
    place.members.iter().for_each(|member| cluster.revive(member.server, true));
    cluster.until(60_000, |cluster| cluster.meta(place.chunk()).lossy > ChunkVersion(0));
    cluster.run(2_000);
    for member in &place.members {
        let replica = cluster.server_mut(member.server).replicas.get_mut(&place.chunk()).unwrap();
        replica.digest = digest_of(&[]).0;
    }
    cluster.run(CLOSED_MS);
    cluster.open(client, from.ino, 2, RO).unwrap();
    let to = cluster.create(client, "to", 3).unwrap().opened.attr;
    cluster.ask(client.conn, &share_of(from.ino, &to)).unwrap();
    assert_eq!(cluster.map_write(client, to.ino, 0).unwrap_err(), Status::Recovering);
    cluster.run(1_000);
    assert_eq!(cluster.core.state().ns.chunk_at(to.ino, ChunkIndex(0)), Ok(None));
    assert_eq!(cluster.meta(place.chunk()).refs(), 1);
    assert!(cluster.map_write(client, to.ino, 0).unwrap().new);
    cluster.core.state().check().unwrap();
}

#[test]
fn it_stays_until_the_last_place_is_gone_and_is_never_written_as_another_files() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, to, place) = shared(&mut cluster, client);
    release(&mut cluster, client, from.ino, 2);
    unlink(&mut cluster, client, "from");
    cluster.run(5_000);
    let meta = cluster.meta(place.chunk());
    assert_eq!((meta.refs(), meta.ino), (1, to.ino));
    // Its replicas know the size epochs of the file that is gone.
    assert_eq!(meta.headed().ino, from.ino);
    let hash = cluster.core.state().hash();
    cluster.checkpoint_is_equal(hash);
    let own = written(&mut cluster, client, to.ino).unwrap();
    assert_ne!(own, place.chunk());
    assert!(cluster.core.state().tombstones.get(place.chunk()).is_some());
    cluster.core.state().check().unwrap();
}

#[test]
fn what_is_written_or_open_for_writing_is_not_shared() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, place) = file(&mut cluster, client, "from");
    let to = cluster.create(client, "to", 3).unwrap().opened.attr;
    let share = share_of(from.ino, &to);
    assert_eq!(cluster.ask(client.conn, &share), Err(Status::BadHandle));
    cluster.open(client, from.ino, 2, RO).unwrap();
    assert_eq!(cluster.ask(client.conn, &share), Err(Status::Busy), "it was written lately");
    cluster.run(CLOSED_MS);
    cluster.open(client, from.ino, 4, crate::cluster::RW).unwrap();
    assert_eq!(cluster.ask(client.conn, &share), Err(Status::Busy));
    release(&mut cluster, client, from.ino, 4);
    let lost = ShareChunk { size_epoch: SizeEpoch(3), ..share };
    assert_eq!(cluster.ask(client.conn, &lost), Err(Status::OldEpoch));
    let behind = ShareChunk { index: ChunkIndex(1), ..share };
    assert_eq!(cluster.ask(client.conn, &behind), Err(Status::Invalid));
    cluster.ask(client.conn, &share).unwrap();
    assert_eq!(chunk_of(&mut cluster, client, to.ino), place.chunk());
}

#[test]
fn a_file_is_cut_in_a_chunk_of_its_own() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, to, place) = shared(&mut cluster, client);
    assert_eq!(cluster.ask(client.conn, &set_size(to.ino, 100)), Err(Status::Recovering));
    cluster.run(1_000);
    assert_eq!(cluster.ask(client.conn, &set_size(to.ino, 100)).unwrap().size, 100);
    let zeroed = |chunk, server: ServerNum| cluster.server(server).replicas[&chunk].zeroed;
    assert_eq!(zeroed(place.chunk(), place.members[0].server), None);
    assert_eq!(cluster.core.state().ns.getattr(from.ino).unwrap().size, SIZE);
    assert_ne!(chunk_of(&mut cluster, client, to.ino), place.chunk());
    // To a border it is done at once.
    cluster.ask(client.conn, &set_size(to.ino, 0)).unwrap();
    cluster.core.state().check().unwrap();
}

#[test]
fn what_a_leader_has_begun_the_next_one_drops() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (from, to, place) = shared(&mut cluster, client);
    let last = place.members[2].server;
    cluster.server_mut(last).clones_none = Some(Status::Io);
    assert_eq!(cluster.map_write(client, to.ino, 0).unwrap_err(), Status::Recovering);
    // The record that dropped it is lost with the power.
    let spare = |cluster: &Cluster| {
        cluster.core.state().ns.chunk_at(to.ino, ChunkIndex(0).spare()).unwrap().is_some()
    };
    while !spare(&cluster) {
        cluster.restart(1);
    }
    cluster.rejoin_all();
    cluster.until(60_000, |cluster| !spare(cluster));
    cluster.core.state().check().unwrap();
    let meta = cluster.meta(place.chunk());
    assert_eq!(meta.pointers().map(|place| place.ino).collect::<Vec<_>>(), [from.ino, to.ino]);
}

#[test]
fn it_has_as_many_replicas_as_the_highest_goal_of_its_files() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, to, place) = shared(&mut cluster, client);
    assert_eq!(cluster.core.state().goal_of(&cluster.meta(place.chunk())), 2);
    let goal = dfs_proto::admin::Goal { goal: Some(3), max: None };
    let tool = cluster.connect(dfs_proto::conn::Role::Tool);
    cluster.ask(tool, &dfs_proto::admin::SetGoal { ino: to.ino, goal, below: None }).unwrap();
    assert_eq!(cluster.core.state().goal_of(&cluster.meta(place.chunk())), 3);
}

#[test]
fn a_commit_of_before_does_not_count() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, to, _) = shared(&mut cluster, client);
    let late = Commit { size_at_least: Some(2 * SIZE), ..commit(to.ino) };
    assert_eq!(cluster.ask(client.conn, &late), Err(Status::OldEpoch));
}
