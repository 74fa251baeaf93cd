//! Who reads a file that others write is called back with its size, if its kernel may have another, or pages of it.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{Access, CalledBack, Commit, GrantBack, GrantKind, MapRead, OpenClaim, SetTime};
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Client, Cluster, RO, commit, set_size};

/// A file that a writer and another client have open.
fn shared(access: Access) -> (Cluster, Client, Client, Ino) {
    let mut cluster = Cluster::with(3, 2, |config| config.promise_ms = 8_000);
    let (writer, other) = (cluster.client(), cluster.client());
    let made = cluster.create(writer, "f", 1).unwrap().opened;
    let ino = made.attr.ino;
    cluster
        .ask(writer.conn, &GrantBack { grants: vec![(ino, made.grant.id)], unsettled: Vec::new() })
        .unwrap();
    assert_eq!(cluster.open(other, ino, 1, access).unwrap().grant.kind, GrantKind::None);
    (cluster, writer, other, ino)
}

fn write(cluster: &Cluster, ino: Ino, end: u64) -> Commit {
    let size_epoch = cluster.epoch(ino);
    Commit { size_epoch, size_at_least: Some(end), mtime: Some(SetTime::Now), ..commit(ino) }
}

/// The sizes that the client was called back with since it was looked at last, each with its callback's number.
fn calls(cluster: &mut Cluster, client: Client) -> Vec<(u64, u64)> {
    let calls = crate::coherence::promises::calls(cluster, client).into_iter();
    calls.flat_map(|call| call.files.into_iter().map(move |(_, size)| (size, call.number))).collect()
}

fn sizes(cluster: &mut Cluster, client: Client) -> Vec<u64> {
    calls(cluster, client).into_iter().map(|(size, _)| size).collect()
}

#[test]
fn a_reader_is_called_when_the_size_moves_or_it_has_read() {
    let (mut cluster, writer, reader, ino) = shared(RO);
    for end in [100, 50, 100, 200] {
        cluster.ask(writer.conn, &write(&cluster, ino, end)).unwrap();
    }
    assert_eq!(sizes(&mut cluster, reader), [100, 200]);
    cluster.ask(reader.conn, &MapRead { ino, first: ChunkIndex(0), count: 1 }).unwrap();
    cluster.ask(writer.conn, &Commit { atime: Some(SetTime::Now), ..commit(ino) }).unwrap();
    assert_eq!(sizes(&mut cluster, reader), [0; 0], "nothing was written");
    for _ in 0..2 {
        cluster.ask(writer.conn, &write(&cluster, ino, 50)).unwrap();
    }
    cluster.ask(writer.conn, &set_size(ino, 0)).unwrap();
    assert_eq!(sizes(&mut cluster, reader), [200, 0]);
    // Its kernel has the size that it set itself.
    cluster.ask(reader.conn, &set_size(ino, 10)).unwrap();
    cluster.ask(writer.conn, &set_size(ino, 0)).unwrap();
    assert_eq!(sizes(&mut cluster, reader), [0]);
}

#[test]
fn whose_write_may_have_been_passed_by_another_is_called_after_it() {
    let (mut cluster, writer, both, ino) = shared(Access { read: true, write: true });
    for (who, called) in [(writer, 1), (both, 0), (writer, 1), (writer, 0), (both, 1), (both, 0)] {
        cluster.ask(who.conn, &write(&cluster, ino, 100)).unwrap();
        assert_eq!(calls(&mut cluster, both).len(), called);
    }
}

#[test]
fn who_only_writes_is_not_called() {
    let (mut cluster, writer, other, ino) = shared(Access { read: false, write: true });
    cluster.ask(writer.conn, &write(&cluster, ino, 100)).unwrap();
    assert_eq!(calls(&mut cluster, other), []);
    cluster.restart(0);
    cluster.rejoin_all();
    let claim = OpenClaim { ino, handle: Handle(1), write: true, write_only: true, grant: GrantKind::None };
    let [writer, other] = [writer, other].map(|client| cluster.resume(client, vec![claim]));
    cluster.ask(writer.conn, &write(&cluster, ino, 200)).unwrap();
    assert_eq!(calls(&mut cluster, other), []);
}

#[test]
fn no_write_passes_a_callback_that_is_not_confirmed() {
    let (mut cluster, writer, reader, ino) = shared(RO);
    cluster.deaf.push(reader.conn);
    let rid = cluster.last_rid(writer) + 1;
    let first = cluster.send(writer.conn, &write(&cluster, ino, 100), rid, rid);
    let second = cluster.send(writer.conn, &write(&cluster, ino, 50), rid + 1, rid);
    let numbers: Vec<u64> = calls(&mut cluster, reader).into_iter().map(|(_, number)| number).collect();
    assert!([first, second].into_iter().all(|asked| cluster.answer(writer.conn, asked).is_none()));
    cluster.ask(reader.conn, &CalledBack { numbers }).unwrap();
    assert!([first, second].into_iter().all(|asked| cluster.answer(writer.conn, asked).is_some()));
}

#[test]
fn a_silent_reader_is_waited_for_once_and_told_all_the_same() {
    let (mut cluster, writer, reader, ino) = shared(RO);
    cluster.deaf.push(reader.conn);
    cluster.mute.push(reader.session);
    let rid = cluster.last_rid(writer) + 1;
    let asked = cluster.send(writer.conn, &write(&cluster, ino, 100), rid, rid);
    cluster.until(9_000, |cluster| cluster.answer(writer.conn, asked).is_some());
    let asked = cluster.send(writer.conn, &write(&cluster, ino, 200), rid + 1, rid + 1);
    assert!(cluster.answer(writer.conn, asked).is_some());
    assert_eq!(sizes(&mut cluster, reader), [100, 200]);
    let claim = OpenClaim { ino, handle: Handle(1), write: false, write_only: false, grant: GrantKind::None };
    let reader = cluster.resume(reader, vec![claim]);
    assert_eq!(sizes(&mut cluster, reader), [200], "its connection may have lost them");
}
