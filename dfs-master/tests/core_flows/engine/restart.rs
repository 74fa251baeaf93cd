//! A restarted master recovers the same state from its checkpoint and log, and reissues nothing that a peer may still
//! hold.

use dfs_proto::ids::{ChunkVersion, Handle};
use dfs_proto::meta::{ChunkPlace, Getattr, GrantKind, OpenClaim};
use dfs_proto::status::Status;

use crate::cluster::Cluster;

pub(crate) fn claim(location: &ChunkPlace) -> OpenClaim {
    OpenClaim {
        ino: location.capability.ino,
        handle: Handle(1),
        write: true,
        grant: GrantKind::Write,
        ..OpenClaim::default()
    }
}

#[test]
fn checkpoint_and_log_give_the_same_state() {
    let mut cluster = Cluster::with(4, 3, |config| config.checkpoint_records = 40);
    let client = cluster.client();
    let locations: Vec<ChunkPlace> =
        (0..30).map(|n| cluster.written_file(client, &format!("f{n}")).1).collect();
    cluster.kill(locations[0].members[0].server);
    cluster.run(70_000);
    let hash = cluster.core.state().hash();
    let applied = cluster.core.state().applied;
    let (index, ..) = cluster.checkpoint.as_ref().unwrap();
    assert!(*index < applied && index.0 > 40, "a snapshot in the middle: {index} of {applied}");
    cluster.core.state().check().unwrap();
    // A new process applies exactly the records that its predecessor applied.
    cluster.assert_recovers_to(hash);
    let checkpoint = cluster.checkpoint.take();
    cluster.assert_recovers_to(hash);
    cluster.checkpoint = checkpoint;
}

#[test]
fn single_master_does_not_log_its_commit_index() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let before = cluster.hard_state;
    (0..30).for_each(|n| drop(cluster.written_file(client, &format!("f{n}"))));
    assert_eq!(cluster.hard_state, before);
    // The next process does not need the commit index either.
    cluster.assert_recovers_to(cluster.core.state().hash());
    cluster.restart(0);
    assert!(cluster.hard_state.term > before.term);
}

#[test]
fn checkpoint_has_the_term_of_its_last_record() {
    let mut cluster = Cluster::with(0, 3, |config| config.checkpoint_records = 5);
    let mut checkpoints = 0;
    cluster.ticking = true;
    for n in 0..40 {
        // Each restart logs an election entry, which is not a record.
        for m in 0..n % 3 {
            let client = cluster.client();
            cluster.create(client, &format!("f{n}.{m}"), 1).unwrap();
        }
        cluster.restart(0);
        cluster.run(300);
        let Some((index, term, ..)) = cluster.checkpoint else { continue };
        let entry = cluster.entries.iter().find(|entry| entry.index == index).unwrap();
        assert_eq!(entry.term, term, "the snapshot at {index}");
        checkpoints += 1;
    }
    assert!(checkpoints > 20);
}

#[test]
fn unchanged_incarnations_need_no_recovery() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    cluster.run(5_000);
    cluster.restart(0);
    let client = cluster.resume(client, vec![claim(&location)]);
    // Until the servers register, none is known to be serving.
    assert_eq!(cluster.map_write(client, location.capability.ino, 0).unwrap_err(), Status::Recovering);
    cluster.rejoin_all();
    let again = cluster.map_write(client, location.capability.ino, 0).unwrap();
    assert_eq!((again.capability.version, again.members), (ChunkVersion(1), location.members));
}

#[test]
fn server_restart_during_a_master_restart_triggers_recovery() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    cluster.run(5_000);
    cluster.restart(0);
    let client = cluster.resume(client, vec![claim(&location)]);
    let back = cluster.at(location.members[1].server);
    cluster.servers[back].restart(false);
    cluster.rejoin_all();
    cluster.until(2_000, |cluster| cluster.map_write(client, location.capability.ino, 0).is_ok());
    let again = cluster.map_write(client, location.capability.ino, 0).unwrap();
    assert_eq!((again.capability.version, again.members.len()), (ChunkVersion(2), 3));
}

#[test]
fn next_leader_recovers_chunks_of_an_unconfirmed_incarnation() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    cluster.run(5_000);
    let back = cluster.at(location.members[1].server);
    // The server restarts and registers, and the master dies before the chunk is recovered.
    cluster.kill(location.members[1].server);
    cluster.servers[back].alive = true;
    cluster.servers[back].restart(false);
    for server in &mut cluster.servers[..3] {
        server.fence_timeouts = 1_000;
    }
    cluster.join(back).unwrap();
    cluster.run(300);
    cluster.restart(0);
    cluster.servers.iter_mut().for_each(|server| server.fence_timeouts = 0);
    let client = cluster.resume(client, vec![claim(&location)]);
    cluster.rejoin_all();
    cluster.until(5_000, |cluster| cluster.map_write(client, location.capability.ino, 0).is_ok());
    assert!(cluster.meta(location.chunk()).version > ChunkVersion(1));
}

#[test]
fn interrupted_recovery_is_repeated_with_a_higher_version() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let back = location.members[1].server;
    cluster.servers.iter_mut().for_each(|server| server.fence_timeouts = 1_000);
    cluster.kill(back);
    cluster.revive(back, false);
    cluster.run(500);
    assert_eq!(cluster.meta(location.chunk()).fence(), ChunkVersion(2));
    assert!(!cluster.meta(location.chunk()).is_active());
    cluster.restart(0);
    cluster.servers.iter_mut().for_each(|server| server.fence_timeouts = 0);
    cluster.rejoin_all();
    cluster.until(5_000, |cluster| cluster.meta(location.chunk()).is_active());
    assert_eq!(cluster.meta(location.chunk()).version, ChunkVersion(3));
}

#[test]
fn new_leader_waits_for_leases_of_the_old_one() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    cluster.run(5_000);
    let offline = location.members[2].server;
    cluster.restart(0);
    let began = cluster.now_ms;
    let client = cluster.resume(client, vec![claim(&location)]);
    let at = cluster.at(offline);
    cluster.servers[at].alive = false;
    cluster.rejoin_all();
    cluster.until(10_000, |cluster| cluster.map_write(client, location.capability.ino, 0).is_ok());
    // D * 1.02 + 100 ms after the election (L4).
    assert!(cluster.now_ms - began >= 6_220);
    assert_eq!(cluster.members(location.chunk()).len(), 2);
}

#[test]
fn chunk_ids_are_not_reused_after_a_power_cut() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let location = cluster.create(client, "f", 1).unwrap().opened.first.unwrap();
    // A power cut loses the file's record.
    cluster.restart(1);
    cluster.rejoin_all();
    cluster.run(200);
    let client = cluster.client();
    let next = cluster.create(client, "g", 1).unwrap().opened.first.unwrap();
    assert!(next.chunk() > location.chunk());
}

#[test]
fn log_of_another_cluster_is_refused() {
    let mut cluster = Cluster::new(1, 1);
    cluster.config.cluster = dfs_proto::ids::ClusterId(1);
    let entries = cluster.entries.clone();
    let recovered = dfs_master::core::Recovered { checkpoint: None, entries, hard_state: cluster.hard_state };
    let started = dfs_master::core::Core::new(cluster.config.clone(), recovered, crate::cluster::now_at(0));
    assert!(matches!(started, Err(dfs_master::core::StartError::WrongCluster { .. })));
}

#[test]
fn inode_number_of_a_lost_record_is_not_reused() {
    let mut cluster = Cluster::new(0, 1);
    let client = cluster.client();
    cluster.create(client, "known", 1).unwrap();
    cluster.sync();
    let lost = cluster.create(client, "lost", 2).unwrap().opened.attr.ino;
    cluster.restart(1);
    let client = cluster.resume(client, Vec::new());
    assert_eq!(cluster.call(client.conn, &Getattr { ino: lost }), Err(Status::Stale));
    assert!(cluster.create(client, "other", 3).unwrap().opened.attr.ino > lost);
}
