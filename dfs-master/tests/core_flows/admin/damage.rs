//! Chunks without an intact replica. They are listed with the cause, and left alone until an operator accepts the data
//! loss. They are then usable again, and the old replicas are kept.

use dfs_master::core::ConnId;
use dfs_proto::admin::{
    Damaged, DamagedChunk, DamagedPart, ExamineChunk, RepairChunk, RepairWay, ReplicaFault,
};
use dfs_proto::conn::Role;
use dfs_proto::control::{ReportTrouble, Settle};
use dfs_proto::ids::{ChunkId, ChunkVersion, Handle, Seq, ServerNum};
use dfs_proto::meta::{Attr, ChunkPlace, MapRead};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::admin::fsck::{check, check_server};
use crate::cluster::{Client, Cluster};

const HANDLE: Handle = Handle(7);

fn damaged(cluster: &mut Cluster, tool: ConnId) -> Vec<DamagedChunk> {
    let part: DamagedPart = cluster.call(tool, &Damaged { ino: None, from: 0 }).unwrap();
    assert_eq!(part.next, None);
    part.chunks
}

/// Creates a file with one synced chunk.
fn file(cluster: &mut Cluster, client: Client, name: &str) -> (Attr, ChunkPlace) {
    let created = cluster.create(client, name, HANDLE.0).unwrap();
    let (attr, location) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&location, 1, 11);
    cluster.commit_synced(client, &attr, &location, 10_000);
    (attr, location)
}

fn repair(chunk: &DamagedChunk, way: RepairWay) -> RepairChunk {
    RepairChunk { chunk: chunk.chunk, version: chunk.version, config: chunk.config, way }
}

fn members(cluster: &Cluster, chunk: ChunkId) -> Vec<ServerNum> {
    cluster.members(chunk).iter().collect()
}

fn read_location(cluster: &mut Cluster, client: Client, attr: &Attr) -> Result<ChunkPlace, Status> {
    let read = MapRead { ino: attr.ino, first: ChunkIndex(0), count: 1, follow: None };
    cluster.call(client.conn, &read).map(|map| map.places[0].clone())
}

fn nums(location: &ChunkPlace) -> Vec<ServerNum> {
    location.members.iter().map(|member| member.server).collect()
}

#[test]
fn chunk_with_offline_servers_is_listed_until_they_return() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (attr, location) = file(&mut cluster, client, "file");
    let tool = cluster.connect(Role::Tool);
    assert_eq!(damaged(&mut cluster, tool), []);
    let all = nums(&location);
    all.iter().for_each(|num| cluster.kill(*num));
    // Their leases may still be valid, so they do not count as offline yet.
    assert_eq!(damaged(&mut cluster, tool), []);
    cluster.run(10_000);
    let found = damaged(&mut cluster, tool);
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!((found[0].ino, found[0].chunk, found[0].size), (attr.ino, location.chunk(), 10_000));
    for replica in &found[0].replicas {
        assert!(all.contains(&replica.server) && replica.name.starts_with("server"), "{replica:?}");
        assert!(matches!(replica.why, ReplicaFault::Away { silent_ms: Some(9_000..=12_000) }), "{replica:?}");
    }
    let of_file: DamagedPart = cluster.call(tool, &Damaged { ino: Some(attr.ino), from: 0 }).unwrap();
    assert_eq!(of_file.chunks.len(), 1);
    assert_eq!(read_location(&mut cluster, client, &attr), Err(Status::Recovering));
    // When they return, the chunk recovers without an operator.
    all.iter().for_each(|num| cluster.revive(*num, false));
    cluster.until(20_000, |cluster| read_location(cluster, client, &attr).is_ok());
    assert_eq!(damaged(&mut cluster, tool), []);
}

#[test]
fn accepted_data_loss_recreates_the_chunk_as_zeros_elsewhere() {
    let mut cluster = Cluster::new(4, 2);
    let client = cluster.client();
    let (attr, location) = file(&mut cluster, client, "file");
    let (chunk, all) = (location.chunk(), nums(&location));
    let tool = cluster.connect(Role::Tool);
    // The repair is refused while the chunk is available.
    let meta = cluster.meta(chunk);
    let (version, config, way) = (meta.version, meta.config, RepairWay::Zeros);
    let early = RepairChunk { chunk, version, config, way };
    assert_eq!(cluster.call(tool, &early), Err(Status::Busy));
    all.iter().for_each(|num| cluster.kill(*num));
    cluster.run(10_000);
    let found = damaged(&mut cluster, tool).remove(0);
    let other = RepairChunk { version: ChunkVersion(version.0 + 1), ..repair(&found, way) };
    assert_eq!(cluster.call(tool, &other), Err(Status::WrongChunkVersion));
    cluster.call(tool, &repair(&found, way)).unwrap();
    cluster.until(5_000, |cluster| read_location(cluster, client, &attr).is_ok());
    let location = read_location(&mut cluster, client, &attr).unwrap();
    assert!(location.new, "no file of it is expected anywhere");
    assert_eq!(location.chunk(), chunk, "the ID stays, so that a later sync reports the loss");
    let meta = cluster.meta(chunk);
    assert!(meta.lossy > version && meta.is_active() && !meta.written && !meta.synced, "{meta:?}");
    assert!(members(&cluster, chunk).iter().all(|server| !all.contains(server)));
    assert_eq!(members(&cluster, chunk).len(), 2);
    assert_eq!(damaged(&mut cluster, tool), []);
    cluster.core.state().check().unwrap();
    // The chunk is written again, and the old servers return. Their replicas are neither served nor deleted.
    let location = cluster.map_write(client, attr.ino, 0).unwrap();
    cluster.write(&location, 1, 77);
    all.iter().for_each(|num| cluster.revive(*num, false));
    cluster.run(60_000);
    for num in &all {
        assert!(!cluster.server(*num).replicas[&chunk].active, "{num}");
        assert_eq!(cluster.server(*num).deleted, []);
        assert_eq!(check_server(&mut cluster, tool, *num), (vec![], 1));
    }
    assert_eq!(check(&mut cluster, tool).0, []);
    // Deleting the file deletes only its current replicas.
    let last = members(&cluster, chunk);
    let unlink = dfs_proto::meta::Unlink {
        parent: dfs_proto::ids::Ino::ROOT,
        name: b"file".to_vec().into(),
        creds: dfs_proto::meta::Creds::default(),
    };
    cluster.call(client.conn, &unlink).unwrap();
    let handles = vec![(attr.ino, HANDLE)];
    cluster.call(client.conn, &dfs_proto::meta::Release { handles, unsettled: Vec::new() }).unwrap();
    cluster.until(120_000, |cluster| last.iter().all(|num| cluster.server(*num).deleted == [chunk]));
    all.iter().for_each(|num| assert_eq!(cluster.server(*num).deleted, []));
    assert_eq!(check(&mut cluster, tool).0, []);
    // All of this survives a restart.
    let hash = cluster.core.state().hash();
    cluster.assert_recovers_to(hash);
}

#[test]
fn member_that_returns_while_its_loss_is_being_logged_does_not_serve() {
    let mut cluster = Cluster::new(2, 1);
    let client = cluster.client();
    let (_, location) = file(&mut cluster, client, "file");
    let (chunk, at) = (location.chunk(), cluster.at(nums(&location)[0]));
    let tool = cluster.connect(Role::Tool);
    cluster.servers[at].cut_off = true;
    cluster.run(10_000);
    let found = damaged(&mut cluster, tool).remove(0);
    cluster.log_held = true;
    cluster.start(tool, &repair(&found, RepairWay::Zeros));
    cluster.servers[at].cut_off = false;
    assert!(!cluster.heartbeat(at).unwrap().granted, "it would serve the discarded data");
    // A server that registers again serves nothing until it is confirmed (L5).
    cluster.servers[at].replicas.get_mut(&chunk).unwrap().active = false;
    cluster.join(at).unwrap();
    cluster.run(1_000);
    assert!(cluster.heartbeat(at).unwrap().granted);
    assert!(!cluster.servers[at].replicas[&chunk].active, "its inventory must not confirm it");
    cluster.log_held = false;
    cluster.write_log();
    assert_ne!(members(&cluster, chunk), nums(&location));
    assert!(cluster.heartbeat(at).unwrap().granted);
    assert!(!cluster.servers[at].replicas[&chunk].active);
}

#[test]
fn repair_reuses_a_server_that_lost_its_replica() {
    let mut cluster = Cluster::new(1, 1);
    let client = cluster.client();
    let (attr, location) = file(&mut cluster, client, "file");
    let (chunk, only) = (location.chunk(), nums(&location)[0]);
    let tool = cluster.connect(Role::Tool);
    cluster.kill(only);
    cluster.server_mut(only).replicas.clear();
    cluster.revive(only, false);
    cluster.run(10_000);
    let found = damaged(&mut cluster, tool).remove(0);
    assert_eq!(found.replicas[0].why, ReplicaFault::Missing);
    cluster.call(tool, &repair(&found, RepairWay::Zeros)).unwrap();
    cluster.until(5_000, |cluster| read_location(cluster, client, &attr).is_ok());
    assert_eq!(members(&cluster, chunk), [only]);
    assert_eq!(check(&mut cluster, tool).0, []);
}

#[test]
fn failed_or_corrupt_sole_replica_is_listed() {
    let mut cluster = Cluster::new(2, 1);
    let client = cluster.client();
    let (_, corrupt) = file(&mut cluster, client, "rotten");
    let (_, failed) = file(&mut cluster, client, "failed");
    let tool = cluster.connect(Role::Tool);
    let holder = corrupt.members[0];
    cluster.server_mut(holder.server).scrub.blocks = vec![(corrupt.chunk(), 5), (corrupt.chunk(), 3)];
    cluster.heartbeat(cluster.at(holder.server)).unwrap();
    let conn = cluster.server(failed.members[0].server).conn;
    let trouble = ReportTrouble { reports: Vec::new(), failed: vec![failed.chunk()] };
    cluster.call(conn, &trouble).unwrap();
    let found = damaged(&mut cluster, tool);
    assert_eq!(found.len(), 2, "{found:?}");
    let why = |chunk: ChunkId| {
        let at = found.iter().find(|found| found.chunk == chunk).unwrap();
        at.replicas[0].why.clone()
    };
    assert_eq!(why(corrupt.chunk()), ReplicaFault::Corrupt { blocks: vec![3, 5] });
    assert_eq!(why(failed.chunk()), ReplicaFault::Failed);
    // The corrupt replica keeps its intact blocks.
    cluster.server_mut(holder.server).replicas.get_mut(&corrupt.chunk()).unwrap().bad_blocks = 2;
    let of = ExamineChunk { chunk: corrupt.chunk(), server: holder.server };
    assert_eq!(cluster.call(tool, &of).unwrap().bad, [(2, 2)]);
    let at = found.iter().find(|found| found.chunk == corrupt.chunk()).unwrap();
    cluster.call(tool, &repair(at, RepairWay::BadBlocks)).unwrap();
    cluster.server_mut(holder.server).scrub.blocks.clear();
    cluster.until(5_000, |cluster| cluster.meta(corrupt.chunk()).version > at.version);
    cluster.run(1_000);
    let replica = &cluster.server(holder.server).replicas[&corrupt.chunk()];
    assert!(replica.active && replica.reconciled == [Settle::Zeros], "{replica:?}");
    let meta = cluster.meta(corrupt.chunk());
    assert!(meta.written && meta.synced && meta.lossy == meta.version, "{meta:?}");
    let left: Vec<ChunkId> = damaged(&mut cluster, tool).iter().map(|found| found.chunk).collect();
    assert_eq!(left, [failed.chunk()]);
}

#[test]
fn repair_can_adopt_a_stale_replica() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (attr, location) = file(&mut cluster, client, "file");
    let (chunk, all) = (location.chunk(), nums(&location));
    let tool = cluster.connect(Role::Tool);
    // One member becomes stale, and then the others are lost.
    cluster.kill(all[1]);
    cluster.run(8_000);
    cluster.until(20_000, |cluster| cluster.map_write(client, attr.ino, 0).is_ok());
    let later = cluster.map_write(client, attr.ino, 0).unwrap();
    assert!(!nums(&later).contains(&all[1]));
    cluster.write(&later, 2, 22);
    cluster.revive(all[1], false);
    let lost = nums(&later);
    lost.iter().for_each(|num| cluster.kill(*num));
    cluster.run(10_000);
    let found = damaged(&mut cluster, tool).remove(0);
    let unknown = repair(&found, RepairWay::Stale(ServerNum(99)));
    assert_eq!(cluster.call(tool, &unknown), Err(Status::NotFound));
    cluster.call(tool, &repair(&found, RepairWay::Stale(all[1]))).unwrap();
    cluster.until(10_000, |cluster| read_location(cluster, client, &attr).is_ok());
    let location = read_location(&mut cluster, client, &attr).unwrap();
    assert_eq!((nums(&location), location.new), (vec![all[1]], false));
    let replica = &cluster.server(all[1]).replicas[&chunk];
    assert!(replica.active && replica.digest == 11 && replica.applied == Seq(1), "{replica:?}");
    assert!(cluster.meta(chunk).lossy > found.version);
    assert_eq!(check(&mut cluster, tool).0.len(), 1, "it is below its goal, and nothing else is wrong");
    // The newer replicas return too late. They are kept, and no backfill overwrites them.
    lost.iter().for_each(|num| cluster.revive(*num, false));
    cluster.run(60_000);
    for num in &lost {
        let server = cluster.server(*num);
        assert!(server.deleted.is_empty() && server.replicas[&chunk].digest == 22, "{num}");
    }
    cluster.core.state().check().unwrap();
}
