//! Files: opening, mapping, committing.

use dfs_proto::admin::FileInfo;
use dfs_proto::ids::{Handle, Ino, LogIndex};
use dfs_proto::meta::{
    Access, Commit, CommitSet, Create, Creds, GrantBack, GrantKind, MapRead, Open, Release, SetTime, Statfs,
};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Timespec};

use crate::cluster::{Cluster, RO, RW, commit};

#[test]
fn create_opens_and_allocates_in_one_round_trip() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let before = cluster.entries.len();
    let created = cluster.create(client, "f", 1).unwrap();
    assert_eq!(cluster.entries.len(), before + 1);
    let location = created.opened.first.unwrap();
    assert!(location.new);
    assert_eq!(location.members.len(), 3);
    assert!(location.members.iter().all(|member| *member == cluster.member(member.server)));
    let cap = location.capability;
    assert!(cap.rights.write && cap.rights.read);
    assert_eq!((cap.session, cap.ino, cap.index), (client.session, created.opened.attr.ino, ChunkIndex(0)));
    // Opening it again changes nothing and needs no record.
    let again = cluster.create(client, "f", 2).unwrap();
    assert!(!again.new);
    assert_eq!(again.opened.first.unwrap().chunk(), cap.chunk);
    assert_eq!(cluster.entries.len(), before + 1);
    let exclusive = Create {
        parent: Ino::ROOT,
        name: b"f".to_vec().into(),
        mode: 0o644,
        umasked: 0,
        handle: Handle(3),
        access: RW,
        exclusive: true,
        truncate: false,
        creds: Creds::default(),
    };
    assert_eq!(cluster.call(client.conn, &exclusive).unwrap_err(), Status::Exists);
}

#[test]
fn commit_with_attributes_is_atomic() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (attr, _) = cluster.written_file(client, "f");
    let time = Timespec { sec: 5, nsec: 6 };
    let set = CommitSet {
        mode: Some(0o751),
        uid: Some(7),
        gid: Some(8),
        atime: None,
        mtime: Some(SetTime::At(time)),
        creds: Creds::default(),
    };
    let with_attrs = Commit {
        size_at_least: Some(100),
        mtime: Some(SetTime::Now),
        set: Some(set.clone()),
        ..commit(attr.ino)
    };
    let after = cluster.call(client.conn, &with_attrs).unwrap();
    assert_eq!((after.size, after.mode, after.uid, after.gid, after.mtime), (100, 0o751, 7, 8, time));
    let stranger = Creds { uid: 99, gid: 99, groups: Some(Vec::new()) };
    let refused = Commit {
        size_at_least: Some(200),
        set: Some(CommitSet { creds: stranger, ..set }),
        ..commit(attr.ino)
    };
    assert_eq!(cluster.call(client.conn, &refused).unwrap_err(), Status::NotPermitted);
    let state = cluster.call(client.conn, &dfs_proto::meta::Getattr { ino: attr.ino }).unwrap();
    assert_eq!(state, after);
}

#[test]
fn hole_is_allocated_once() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let ino = cluster.create(client, "f", 1).unwrap().opened.attr.ino;
    let first = cluster.map_write(client, ino, 5).unwrap();
    let again = cluster.map_write(client, ino, 5).unwrap();
    assert_eq!(first.chunk(), again.chunk());
    let map =
        cluster.call(client.conn, &MapRead { ino, first: ChunkIndex(0), count: 10, follow: None }).unwrap();
    let indices: Vec<u64> = map.places.iter().map(|location| location.index.0).collect();
    assert_eq!(indices, [0, 5]);
    assert!(map.places.iter().all(|location| !location.capability.rights.write));
    let stranger = cluster.client();
    assert_eq!(cluster.map_write(stranger, ino, 5).unwrap_err(), Status::BadHandle);
    cluster.core.state().check().unwrap();
}

#[test]
fn commit_updates_size_and_chunk_flags() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let ino = attr.ino;
    let sized = Commit { size_at_least: Some(1000), mtime: Some(SetTime::Now), ..commit(ino) };
    let after = cluster.call(client.conn, &sized).unwrap();
    assert_eq!(after.size, 1000);
    assert!(after.mtime > attr.mtime);
    assert!(cluster.meta(location.chunk()).written);
    assert!(!cluster.map_write(client, ino, 0).unwrap().new);
    cluster.run(100);
    let alone = Commit { size_at_least: Some(2000), ..commit(ino) };
    let grown = cluster.call(client.conn, &alone).unwrap();
    assert_eq!(
        (grown.size, grown.mtime, grown.ctime),
        (2000, after.mtime, after.ctime),
        "its writer saw these"
    );
    let synced = Commit { synced: vec![location.chunk()], durable: true, ..commit(ino) };
    cluster.syncs_held = true;
    let req = cluster.send(client.conn, &synced, 500, 500);
    let reply = cluster.take_reply(client.conn, req).unwrap();
    assert!(
        matches!(reply.after, dfs_master::core::After::Durable(index) if index == LogIndex(reply.words.word0))
    );
    assert!(cluster.meta(location.chunk()).synced);
    // A writer that is unaware of a truncation is refused.
    let truncate = Open { ino, handle: Handle(8), access: RW, truncate: true, creds: Creds::default() };
    let req = cluster.send(client.conn, &truncate, 501, 501);
    assert_eq!(cluster.take_reply(client.conn, req).unwrap().status, Status::Ok);
    let old = Commit { size_at_least: Some(9), ..commit(ino) };
    let req = cluster.send(client.conn, &old, 502, 502);
    assert_eq!(cluster.take_reply(client.conn, req).unwrap().status, Status::OldEpoch);
}

#[test]
fn unused_chunk_is_dropped_after_close() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let (ino, location) = (created.opened.attr.ino, created.opened.first.unwrap());
    let unused = Commit { unused: vec![(ChunkIndex(0), location.chunk())], ..commit(ino) };
    // While the file is open for writing, a reply in flight may name the chunk again.
    cluster.call(client.conn, &unused).unwrap();
    assert_eq!(cluster.core.state().chunks.len(), 1);
    cluster.call(client.conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    cluster.call(client.conn, &unused).unwrap();
    assert_eq!(cluster.core.state().chunks.len(), 0);
    assert!(cluster.core.state().tombstones.get(location.chunk()).is_some());
    // A chunk that holds file data stays, even if it is reported as unused.
    let (attr, location) = cluster.written_file(client, "g");
    cluster.call(client.conn, &Commit { size_at_least: Some(5), ..commit(attr.ino) }).unwrap();
    let unused = Commit { unused: vec![(ChunkIndex(0), location.chunk())], ..commit(attr.ino) };
    cluster.call(client.conn, &unused).unwrap();
    assert_eq!(cluster.core.state().chunks.len(), 1);
}

#[test]
fn permissions_are_checked_at_the_open() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let ino = cluster.create(client, "f", 1).unwrap().opened.attr.ino;
    let creds = Creds { uid: 7, gid: 7, groups: Some(Vec::new()) };
    let open = |access| Open { ino, handle: Handle(9), access, truncate: false, creds: creds.clone() };
    assert_eq!(cluster.call(client.conn, &open(RW)).unwrap_err(), Status::Access);
    assert!(cluster.call(client.conn, &open(RO)).is_ok());
    let truncate = Open { truncate: true, ..open(RO) };
    assert_eq!(cluster.call(client.conn, &truncate).unwrap_err(), Status::Access);
    let dir = Open { ino: Ino::ROOT, ..open(RW) };
    assert_eq!(cluster.call(client.conn, &dir).unwrap_err(), Status::IsDir);
}

#[test]
fn opening_with_truncate_empties_the_file() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.call(client.conn, &Commit { size_at_least: Some(5), ..commit(attr.ino) }).unwrap();
    let access = Access { read: false, write: true };
    let open = Open { ino: attr.ino, handle: Handle(77), access, truncate: true, creds: Creds::default() };
    let opened = cluster.call(client.conn, &open).unwrap();
    assert_eq!(opened.attr.size, 0);
    assert!(opened.attr.size_epoch > attr.size_epoch);
    assert_ne!(opened.first.unwrap().chunk(), location.chunk());
    assert!(cluster.core.state().tombstones.get(location.chunk()).is_some());
    cluster.core.state().check().unwrap();
}

#[test]
fn retried_open_truncates_once() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, _) = cluster.written_file(client, "f");
    let create = Create {
        parent: Ino::ROOT,
        name: b"f".to_vec().into(),
        mode: 0o644,
        umasked: 0,
        handle: Handle(78),
        access: RW,
        exclusive: false,
        truncate: true,
        creds: Creds::default(),
    };
    let open =
        Open { ino: attr.ino, handle: Handle(77), access: RW, truncate: true, creds: Creds::default() };
    for rid in [600, 601] {
        let mut epochs = Vec::new();
        for _ in 0..2 {
            // The retry does not truncate bytes that were committed in between.
            let grow =
                Commit { size_at_least: Some(5), size_epoch: cluster.epoch(attr.ino), ..commit(attr.ino) };
            let _ = cluster.send(client.conn, &grow, 700 + cluster.now_ms + epochs.len() as u64 + rid, 600);
            let req = match rid {
                600 => cluster.send(client.conn, &open, rid, 600),
                _ => cluster.send(client.conn, &create, rid, 600),
            };
            assert_eq!(cluster.take_reply(client.conn, req).unwrap().status, Status::Ok);
            epochs.push(cluster.epoch(attr.ino));
        }
        assert_eq!(epochs[0], epochs[1]);
    }
}

#[test]
fn create_succeeds_without_servers_but_write_fails() {
    let mut cluster = Cluster::new(0, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    assert!(created.opened.first.is_none());
    let ino = created.opened.attr.ino;
    assert_eq!(cluster.map_write(client, ino, 0).unwrap_err(), Status::NoServers);
    cluster.add_server(1, &[]);
    cluster.run(200);
    // One server is too few for a write with a goal of 3.
    assert_eq!(cluster.map_write(client, ino, 0).unwrap_err(), Status::NoServers);
    cluster.add_server(2, &[]);
    cluster.run(200);
    assert_eq!(cluster.map_write(client, ino, 0).unwrap().members.len(), 2);
}

/// Another client may sync the data of a write that was abandoned before its size was committed.
#[test]
fn chunk_beyond_the_size_is_not_marked_synced() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let ino = cluster.create(client, "f", 1).unwrap().opened.attr.ino;
    let location = cluster.map_write(client, ino, 2).unwrap();
    let synced = Commit { synced: vec![location.chunk()], durable: true, ..commit(ino) };
    cluster.call(client.conn, &synced).unwrap();
    let meta = cluster.meta(location.chunk());
    assert!(!meta.synced && !meta.written);
    let size = 2 * (64 << 10) + 1;
    cluster.call(client.conn, &Commit { size_at_least: Some(size), ..synced }).unwrap();
    let meta = cluster.meta(location.chunk());
    assert!(meta.synced && meta.written);
}

#[test]
fn reports_show_files_servers_and_space() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let report = cluster.call(client.conn, &FileInfo { ino: attr.ino, from: ChunkIndex(0) }).unwrap();
    assert_eq!(report.path.as_ref(), b"/f");
    assert_eq!(report.chunks.len(), 1);
    assert_eq!(report.chunks[0].chunk, location.chunk());
    assert!(report.chunks[0].members.iter().all(|member| member.up));
    cluster.run(3000);
    let status = cluster.call(client.conn, &dfs_proto::admin::ClusterStatus {}).unwrap();
    assert_eq!((status.servers_up, status.servers_known, status.chunks), (3, 3, 1));
    assert_eq!((status.chunks_below_goal, status.chunks_unavailable), (0, 0));
    let servers = cluster.call(client.conn, &dfs_proto::admin::ServerList {}).unwrap();
    assert_eq!(servers.servers.iter().map(|server| server.replicas).sum::<u64>(), 3);
    let stats = cluster.call(client.conn, &Statfs {}).unwrap();
    assert_eq!(stats.free_bytes, 1 << 39);
}

#[test]
fn status_counts_offline_replicas_before_the_lease_expires() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    cluster.written_file(client, "g");
    let counts = |cluster: &mut Cluster| {
        let status = cluster.call(client.conn, &dfs_proto::admin::ClusterStatus {}).unwrap();
        (status.servers_up, status.replicas_away)
    };
    assert_eq!(counts(&mut cluster), (3, 0));
    cluster.kill(cluster.members(location.chunk()).primary().unwrap());
    assert_eq!(counts(&mut cluster), (2, 2));
}

#[test]
fn new_leader_defers_statfs_until_servers_return() {
    let mut cluster = Cluster::new(3, 3);
    cluster.client();
    cluster.restart(0);
    let client = cluster.client();
    assert_eq!(cluster.call(client.conn, &Statfs {}).unwrap_err(), Status::Recovering);
    for at in 0..3 {
        let (conn, register) =
            (cluster.connect(dfs_proto::conn::Role::ChunkServer), cluster.servers[at].register());
        cluster.call(conn, &register).unwrap();
    }
    assert_eq!(cluster.call(client.conn, &Statfs {}).unwrap_err(), Status::Recovering, "no heartbeats yet");
    cluster.rejoin_all();
    cluster.run(2_000);
    assert_eq!(cluster.call(client.conn, &Statfs {}).unwrap().free_bytes, 1 << 39);
}

#[test]
fn grant_stays_after_close() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let ino = created.opened.attr.ino;
    cluster.call(client.conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    // A late write-back under the grant still gets a location.
    assert!(cluster.map_write(client, ino, 0).is_ok());
    let again = cluster.open(client, ino, 2, RO).unwrap();
    assert_eq!(again.grant, created.opened.grant);
    cluster.call(client.conn, &Release { handles: vec![(ino, Handle(2))], unsettled: Vec::new() }).unwrap();
    cluster
        .call(client.conn, &GrantBack { grants: vec![(ino, again.grant.id)], unsettled: Vec::new() })
        .unwrap();
    assert_eq!(cluster.map_write(client, ino, 0).unwrap_err(), Status::BadHandle);
    assert_eq!(cluster.open(client, ino, 3, RO).unwrap().grant.kind, GrantKind::Read);
}

#[test]
fn extending_by_a_hole_does_not_mark_the_chunk_written() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let opened = cluster.create(client, "f", 1).unwrap().opened;
    let (ino, chunk) = (opened.attr.ino, opened.first.unwrap().chunk());
    let grow = |size| Commit { size_epoch: opened.attr.size_epoch, size_at_least: Some(size), ..commit(ino) };
    let attr = cluster.call(client.conn, &Commit { hole: true, ..grow(30_000) }).unwrap();
    assert_eq!((attr.size, cluster.meta(chunk).written), (30_000, false));
    // Such a commit never shrinks the file, and cannot report synced data.
    let attr = cluster.call(client.conn, &Commit { hole: true, ..grow(100) }).unwrap();
    assert_eq!(attr.size, 30_000);
    let both = Commit { hole: true, synced: vec![chunk], ..grow(40_000) };
    assert_eq!(cluster.call(client.conn, &both), Err(Status::Invalid));
    // Its replica files are not missed, and its finalization leaves a hole.
    cluster.call(client.conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    cluster.run(120_000);
    assert!(!cluster.core.state().chunks.contains(chunk));
    cluster.core.state().check().unwrap();
}
