//! Files whose writer has not committed its size yet. Other clients see the size that the writer's applications see.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{
    Access, AskSize, Attr, Callback, CalledBack, Creds, Getattr, GrantKind, Open, Readdir, Release, TellSize,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster};

/// Returns a file that `writer` has open for writing, and another client.
fn written() -> (Cluster, Client, Client, Ino) {
    let mut cluster = Cluster::with(3, 2, |config| config.metadata_lease_ms = 8_000);
    let (writer, other) = (cluster.client(), cluster.client());
    let created = cluster.create(writer, "f", 1).unwrap().opened;
    assert_eq!(created.grant.kind, GrantKind::Write);
    cluster.notified.clear();
    (cluster, writer, other, created.attr.ino)
}

/// Returns the writer's size queries since the last call.
fn size_queries(cluster: &mut Cluster, writer: Client) -> Vec<AskSize> {
    let notifications = std::mem::take(&mut cluster.notified);
    let mine = notifications.into_iter().filter(|(conn, op, _)| *conn == writer.conn && *op == Op::AskSize);
    mine.map(|(_, _, body)| rmp_serde::from_slice(&body).unwrap()).collect()
}

#[test]
fn getattr_queries_the_writer_each_time() {
    let (mut cluster, writer, other, ino) = written();
    for size in [700, 900] {
        let getattr = cluster.send(other.conn, &Getattr { ino }, 0, 0);
        let [query] = size_queries(&mut cluster, writer)[..] else { panic!("one question") };
        assert_eq!(query.ino, ino);
        assert!(cluster.take_reply(other.conn, getattr).is_none());
        let number = query.number;
        // A size from any other client is ignored.
        cluster.call(other.conn, &TellSize { ino, number, size: 1, is_flushed: false }).unwrap();
        assert!(cluster.take_reply(other.conn, getattr).is_none());
        cluster.call(writer.conn, &TellSize { ino, number, size, is_flushed: false }).unwrap();
        let attr: Attr =
            rmp_serde::from_slice(&cluster.take_reply(other.conn, getattr).unwrap().body).unwrap();
        assert_eq!(attr.size, size);
    }
    let listing =
        cluster.call(other.conn, &Readdir { dir: Ino::ROOT, cookie: 0, max: 9, plus: true }).unwrap();
    assert_eq!(listing.entries[0].attr, None, "the client must look it up by name");
    cluster.call(writer.conn, &Getattr { ino }).unwrap();
    assert_eq!(size_queries(&mut cluster, writer), [], "the writer knows its own size");
}

#[test]
fn unresponsive_writer_delays_getattr_for_one_metadata_lease() {
    let (mut cluster, writer, other, ino) = written();
    cluster.muted.push(writer.session);
    let began = cluster.now_ms;
    let getattr = cluster.send(other.conn, &Getattr { ino }, 0, 0);
    let mut reply = None;
    cluster.until(20_000, |cluster| {
        reply = cluster.take_reply(other.conn, getattr);
        reply.is_some()
    });
    assert_eq!(reply.unwrap().status, Status::Ok);
    assert!((8_000..9_000).contains(&(cluster.now_ms - began)), "{} ms", cluster.now_ms - began);
    assert_eq!(size_queries(&mut cluster, writer).len(), 9, "at first, and once a second");
}

#[test]
fn open_for_writing_calls_back_lease_holders() {
    let (mut cluster, writer, other, ino) = written();
    let release = Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() };
    cluster.call(writer.conn, &release).unwrap();
    cluster.call(other.conn, &Getattr { ino }).unwrap();
    assert_eq!(size_queries(&mut cluster, writer), [], "the file has no writer");
    cluster.ignoring_callbacks.push(other.conn);
    let (handle, access, creds) = (Handle(2), Access { read: false, write: true }, Creds::default());
    let rid = cluster.last_rid(writer) + 1;
    let open = cluster.send(writer.conn, &Open { ino, handle, access, truncate: false, creds }, rid, rid);
    assert!(cluster.take_reply(writer.conn, open).is_none());
    let notifications =
        cluster.notified.iter().find(|(conn, op, _)| *conn == other.conn && *op == Op::Callback);
    let call: Callback = rmp_serde::from_slice(&notifications.unwrap().2).unwrap();
    assert_eq!(call.inos, [ino]);
    cluster.call(other.conn, &CalledBack { numbers: vec![call.number], ..CalledBack::default() }).unwrap();
    assert!(cluster.take_reply(writer.conn, open).is_some());
}
