//! Files that a mount writes and tells the master later: others are shown them as their writer's programs see them.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{
    Access, AskSize, Attr, Callback, CalledBack, Creds, Getattr, GrantKind, Open, Readdir, Release, TellSize,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster};

/// A file that `writer` has open for writing, and another client.
fn written() -> (Cluster, Client, Client, Ino) {
    let mut cluster = Cluster::with(3, 2, |config| config.promise_ms = 8_000);
    let (writer, other) = (cluster.client(), cluster.client());
    let made = cluster.create(writer, "f", 1).unwrap().opened;
    assert_eq!(made.grant.kind, GrantKind::Write);
    cluster.notified.clear();
    (cluster, writer, other, made.attr.ino)
}

/// What the writer was asked since it was looked at last.
fn questions(cluster: &mut Cluster, writer: Client) -> Vec<AskSize> {
    let told = std::mem::take(&mut cluster.notified);
    let mine = told.into_iter().filter(|(conn, op, _)| *conn == writer.conn && *op == Op::AskSize);
    mine.map(|(_, _, body)| rmp_serde::from_slice(&body).unwrap()).collect()
}

#[test]
fn a_look_waits_for_the_writers_word_each_time() {
    let (mut cluster, writer, other, ino) = written();
    for size in [700, 900] {
        let look = cluster.send(other.conn, &Getattr { ino }, 0, 0);
        let [question] = questions(&mut cluster, writer)[..] else { panic!("one question") };
        assert_eq!(question.ino, ino);
        assert!(cluster.answer(other.conn, look).is_none());
        let number = question.number;
        // Somebody else's word counts for nothing.
        cluster.ask(other.conn, &TellSize { ino, number, size: 1 }).unwrap();
        assert!(cluster.answer(other.conn, look).is_none());
        cluster.ask(writer.conn, &TellSize { ino, number, size }).unwrap();
        let attr: Attr = rmp_serde::from_slice(&cluster.answer(other.conn, look).unwrap().body).unwrap();
        assert_eq!(attr.size, size);
    }
    let listing =
        cluster.ask(other.conn, &Readdir { dir: Ino::ROOT, cookie: 0, max: 9, plus: true }).unwrap();
    assert_eq!(listing.entries[0].attr, None, "it is asked for by name");
    cluster.ask(writer.conn, &Getattr { ino }).unwrap();
    assert_eq!(questions(&mut cluster, writer), [], "who writes knows it");
}

#[test]
fn a_silent_writer_is_waited_for_as_long_as_a_promise_holds() {
    let (mut cluster, writer, other, ino) = written();
    cluster.mute.push(writer.session);
    let began = cluster.now_ms;
    let look = cluster.send(other.conn, &Getattr { ino }, 0, 0);
    let mut answered = None;
    cluster.until(20_000, |cluster| {
        answered = cluster.answer(other.conn, look);
        answered.is_some()
    });
    assert_eq!(answered.unwrap().status, Status::Ok);
    assert!((8_000..9_000).contains(&(cluster.now_ms - began)), "{} ms", cluster.now_ms - began);
    assert_eq!(questions(&mut cluster, writer).len(), 9, "at first, and once a second");
}

#[test]
fn who_was_told_before_is_called_back_when_the_file_is_opened_to_be_written() {
    let (mut cluster, writer, other, ino) = written();
    let release = Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() };
    cluster.ask(writer.conn, &release).unwrap();
    cluster.ask(other.conn, &Getattr { ino }).unwrap();
    assert_eq!(questions(&mut cluster, writer), [], "nobody writes it");
    cluster.deaf.push(other.conn);
    let (handle, access, creds) = (Handle(2), Access { read: false, write: true }, Creds::default());
    let rid = cluster.last_rid(writer) + 1;
    let open = cluster.send(writer.conn, &Open { ino, handle, access, truncate: false, creds }, rid, rid);
    assert!(cluster.answer(writer.conn, open).is_none());
    let told = cluster.notified.iter().find(|(conn, op, _)| *conn == other.conn && *op == Op::Callback);
    let call: Callback = rmp_serde::from_slice(&told.unwrap().2).unwrap();
    assert_eq!(call.inos, [ino]);
    cluster.ask(other.conn, &CalledBack { numbers: vec![call.number] }).unwrap();
    assert!(cluster.answer(writer.conn, open).is_some());
}
