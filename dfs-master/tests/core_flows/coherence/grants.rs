//! Grants: which client may cache a file, and when its grant is recalled.

use dfs_proto::ids::{ChunkId, Handle, Ino};
use dfs_proto::meta::{CloseSession, Creds, GrantBack, GrantKind, Recall, Release, Setattr, Unlink};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster, RO, RW};

fn recalls(cluster: &mut Cluster, client: Client) -> Vec<Recall> {
    let notifications = std::mem::take(&mut cluster.notified);
    let mine = notifications.into_iter().filter(|(conn, op, _)| *conn == client.conn && *op == Op::Recall);
    mine.map(|(_, _, body)| rmp_serde::from_slice(&body).unwrap()).collect()
}

#[test]
fn conflicting_open_recalls_the_grant() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let created = cluster.create(a, "f", 1).unwrap();
    let (ino, grant) = (created.opened.attr.ino, created.opened.grant);
    assert_eq!(cluster.open(b, ino, 1, RO).unwrap_err(), Status::Recalling);
    assert_eq!(recalls(&mut cluster, a), [Recall { ino, grant: grant.id }]);
    // The recall is repeated once a second while the other client retries.
    cluster.run(500);
    assert_eq!(cluster.open(b, ino, 1, RO).unwrap_err(), Status::Recalling);
    assert_eq!(recalls(&mut cluster, a), []);
    cluster.run(600);
    assert_eq!(cluster.open(b, ino, 1, RO).unwrap_err(), Status::Recalling);
    assert_eq!(recalls(&mut cluster, a).len(), 1);
    cluster.call(a.conn, &GrantBack { grants: vec![(ino, grant.id)], unsettled: Vec::new() }).unwrap();
    // A writer has the file open, so the reader gets no grant.
    assert_eq!(cluster.open(b, ino, 1, RO).unwrap().grant.kind, GrantKind::None);
    cluster.call(a.conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    assert_eq!(cluster.open(b, ino, 2, RO).unwrap().grant.kind, GrantKind::Read);
    assert_eq!(cluster.open(a, ino, 2, RO).unwrap().grant.kind, GrantKind::Read);
}

/// Returns the recalled grants, and closes the handle.
fn release_and_return_grants(cluster: &mut Cluster, client: Client, ino: Ino, handle: u64) {
    let grants = recalls(cluster, client).iter().map(|recall| (ino, recall.grant)).collect();
    cluster.call(client.conn, &GrantBack { grants, unsettled: Vec::new() }).unwrap();
    cluster
        .call(client.conn, &Release { handles: vec![(ino, Handle(handle))], unsettled: Vec::new() })
        .unwrap();
}

#[test]
fn no_new_grant_blocks_a_waiting_open() {
    for (again, waits, then) in
        [(RO, RW, GrantKind::Write), (RW, RO, GrantKind::Read), (RW, RW, GrantKind::Write)]
    {
        let mut cluster = Cluster::new(3, 3);
        let (a, b) = (cluster.client(), cluster.client());
        let ino = cluster.create(a, "f", 1).unwrap().opened.attr.ino;
        assert_eq!(cluster.open(b, ino, 1, waits).unwrap_err(), Status::Recalling);
        release_and_return_grants(&mut cluster, a, ino, 1);
        cluster.run(1000);
        assert_eq!(cluster.open(a, ino, 2, again).unwrap().grant.kind, GrantKind::None);
        release_and_return_grants(&mut cluster, a, ino, 2);
        assert_eq!(cluster.open(b, ino, 1, waits).unwrap().grant.kind, then);
    }
}

#[test]
fn waiting_open_blocks_only_conflicting_grants_and_expires() {
    let mut cluster = Cluster::new(3, 3);
    let [a, b, c] = [(); 3].map(|()| cluster.client());
    let ino = cluster.create(a, "f", 1).unwrap().opened.attr.ino;
    for reader in [b, c] {
        assert_eq!(cluster.open(reader, ino, 1, RO).unwrap_err(), Status::Recalling);
    }
    release_and_return_grants(&mut cluster, a, ino, 1);
    assert_eq!(cluster.open(b, ino, 1, RO).unwrap().grant.kind, GrantKind::Read, "readers wait together");
    assert_eq!(cluster.open(a, ino, 2, RW).unwrap_err(), Status::Recalling);
    release_and_return_grants(&mut cluster, b, ino, 1);
    cluster.run(4000);
    assert_eq!(
        cluster.open(b, ino, 2, RW).unwrap().grant.kind,
        GrantKind::Write,
        "neither waiter has retried"
    );
}

#[test]
fn unlinked_file_is_kept_for_a_waiting_open() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    for (name, later_ms, opened) in [("soon", 1000, Ok(())), ("late", 5000, Err(Status::Stale))] {
        let ino = cluster.create(a, name, 1).unwrap().opened.attr.ino;
        assert_eq!(cluster.open(b, ino, 1, RO).unwrap_err(), Status::Recalling);
        release_and_return_grants(&mut cluster, a, ino, 1);
        cluster
            .call(
                a.conn,
                &Unlink { parent: Ino::ROOT, name: name.as_bytes().to_vec().into(), creds: Creds::default() },
            )
            .unwrap();
        cluster.run(later_ms);
        assert_eq!(cluster.open(b, ino, 1, RO).map(drop), opened);
    }
}

#[test]
fn truncate_by_another_client_recalls_the_grant() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let created = cluster.create(a, "f", 1).unwrap();
    let ino = created.opened.attr.ino;
    let setattr = Setattr {
        ino,
        handle: None,
        mode: None,
        uid: None,
        gid: None,
        size: Some(0),
        atime: None,
        mtime: None,
        creds: Creds::default(),
    };
    assert_eq!(cluster.call(b.conn, &setattr).unwrap_err(), Status::Recalling);
    let recall = recalls(&mut cluster, a)[0];
    cluster.call(a.conn, &GrantBack { grants: vec![(ino, recall.grant)], unsettled: Vec::new() }).unwrap();
    assert_eq!(cluster.call(b.conn, &setattr).unwrap().size, 0);
    // The holder itself needs no recall.
    let mine = cluster.create(a, "g", 2).unwrap();
    let own = Setattr { ino: mine.opened.attr.ino, size: Some(100), ..setattr };
    assert_eq!(cluster.call(a.conn, &own).unwrap().size, 100);
}

#[test]
fn dead_holder_blocks_only_until_its_lease_expires() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let ino = cluster.create(a, "f", 1).unwrap().opened.attr.ino;
    cluster.muted.push(a.session);
    assert_eq!(cluster.open(b, ino, 1, RW).unwrap_err(), Status::Recalling);
    let began = cluster.now_ms;
    cluster.until(31_000, |cluster| cluster.open(b, ino, 1, RW).is_ok());
    assert!(cluster.now_ms - began >= 30_000);
}

/// Creates a file, writes one chunk, closes it, and returns the grant. `unsettled` reports a write in doubt.
fn idle_file(cluster: &mut Cluster, a: Client, unsettled: bool) -> (Ino, ChunkId) {
    let created = cluster.create(a, "f", 1).unwrap();
    let (attr, grant) = (created.opened.attr, created.opened.grant.id);
    let location = created.opened.first.unwrap();
    cluster.write(&location, 1, 11);
    cluster.commit_synced(a, &attr, &location, 4096);
    let unsettled = if unsettled { vec![attr.ino] } else { Vec::new() };
    let release = Release { handles: vec![(attr.ino, Handle(1))], unsettled: unsettled.clone() };
    cluster.call(a.conn, &release).unwrap();
    cluster.call(a.conn, &GrantBack { grants: vec![(attr.ino, grant)], unsettled }).unwrap();
    (attr.ino, location.chunk())
}

fn open_with_retries(cluster: &mut Cluster, client: Client, ino: Ino, handle: u64) -> GrantKind {
    let mut kind = None;
    cluster.until(5_000, |cluster| {
        kind = cluster.open(client, ino, handle, RO).ok().map(|opened| opened.grant.kind);
        kind.is_some()
    });
    kind.unwrap()
}

#[test]
fn read_grant_is_immediate_without_writes_in_doubt() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let (ino, chunk) = idle_file(&mut cluster, a, false);
    assert_eq!(cluster.open(b, ino, 1, RO).unwrap().grant.kind, GrantKind::Read);
    assert!(cluster.meta(chunk).open);
}

#[test]
fn read_grant_follows_finalization_of_abandoned_writes() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let (ino, chunk) = idle_file(&mut cluster, a, true);
    assert_eq!(open_with_retries(&mut cluster, b, ino, 1), GrantKind::Read);
    assert!(!cluster.meta(chunk).open, "its members refuse earlier writes");
}

#[test]
fn no_read_grant_while_a_chunk_cannot_be_finalized() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let (ino, chunk) = idle_file(&mut cluster, a, true);
    let offline = cluster.members(chunk).as_slice()[2];
    cluster.kill(offline);
    let began = cluster.now_ms;
    assert_eq!(open_with_retries(&mut cluster, b, ino, 1), GrantKind::None);
    assert!(cluster.now_ms - began < 2_000);
    // A recovery that excludes the member also fences the writes in doubt.
    cluster.until(60_000, |cluster| {
        cluster.meta(chunk).is_active() && !cluster.members(chunk).contains(offline)
    });
    assert_eq!(open_with_retries(&mut cluster, b, ino, 2), GrantKind::Read);
}

#[test]
fn data_that_a_dead_session_left_beyond_the_end_is_zeroed() {
    for (extent, zeroed_from) in [(9_000, Some(4_000)), (4_000, None)] {
        let mut cluster = Cluster::new(3, 3);
        let (a, b) = (cluster.client(), cluster.client());
        let (attr, location) = cluster.written_file(a, "f");
        cluster.commit_synced(a, &attr, &location, 4_000);
        cluster.servers.iter_mut().for_each(|server| server.extent = Some(extent));
        cluster.muted.push(a.session);
        cluster.until(31_000, |cluster| cluster.open(b, attr.ino, 1, RO).is_ok());
        open_with_retries(&mut cluster, b, attr.ino, 2);
        cluster.run(2_000);
        let primary = &cluster.server(location.members[0].server).replicas[&location.chunk()];
        assert_eq!(primary.zeroed.map(|(from, _)| from), zeroed_from);
        assert_eq!(cluster.core.state().ns.getattr(attr.ino).unwrap().size, 4_000);
    }
}

#[test]
fn next_writer_waits_for_the_zeroing_if_a_dead_sessions_chunk_was_recovered_first() {
    let mut cluster = Cluster::new(3, 2);
    let (a, b) = (cluster.client(), cluster.client());
    let (attr, location) = cluster.written_file(a, "f");
    cluster.commit_synced(a, &attr, &location, 4_000);
    cluster.call(a.conn, &CloseSession { settled: false }).unwrap();
    cluster.clients.retain(|client| client.session != a.session);
    cluster.kill(location.members[1].server);
    cluster.run(100);
    let before = cluster.core.state().ns.getattr(attr.ino).unwrap();
    cluster.until(60_000, |cluster| cluster.open(b, attr.ino, 1, RW).is_ok());
    let primary = &cluster.server(location.members[0].server).replicas[&location.chunk()];
    assert_eq!(primary.zeroed.map(|(from, _)| from), Some(4_000));
    let after = cluster.core.state().ns.getattr(attr.ino).unwrap();
    assert_eq!((after.size, after.mtime, after.ctime), (4_000, before.mtime, before.ctime));
}

#[test]
fn read_grant_follows_finalization_of_a_dead_sessions_writes() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let created = cluster.create(a, "f", 1).unwrap();
    let (attr, location) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&location, 1, 11);
    cluster.commit_synced(a, &attr, &location, 4096);
    cluster.muted.push(a.session);
    cluster.until(31_000, |cluster| cluster.open(b, attr.ino, 1, RO).is_ok());
    assert_eq!(open_with_retries(&mut cluster, b, attr.ino, 2), GrantKind::Read);
    assert!(!cluster.meta(location.chunk()).open);
}

#[test]
fn each_open_finalizes_a_batch_of_a_dead_writers_chunks() {
    const CHUNKS: u64 = 600;
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let created = cluster.create(a, "f", 1).unwrap();
    let ino = created.opened.attr.ino;
    let mut chunks = Vec::new();
    for index in 0..CHUNKS {
        let location = cluster.map_write(a, ino, index).unwrap();
        cluster.write(&location, 1, 11);
        chunks.push(location.chunk());
    }
    let size = CHUNKS * u64::from(cluster.core.state().ns.chunk_size().bytes());
    let last = cluster.map_write(a, ino, CHUNKS - 1).unwrap();
    cluster.commit_synced(a, &created.opened.attr, &last, size);
    cluster.muted.push(a.session);
    let mut grants = Vec::new();
    cluster.until(31_000, |cluster| {
        grants.extend(cluster.open(b, ino, 1, RO).ok().map(|opened| opened.grant.kind));
        !grants.is_empty()
    });
    let open = |cluster: &Cluster| chunks.iter().filter(|chunk| cluster.meta(**chunk).open).count();
    assert_eq!((grants, open(&cluster)), (vec![GrantKind::None], 600 - 512));
    assert_eq!(open_with_retries(&mut cluster, b, ino, 2), GrantKind::Read);
    assert_eq!(open(&cluster), 0);
}

#[test]
fn new_leader_gives_no_read_grant_for_open_chunks() {
    let mut cluster = Cluster::new(3, 3);
    let (a, b) = (cluster.client(), cluster.client());
    let (ino, chunk) = idle_file(&mut cluster, a, true);
    cluster.sync();
    cluster.restart(0);
    cluster.rejoin_all();
    let (_, b) = (cluster.resume(a, Vec::new()), cluster.resume(b, Vec::new()));
    assert!(cluster.meta(chunk).open);
    // A reader does not wait for a write that is merely possible.
    assert_eq!(cluster.open(b, ino, 1, RO).unwrap().grant.kind, GrantKind::None);
    cluster.until(5_000, |cluster| !cluster.meta(chunk).open);
    assert_eq!(cluster.open(b, ino, 2, RO).unwrap().grant.kind, GrantKind::Read);
}
