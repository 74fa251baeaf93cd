//! The admin ports of a group of three masters.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use dfs_tests::admin::{documented, get, keys_of};
use dfs_tests::cluster::Cluster;
use serde_json::{Value, json};

use super::{assert_types, port, root, scrape, within};

const MASTERS: [&str; 3] = ["master1", "master2", "master3"];
const LIMIT: Duration = Duration::from_secs(30);

/// Returns the sum of a master's matching samples, or `None` if it does not export the metric.
fn metric(cluster: &Cluster, master: &str, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
    scrape(cluster, master).get(name).map(|family| family.sum(name, labels))
}

fn status(cluster: &Cluster, master: &str, path: &str) -> u16 {
    get(&port(cluster, master), path).unwrap().status
}

fn healthy_group() -> Cluster {
    let cluster = Cluster::group(3, &[]);
    cluster.wait_for_masters();
    within(LIMIT, "all masters are ready", || {
        MASTERS.iter().all(|name| status(&cluster, name, "/readyz") == 200)
    });
    cluster
}

#[test]
fn only_the_leader_exports_cluster_metrics() {
    let cluster = healthy_group();
    let leader = cluster.leader();
    // A leader that is too busy for its reports omits the cluster's metrics.
    let mut scrapes = Vec::new();
    within(LIMIT, "a scrape has the cluster's metrics", || {
        scrapes = MASTERS.map(|master| scrape(&cluster, master)).into();
        scrapes.iter().any(|families| families.contains_key("dfs_master_chunks"))
    });
    let total = |name, labels: &[(&str, &str)]| -> f64 {
        scrapes.iter().filter_map(|families| families.get(name)).map(|family| family.sum(name, labels)).sum()
    };
    assert_eq!(total("dfs_master_leader_state", &[]), 1.0);
    assert_eq!(total("dfs_master_leader_known_state", &[]), 3.0);
    assert_eq!(total("dfs_master_role_state", &[("role", "follower")]), 2.0);
    assert_eq!(total("dfs_master_build_info", &[]), 3.0);
    assert_eq!(total("dfs_master_voting_members", &[]), 3.0);
    assert_eq!(total("dfs_master_member_up_state", &[]), 3.0);
    assert_eq!(total("dfs_master_tolerated_failures", &[]), 1.0);
    assert_eq!(total("dfs_master_sessions", &[]), 1.0);

    fs::create_dir(cluster.path("dir")).unwrap();
    let applied = |master: &str| metric(&cluster, master, "dfs_master_log_applied_records", &[]).unwrap();
    let committed = applied(&leader);
    assert!(committed > 0.0);
    for follower in cluster.followers() {
        within(LIMIT, "the follower applies the log", || applied(&follower) >= committed);
        let exported: BTreeSet<String> = scrape(&cluster, &follower).into_keys().collect();
        let own = [
            "build_info",
            "core_busy_seconds_total",
            "current_term",
            "disk_free_bytes",
            "disk_full_state",
            "disk_size_bytes",
            "election_timeout_seconds",
            "failed_requests_total",
            "leader_changes_total",
            "leader_known_state",
            "leader_state",
            "log_appended_records_total",
            "log_applied_records",
            "log_sync_seconds",
            "memory_limit_bytes",
            "memory_used_bytes",
            "queue_requests",
            "request_seconds",
            "role_state",
            "snapshot_age_seconds",
            "snapshot_write_seconds",
            "step_seconds",
            "uptime_seconds",
        ];
        assert_eq!(exported, own.map(|name| format!("dfs_master_{name}")).into());
    }
}

#[test]
fn former_leader_refers_every_cluster_route_to_its_successor() {
    let cluster = healthy_group();
    let former = cluster.leader();
    let at = port(&cluster, &former);
    let has_history = || get(&at, "/api/v1/history").unwrap().json()["samples"][0].is_object();
    within(LIMIT, "the leader has load samples", has_history);
    drop(cluster.dfs(&["master", "hand-over"]));
    let leader = cluster.wait_for_successor(&former);
    within(LIMIT, "the former leader knows its successor", || {
        get(&at, "/api/v1/status").unwrap().json()["leader"]["name"] == leader
    });

    let document = fs::read_to_string(root().join("docs/reference/http-api.md")).unwrap();
    let routes = document.lines().filter_map(|line| line.strip_prefix("## `")?.strip_suffix('`'));
    let routes: Vec<&str> =
        routes.filter(|route| !["/api/v1/masters", "/api/v1/events"].contains(route)).collect();
    assert!(routes.len() >= 8, "{routes:?}");
    let address = cluster.addr_of(&leader);
    for route in routes {
        let got = get(&at, route).unwrap();
        let body = got.json();
        assert_eq!((got.status, &body["role"]), (503, &json!("follower")), "{route}: {body}");
        assert_eq!(body["leader"]["address"], address, "{route}");
        assert_eq!(body["error"], format!("this master is a follower; the leader is {leader} at {address}"));
    }

    for master in MASTERS {
        let report = get(&port(&cluster, master), "/api/v1/masters").unwrap().json();
        assert_eq!(report["serving"], master == leader, "{report}");
        assert_eq!(report["masters"].as_array().map(Vec::len), Some(3), "{report}");
        assert_eq!(keys_of(&report), documented(&document, "/api/v1/masters"));
        assert_types(&document, "/api/v1/masters", &report, "");
    }
    let summary = get(&port(&cluster, &leader), "/api/v1/status").unwrap().json();
    assert_eq!(keys_of(&summary["group"]), keys_of(&cluster.json(&["master", "list"])));
}

#[test]
fn health_and_metrics_follow_a_failover_and_the_loss_of_quorum() {
    let cluster = healthy_group();
    let first = cluster.leader();
    let watcher = cluster.followers().remove(0);
    let of_watcher = |name| metric(&cluster, &watcher, name, &[]).unwrap();
    let (term, changes) =
        (of_watcher("dfs_master_current_term"), of_watcher("dfs_master_leader_changes_total"));
    cluster.dev("kill", &[&first]);
    let second = cluster.wait_for_successor(&first);
    let of_leader = |name, labels: &[(&str, &str)]| metric(&cluster, &second, name, labels);
    within(LIMIT, "only the killed master is down, and no further failure is tolerated", || {
        of_leader("dfs_master_member_up_state", &[("master", &first)]) == Some(0.0)
            && of_leader("dfs_master_member_up_state", &[]) == Some(2.0)
            && of_leader("dfs_master_tolerated_failures", &[]) == Some(0.0)
    });
    assert!(of_watcher("dfs_master_current_term") > term);
    assert!(of_watcher("dfs_master_leader_changes_total") > changes);

    cluster.dev("kill", &[MASTERS.into_iter().find(|name| *name != first && *name != second).unwrap()]);
    // Every scrape on the way must succeed, including those while the leader has no lease.
    within(LIMIT, "the leader steps down", || of_leader("dfs_master_leader_known_state", &[]) == Some(0.0));
    assert_eq!(of_leader("dfs_master_leader_state", &[]), Some(0.0));
    assert_eq!(of_leader("dfs_master_chunks", &[]), None);
    assert_eq!(status(&cluster, &second, "/healthz"), 200);
    assert_eq!(status(&cluster, &second, "/api/v1/masters"), 200);
    let at = port(&cluster, &second);
    let ready = get(&at, "/readyz").unwrap();
    assert!(ready.status == 503 && ready.body.contains("knows no leader"), "{ready:?}");
    assert_eq!(get(&at, "/api/v1/status").unwrap().json().get("leader"), Some(&Value::Null));

    cluster.dev("start", &[&first]);
    within(LIMIT, "both masters are ready", || {
        [&first, &second].iter().all(|name| status(&cluster, name, "/readyz") == 200)
    });
}

#[test]
fn each_event_kind_is_documented() {
    let guide = fs::read_to_string(root().join("docs/guide/monitoring.md")).unwrap();
    for kind in dfs_proto::admin::EVENT_KINDS {
        assert!(guide.contains(&format!("`{kind}`")), "{kind}");
    }
}
