//! Storage classes, and the settings that are refused.

use dfs_tests::admin;
use dfs_tests::cluster::{Cluster, refusal};
use serde_json::{Value, json};

use super::{
    assert_same, fragment_servers, goal_set, replica_servers, run, start, wait_for_chunks, wait_until,
};

fn on_ssd(servers: &[String]) -> usize {
    servers.iter().filter(|server| ["cs1", "cs2"].contains(&server.as_str())).count()
}

fn assert_refusals(cluster: &Cluster) {
    for (args, expected) in [
        ("3 --cold 4+2", "4+2 needs 6 hosts, and 5 accept data"),
        ("3 --cold 3+1", "3+1 survives 1 lost server, and a goal of 3 survives 2"),
        ("--class nvme", "no server has the class nvme"),
        ("--cold 2+1 --cold-class tape", "use one of: hdd, ssd"),
    ] {
        let message = refusal(&goal_set(cluster, "d", args));
        assert!(message.contains(expected), "{args}: {message}");
    }
    assert!(
        refusal(&cluster.try_dfs(&["policy", "set", "--hot-class", "nvme"]))
            .contains("no server has the class")
    );
}

#[test]
fn data_follows_its_classes_and_spills_with_an_alert() {
    let cluster = start("--servers 5 --classes ssd,ssd,hdd,hdd,hdd --chunk-size 1MiB", "");
    run(&cluster, "mkdir mnt/d; head -c 3M /dev/urandom >model; cp model mnt/d/old");
    assert_refusals(&cluster);

    run(&cluster, "dfs goal set mnt/d 2 --class ssd --recursive; mkdir mnt/d/sub; cp model mnt/d/sub/new");
    assert!(super::chunks(&cluster, "d/sub/new").iter().all(|chunk| on_ssd(&replica_servers(chunk)) == 2));
    let is_on_ssd = |chunk: &Value| replica_servers(chunk).len() == 2 && on_ssd(&replica_servers(chunk)) == 2;
    wait_for_chunks(&cluster, &["d/old"], "the move to ssd", is_on_ssd);

    let note = run(&cluster, "dfs goal set mnt/d/sub/new 3 --class ssd");
    assert!(note.contains("class ssd is on 2 of the 3 hosts needed"), "{note}");
    cluster.wait_for("the spill", |status| {
        status["storage"]["spilled"] == json!([{"class": "ssd", "chunks": 3}])
    });
    // A busy master omits the cluster's metrics.
    wait_until("the spill's metric", || {
        let leader = cluster.dev("admin", &[&cluster.leader()]);
        let metrics = admin::get(leader.trim(), "/metrics").unwrap().body;
        (!metrics.contains("dfs_master_spilled_chunks 3.0\n")).then_some(metrics)
    });

    run(&cluster, "dfs goal set mnt/d/old --cold 2+1 --cold-after 0 --cold-class hdd");
    wait_for_chunks(&cluster, &["d/old"], "fragments on hdd", |chunk| {
        chunk["stripe"].is_object() && on_ssd(&fragment_servers(chunk)) == 0
    });
    let shown = cluster.json(&["goal", "show", &cluster.path("d/old").display().to_string()]);
    assert_eq!(
        (&shown["class"], &shown["cold"]),
        (&json!("ssd"), &json!({"code": "2+1", "after_s": 0, "class": "hdd"}))
    );

    run(&cluster, "dfs policy set --hot-class ssd --max-threshold 5req/s --raise-after 0 --max-replicas 5");
    wait_until("a replica in the hot class", || {
        run(
            &cluster,
            "for i in $(seq 40); do dd if=mnt/d/old iflag=direct bs=4k count=1 of=/dev/null status=none; done",
        );
        let replicas = replica_servers(&super::chunks(&cluster, "d/old")[0]);
        // A server that is busy for other reasons is passed over, so the first replica may be outside the class.
        (on_ssd(&replicas) == 0).then(|| format!("{replicas:?}"))
    });
    assert_same(&cluster, "d/old", "model");
}
