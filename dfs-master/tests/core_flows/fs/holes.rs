//! The conditions under which a fully punched chunk is removed from its file.

use dfs_proto::checksum::digest_of;
use dfs_proto::ids::{ChunkId, ChunkVersion, Handle, OpenNum};
use dfs_proto::meta::{
    Attr, ChunkPlace, Commit, DROP_MAX, DropHoles, FinalizeWritten, GrantBack, GrantKind, HoleChunk, MapRead,
    OpenClaim, Recall, Release, WrittenChunk, WrittenState,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Client, Cluster, RW, commit};

const HANDLE: u64 = 7;
/// A chunk is finalized after this idle time.
const FINALIZED_MS: u64 = 40_000;

/// Creates a file whose only chunk is all holes. Only this client has it open for writing.
fn punched_file(cluster: &mut Cluster, client: Client) -> (Attr, ChunkPlace) {
    let created = cluster.create(client, "f", HANDLE).unwrap();
    assert_eq!(created.opened.grant.kind, GrantKind::Write);
    let location = created.opened.first.expect("servers are up");
    cluster.write(&location, 2, digest_of(&[]).0);
    let (attr, size) = (created.opened.attr, Some(50_000));
    let commit = Commit { size_epoch: attr.size_epoch, size_at_least: size, ..commit(attr.ino) };
    (cluster.call(client.conn, &commit).unwrap(), location)
}

fn drop_of(attr: &Attr, location: &ChunkPlace) -> DropHoles {
    let (index, chunk, version) = (location.index, location.chunk(), location.capability.version);
    DropHoles { ino: attr.ino, chunks: vec![HoleChunk { index, chunk, version }] }
}

fn is_there(cluster: &Cluster, chunk: ChunkId) -> bool {
    cluster.core.state().chunks.contains(chunk)
}

#[test]
fn punched_chunk_is_dropped_and_a_later_write_allocates_another() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = punched_file(&mut cluster, client);
    assert!(attr.blocks > 0);
    let before = cluster.entries.len();
    let after = cluster.call(client.conn, &drop_of(&attr, &location)).unwrap();
    assert_eq!((after.blocks, after.size, after.size_epoch), (0, 50_000, attr.size_epoch));
    assert_eq!(cluster.entries.len(), before + 1);
    assert!(!is_there(&cluster, location.chunk()));
    assert!(cluster.core.state().tombstones.get(location.chunk()).is_some());
    for member in &location.members {
        assert!(
            cluster.server(member.server).replicas[&location.chunk()].closed,
            "earlier writes are refused"
        );
    }
    cluster.core.state().check().unwrap();
    let map = MapRead { ino: attr.ino, first: ChunkIndex(0), count: 4, follow: None };
    assert!(cluster.call(client.conn, &map).unwrap().places.is_empty());
    let next = cluster.map_write(client, attr.ino, 0).unwrap();
    assert!(next.new && next.chunk() != location.chunk());
    // A late duplicate names the old chunk, and does not affect the current one.
    cluster.write(&next, 1, digest_of(&[]).0);
    assert!(cluster.call(client.conn, &drop_of(&attr, &location)).unwrap().blocks > 0);
    assert!(is_there(&cluster, next.chunk()));
    // The replicas are deleted like those of any other deleted chunk.
    cluster.run(120_000);
    for member in &location.members {
        assert!(!cluster.server(member.server).replicas.contains_key(&location.chunk()));
    }
}

#[test]
fn chunk_with_data_is_not_dropped() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = punched_file(&mut cluster, client);
    for member in &location.members {
        cluster.server_mut(member.server).replicas.get_mut(&location.chunk()).unwrap().digest = 12;
    }
    assert!(cluster.call(client.conn, &drop_of(&attr, &location)).unwrap().blocks > 0);
    let meta = cluster.meta(location.chunk());
    assert!(meta.open && meta.open_num == OpenNum(1));
    // Its primary now refuses the old write epoch.
    assert_eq!(cluster.map_write(client, attr.ino, 0).unwrap().capability.open_num, OpenNum(2));
    let all = vec![drop_of(&attr, &location).chunks[0]; DROP_MAX + 1];
    let refused = cluster.call(client.conn, &DropHoles { ino: attr.ino, chunks: all });
    assert_eq!(refused, Err(Status::TooLarge));
}

#[test]
fn one_member_with_data_prevents_the_drop() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = punched_file(&mut cluster, client);
    let last = location.members[2].server;
    cluster.server_mut(last).replicas.get_mut(&location.chunk()).unwrap().digest = 12;
    assert!(cluster.call(client.conn, &drop_of(&attr, &location)).unwrap().blocks > 0);
    assert!(cluster.meta(location.chunk()).version > ChunkVersion(1), "a recovery compares them");
}

/// Opens the file for writing from a second client, so that neither holds a grant.
fn share(cluster: &mut Cluster, client: Client, attr: &Attr) -> Client {
    let other = cluster.client();
    assert_eq!(cluster.open(other, attr.ino, 8, RW).unwrap_err(), Status::Recalling);
    let (_, op, body) = cluster.notified.pop().unwrap();
    assert_eq!(op, Op::Recall);
    let Recall { ino, grant } = rmp_serde::from_slice(&body).unwrap();
    cluster.call(client.conn, &GrantBack { grants: vec![(ino, grant)], unsettled: Vec::new() }).unwrap();
    assert_eq!(cluster.open(other, attr.ino, 8, RW).unwrap().grant.kind, GrantKind::None);
    other
}

fn release_both(cluster: &mut Cluster, one: Client, other: Client, attr: &Attr) {
    cluster
        .call(one.conn, &Release { handles: vec![(attr.ino, Handle(HANDLE))], unsettled: Vec::new() })
        .unwrap();
    cluster
        .call(other.conn, &Release { handles: vec![(attr.ino, Handle(8))], unsettled: Vec::new() })
        .unwrap();
}

#[test]
fn punched_chunk_with_other_writers_is_dropped_when_idle() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = punched_file(&mut cluster, client);
    let other = share(&mut cluster, client, &attr);
    // The other client may be about to retry a write that preceded the punch.
    assert!(cluster.call(client.conn, &drop_of(&attr, &location)).unwrap().blocks > 0);
    assert_eq!(cluster.server(location.members[0].server).closes, 0);
    release_both(&mut cluster, client, other, &attr);
    cluster.run(FINALIZED_MS);
    assert!(!is_there(&cluster, location.chunk()));
    assert_eq!(cluster.core.state().ns.getattr(attr.ino).unwrap().blocks, 0);
    cluster.core.state().check().unwrap();
}

#[test]
fn punched_chunk_is_dropped_when_its_client_syncs_it_after_the_close() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = punched_file(&mut cluster, client);
    let other = share(&mut cluster, client, &attr);
    release_both(&mut cluster, client, other, &attr);
    let written = WrittenChunk { ino: attr.ino, chunk: location.chunk(), since: ChunkVersion(1) };
    let request = FinalizeWritten { chunks: vec![written], is_advance: false };
    assert_eq!(cluster.call(client.conn, &request).unwrap().states, [WrittenState::Pending]);
    cluster.run(500);
    assert!(!is_there(&cluster, location.chunk()));
    assert!(matches!(cluster.call(client.conn, &request).unwrap().states[..], [WrittenState::Durable(_)]));
}

#[test]
fn empty_chunk_after_data_loss_is_finalized_and_kept() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = punched_file(&mut cluster, client);
    for member in location.members.clone() {
        cluster.kill(member.server);
    }
    for member in location.members.clone() {
        cluster.revive(member.server, true);
    }
    cluster.until(60_000, |cluster| cluster.meta(location.chunk()).lossy > ChunkVersion(0));
    cluster.run(2_000);
    for member in &location.members {
        let replica = cluster.server_mut(member.server).replicas.get_mut(&location.chunk()).unwrap();
        replica.digest = digest_of(&[]).0;
    }
    cluster
        .call(client.conn, &Release { handles: vec![(attr.ino, Handle(HANDLE))], unsettled: Vec::new() })
        .unwrap();
    cluster.run(FINALIZED_MS);
    let meta = cluster.meta(location.chunk());
    assert_eq!(
        (meta.open, meta.digest),
        (false, digest_of(&[]).0),
        "it is kept, so that a later sync reports the loss"
    );
}

#[test]
fn drop_with_another_chunk_version_is_ignored() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = punched_file(&mut cluster, client);
    let mut request = drop_of(&attr, &location);
    request.chunks[0].version = ChunkVersion(2);
    assert!(cluster.call(client.conn, &request).unwrap().blocks > 0);
    assert_eq!(cluster.server(location.members[0].server).closes, 0);
    assert!(is_there(&cluster, location.chunk()));
}

#[test]
fn unreachable_member_prevents_the_drop() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = punched_file(&mut cluster, client);
    cluster.kill(location.members[1].server);
    assert!(cluster.call(client.conn, &drop_of(&attr, &location)).unwrap().blocks > 0);
    assert!(is_there(&cluster, location.chunk()));
}

#[test]
fn drop_can_be_repeated_after_its_record_is_lost() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = punched_file(&mut cluster, client);
    cluster.call(client.conn, &drop_of(&attr, &location)).unwrap();
    cluster.restart(1);
    assert!(is_there(&cluster, location.chunk()));
    cluster.rejoin_all();
    let claim = OpenClaim {
        ino: attr.ino,
        handle: Handle(HANDLE),
        write: true,
        grant: GrantKind::Write,
        ..OpenClaim::default()
    };
    let client = cluster.resume(client, vec![claim]);
    cluster.run(2_000);
    assert_eq!(cluster.call(client.conn, &drop_of(&attr, &location)).unwrap().blocks, 0);
    assert!(!is_there(&cluster, location.chunk()));
}
