//! A recovery keeps a member only with proof that it equals the base (I27). All replicas here have the same digest.

use dfs_proto::control::BlocksAction;
use dfs_proto::ids::{ChunkId, ChunkVersion, Seq, ServerNum};

use crate::cluster::Cluster;

/// Returns an open, synced chunk with three members. The last has missed its second write.
fn one_behind() -> (Cluster, ChunkId, [ServerNum; 3]) {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &location, 4096);
    let servers = [0, 1, 2].map(|at| location.members[at].server);
    for server in &servers[..2] {
        let replica = cluster.server_mut(*server).replicas.get_mut(&location.chunk()).unwrap();
        (replica.applied, replica.blocks) = (Seq(2), [1, 0, 0]);
    }
    (cluster, location.chunk(), servers)
}

fn restart(cluster: &mut Cluster, servers: &[ServerNum], reboot: bool) {
    servers.iter().for_each(|server| cluster.kill(*server));
    servers.iter().for_each(|server| cluster.revive(*server, reboot));
}

/// Returns the first block of each member after the recovery.
fn recovered(cluster: &mut Cluster, chunk: ChunkId) -> Vec<u8> {
    cluster.until(60_000, |cluster| {
        cluster.meta(chunk).is_active() && cluster.meta(chunk).version > ChunkVersion(1)
    });
    assert!(cluster.core.state().comparison.conflicts.is_empty(), "a missed write is no conflict");
    cluster.members(chunk).iter().map(|server| cluster.server(server).replicas[&chunk].blocks[0]).collect()
}

#[test]
fn member_that_missed_a_write_in_flight_is_excluded() {
    let (mut cluster, chunk, [primary, ..]) = one_behind();
    cluster.kill(primary);
    assert_eq!(recovered(&mut cluster, chunk), [1]);
}

#[test]
fn members_that_differ_after_a_power_cut_do_not_both_stay() {
    let (mut cluster, chunk, servers) = one_behind();
    cluster.servers.iter_mut().for_each(|server| server.replicas.get_mut(&chunk).unwrap().applied = Seq(1));
    restart(&mut cluster, &servers, true);
    assert_eq!(recovered(&mut cluster, chunk), [1, 1]);
}

#[test]
fn replica_from_an_old_image_stays_only_if_its_data_is_current() {
    let (mut cluster, chunk, [_, current, old]) = one_behind();
    [current, old].into_iter().for_each(|server| cluster.server_mut(server).starts = 0);
    restart(&mut cluster, &[current, old], true);
    assert_eq!(recovered(&mut cluster, chunk), [1, 1]);
}

#[test]
fn restarted_member_is_excluded_if_the_base_cannot_be_hashed() {
    let (mut cluster, chunk, [primary, second, _]) = one_behind();
    cluster.server_mut(primary).refuses = |action| *action == BlocksAction::Hash;
    restart(&mut cluster, &[second], false);
    assert_eq!(recovered(&mut cluster, chunk), [1]);
}

#[test]
fn intact_members_with_the_same_writes_are_not_read() {
    let (mut cluster, chunk, [.., behind]) = one_behind();
    cluster.kill(behind);
    assert_eq!(recovered(&mut cluster, chunk), [1, 1]);
    assert!(cluster.servers.iter().all(|server| server.hashed == 0));
}
