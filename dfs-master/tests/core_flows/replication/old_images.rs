//! Disks that are restored from an older image. Their replicas never replace data that was synced since.

use dfs_proto::admin::{Damaged, RepairChunk, RepairWay, ReplicaFault};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, ServerNum};

use crate::cluster::Cluster;

/// Returns a synced chunk whose two members are down. The first member's data has changed.
fn both_down() -> (Cluster, ChunkId, [ServerNum; 2]) {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &location, 4096);
    let both = [0, 1].map(|at| location.members[at].server);
    both.iter().for_each(|server| cluster.kill(*server));
    cluster.server_mut(both[0]).replicas.get_mut(&location.chunk()).unwrap().digest = 99;
    (cluster, location.chunk(), both)
}

fn members_after_recovery(cluster: &mut Cluster, chunk: ChunkId) -> Vec<ServerNum> {
    cluster.until(60_000, |cluster| {
        let meta = cluster.meta(chunk);
        meta.is_active() && meta.config > ConfigNum(1)
    });
    cluster.members(chunk).iter().collect()
}

#[test]
fn torn_replica_is_preferred_to_an_intact_one_from_an_old_image() {
    for by_counter in [true, false] {
        let (mut cluster, chunk, [old, torn]) = both_down();
        if by_counter {
            cluster.server_mut(old).starts = 0;
        } else {
            cluster.server_mut(old).replicas.get_mut(&chunk).unwrap().version = ChunkVersion(0);
        }
        cluster.server_mut(torn).replicas.get_mut(&chunk).unwrap().bad_blocks = 1;
        [old, torn].into_iter().for_each(|server| cluster.revive(server, true));
        assert_eq!(members_after_recovery(&mut cluster, chunk), [torn], "known by the counter: {by_counter}");
    }
}

/// Returns a chunk whose member from the older image is back, while the other has been offline for minutes.
fn alone() -> (Cluster, ChunkId, [ServerNum; 2]) {
    let (mut cluster, chunk, both) = both_down();
    cluster.server_mut(both[0]).starts = 0;
    cluster.revive(both[0], true);
    cluster.run(180_000);
    // Restart both the server and the master, so that neither remembers the old counter.
    cluster.kill(both[0]);
    cluster.revive(both[0], true);
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(60_000);
    assert!(!cluster.meta(chunk).is_active(), "it was activated without the synced data");
    (cluster, chunk, both)
}

#[test]
fn old_image_waits_for_an_offline_member() {
    let (mut cluster, chunk, [_, offline]) = alone();
    cluster.revive(offline, true);
    assert_eq!(members_after_recovery(&mut cluster, chunk), [offline]);
}

#[test]
fn operator_can_adopt_the_replica_from_an_old_image() {
    let (mut cluster, chunk, [old, _]) = alone();
    let tool = cluster.connect(Role::Tool);
    let found = cluster.call(tool, &Damaged { ino: None, from: 0 }).unwrap().chunks.remove(0);
    assert!(matches!(found.replicas[0].why, ReplicaFault::Away { .. }));
    let (version, config, way) = (found.version, found.config, RepairWay::Stale(old));
    cluster.call(tool, &RepairChunk { chunk, version, config, way }).unwrap();
    assert_eq!(members_after_recovery(&mut cluster, chunk), [old]);
}

#[test]
fn old_image_does_not_replace_a_replica_on_a_failing_disk() {
    let (mut cluster, chunk, [old, failing]) = both_down();
    cluster.server_mut(old).starts = 0;
    cluster.revive(failing, true);
    cluster.server_mut(failing).replicas.get_mut(&chunk).unwrap().failed = true;
    cluster.revive(old, true);
    cluster.run(60_000);
    assert_eq!(cluster.members(chunk).as_slice(), [failing]);
}

#[test]
fn restored_disk_is_remembered_across_restarts_before_its_recovery() {
    let (mut cluster, chunk, [old, offline]) = both_down();
    cluster.run(500);
    // The server registers, but cannot report its replica before it and the master restart.
    cluster.server_mut(old).starts = 0;
    cluster.server_mut(old).replicas.get_mut(&chunk).unwrap().failed = true;
    cluster.revive(old, true);
    cluster.kill(old);
    cluster.server_mut(old).replicas.get_mut(&chunk).unwrap().failed = false;
    cluster.restart_from_checkpoint();
    cluster.rejoin_all();
    cluster.revive(old, true);
    cluster.run(180_000);
    assert!(!cluster.meta(chunk).is_active(), "it was activated without the synced data");
    cluster.revive(offline, true);
    assert_eq!(members_after_recovery(&mut cluster, chunk), [offline]);
}
