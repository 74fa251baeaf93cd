//! Log mirrors stay with one member of the group.

use std::fs;

use super::*;

/// Returns the serial number and the source of a server's newest mirror.
fn mirror(cluster: &Cluster, server: &str) -> (u64, u64) {
    let read = |slot: &str, file: &str| {
        let bytes = fs::read(cluster.dir_of(server).join("disk/master-copy").join(slot).join(file)).ok()?;
        serde_json::from_slice::<Value>(&bytes).ok()
    };
    let of = |slot| {
        let source = read(slot, "source.json").map_or(Some(1), |source| source["master"].as_u64());
        read(slot, "copy.json")?["copy"]["serial"].as_u64().zip(source)
    };
    ["a", "b"].into_iter().filter_map(of).max().unwrap()
}

/// Waits until all mirrors are current, and describes them.
fn mirrors(cluster: &Cluster) -> [(u64, u64); 3] {
    wait_for_mirrors(cluster);
    SERVERS.map(|server| mirror(cluster, server))
}

fn name_of(cluster: &Cluster, id: u64) -> String {
    cluster.wait_for_masters().masters.into_iter().find(|master| master.id.0 == id).unwrap().name
}

#[test]
fn failovers_and_server_restarts_recopy_nothing() {
    let cluster = Cluster::group(3, &[]);
    populate(&cluster, "first");
    let before = mirrors(&cluster);
    for (round, how) in ["kill", "stop", "kill"].into_iter().enumerate() {
        let leader = cluster.dev(how, &["leader"]).trim().to_owned();
        cluster.wait_for_successor(&leader);
        populate(&cluster, &format!("round{round}"));
        cluster.dev("kill", &[SERVERS[round]]);
        each(&cluster, "start", &[SERVERS[round], &leader]);
        cluster.wait_for_masters();
        assert_eq!(mirrors(&cluster), before, "round {round}");
    }
    assert!(cluster.json(&["status"])["hold"].is_null());
}

#[test]
fn growth_from_one_master_keeps_the_mirrors() {
    let cluster = Cluster::up(&[]);
    populate(&cluster, "single");
    let before = mirrors(&cluster);
    let _joined = grow(&cluster);
    populate(&cluster, "group");
    assert_eq!(mirrors(&cluster), before);
}

#[test]
fn mirror_moves_to_a_follower_when_its_source_stays_down() {
    let cluster = Cluster::group(3, &[]);
    populate(&cluster, "first");
    let (serial, source) = mirrors(&cluster)[0];
    let lost = name_of(&cluster, source);
    cluster.dev("kill", &[&lost]);
    cluster.wait_for_successor(&lost);
    populate(&cluster, "second");
    let (moved, leader) = (mirrors(&cluster)[0], cluster.leader());
    cluster.dev("start", &[&lost]);
    assert_eq!(moved.0, serial + 1);
    assert!(![&lost, &leader].contains(&&name_of(&cluster, moved.1)), "{moved:?}");

    cluster.dev("stop", &["cs1"]);
    let found = stdout(cluster.offline(&["recover", "--from-servers"], &["cs1"], &[]));
    assert_eq!(found.matches("up to record").count(), 2, "both mirrors are usable: {found}");
    assert!(found.lines().any(|line| line.starts_with("selected") && line.ends_with("/b")), "{found}");
}

#[test]
fn mirror_moves_when_its_source_is_removed() {
    let cluster = Cluster::group(3, &[]);
    let (_, source) = mirrors(&cluster)[0];
    let removed = name_of(&cluster, source);
    if cluster.leader() == removed {
        stdout(cluster.try_dfs(&["master", "hand-over"]));
        cluster.wait_for_successor(&removed);
    }
    stdout(cluster.try_dfs(&["master", "remove", &removed]));
    populate(&cluster, "after");
    assert!(mirrors(&cluster).iter().all(|mirror| mirror.1 != source));
}
