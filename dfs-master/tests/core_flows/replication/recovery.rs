//! Chunk recovery: which members remain after some die, restart or diverge.

use dfs_proto::control::{CopyReport, Heartbeat, LearnerReady, ScrubReport, ServerLoad, Settle};
use dfs_proto::ids::{ChunkVersion, ConfigNum, KeyId, Seq, ServerNum};
use dfs_proto::meta::{ChunkPlace, Commit, MapRead, Suspect, SuspectReport, Suspicion};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::cluster::{Client, Cluster, commit};

fn read_location(cluster: &mut Cluster, client: Client, location: &ChunkPlace) -> Result<ChunkPlace, Status> {
    let read = MapRead { ino: location.capability.ino, first: location.index, count: 1, follow: None };
    cluster.call(client.conn, &read).map(|map| map.places[0].clone())
}

fn write_location(
    cluster: &mut Cluster,
    client: Client,
    location: &ChunkPlace,
) -> Result<ChunkPlace, Status> {
    cluster.map_write(client, location.capability.ino, location.index.0)
}

fn nums(location: &ChunkPlace) -> Vec<ServerNum> {
    location.members.iter().map(|member| member.server).collect()
}

/// Requests a write location until there is one. Also returns how long that took.
fn wait_writable(cluster: &mut Cluster, client: Client, location: &ChunkPlace) -> (ChunkPlace, u64) {
    let began = cluster.now_ms;
    let mut got = None;
    cluster.until(60_000, |cluster| {
        got = write_location(cluster, client, location).ok();
        got.is_some()
    });
    (got.unwrap(), cluster.now_ms - began)
}

#[test]
fn dead_secondary_is_excluded_after_its_lease() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let dead = location.members[2].server;
    cluster.kill(dead);
    // Reads continue from the other members, without a reconfiguration.
    let read = read_location(&mut cluster, client, &location).unwrap();
    assert_eq!(nums(&read), nums(&location)[..2]);
    assert_eq!(read.capability.version, ChunkVersion(1));
    let (next, took) = wait_writable(&mut cluster, client, &location);
    assert!((5_000..=6_500).contains(&took), "{took}");
    assert_eq!(nums(&next), nums(&location)[..2]);
    assert_eq!((next.capability.version, next.capability.config), (ChunkVersion(2), ConfigNum(2)));
    for member in &next.members {
        let replica = &cluster.server(member.server).replicas[&location.chunk()];
        assert!(replica.active && replica.version == ChunkVersion(2));
        assert_eq!(replica.members, next.members);
    }
}

#[test]
fn reader_blocked_by_a_dead_primary_triggers_recovery_after_its_lease() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (left, chunk) = (location.members[1], Some(location.chunk()));
    let report = SuspectReport { server: left.server, boot: left.boot, chunk, what: Suspicion::Pending };
    let has_recovered = |cluster: &mut Cluster| {
        cluster.call(client.conn, &Suspect { reports: vec![report] }).unwrap();
        read_location(cluster, client, &location).is_ok_and(|read| read.capability.version > ChunkVersion(1))
    };
    assert!(!has_recovered(&mut cluster), "a primary that lives is only slow");
    cluster.kill(location.members[0].server);
    let began = cluster.now_ms;
    cluster.until(60_000, has_recovered);
    let took = cluster.now_ms - began;
    assert!((5_000..=6_500).contains(&took), "{took}");
}

#[test]
fn stalled_member_is_excluded_after_its_lease() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    // Its connection stays open.
    let at = cluster.at(location.members[0].server);
    cluster.servers[at].cut_off = true;
    let (next, took) = wait_moved(&mut cluster, client, &location);
    assert!((5_000..=6_700).contains(&took), "{took}");
    assert_eq!(nums(&next), nums(&location)[1..]);
    // The server resumes on the same connection. It need not register, so it sends no inventory.
    cluster.servers[at].cut_off = false;
    cluster.run(2_000);
    assert!(!cluster.servers[at].replicas[&location.chunk()].active);
}

#[test]
fn expired_lease_is_not_renewed_while_an_exclusion_is_being_logged() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (chunk, at) = (location.chunk(), cluster.at(location.members[1].server));
    cluster.servers[at].cut_off = true;
    cluster.until(10_000, |cluster| {
        let _ = write_location(cluster, client, &location);
        !cluster.meta(chunk).is_active()
    });
    // The recovery decides without the stalled member, but its record is not applied.
    cluster.log_held = true;
    cluster.run(1_000);
    assert!(!cluster.meta(chunk).is_active());
    cluster.servers[at].cut_off = false;
    assert!(!cluster.heartbeat(at).unwrap().granted, "it would serve the old version");
    assert!(!cluster.heartbeat(at).unwrap().granted, "the refusal has not renewed the lease");
    cluster.log_held = false;
    cluster.write_log();
    assert_eq!(cluster.members(chunk).iter().collect::<Vec<_>>(), nums(&location)[..1]);
    assert!(cluster.heartbeat(at).unwrap().granted);
    assert!(!cluster.servers[at].replicas[&chunk].active);
}

/// Requests a write location until it has a newer version. Also returns how long that took.
fn wait_moved(cluster: &mut Cluster, client: Client, location: &ChunkPlace) -> (ChunkPlace, u64) {
    let began = cluster.now_ms;
    let mut got = None;
    cluster.until(60_000, |cluster| {
        let next = write_location(cluster, client, location).ok();
        got = next.filter(|next| next.capability.version > location.capability.version);
        got.is_some()
    });
    (got.unwrap(), cluster.now_ms - began)
}

#[test]
fn proof_of_death_needs_no_waiting() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let dead = location.members[0];
    cluster.kill(dead.server);
    assert_eq!(write_location(&mut cluster, client, &location).unwrap_err(), Status::Recovering);
    // A timeout alone proves nothing.
    let report = |what| Suspect {
        reports: vec![SuspectReport {
            server: dead.server,
            boot: dead.boot,
            chunk: Some(location.chunk()),
            what,
        }],
    };
    cluster.call(client.conn, &report(Suspicion::Silent)).unwrap();
    assert_eq!(write_location(&mut cluster, client, &location).unwrap_err(), Status::Recovering);
    cluster.call(client.conn, &report(Suspicion::RefusedUnix)).unwrap();
    let (next, took) = wait_writable(&mut cluster, client, &location);
    assert_eq!(took, 0);
    assert_eq!(nums(&next), nums(&location)[1..]);
    // Later messages from the dead process are refused.
    let at = cluster.at(dead.server);
    assert_eq!(cluster.join(at).unwrap_err(), Status::AlreadyRegistered);
}

#[test]
fn new_leader_sends_the_incarnations_of_unregistered_members() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    cluster.run(10_000);
    cluster.restart(0);
    let primary = cluster.at(location.members[0].server);
    cluster.join(primary).unwrap();
    cluster.heartbeat(primary);
    assert_eq!(cluster.servers[primary].replicas[&location.chunk()].members, location.members);
}

#[test]
fn restarted_member_stays_if_its_data_matches() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let back = location.members[1].server;
    cluster.kill(back);
    cluster.revive(back, false);
    let (next, _) = wait_writable(&mut cluster, client, &location);
    assert_eq!(nums(&next).len(), 3);
    assert_eq!(next.members[0], location.members[0], "the process that never stopped is the base");
    assert_eq!(next.capability.version, ChunkVersion(2));
    assert!(next.members.contains(&cluster.member(back)), "with its new boot");
}

#[test]
fn restarted_member_whose_disk_hangs_is_excluded_if_another_is_intact() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let hung = location.members[1].server;
    cluster.kill(hung);
    cluster.server_mut(hung).hangs = true;
    cluster.revive(hung, false);
    // To a new leader, the process is neither new nor confirmed.
    cluster.restart(0);
    cluster.rejoin_all();
    let is_member = |cluster: &mut Cluster| cluster.members(location.chunk()).contains(hung);
    cluster.run(25_000);
    assert!(is_member(&mut cluster), "it may be verifying its replica");
    cluster.until(20_000, |cluster| !is_member(cluster));
}

#[test]
fn fenced_member_that_lost_the_outcome_is_recovered_again() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (behind, dead) = (location.members[1].server, location.members[2].server);
    cluster.kill(dead);
    let (next, _) = wait_writable(&mut cluster, client, &location);
    assert_eq!((nums(&next).len(), next.capability.version), (2, ChunkVersion(2)));
    // The outcome was lost with the member's connection, so it is still fenced.
    let chunk = location.chunk();
    let server = cluster.server_mut(behind);
    server.fences.insert(chunk, ChunkVersion(2));
    let replica = server.replicas.get_mut(&chunk).unwrap();
    (replica.active, replica.config) = (false, ConfigNum(1));
    let conn = server.conn;
    cluster.input(dfs_master::core::Input::Disconnected { conn });
    let at = cluster.at(behind);
    cluster.join(at).unwrap();
    let (after, _) = wait_writable(&mut cluster, client, &location);
    assert_eq!(after.capability.version, ChunkVersion(3), "only a recovery can determine the base");
}

#[test]
fn diverged_member_is_backfilled() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let back = location.members[1].server;
    cluster.kill(back);
    cluster.server_mut(back).replicas.get_mut(&location.chunk()).unwrap().digest = 99;
    cluster.revive(back, true);
    let (next, _) = wait_writable(&mut cluster, client, &location);
    assert_eq!(nums(&next).len(), 2);
    assert!(!nums(&next).contains(&back));
    // It is the only server without a replica, so it becomes the learner.
    cluster.run(500);
    assert_eq!(cluster.meta(location.chunk()).learners, [back]);
    let primary = next.members[0].server;
    assert_eq!(cluster.finish_learners(primary), [back]);
    let meta = cluster.meta(location.chunk());
    assert_eq!((meta.layout.replicas().len(), meta.config, meta.version), (3, ConfigNum(3), ChunkVersion(2)));
    let at_goal = write_location(&mut cluster, client, &location).unwrap();
    assert!(at_goal.members.contains(&cluster.member(back)));
    assert!(cluster.server(back).replicas[&location.chunk()].active);
}

#[test]
fn best_replica_is_the_base_after_all_members_restart() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let all = nums(&location);
    all.iter().for_each(|num| cluster.kill(*num));
    for (num, synced, digest) in [(all[0], 1, 5), (all[1], 3, 7), (all[2], 3, 7)] {
        let replica = cluster.server_mut(num).replicas.get_mut(&location.chunk()).unwrap();
        (replica.synced, replica.digest) = (Seq(synced), digest);
    }
    assert_eq!(read_location(&mut cluster, client, &location).unwrap_err(), Status::Recovering);
    all.iter().for_each(|num| cluster.revive(*num, true));
    let (next, _) = wait_writable(&mut cluster, client, &location);
    assert_eq!(nums(&next), all[1..]);
}

#[test]
fn old_disk_image_is_not_the_base_after_all_members_restart() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let all = nums(&location);
    all.iter().for_each(|num| cluster.kill(*num));
    // By synced position and by member order, the first is as good as the others.
    for (num, digest) in [(all[0], 5), (all[1], 7), (all[2], 7)] {
        cluster.server_mut(num).replicas.get_mut(&location.chunk()).unwrap().digest = digest;
    }
    cluster.server_mut(all[0]).starts = 0;
    all.iter().for_each(|num| cluster.revive(*num, false));
    let (next, _) = wait_writable(&mut cluster, client, &location);
    assert_eq!(nums(&next), all[1..]);
}

#[test]
fn rebooted_replica_becomes_the_base_after_a_bounded_wait() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (offline, rebooted) = (location.members[0].server, location.members[1].server);
    cluster.kill(offline);
    cluster.kill(rebooted);
    cluster.server_mut(rebooted).replicas.get_mut(&location.chunk()).unwrap().digest = 99;
    cluster.revive(rebooted, true);
    cluster.run(20_000);
    assert_eq!(cluster.meta(location.chunk()).config, ConfigNum(1));
    cluster.run(15_000);
    let meta = cluster.meta(location.chunk());
    assert_eq!((meta.layout.replicas().as_slice(), meta.lossy), (&[rebooted][..], ChunkVersion(2)));
}

#[test]
fn returning_member_is_preferred_to_a_rebooted_one() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (offline, rebooted) = (location.members[0].server, location.members[1].server);
    cluster.kill(offline);
    cluster.kill(rebooted);
    cluster.server_mut(rebooted).replicas.get_mut(&location.chunk()).unwrap().digest = 99;
    cluster.revive(rebooted, true);
    cluster.run(20_000);
    cluster.revive(offline, false);
    cluster.until(5_000, |cluster| cluster.meta(location.chunk()).is_active());
    let meta = cluster.meta(location.chunk());
    assert_eq!((meta.layout.replicas().as_slice(), meta.lossy), (&[offline][..], ChunkVersion(0)));
}

#[test]
fn blocks_torn_on_all_members_are_resolved_at_the_base() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let all = nums(&location);
    all.iter().for_each(|num| cluster.kill(*num));
    for (num, good) in [(all[0], 3), (all[1], 9), (all[2], 3)] {
        let replica = cluster.server_mut(num).replicas.get_mut(&location.chunk()).unwrap();
        (replica.bad_blocks, replica.synced) = (1, Seq(good));
    }
    all.iter().for_each(|num| cluster.revive(*num, true));
    cluster.until(5_000, |cluster| cluster.meta(location.chunk()).version == ChunkVersion(2));
    let meta = cluster.meta(location.chunk());
    assert_eq!(meta.layout.replicas().as_slice(), [all[1]]);
    assert_eq!(cluster.server(all[1]).replicas[&location.chunk()].bad_blocks, 0);
    // One member is too few for writes, so a second is backfilled first.
    assert_eq!(write_location(&mut cluster, client, &location).unwrap_err(), Status::Recovering);
    assert!(read_location(&mut cluster, client, &location).is_ok());
    cluster.run(500);
    cluster.finish_learners(all[1]);
    assert_eq!(write_location(&mut cluster, client, &location).unwrap().members.len(), 2);
}

#[test]
fn sole_remaining_replica_is_synced_first() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let all = nums(&location);
    let reconciled =
        |cluster: &Cluster, num| cluster.server(num).replicas[&location.chunk()].reconciled.clone();
    cluster.kill(all[0]);
    wait_moved(&mut cluster, client, &location);
    assert!(reconciled(&cluster, all[1]).is_empty(), "two have it still");
    cluster.kill(all[2]);
    cluster.until(20_000, |cluster| {
        let _ = write_location(cluster, client, &location);
        cluster.members(location.chunk()).len() == 1
    });
    assert_eq!(reconciled(&cluster, all[1]), [Settle::Keep]);
}

#[test]
fn recovery_waits_for_members_that_may_have_the_data() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &location, 10);
    let all = nums(&location);
    all.iter().for_each(|num| cluster.kill(*num));
    // One member returns without its replica file, and is not used as the base.
    cluster.server_mut(all[0]).replicas.clear();
    cluster.revive(all[0], true);
    cluster.run(20_000);
    assert_eq!(write_location(&mut cluster, client, &location).unwrap_err(), Status::Recovering);
    assert_eq!(cluster.meta(location.chunk()).config, ConfigNum(1));
    cluster.revive(all[1], true);
    cluster.until(10_000, |cluster| cluster.meta(location.chunk()).is_active());
    assert_eq!(cluster.members(location.chunk()).as_slice(), [all[1]]);
}

#[test]
fn unwritten_chunk_restarts_empty() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let location = cluster.create(client, "f", 1).unwrap().opened.first.unwrap();
    let all = nums(&location);
    all.iter().for_each(|num| cluster.kill(*num));
    all.iter().for_each(|num| cluster.revive(*num, true));
    let (next, _) = wait_writable(&mut cluster, client, &location);
    assert_eq!((next.members.len(), next.new), (3, true));
    assert_eq!(next.capability.version, ChunkVersion(2));
}

#[test]
fn chunk_covered_by_the_size_without_replicas_restarts_empty() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let (attr, location) = (created.opened.attr, created.opened.first.unwrap());
    let commit = Commit { size_epoch: attr.size_epoch, size_at_least: Some(4096), ..commit(attr.ino) };
    cluster.call(client.conn, &commit).unwrap();
    assert!(!read_location(&mut cluster, client, &location).unwrap().new, "written, says the size");
    let member = location.members[0];
    let reports = vec![SuspectReport {
        server: member.server,
        boot: member.boot,
        chunk: Some(location.chunk()),
        what: Suspicion::Missing,
    }];
    cluster.call(client.conn, &Suspect { reports }).unwrap();
    cluster.until(5_000, |cluster| cluster.meta(location.chunk()).version == ChunkVersion(2));
    assert!(cluster.meta(location.chunk()).is_active());
    assert_eq!(read_location(&mut cluster, client, &location).unwrap().members.len(), 3);
}

#[test]
fn missing_replica_equals_an_empty_unsynced_one() {
    let empty = dfs_proto::checksum::digest_of(&[]).0;
    for (digest, synced, stay) in [(empty, false, 3), (empty, true, 1), (7, false, 1)] {
        let mut cluster = Cluster::new(3, 3);
        let client = cluster.client();
        let (attr, location) = cluster.written_file(client, "f");
        let chunk = location.chunk();
        if synced {
            cluster.commit_synced(client, &attr, &location, 10_000);
        }
        let primary = cluster.members(chunk).primary().unwrap();
        for server in &mut cluster.servers {
            if server.num == primary {
                server.replicas.get_mut(&chunk).unwrap().digest = digest;
            } else {
                server.replicas.remove(&chunk);
            }
        }
        let before = cluster.meta(chunk).config;
        cluster.kill(primary);
        cluster.revive(primary, false);
        cluster.until(60_000, |cluster| {
            let meta = cluster.meta(chunk);
            meta.is_active() && meta.config > before
        });
        let members = cluster.members(chunk);
        assert_eq!(members.len(), stay, "its bytes hash to {digest}, synced {synced}");
    }
}

#[test]
fn unwritten_chunk_reaches_its_goal() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let late = cluster.servers[2].num;
    cluster.kill(late);
    cluster.run(8_000);
    let location = cluster.create(client, "f", 1).unwrap().opened.first.unwrap();
    assert!(!nums(&location).contains(&late));
    cluster.revive(late, false);
    let primary = location.members[0].server;
    cluster.until(10_000, |cluster| !cluster.server(primary).backfill_requests.is_empty());
    assert_eq!(cluster.finish_learners(primary), [late]);
    assert_eq!(cluster.members(location.chunk()).len(), 3);
}

#[test]
fn idle_chunks_keep_a_dead_member_until_the_repair_delay() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    cluster.kill(location.members[1].server);
    cluster.run(20_000);
    assert_eq!(cluster.meta(location.chunk()).config, ConfigNum(1));
    cluster.run(10_000);
    let meta = cluster.meta(location.chunk());
    assert_eq!((meta.layout.replicas().len(), meta.version), (2, ChunkVersion(2)));
    assert_eq!(meta.learners.len(), 1);
    let primary = meta.layout.replicas().primary().unwrap();
    assert_eq!(cluster.finish_learners(primary).len(), 1);
    assert_eq!(cluster.members(location.chunk()).len(), 3);
    cluster.core.state().check().unwrap();
}

#[test]
fn failed_fence_is_retried() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let back = location.members[1].server;
    cluster.server_mut(location.members[0].server).fence_timeouts = 3;
    cluster.kill(back);
    cluster.revive(back, false);
    let (next, _) = wait_writable(&mut cluster, client, &location);
    assert_eq!(next.members.len(), 3);
}

#[test]
fn lost_replica_is_replaced() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let lost = location.members[2].server;
    cluster.server_mut(lost).replicas.clear();
    let server = cluster.server(lost);
    let (conn, boot, disks, applied) = (server.conn, server.boot, server.disks(), server.applied);
    let heartbeat = Heartbeat {
        boot,
        t_send: Micros(1),
        applied,
        load: ServerLoad::default(),
        disks,
        hot: Vec::new(),
        hot_detail: Vec::new(),
        lost: vec![location.chunk()],
        key: KeyId(0),
        scrub: ScrubReport::default(),
        copy: CopyReport::default(),
    };
    assert!(cluster.call(conn, &heartbeat).unwrap().granted);
    cluster.run(200);
    let meta = cluster.meta(location.chunk());
    assert_eq!(meta.layout.replicas().as_slice(), &nums(&location)[..2]);
    assert_eq!(meta.learners.len(), 1);
}

#[test]
fn member_returning_during_its_exclusion_is_deactivated() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (chunk, first) = (location.chunk(), location.members[0].server);
    cluster.kill(first);
    cluster.log_held = true;
    cluster.until(8_000, |cluster| {
        assert_eq!(write_location(cluster, client, &location).unwrap_err(), Status::Recovering);
        cluster.write_log();
        !cluster.meta(chunk).is_active()
    });
    // The others have replied, and the outcome is being logged. The first member was only partitioned.
    let at = cluster.at(first);
    cluster.servers[at].alive = true;
    cluster.join(at).unwrap();
    cluster.log_held = false;
    cluster.write_log();
    let meta = cluster.meta(chunk);
    assert_eq!(meta.layout.replicas().as_slice(), &nums(&location)[1..]);
    cluster.run(1_000);
    assert!(!cluster.server(first).replicas[&chunk].active);
}

#[test]
fn promotion_does_not_confirm_a_restarted_member() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    cluster.kill(location.members[2].server);
    let (next, _) = wait_writable(&mut cluster, client, &location);
    let (primary, other) = (next.members[0].server, next.members[1].server);
    cluster.until(60_000, |cluster| !cluster.server(primary).backfill_requests.is_empty());
    // A member restarts while the backfill completes, and has not reported the state of its replica.
    cluster.kill(other);
    let chunk = location.chunk();
    cluster.revive(other, true);
    cluster.finish_learners(primary);
    assert_eq!(cluster.members(chunk).len(), 3);
    let replica = &cluster.server(other).replicas[&chunk];
    assert!(!replica.active, "its process was never confirmed: {replica:?}");
}

#[test]
fn learner_that_reboots_during_promotion_is_recovered() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    cluster.kill(location.members[1].server);
    let (next, _) = wait_writable(&mut cluster, client, &location);
    let (primary, before) = (next.members[0].server, next.capability.version);
    cluster.until(60_000, |cluster| !cluster.server(primary).backfill_requests.is_empty());
    let add = cluster.server_mut(primary).backfill_requests.remove(0);
    let (chunk, version, config, learner) = (add.chunk, add.version, add.config, add.learner);
    cluster.server_mut(learner.server).write(chunk, version, config, 1, 11);
    // Its machine lost power, so no connection was closed.
    let at = cluster.at(learner.server);
    cluster.servers[at].restart(true);
    let conn = cluster.server(primary).conn;
    cluster.join_while(at, conn, &LearnerReady { chunk, version, config, learner, ready: true });
    assert_eq!(cluster.members(chunk).as_slice(), [primary, learner.server]);
    let replica = &cluster.server(learner.server).replicas[&chunk];
    assert!(!replica.active, "it may lack what its kernel had not written: {replica:?}");
    cluster.run(2_000);
    assert!(cluster.meta(chunk).version > before, "{:?}", cluster.meta(chunk));
}

#[test]
fn failed_backfill_is_abandoned_and_retried() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    cluster.kill(location.members[2].server);
    let (next, _) = wait_writable(&mut cluster, client, &location);
    cluster.add_server(4, &[]);
    cluster.run(5_000);
    let primary = next.members[0].server;
    let add = cluster.server_mut(primary).backfill_requests.remove(0);
    let conn = cluster.server(primary).conn;
    let (chunk, version, config, learner) = (add.chunk, add.version, add.config, add.learner);
    let mut ready = LearnerReady { chunk, version, config, learner, ready: false };
    cluster.call(conn, &ready).unwrap();
    assert_eq!(cluster.meta(chunk).learners, []);
    // A late report changes nothing.
    ready.ready = true;
    assert_eq!(cluster.call(conn, &ready).unwrap_err(), Status::NoChunk);
    cluster.run(5_000);
    assert_eq!(cluster.finish_learners(primary), [learner.server]);
    assert_eq!(cluster.members(chunk).len(), 3);
}

#[test]
fn recovery_of_a_thousand_chunks_takes_few_records() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let locations: Vec<ChunkPlace> =
        (0..1000).map(|n| cluster.written_file(client, &format!("f{n}")).1).collect();
    let dead = locations[0].members[0].server;
    cluster.kill(dead);
    let before = cluster.entries.len();
    cluster.revive(dead, false);
    cluster.run(1_000);
    let done =
        locations.iter().filter(|location| cluster.meta(location.chunk()).version == ChunkVersion(2)).count();
    assert_eq!(done, 1000);
    let records = cluster.entries.len() - before;
    assert!(records <= 10, "{records} records");
}
