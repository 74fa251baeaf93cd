//! Grants follow use: a file that is no longer shared gets an offer, and a follower makes the writer flush instead of recalling it (R7).
//! Appenders take turns.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::locks::{LockKind, Range};
use dfs_proto::meta::{
    Access, AskSize, Commit, Creds, Follow, Getattr, GrantBack, GrantKind, MapRead, Open, Opened, ReadMap,
    Recall, Release, SetLock, SetTime, TellSize,
};
use dfs_proto::protect::QuotaNotice;
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use serde::de::DeserializeOwned;

use crate::cluster::{Client, Cluster, RW, commit};

const READ: Access = Access { read: true, write: false };
const FOLLOW: Follow = Follow { handle: Handle(1), range: (0, 4096) };

/// A file that a writer and a reader have open, without grants.
struct Shared {
    cluster: Cluster,
    writer: Client,
    reader: Client,
    ino: Ino,
    next_handle: u64,
}

impl Shared {
    fn new() -> Shared {
        let mut cluster = Cluster::new(3, 2);
        let (writer, reader) = (cluster.client(), cluster.client());
        let ino = cluster.create(writer, "f", 1).unwrap().opened.attr.ino;
        let mut shared = Shared { cluster, writer, reader, ino, next_handle: 2 };
        shared.open_for_reader();
        shared
    }

    /// Removes and returns the writer's notifications of one kind.
    fn told<R: Request + DeserializeOwned>(&mut self) -> Vec<R> {
        let told =
            self.cluster.notified.extract_if(.., |(conn, op, _)| (*conn, *op) == (self.writer.conn, R::OP));
        told.map(|(_, _, body)| rmp_serde::from_slice(&body).unwrap()).collect()
    }

    fn return_recalled_grant(&mut self) {
        let [Recall { ino, grant }, ..] = self.told::<Recall>()[..] else { panic!("no recall") };
        self.cluster
            .call(self.writer.conn, &GrantBack { grants: vec![(ino, grant)], unsettled: Vec::new() })
            .unwrap();
    }

    fn open_for_reader(&mut self) {
        assert_eq!(self.cluster.open(self.reader, self.ino, 1, READ).err(), Some(Status::Recalling));
        self.return_recalled_grant();
        self.cluster.open(self.reader, self.ino, 1, READ).unwrap();
    }

    fn close_for_reader(&mut self) {
        self.cluster
            .call(self.reader.conn, &Release { handles: vec![(self.ino, Handle(1))], unsettled: Vec::new() })
            .unwrap();
    }

    /// Commits a write every 50 ms. Returns the milliseconds until an offer, which the writer accepts.
    fn write_until_offer(&mut self) -> Option<u64> {
        let waited = (0..10_000).step_by(50).find(|_| {
            let write = Commit { size_at_least: Some(1000), mtime: Some(SetTime::Now), ..commit(self.ino) };
            self.cluster.call(self.writer.conn, &write).unwrap();
            let is_offered = self.told::<QuotaNotice>().iter().any(|notice| notice.offers == [self.ino]);
            self.cluster.run(if is_offered { 0 } else { 50 });
            is_offered
        })?;
        self.next_handle += 1;
        assert_eq!(
            self.cluster.open(self.writer, self.ino, self.next_handle, RW).unwrap().grant.kind,
            GrantKind::Write
        );
        Some(waited)
    }

    fn read(&self, follow: Option<Follow>) -> MapRead {
        MapRead { ino: self.ino, first: ChunkIndex(0), count: 1, follow }
    }

    /// Returns a file whose writer has a Write grant beside a follower.
    fn followed() -> Shared {
        let mut shared = Shared::new();
        shared.cluster.call(shared.reader.conn, &shared.read(Some(FOLLOW))).unwrap();
        shared.write_until_offer().unwrap();
        shared
    }
}

#[test]
fn offer_comes_once_the_reader_is_gone_and_later_after_each_quick_recall() {
    let mut shared = Shared::new();
    assert_eq!(shared.write_until_offer(), None);
    let waits = [(); 4].map(|()| {
        shared.close_for_reader();
        let waited = shared.write_until_offer().unwrap();
        shared.open_for_reader();
        waited
    });
    assert!(waits[0] <= 200 && waits.is_sorted() && waits[3] >= 4 * waits[0], "{waits:?}");
}

#[test]
fn read_of_a_follower_waits_for_the_flush_and_ends_at_the_flushed_size() {
    let mut shared = Shared::followed();
    let Shared { writer, reader, ino, .. } = shared;
    let read = shared.cluster.start(reader.conn, &shared.read(Some(FOLLOW)));
    let [AskSize { number, flush, .. }] = shared.told::<AskSize>()[..] else { panic!("one query") };
    assert_eq!(flush, Some(FOLLOW.range));
    assert!(shared.cluster.take_reply(reader.conn, read).is_none());
    shared.cluster.call(writer.conn, &TellSize { ino, number, size: 700, is_flushed: true }).unwrap();
    let map: ReadMap =
        rmp_serde::from_slice(&shared.cluster.take_reply(reader.conn, read).unwrap().body).unwrap();
    assert_eq!((map.size, shared.told::<Recall>()), (700, Vec::new()));
}

#[test]
fn writer_that_has_not_flushed_is_recalled_instead() {
    let mut shared = Shared::followed();
    let Shared { writer, reader, ino, .. } = shared;
    let read = shared.cluster.start(reader.conn, &shared.read(Some(FOLLOW)));
    let number = shared.told::<AskSize>()[0].number;
    shared.cluster.call(writer.conn, &TellSize { ino, number, size: 700, is_flushed: false }).unwrap();
    assert_eq!(shared.cluster.take_reply(reader.conn, read).unwrap().status, Status::Recalling);
    shared.return_recalled_grant();
}

#[test]
fn ordinary_read_through_a_follower_recalls_the_writer() {
    let mut shared = Shared::followed();
    assert_eq!(shared.cluster.call(shared.reader.conn, &shared.read(None)).err(), Some(Status::Recalling));
    shared.return_recalled_grant();
    shared.cluster.call(shared.reader.conn, &shared.read(None)).unwrap();
    assert_eq!(shared.write_until_offer(), None);
}

#[test]
fn reader_that_only_asks_for_attributes_gets_an_offer() {
    let mut shared = Shared::new();
    let Shared { writer, reader, ino, .. } = shared;
    shared
        .cluster
        .call(writer.conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() })
        .unwrap();
    shared.writer = reader;
    let offers = [0, 90, 20].map(|ms| {
        shared.cluster.run(ms);
        shared.cluster.call(reader.conn, &Getattr { ino }).unwrap();
        shared.told::<QuotaNotice>().len()
    });
    assert_eq!(offers, [0, 0, 1]);
}

fn turn(ino: Ino, handle: u64) -> Open {
    let (handle, access) = (Handle(handle).for_append(), Access { read: false, write: true });
    Open { ino, handle, access, truncate: false, creds: Creds::default() }
}

/// Returns a file that three sessions have open as appenders. Its writer is the last, and holds the grant.
fn appended() -> (Shared, [Client; 3]) {
    let mut shared = Shared::new();
    let (ino, clients) = (shared.ino, [shared.writer, shared.reader, shared.cluster.client()]);
    for client in &clients[..2] {
        let release = Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() };
        shared.cluster.call(client.conn, &release).unwrap();
    }
    assert_eq!(shared.cluster.call(clients[0].conn, &turn(ino, 2)).unwrap().grant.kind, GrantKind::Write);
    for client in &clients[1..] {
        let open = shared.cluster.start(client.conn, &turn(ino, 2));
        shared.return_recalled_grant();
        assert_eq!(shared.grant_in(*client, open), Some(GrantKind::Write));
        shared.writer = *client;
    }
    (shared, clients)
}

impl Shared {
    /// Returns the grant in the reply to an open, if that has come.
    fn grant_in(&mut self, client: Client, open: dfs_master::core::ReqId) -> Option<GrantKind> {
        self.cluster.run(10);
        let reply = self.cluster.take_reply(client.conn, open)?;
        Some(rmp_serde::from_slice::<Opened>(&reply.body).unwrap().grant.kind)
    }
}

#[test]
fn appenders_get_their_turns_in_order_and_a_session_at_once() {
    let (mut shared, [a, b, c]) = appended();
    let opens = [(b, 3), (a, 3), (c, 3), (b, 4)]
        .map(|(client, handle)| (client, shared.cluster.start(client.conn, &turn(shared.ino, handle))));
    for holder in [b, a, c] {
        shared.return_recalled_grant();
        for (client, open) in opens {
            assert_eq!(
                shared.grant_in(client, open),
                (client.session == holder.session).then_some(GrantKind::Write)
            );
        }
        shared.writer = holder;
    }
}

/// Returns a request for the append lock, which waits.
fn append_lock(ino: Ino) -> SetLock {
    SetLock { ino, owner: 1, pid: 0, range: Range::APPEND, kind: Some(LockKind::Write), wait: Some(1) }
}

impl Shared {
    /// Returns whether the client has got the append lock or is queued for it.
    fn lock(&mut self, client: Client) -> Result<bool, Status> {
        self.cluster.call(client.conn, &append_lock(self.ino)).map(|set| set.held)
    }

    fn unlock(&mut self, client: Client) {
        self.cluster.call(client.conn, &SetLock { kind: None, wait: None, ..append_lock(self.ino) }).unwrap();
    }
}

#[test]
fn append_lock_excludes_the_grant_and_delays_a_turn_until_it_stalls() {
    for (held_ms, kind) in [(400, GrantKind::Write), (600, GrantKind::None)] {
        let (mut shared, [a, b, _]) = appended();
        assert_eq!(shared.lock(a), Err(Status::Recalling));
        shared.return_recalled_grant();
        assert_eq!(shared.lock(a), Ok(true));
        let open = shared.cluster.start(b.conn, &turn(shared.ino, 3));
        shared.cluster.run(held_ms);
        shared.unlock(a);
        assert_eq!(shared.grant_in(b, open), Some(kind));
    }
}

#[test]
fn append_under_the_lock_comes_between_two_turns_and_ends_none() {
    let (mut shared, [a, b, _]) = appended();
    let open = shared.cluster.start(b.conn, &turn(shared.ino, 3));
    shared.cluster.run(200);
    assert_eq!(shared.lock(a), Err(Status::Recalling));
    shared.return_recalled_grant();
    assert_eq!(shared.grant_in(b, open), None);
    assert_eq!(shared.lock(a), Ok(true));
    shared.unlock(a);
    assert_eq!(shared.grant_in(b, open), Some(GrantKind::Write));
}

#[test]
fn turn_comes_although_other_appenders_keep_asking_for_the_lock() {
    let (mut shared, [a, b, c]) = appended();
    assert_eq!(shared.lock(a), Err(Status::Recalling));
    shared.return_recalled_grant();
    assert_eq!([a, c].map(|client| shared.lock(client)), [Ok(true), Ok(false)]);
    let open = shared.cluster.start(b.conn, &turn(shared.ino, 3));
    for holder in [a, c] {
        shared.cluster.run(300);
        assert_eq!(shared.lock(holder), Ok(true));
        shared.unlock(holder);
        assert_eq!(shared.lock(holder), Err(Status::Recalling));
    }
    assert_eq!(shared.grant_in(b, open), Some(GrantKind::Write));
}
