//! Setting sizes: at borders, inside a chunk, over failures and restarts.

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

/// A file of two chunks, both written.
fn two_chunks(cluster: &mut Cluster, client: Client) -> (Attr, Vec<dfs_proto::meta::ChunkPlace>) {
    let (attr, first) = cluster.written_file(client, "f");
    let second = cluster.map_write(client, attr.ino, 1).unwrap();
    cluster.write(&second, 1, 22);
    let commit = Commit { size_epoch: attr.size_epoch, size_at_least: Some(CHUNK + 500), ..commit(attr.ino) };
    let attr = cluster.ask(client.conn, &commit).unwrap();
    (attr, vec![first, second])
}

#[test]
fn a_cut_that_a_commit_overtook_is_made_when_it_is_asked_for_again() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, _) = two_chunks(&mut cluster, client);
    // To where nothing is, which takes one record; the commit before it makes it a cut inside a chunk.
    let (end, to) = (CHUNK + 5000, CHUNK + 1000);
    let grow = Commit { size_epoch: attr.size_epoch, size_at_least: Some(end), ..commit(attr.ino) };
    let req = cluster.send_both(client, &grow, &set_size(attr.ino, to));
    assert_eq!(cluster.answer(client.conn, req).unwrap().status, Status::Recovering);
    let rid = cluster.last_rid(client);
    let again = cluster.send(client.conn, &set_size(attr.ino, to), rid, rid);
    cluster.run(1000);
    let answer = cluster.answer(client.conn, again).unwrap();
    assert_eq!(answer.status, Status::Ok);
    assert_eq!(rmp_serde::from_slice::<Attr>(&answer.body).unwrap().size, to);
}

#[test]
fn at_a_border_one_record_is_enough() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, places) = two_chunks(&mut cluster, client);
    let before = cluster.entries.len();
    let cut = cluster.ask(client.conn, &set_size(attr.ino, CHUNK)).unwrap();
    assert_eq!(cut.size, CHUNK);
    assert!(cut.size_epoch > attr.size_epoch);
    assert_eq!(cluster.entries.len(), before + 1);
    assert!(cluster.core.state().tombstones.get(places[1].chunk()).is_some());
    assert!(cluster.core.state().chunks.contains(places[0].chunk()));
    cluster.core.state().check().unwrap();
}

#[test]
fn inside_a_chunk_its_tail_is_zeroed_first() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, places) = two_chunks(&mut cluster, client);
    let before = cluster.entries.len();
    let cut = cluster.ask(client.conn, &set_size(attr.ino, CHUNK + 100)).unwrap();
    assert_eq!(cut.size, CHUNK + 100);
    assert_eq!(cluster.entries.len(), before + 2);
    let primary = places[1].members[0].server;
    let replica = &cluster.server(primary).replicas[&places[1].chunk()];
    assert_eq!(replica.zeroed, Some((100, cut.size_epoch)));
    assert!(cluster.core.state().cuts.is_empty());
    // Capabilities carry the new epoch.
    assert_eq!(cluster.map_write(client, attr.ino, 1).unwrap().capability.size_epoch, cut.size_epoch);
}

#[test]
fn a_primary_that_stops_as_it_is_asked_is_waited_for_as_long_as_its_lease() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, places) = two_chunks(&mut cluster, client);
    cluster.server_mut(places[1].members[0].server).cut_off = true;
    let (began, rid) = (cluster.now_ms, cluster.last_rid(client) + 1);
    let req = cluster.send(client.conn, &set_size(attr.ino, CHUNK + 100), rid, rid);
    cluster.until(60_000, |cluster| cluster.answer(client.conn, req).is_some());
    let took = cluster.now_ms - began;
    assert!((5_000..=6_800).contains(&took), "{took}");
    let next = &cluster.server(places[1].members[1].server).replicas[&places[1].chunk()];
    assert_eq!(next.zeroed, Some((100, cluster.epoch(attr.ino))));
}

#[test]
fn nothing_is_given_out_between_the_records() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, places) = two_chunks(&mut cluster, client);
    let primary = places[1].members[0].server;
    cluster.kill(primary);
    let req = cluster.send(client.conn, &set_size(attr.ino, CHUNK + 100), 900, 900);
    assert!(cluster.answer(client.conn, req).is_none());
    let place =
        MapWrite { ino: attr.ino, index: ChunkIndex(0), failed: None, only: None, acked: None, since: None };
    let behind = [
        cluster.send(client.conn, &place, 901, 900),
        cluster.send(client.conn, &set_size(attr.ino, 0), 902, 900),
    ];
    // Refused long before their client would take the master for silent.
    cluster.run(1_100);
    for req in behind {
        assert_eq!(cluster.answer(client.conn, req).unwrap().status, Status::Recovering);
    }
    // The same request again waits along, and is answered when the chunk was recovered and zeroed.
    let again = cluster.send(client.conn, &set_size(attr.ino, CHUNK + 100), 900, 900);
    assert_eq!(
        cluster.answer(client.conn, req).unwrap().status,
        Status::Deadline,
        "it is under way no longer"
    );
    cluster.run(8_000);
    let answered = cluster.answer(client.conn, again).expect("the cut goes on with another primary");
    assert_eq!(answered.status, Status::Ok);
    let cut: Attr = rmp_serde::from_slice(&answered.body).unwrap();
    assert_eq!(cut.size, CHUNK + 100);
    let next = cluster.members(places[1].chunk()).primary().unwrap();
    assert_ne!(next, primary);
    assert!(cluster.server(next).replicas[&places[1].chunk()].zeroed.is_some());
}

#[test]
fn what_a_cut_is_in_the_way_of_is_served_in_turn_before_the_next_cut() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, _) = two_chunks(&mut cluster, client);
    let ino = attr.ino;
    let open = Open { ino, handle: Handle(7), access: RW, truncate: false, creds: Creds::default() };
    cluster.log_held = true;
    let first = cluster.send(client.conn, &set_size(ino, 300), 900, 900);
    // While its intent is being written, and while it stands.
    let second = cluster.send(client.conn, &set_size(ino, 200), 901, 900);
    cluster.write_log();
    assert!(cluster.core.state().ns.intent(ino).is_some());
    let opened = cluster.send(client.conn, &open, 902, 900);
    let third = cluster.send(client.conn, &set_size(ino, 100), 903, 900);
    cluster.log_held = false;
    cluster.write_log();
    let mut body = |req| {
        let answered = cluster.answer(client.conn, req).unwrap();
        assert_eq!(answered.status, Status::Ok);
        answered.body
    };
    let sizes = [first, second, third].map(|req| rmp_serde::from_slice::<Attr>(&body(req)).unwrap().size);
    assert_eq!(sizes, [300, 200, 100]);
    assert_eq!(rmp_serde::from_slice::<Opened>(&body(opened)).unwrap().attr.size, 200);
}

/// A file of two chunks that both of two mounts have open for writing.
fn shared_file(cluster: &mut Cluster) -> (Attr, Client, Client) {
    let (writer, cutter) = (cluster.client(), cluster.client());
    let attr = two_chunks(cluster, writer).0;
    let grants = vec![(attr.ino, cluster.open(writer, attr.ino, 50, RW).unwrap().grant.id)];
    cluster.ask(writer.conn, &GrantBack { grants, unsettled: Vec::new() }).unwrap();
    cluster.open(cutter, attr.ino, 50, RW).unwrap();
    (attr, writer, cutter)
}

fn first_place(ino: Ino) -> MapWrite {
    MapWrite { ino, index: ChunkIndex(0), failed: None, only: None, acked: None, since: None }
}

fn status(cluster: &mut Cluster, client: Client, req: ReqId) -> Option<Status> {
    cluster.answer(client.conn, req).map(|answer| answer.status)
}

#[test]
fn the_next_cut_waits_for_the_commit_of_who_waited_for_a_place_but_not_for_ever() {
    for commits in [true, false] {
        let mut cluster = Cluster::new(3, 3);
        let (Attr { ino, size_epoch: old, .. }, writer, cutter) = shared_file(&mut cluster);
        let written = |size_epoch| Commit { size_epoch, size_at_least: Some(400), ..commit(ino) };
        cluster.log_held = true;
        cluster.send(cutter.conn, &set_size(ino, 300), 900, 900);
        let place = cluster.send(writer.conn, &first_place(ino), 900, 900);
        let next = cluster.send(cutter.conn, &set_size(ino, 200), 901, 900);
        // Of another thread: it neither waits for the next cut nor ends the turn.
        let stale = cluster.send(writer.conn, &written(old), 901, 900);
        cluster.log_held = false;
        cluster.write_log();
        let place: ChunkPlace =
            rmp_serde::from_slice(&cluster.answer(writer.conn, place).unwrap().body).unwrap();
        assert_eq!(status(&mut cluster, writer, stale), Some(Status::OldEpoch));
        assert_eq!(status(&mut cluster, cutter, next), None);
        if commits {
            let req = cluster.send(writer.conn, &written(place.capability.size_epoch), 902, 900);
            assert_eq!(status(&mut cluster, writer, req), Some(Status::Ok));
        } else {
            cluster.run(200);
        }
        assert_eq!(status(&mut cluster, cutter, next), Some(Status::Ok));
    }
}

/// Empties the file under the writer, whose commit is refused for it. A commit that would count.
fn lose_a_write(cluster: &mut Cluster, attr: Attr, writer: Client, cutter: Client) -> Commit {
    let written = |size_epoch| Commit { size_epoch, size_at_least: Some(400), ..commit(attr.ino) };
    let emptied = cluster.ask(cutter.conn, &set_size(attr.ino, 0)).unwrap();
    assert_eq!(cluster.ask(writer.conn, &written(attr.size_epoch)), Err(Status::OldEpoch));
    written(emptied.size_epoch)
}

#[test]
fn who_lost_a_write_to_a_truncation_has_a_turn_before_the_next() {
    for by_open in [false, true] {
        let mut cluster = Cluster::new(3, 3);
        let (attr, writer, cutter) = shared_file(&mut cluster);
        let again = lose_a_write(&mut cluster, attr, writer, cutter);
        let open =
            Open { ino: attr.ino, handle: Handle(77), access: RW, truncate: true, creds: Creds::default() };
        let next = if by_open {
            cluster.send(cutter.conn, &open, 900, 900)
        } else {
            cluster.send(cutter.conn, &set_size(attr.ino, 0), 900, 900)
        };
        assert_eq!(status(&mut cluster, cutter, next), None);
        assert_eq!(cluster.ask(writer.conn, &again).unwrap().size, 400);
        assert_eq!(status(&mut cluster, cutter, next), Some(Status::Ok));
    }
}

/// Its mount would not commit before the truncation is answered.
#[test]
fn a_truncation_does_not_wait_for_the_turn_of_its_own_mount() {
    let mut cluster = Cluster::new(3, 3);
    let (attr, writer, cutter) = shared_file(&mut cluster);
    lose_a_write(&mut cluster, attr, writer, cutter);
    let own = cluster.send(writer.conn, &set_size(attr.ino, 0), 900, 900);
    assert_eq!(status(&mut cluster, writer, own), Some(Status::Ok));
}

#[test]
fn a_truncation_that_was_given_up_while_it_waited_does_not_cut_what_its_mount_writes_next() {
    let mut cluster = Cluster::new(3, 3);
    let (Attr { ino, .. }, writer, soft) = shared_file(&mut cluster);
    cluster.log_held = true;
    cluster.send(soft.conn, &set_size(ino, 300), 900, 900);
    cluster.send(writer.conn, &first_place(ino), 900, 900);
    cluster.send(soft.conn, &set_size(ino, 0), 901, 900);
    cluster.log_held = false;
    cluster.write_log();
    let written = Commit { size_epoch: cluster.epoch(ino), size_at_least: Some(400), ..commit(ino) };
    cluster.log_held = true;
    // It waits for an older request still, so its word of what is over says nothing.
    let req = cluster.send(soft.conn, &written, 902, 900);
    cluster.send(writer.conn, &written, 901, 901);
    cluster.log_held = false;
    cluster.write_log();
    assert_eq!(status(&mut cluster, soft, req), Some(Status::Ok));
    assert_eq!(cluster.core.state().ns.getattr(ino).unwrap().size, 400);
}

#[test]
fn a_cut_whose_session_ends_before_its_last_record_ends_all_the_same() {
    let mut cluster = Cluster::new(3, 3);
    let (client, other) = (cluster.client(), cluster.client());
    let (attr, places) = two_chunks(&mut cluster, client);
    let primary = places[1].members[0].server;
    cluster.server_mut(primary).cut_off = true;
    let req = cluster.send(client.conn, &set_size(attr.ino, CHUNK + 100), 900, 900);
    assert!(cluster.answer(client.conn, req).is_none());
    cluster.server_mut(primary).cut_off = false;
    cluster.now_ms += 500;
    cluster.tick_and_send(client, &CloseSession { settled: true });
    cluster.run(3_000);
    assert!(cluster.core.state().ns.intent(attr.ino).is_none(), "nobody could ever write it again");
    assert_eq!(cluster.ask(other.conn, &Getattr { ino: attr.ino }).unwrap().size, CHUNK + 100);
    assert!(cluster.ask(other.conn, &set_size(attr.ino, 0)).is_ok());
}

#[test]
fn a_map_between_the_records_is_that_of_the_new_epoch() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, places) = two_chunks(&mut cluster, client);
    let primary = places[0].members[0].server;
    cluster.kill(primary);
    let req = cluster.send(client.conn, &set_size(attr.ino, 100), 900, 900);
    assert!(cluster.answer(client.conn, req).is_none());
    // The answer can come behind the cut's, when the file may be longer again: its epoch says that it is true then.
    let map = cluster.ask(client.conn, &MapRead { ino: attr.ino, first: ChunkIndex(0), count: 4 }).unwrap();
    assert_eq!((map.size, map.size_epoch > attr.size_epoch), (100, true));
    assert_eq!(map.places.iter().map(ChunkPlace::chunk).collect::<Vec<_>>(), [places[0].chunk()]);
    cluster.run(8_000);
    let cut: Attr = rmp_serde::from_slice(&cluster.answer(client.conn, req).unwrap().body).unwrap();
    assert_eq!((cut.size, cut.size_epoch), (map.size, map.size_epoch));
}

#[test]
fn a_new_leader_finishes_and_keeps_the_answer() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, places) = two_chunks(&mut cluster, client);
    for member in &places[1].members {
        cluster.server_mut(member.server).alive = false;
    }
    let _ = cluster.send(client.conn, &set_size(attr.ino, CHUNK + 100), 900, 900);
    assert_eq!(cluster.core.state().ns.intents().count(), 1);
    cluster.restart(0);
    for at in 0..3 {
        cluster.servers[at].alive = true;
    }
    cluster.rejoin_all();
    cluster.run(2_000);
    assert_eq!(cluster.core.state().ns.intents().count(), 0);
    let conn = cluster.connect(Role::Client);
    cluster.ask(conn, &resume_of(client.session)).unwrap();
    let before = cluster.entries.len();
    let again = cluster.send(conn, &set_size(attr.ino, CHUNK + 100), 900, 900);
    let answered = cluster.answer(conn, again).unwrap();
    assert_eq!(answered.status, Status::Ok);
    assert_eq!(cluster.entries.len(), before, "it was answered from what was kept");
}

#[test]
fn a_chunk_nobody_has_yet_gets_a_new_version_and_is_zeroed() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let (ino, place) = (created.opened.attr.ino, created.opened.first.unwrap());
    cluster.ask(client.conn, &set_size(ino, 1000)).unwrap();
    let req = cluster.send(client.conn, &set_size(ino, 10), 900, 900);
    cluster.run(TICK_MS);
    let answered = cluster.answer(client.conn, req).unwrap();
    assert_eq!(answered.status, Status::Ok);
    // Late writes under the old capability are refused by the version.
    assert!(cluster.meta(place.chunk()).version > place.capability.version);
}

#[test]
fn attributes_set_along_come_with_the_answer() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, _) = two_chunks(&mut cluster, client);
    let request = Setattr { mode: Some(0o600), ..set_size(attr.ino, CHUNK + 1) };
    let cut = cluster.ask(client.conn, &request).unwrap();
    assert_eq!((cut.mode, cut.size), (0o600, CHUNK + 1));
}
