//! Truncation at chunk boundaries and inside a chunk, and across failures and restarts.

use dfs_master::core::ReqId;
use dfs_proto::conn::Role;
use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{
    Attr, ChunkPlace, CloseSession, Commit, Creds, Getattr, GrantBack, MapRead, MapWrite, Open, Opened,
    Setattr,
};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Client, Cluster, RW, TICK_MS, commit, resume_of, set_size};

const CHUNK: u64 = 64 << 10;

/// Creates a file of two written chunks.
fn two_chunks(cluster: &mut Cluster, client: Client) -> (Attr, Vec<dfs_proto::meta::ChunkPlace>) {
    let (attr, first) = cluster.written_file(client, "f");
    let second = cluster.map_write(client, attr.ino, 1).unwrap();
    cluster.write(&second, 1, 22);
    let commit = Commit { size_epoch: attr.size_epoch, size_at_least: Some(CHUNK + 500), ..commit(attr.ino) };
    let attr = cluster.call(client.conn, &commit).unwrap();
    (attr, vec![first, second])
}

#[test]
fn truncate_overtaken_by_a_commit_succeeds_on_retry() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, _) = two_chunks(&mut cluster, client);
    // Extending the file would take one record, but the preceding commit turns it into a truncation inside a chunk.
    let (end, to) = (CHUNK + 5000, CHUNK + 1000);
    let grow = Commit { size_epoch: attr.size_epoch, size_at_least: Some(end), ..commit(attr.ino) };
    let req = cluster.send_both(client, &grow, &set_size(attr.ino, to));
    assert_eq!(cluster.take_reply(client.conn, req).unwrap().status, Status::Recovering);
    let rid = cluster.last_rid(client);
    let again = cluster.send(client.conn, &set_size(attr.ino, to), rid, rid);
    cluster.run(1000);
    let reply = cluster.take_reply(client.conn, again).unwrap();
    assert_eq!(reply.status, Status::Ok);
    assert_eq!(rmp_serde::from_slice::<Attr>(&reply.body).unwrap().size, to);
}

#[test]
fn truncate_at_a_chunk_boundary_takes_one_record() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, locations) = two_chunks(&mut cluster, client);
    let before = cluster.entries.len();
    let truncated = cluster.call(client.conn, &set_size(attr.ino, CHUNK)).unwrap();
    assert_eq!(truncated.size, CHUNK);
    assert!(truncated.size_epoch > attr.size_epoch);
    assert_eq!(cluster.entries.len(), before + 1);
    assert!(cluster.core.state().tombstones.get(locations[1].chunk()).is_some());
    assert!(cluster.core.state().chunks.contains(locations[0].chunk()));
    cluster.core.state().check().unwrap();
}

#[test]
fn truncate_inside_a_chunk_zeroes_its_tail_first() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, locations) = two_chunks(&mut cluster, client);
    let before = cluster.entries.len();
    let truncated = cluster.call(client.conn, &set_size(attr.ino, CHUNK + 100)).unwrap();
    assert_eq!(truncated.size, CHUNK + 100);
    assert_eq!(cluster.entries.len(), before + 2);
    let primary = locations[1].members[0].server;
    let replica = &cluster.server(primary).replicas[&locations[1].chunk()];
    assert_eq!(replica.zeroed, Some((100, truncated.size_epoch)));
    assert!(cluster.core.state().truncations.is_empty());
    // Capabilities carry the new epoch.
    assert_eq!(cluster.map_write(client, attr.ino, 1).unwrap().capability.size_epoch, truncated.size_epoch);
}

#[test]
fn truncate_waits_for_the_lease_of_an_unresponsive_primary() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, locations) = two_chunks(&mut cluster, client);
    cluster.server_mut(locations[1].members[0].server).cut_off = true;
    let (began, rid) = (cluster.now_ms, cluster.last_rid(client) + 1);
    let req = cluster.send(client.conn, &set_size(attr.ino, CHUNK + 100), rid, rid);
    cluster.until(60_000, |cluster| cluster.take_reply(client.conn, req).is_some());
    let took = cluster.now_ms - began;
    assert!((5_000..=6_800).contains(&took), "{took}");
    let next = &cluster.server(locations[1].members[1].server).replicas[&locations[1].chunk()];
    assert_eq!(next.zeroed, Some((100, cluster.epoch(attr.ino))));
}

#[test]
fn no_write_location_is_issued_during_a_truncation() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, locations) = two_chunks(&mut cluster, client);
    let primary = locations[1].members[0].server;
    cluster.kill(primary);
    let req = cluster.send(client.conn, &set_size(attr.ino, CHUNK + 100), 900, 900);
    assert!(cluster.take_reply(client.conn, req).is_none());
    let location =
        MapWrite { ino: attr.ino, index: ChunkIndex(0), failed: None, only: None, acked: None, since: None };
    let behind = [
        cluster.send(client.conn, &location, 901, 900),
        cluster.send(client.conn, &set_size(attr.ino, 0), 902, 900),
    ];
    // They are refused long before their client would consider the master unresponsive.
    cluster.run(1_100);
    for req in behind {
        assert_eq!(cluster.take_reply(client.conn, req).unwrap().status, Status::Recovering);
    }
    // A retry waits too, and gets its reply once the chunk is recovered and zeroed.
    let again = cluster.send(client.conn, &set_size(attr.ino, CHUNK + 100), 900, 900);
    assert_eq!(
        cluster.take_reply(client.conn, req).unwrap().status,
        Status::Deadline,
        "the retry supersedes it"
    );
    cluster.run(8_000);
    let reply =
        cluster.take_reply(client.conn, again).expect("the truncation continues with another primary");
    assert_eq!(reply.status, Status::Ok);
    let truncated: Attr = rmp_serde::from_slice(&reply.body).unwrap();
    assert_eq!(truncated.size, CHUNK + 100);
    let next = cluster.members(locations[1].chunk()).primary().unwrap();
    assert_ne!(next, primary);
    assert!(cluster.server(next).replicas[&locations[1].chunk()].zeroed.is_some());
}

#[test]
fn blocked_requests_are_served_in_order_between_truncations() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, _) = two_chunks(&mut cluster, client);
    let ino = attr.ino;
    let open = Open { ino, handle: Handle(7), access: RW, truncate: false, creds: Creds::default() };
    cluster.log_held = true;
    let first = cluster.send(client.conn, &set_size(ino, 300), 900, 900);
    // Send requests while the intent is being logged, and while it is in effect.
    let second = cluster.send(client.conn, &set_size(ino, 200), 901, 900);
    cluster.write_log();
    assert!(cluster.core.state().ns.intent(ino).is_some());
    let opened = cluster.send(client.conn, &open, 902, 900);
    let third = cluster.send(client.conn, &set_size(ino, 100), 903, 900);
    cluster.log_held = false;
    cluster.write_log();
    let mut body = |req| {
        let reply = cluster.take_reply(client.conn, req).unwrap();
        assert_eq!(reply.status, Status::Ok);
        reply.body
    };
    let sizes = [first, second, third].map(|req| rmp_serde::from_slice::<Attr>(&body(req)).unwrap().size);
    assert_eq!(sizes, [300, 200, 100]);
    assert_eq!(rmp_serde::from_slice::<Opened>(&body(opened)).unwrap().attr.size, 200);
}

/// Creates a file of two chunks that two clients have open for writing.
fn shared_file(cluster: &mut Cluster) -> (Attr, Client, Client) {
    let (writer, truncator) = (cluster.client(), cluster.client());
    let attr = two_chunks(cluster, writer).0;
    let grants = vec![(attr.ino, cluster.open(writer, attr.ino, 50, RW).unwrap().grant.id)];
    cluster.call(writer.conn, &GrantBack { grants, unsettled: Vec::new() }).unwrap();
    cluster.open(truncator, attr.ino, 50, RW).unwrap();
    (attr, writer, truncator)
}

fn map_first_chunk(ino: Ino) -> MapWrite {
    MapWrite { ino, index: ChunkIndex(0), failed: None, only: None, acked: None, since: None }
}

fn status(cluster: &mut Cluster, client: Client, req: ReqId) -> Option<Status> {
    cluster.take_reply(client.conn, req).map(|reply| reply.status)
}

#[test]
fn next_truncation_waits_briefly_for_a_blocked_writers_commit() {
    for commits in [true, false] {
        let mut cluster = Cluster::new(3, 3);
        let (Attr { ino, size_epoch: old, .. }, writer, truncator) = shared_file(&mut cluster);
        let written = |size_epoch| Commit { size_epoch, size_at_least: Some(400), ..commit(ino) };
        cluster.log_held = true;
        cluster.send(truncator.conn, &set_size(ino, 300), 900, 900);
        let location = cluster.send(writer.conn, &map_first_chunk(ino), 900, 900);
        let next = cluster.send(truncator.conn, &set_size(ino, 200), 901, 900);
        // A stale commit from another thread neither waits for the next truncation nor ends the writer's turn.
        let stale = cluster.send(writer.conn, &written(old), 901, 900);
        cluster.log_held = false;
        cluster.write_log();
        let location: ChunkPlace =
            rmp_serde::from_slice(&cluster.take_reply(writer.conn, location).unwrap().body).unwrap();
        assert_eq!(status(&mut cluster, writer, stale), Some(Status::OldEpoch));
        assert_eq!(status(&mut cluster, truncator, next), None);
        if commits {
            let req = cluster.send(writer.conn, &written(location.capability.size_epoch), 902, 900);
            assert_eq!(status(&mut cluster, writer, req), Some(Status::Ok));
        } else {
            cluster.run(200);
        }
        assert_eq!(status(&mut cluster, truncator, next), Some(Status::Ok));
    }
}

/// Truncates the file to zero, so that the writer's commit is refused. Returns a commit that would succeed.
fn lose_a_write(cluster: &mut Cluster, attr: Attr, writer: Client, truncator: Client) -> Commit {
    let written = |size_epoch| Commit { size_epoch, size_at_least: Some(400), ..commit(attr.ino) };
    let emptied = cluster.call(truncator.conn, &set_size(attr.ino, 0)).unwrap();
    assert_eq!(cluster.call(writer.conn, &written(attr.size_epoch)), Err(Status::OldEpoch));
    written(emptied.size_epoch)
}

#[test]
fn writer_refused_by_a_truncation_commits_before_the_next() {
    for by_open in [false, true] {
        let mut cluster = Cluster::new(3, 3);
        let (attr, writer, truncator) = shared_file(&mut cluster);
        let again = lose_a_write(&mut cluster, attr, writer, truncator);
        let open =
            Open { ino: attr.ino, handle: Handle(77), access: RW, truncate: true, creds: Creds::default() };
        let next = if by_open {
            cluster.send(truncator.conn, &open, 900, 900)
        } else {
            cluster.send(truncator.conn, &set_size(attr.ino, 0), 900, 900)
        };
        assert_eq!(status(&mut cluster, truncator, next), None);
        assert_eq!(cluster.call(writer.conn, &again).unwrap().size, 400);
        assert_eq!(status(&mut cluster, truncator, next), Some(Status::Ok));
    }
}

/// The client would not commit before its truncation returns.
#[test]
fn truncation_does_not_wait_for_its_own_clients_turn() {
    let mut cluster = Cluster::new(3, 3);
    let (attr, writer, truncator) = shared_file(&mut cluster);
    lose_a_write(&mut cluster, attr, writer, truncator);
    let own = cluster.send(writer.conn, &set_size(attr.ino, 0), 900, 900);
    assert_eq!(status(&mut cluster, writer, own), Some(Status::Ok));
}

#[test]
fn abandoned_truncation_does_not_affect_later_writes() {
    let mut cluster = Cluster::new(3, 3);
    let (Attr { ino, .. }, writer, soft) = shared_file(&mut cluster);
    cluster.log_held = true;
    cluster.send(soft.conn, &set_size(ino, 300), 900, 900);
    cluster.send(writer.conn, &map_first_chunk(ino), 900, 900);
    cluster.send(soft.conn, &set_size(ino, 0), 901, 900);
    cluster.log_held = false;
    cluster.write_log();
    let written = Commit { size_epoch: cluster.epoch(ino), size_at_least: Some(400), ..commit(ino) };
    cluster.log_held = true;
    // The client still awaits an older request, so its `done` ID does not reveal the abandoned truncation.
    let req = cluster.send(soft.conn, &written, 902, 900);
    cluster.send(writer.conn, &written, 901, 901);
    cluster.log_held = false;
    cluster.write_log();
    assert_eq!(status(&mut cluster, soft, req), Some(Status::Ok));
    assert_eq!(cluster.core.state().ns.getattr(ino).unwrap().size, 400);
}

#[test]
fn truncation_completes_after_its_session_ends() {
    let mut cluster = Cluster::new(3, 3);
    let (client, other) = (cluster.client(), cluster.client());
    let (attr, locations) = two_chunks(&mut cluster, client);
    let primary = locations[1].members[0].server;
    cluster.server_mut(primary).cut_off = true;
    let req = cluster.send(client.conn, &set_size(attr.ino, CHUNK + 100), 900, 900);
    assert!(cluster.take_reply(client.conn, req).is_none());
    cluster.server_mut(primary).cut_off = false;
    cluster.now_ms += 500;
    cluster.tick_and_send(client, &CloseSession { settled: true });
    cluster.run(3_000);
    assert!(cluster.core.state().ns.intent(attr.ino).is_none(), "the file would stay unwritable");
    assert_eq!(cluster.call(other.conn, &Getattr { ino: attr.ino }).unwrap().size, CHUNK + 100);
    assert!(cluster.call(other.conn, &set_size(attr.ino, 0)).is_ok());
}

#[test]
fn read_map_during_a_truncation_has_the_new_epoch() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, locations) = two_chunks(&mut cluster, client);
    let primary = locations[0].members[0].server;
    cluster.kill(primary);
    let req = cluster.send(client.conn, &set_size(attr.ino, 100), 900, 900);
    assert!(cluster.take_reply(client.conn, req).is_none());
    // This reply can arrive after the truncation's, when the file may have grown again. Its epoch says that it is valid
    // then.
    let map = cluster
        .call(client.conn, &MapRead { ino: attr.ino, first: ChunkIndex(0), count: 4, follow: None })
        .unwrap();
    assert_eq!((map.size, map.size_epoch > attr.size_epoch), (100, true));
    assert_eq!(map.places.iter().map(ChunkPlace::chunk).collect::<Vec<_>>(), [locations[0].chunk()]);
    cluster.run(8_000);
    let truncated: Attr = rmp_serde::from_slice(&cluster.take_reply(client.conn, req).unwrap().body).unwrap();
    assert_eq!((truncated.size, truncated.size_epoch), (map.size, map.size_epoch));
}

#[test]
fn new_leader_completes_a_truncation_and_caches_its_reply() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, locations) = two_chunks(&mut cluster, client);
    for member in &locations[1].members {
        cluster.server_mut(member.server).alive = false;
    }
    let _ = cluster.send(client.conn, &set_size(attr.ino, CHUNK + 100), 900, 900);
    assert_eq!(cluster.core.state().ns.intents().count(), 1);
    cluster.restart(0);
    for server in &mut cluster.servers[..3] {
        server.alive = true;
    }
    cluster.rejoin_all();
    cluster.run(2_000);
    assert_eq!(cluster.core.state().ns.intents().count(), 0);
    let conn = cluster.connect(Role::Client);
    cluster.call(conn, &resume_of(client.session)).unwrap();
    let before = cluster.entries.len();
    let again = cluster.send(conn, &set_size(attr.ino, CHUNK + 100), 900, 900);
    let reply = cluster.take_reply(conn, again).unwrap();
    assert_eq!(reply.status, Status::Ok);
    assert_eq!(cluster.entries.len(), before, "the reply came from the reply cache");
}

#[test]
fn truncating_an_unwritten_chunk_raises_its_version() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let (ino, location) = (created.opened.attr.ino, created.opened.first.unwrap());
    cluster.call(client.conn, &set_size(ino, 1000)).unwrap();
    let req = cluster.send(client.conn, &set_size(ino, 10), 900, 900);
    cluster.run(TICK_MS);
    let reply = cluster.take_reply(client.conn, req).unwrap();
    assert_eq!(reply.status, Status::Ok);
    // Late writes under the old capability are refused by the version.
    assert!(cluster.meta(location.chunk()).version > location.capability.version);
}

#[test]
fn truncate_reply_includes_other_attribute_changes() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, _) = two_chunks(&mut cluster, client);
    let request = Setattr { mode: Some(0o600), ..set_size(attr.ino, CHUNK + 1) };
    let truncated = cluster.call(client.conn, &request).unwrap();
    assert_eq!((truncated.mode, truncated.size), (0o600, CHUNK + 1));
}
