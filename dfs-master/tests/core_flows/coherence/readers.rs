//! Readers of a file that others write get a callback with its size, if their kernel may cache another size or any
//! pages.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Access, CalledBack, Commit, GrantBack, GrantKind, MapRead, OpenClaim, SetTime};
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Client, Cluster, RO, commit, set_size};

/// Creates a file that a writer and another client have open.
fn shared(access: Access) -> (Cluster, Client, Client, Ino) {
    let mut cluster = Cluster::with(3, 2, |config| config.metadata_lease_ms = 8_000);
    let (writer, other) = (cluster.client(), cluster.client());
    let created = cluster.create(writer, "f", 1).unwrap().opened;
    let ino = created.attr.ino;
    cluster
        .call(writer.conn, &GrantBack { grants: vec![(ino, created.grant.id)], unsettled: Vec::new() })
        .unwrap();
    assert_eq!(cluster.open(other, ino, 1, access).unwrap().grant.kind, GrantKind::None);
    (cluster, writer, other, ino)
}

fn write(cluster: &Cluster, ino: Ino, end: u64) -> Commit {
    let size_epoch = cluster.epoch(ino);
    Commit { size_epoch, size_at_least: Some(end), mtime: Some(SetTime::Now), ..commit(ino) }
}

/// Returns the size and the number of each of the client's callbacks since the last call.
fn callbacks(cluster: &mut Cluster, client: Client) -> Vec<(u64, u64)> {
    let callbacks = crate::coherence::metadata_leases::callbacks(cluster, client).into_iter();
    callbacks.flat_map(|call| call.files.into_iter().map(move |(_, size)| (size, call.number))).collect()
}

fn sizes(cluster: &mut Cluster, client: Client) -> Vec<u64> {
    callbacks(cluster, client).into_iter().map(|(size, _)| size).collect()
}

#[test]
fn reader_is_called_back_after_a_size_change_or_a_read() {
    let (mut cluster, writer, reader, ino) = shared(RO);
    for end in [100, 50, 100, 200] {
        cluster.call(writer.conn, &write(&cluster, ino, end)).unwrap();
    }
    assert_eq!(sizes(&mut cluster, reader), [100, 200]);
    cluster.call(reader.conn, &MapRead { ino, first: ChunkIndex(0), count: 1, follow: None }).unwrap();
    cluster.call(writer.conn, &Commit { atime: Some(SetTime::Now), ..commit(ino) }).unwrap();
    assert_eq!(sizes(&mut cluster, reader), [0; 0], "nothing was written");
    for _ in 0..2 {
        cluster.call(writer.conn, &write(&cluster, ino, 50)).unwrap();
    }
    cluster.call(writer.conn, &set_size(ino, 0)).unwrap();
    assert_eq!(sizes(&mut cluster, reader), [200, 0]);
    // The reader's kernel caches the size that it set itself.
    cluster.call(reader.conn, &set_size(ino, 10)).unwrap();
    cluster.call(writer.conn, &set_size(ino, 0)).unwrap();
    assert_eq!(sizes(&mut cluster, reader), [0]);
}

#[test]
fn writer_is_called_back_if_another_write_may_have_overtaken_it() {
    let (mut cluster, writer, both, ino) = shared(Access { read: true, write: true });
    for (who, called) in [(writer, 1), (both, 0), (writer, 1), (writer, 0), (both, 1), (both, 0)] {
        cluster.call(who.conn, &write(&cluster, ino, 100)).unwrap();
        assert_eq!(callbacks(&mut cluster, both).len(), called);
    }
}

#[test]
fn write_only_client_is_not_called_back() {
    let (mut cluster, writer, other, ino) = shared(Access { read: false, write: true });
    cluster.call(writer.conn, &write(&cluster, ino, 100)).unwrap();
    assert_eq!(callbacks(&mut cluster, other), []);
    cluster.restart(0);
    cluster.rejoin_all();
    let claim = OpenClaim {
        ino,
        handle: Handle(1),
        write: true,
        write_only: true,
        grant: GrantKind::None,
        ..OpenClaim::default()
    };
    let [writer, other] = [writer, other].map(|client| cluster.resume(client, vec![claim]));
    cluster.call(writer.conn, &write(&cluster, ino, 200)).unwrap();
    assert_eq!(callbacks(&mut cluster, other), []);
}

#[test]
fn commit_waits_for_earlier_unacknowledged_callbacks() {
    let (mut cluster, writer, reader, ino) = shared(RO);
    cluster.ignoring_callbacks.push(reader.conn);
    let rid = cluster.last_rid(writer) + 1;
    let first = cluster.send(writer.conn, &write(&cluster, ino, 100), rid, rid);
    let second = cluster.send(writer.conn, &write(&cluster, ino, 50), rid + 1, rid);
    let numbers: Vec<u64> = callbacks(&mut cluster, reader).into_iter().map(|(_, number)| number).collect();
    assert!([first, second].into_iter().all(|req| cluster.take_reply(writer.conn, req).is_none()));
    cluster.call(reader.conn, &CalledBack { numbers, ..CalledBack::default() }).unwrap();
    assert!([first, second].into_iter().all(|req| cluster.take_reply(writer.conn, req).is_some()));
}

#[test]
fn unresponsive_reader_delays_once_and_still_gets_callbacks() {
    let (mut cluster, writer, reader, ino) = shared(RO);
    cluster.ignoring_callbacks.push(reader.conn);
    cluster.muted.push(reader.session);
    let rid = cluster.last_rid(writer) + 1;
    let req = cluster.send(writer.conn, &write(&cluster, ino, 100), rid, rid);
    cluster.until(9_000, |cluster| cluster.take_reply(writer.conn, req).is_some());
    let req = cluster.send(writer.conn, &write(&cluster, ino, 200), rid + 1, rid + 1);
    assert!(cluster.take_reply(writer.conn, req).is_some());
    assert_eq!(sizes(&mut cluster, reader), [100, 200]);
    let claim =
        OpenClaim { ino, handle: Handle(1), write: false, grant: GrantKind::None, ..OpenClaim::default() };
    let reader = cluster.resume(reader, vec![claim]);
    assert_eq!(sizes(&mut cluster, reader), [200], "its connection may have lost them");
}
