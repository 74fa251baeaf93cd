//! Disks that come back from an older image: what they hold never takes the place of what was synced since.

use dfs_proto::admin::{Damaged, RepairChunk, RepairWay, ReplicaFault};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, ServerNum};

use crate::cluster::Cluster;

/// A synced chunk whose two members are down; the first has other bytes than it had.
fn both_down() -> (Cluster, ChunkId, [ServerNum; 2]) {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (attr, place) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &place, 4096);
    let both = [0, 1].map(|at| place.members[at].server);
    both.iter().for_each(|server| cluster.kill(*server));
    cluster.server_mut(both[0]).replicas.get_mut(&place.chunk()).unwrap().digest = 99;
    (cluster, place.chunk(), both)
}

fn goes_on_with(cluster: &mut Cluster, chunk: ChunkId) -> Vec<ServerNum> {
    cluster.until(60_000, |cluster| {
        let meta = cluster.meta(chunk);
        meta.is_active() && meta.config > ConfigNum(1)
    });
    cluster.members(chunk).iter().collect()
}

#[test]
fn a_torn_replica_is_the_base_before_a_whole_one_of_an_older_image() {
    for by_counter in [true, false] {
        let (mut cluster, chunk, [old, torn]) = both_down();
        if by_counter {
            cluster.server_mut(old).starts = 0;
        } else {
            cluster.server_mut(old).replicas.get_mut(&chunk).unwrap().version = ChunkVersion(0);
        }
        cluster.server_mut(torn).replicas.get_mut(&chunk).unwrap().bad_blocks = 1;
        [old, torn].into_iter().for_each(|server| cluster.revive(server, true));
        assert_eq!(goes_on_with(&mut cluster, chunk), [torn], "known by the counter: {by_counter}");
    }
}

/// The one of the older image is back, and the other has been away for minutes.
fn alone() -> (Cluster, ChunkId, [ServerNum; 2]) {
    let (mut cluster, chunk, both) = both_down();
    cluster.server_mut(both[0]).starts = 0;
    cluster.revive(both[0], true);
    cluster.run(180_000);
    // Neither remembers what the counter said.
    cluster.kill(both[0]);
    cluster.revive(both[0], true);
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(60_000);
    assert!(!cluster.meta(chunk).is_active(), "it went on without what was synced");
    (cluster, chunk, both)
}

#[test]
fn an_older_image_waits_for_a_member_that_is_away() {
    let (mut cluster, chunk, [_, away]) = alone();
    cluster.revive(away, true);
    assert_eq!(goes_on_with(&mut cluster, chunk), [away]);
}

#[test]
fn an_operator_is_told_of_it_and_may_go_on_from_it() {
    let (mut cluster, chunk, [old, _]) = alone();
    let tool = cluster.connect(Role::Tool);
    let found = cluster.ask(tool, &Damaged { ino: None, from: 0 }).unwrap().chunks.remove(0);
    assert!(matches!(found.replicas[0].why, ReplicaFault::Away { .. }));
    let (version, config, way) = (found.version, found.config, RepairWay::Stale(old));
    cluster.ask(tool, &RepairChunk { chunk, version, config, way }).unwrap();
    assert_eq!(goes_on_with(&mut cluster, chunk), [old]);
}

#[test]
fn nor_does_it_take_the_place_of_a_replica_whose_disk_fails() {
    let (mut cluster, chunk, [old, failing]) = both_down();
    cluster.server_mut(old).starts = 0;
    cluster.revive(failing, true);
    cluster.server_mut(failing).replicas.get_mut(&chunk).unwrap().failed = true;
    cluster.revive(old, true);
    cluster.run(60_000);
    assert_eq!(cluster.members(chunk).as_slice(), [failing]);
}
