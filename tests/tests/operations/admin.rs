//! The admin ports of real daemons: valid metrics, API responses as documented, and accurate health checks.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod group;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_tests::admin::{Family, documented, get, keys_of, parse, send};
use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock::within;
use serde_json::Value;

const CHUNK: usize = 65_536;

fn up() -> Cluster {
    Cluster::up(&["--servers", "3", "--replicas", "2", "--chunk-size", "65536"])
}

fn port(cluster: &Cluster, member: &str) -> String {
    let addr = cluster.dev("admin", &[member]);
    addr.trim().to_owned()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn scrape(cluster: &Cluster, member: &str) -> BTreeMap<String, Family> {
    let got = get(&port(cluster, member), "/metrics").unwrap();
    assert_eq!(got.status, 200, "{}", got.body);
    assert!(got.header("content-type").unwrap().starts_with("text/plain; version=0.0.4"), "{got:?}");
    parse(&got.body).unwrap_or_else(|error| panic!("{member}: {error:#}\n{}", got.body))
}

fn work(cluster: &Cluster) {
    let path = cluster.path("work");
    let bytes = vec![7; 3 * CHUNK];
    let mut file = fs::File::create(&path).unwrap();
    file.write_all(&bytes).unwrap();
    file.sync_all().unwrap();
    drop(file);
    assert!(fs::read(&path).unwrap() == bytes);
    fs::create_dir(cluster.path("dir")).unwrap();
    fs::rename(&path, cluster.path("dir/work")).unwrap();
    sh(&cluster.mount(), "cat dir/work >/dev/null; ls -l dir >/dev/null");
}

/// Returns the metric names in Prometheus expressions.
fn metric_names(text: &str) -> BTreeSet<String> {
    let is_part = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let words = text.split(|letter| !is_part(letter));
    words.filter(|word| word.starts_with("dfs_")).map(str::to_owned).collect()
}

fn is_exported(all: &BTreeMap<String, Family>, name: &str) -> bool {
    let of_histogram = ["_bucket", "_sum", "_count"].iter().any(|suffix| {
        let base = name.strip_suffix(suffix).and_then(|base| all.get(base));
        base.is_some_and(|family| family.kind == "histogram")
    });
    all.contains_key(name) || of_histogram
}

#[test]
fn daemons_export_valid_metrics_for_all_rules_and_dashboards() {
    let shape = ["--servers", "3", "--replicas", "2", "--chunk-size", "65536", "--gateway"];
    let cluster = Cluster::up(&[&shape[..], &["--", "master", "--audit-log=audit"]].concat());
    work(&cluster);
    let mut all = scrape(&cluster, "master");
    let created =
        all["dfs_master_request_seconds"].sum("dfs_master_request_seconds_count", &[("op", "create")]);
    assert!(created >= 1.0, "{all:?}");
    assert!(all["dfs_master_log_sync_seconds"].sum("dfs_master_log_sync_seconds_count", &[]) >= 1.0);
    assert_eq!(all["dfs_master_servers"].sum("dfs_master_servers", &[("state", "up")]), 3.0);
    assert_eq!(all["dfs_master_leader_state"].sum("dfs_master_leader_state", &[]), 1.0);
    assert_eq!(all["dfs_master_server_utilisation_unknown_state"].samples.len(), 3);
    let mut written = 0.0;
    for server in ["cs1", "cs2", "cs3"] {
        let of = scrape(&cluster, server);
        let request = &of["dfs_chunkserver_request_seconds"];
        written += request.sum("dfs_chunkserver_request_seconds_count", &[("op", "write")]);
        assert_eq!(of["dfs_chunkserver_lease_state"].samples[0].value, 1.0);
        assert!(of["dfs_chunkserver_disk_size_bytes"].samples[0].value > 0.0);
        all.extend(of);
    }
    assert!(written >= 3.0, "{written} writes of three chunks");
    let mount = scrape(&cluster, "mount");
    let requests =
        |op| mount["dfs_mount_request_seconds"].sum("dfs_mount_request_seconds_count", &[("op", op)]);
    for op in ["create", "write", "fsync", "release", "mkdir", "rename", "lookup", "readdir"] {
        assert!(requests(op) >= 1.0, "{op}: {mount:?}");
    }
    assert!(mount["dfs_mount_session_left_seconds"].samples[0].value > 0.0);
    all.extend(mount);
    let gateway = scrape(&cluster, "gateway");
    assert!(gateway["dfs_gateway_session_left_seconds"].samples[0].value > 0.0);
    all.extend(gateway);
    for file in ["packaging/prometheus/dfs.rules.yml", "packaging/grafana/dfs.json"] {
        let text = fs::read_to_string(root().join(file)).unwrap();
        let names = metric_names(&text);
        assert!(names.len() > 20, "{file}: {names:?}");
        let missing: Vec<_> = names.iter().filter(|name| !is_exported(&all, name)).collect();
        assert!(missing.is_empty(), "{file} names metrics that no daemon exports: {missing:?}");
    }
}

fn fuse_requests(cluster: &Cluster, op: &str) -> f64 {
    let mount = scrape(cluster, "mount");
    mount["dfs_mount_request_seconds"].sum("dfs_mount_request_seconds_count", &[("op", op)])
}

/// The files are new, and more than the kernel reads with one READDIR.
#[test]
fn opening_listed_files_needs_no_lookup() {
    const FILES: u32 = 600;
    let cluster = up();
    let make = format!("mkdir dir; cd dir; for i in $(seq {FILES}); do echo $i >$i; done");
    sh(&cluster.mount(), &make);
    // Evicts the kernel's dentries.
    sh(&cluster.mount(), "sync -f .; echo 3 >/proc/sys/vm/drop_caches");
    let before = fuse_requests(&cluster, "lookup");
    assert_eq!(sh(&cluster.mount(), "cat dir/* | wc -l").trim(), FILES.to_string());
    let looked_up = fuse_requests(&cluster, "lookup") - before;
    // On a slow machine some leases expire, and those names are looked up again.
    assert!(looked_up < f64::from(FILES) / 2.0, "{looked_up} of {FILES}");
}

#[test]
fn unchanged_directory_is_listed_from_the_kernel_cache() {
    let cluster = up();
    let second = cluster.mount_again();
    sh(&second.0, "mkdir dir; touch dir/file{1..20}");
    let requests = || fuse_requests(&cluster, "readdir");
    let list = || sh(&cluster.mount(), "ls -l dir");
    // The kernel does not reuse a listing whose lease is nearly over.
    within(Duration::from_secs(20), "a cached listing", || {
        let listed = list();
        let before = requests();
        assert_eq!(list(), listed);
        requests() == before
    });
    let before = requests();
    sh(&second.0, "rm dir/file7");
    assert!(!list().contains("file7"));
    assert!(requests() > before);
}

/// The client created the directory, so it knows the complete contents without a request.
#[test]
fn missing_name_is_cached_until_another_client_creates_it() {
    let cluster = up();
    let second = cluster.mount_again();
    let name = cluster.path("dir/name");
    fs::create_dir(cluster.path("dir")).unwrap();
    // The kernel may cache the negative entry only after it has refreshed the directory's attributes.
    within(Duration::from_secs(20), "a cached negative lookup", || {
        assert!(!name.exists());
        let before = fuse_requests(&cluster, "lookup");
        assert!(!name.exists());
        fuse_requests(&cluster, "lookup") == before
    });
    sh(&second.0, "touch dir/name");
    assert!(name.exists());
}

#[test]
fn each_alert_is_explained() {
    let rules = fs::read_to_string(root().join("packaging/prometheus/dfs.rules.yml")).unwrap();
    let page = fs::read_to_string(root().join("docs/reference/alerts.md")).unwrap();
    let alerts: BTreeSet<&str> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    let explained: BTreeSet<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("## "))
        .filter(|title| title.starts_with("Dfs"))
        .collect();
    assert!(alerts.len() > 10);
    assert_eq!(alerts, explained);
    let dashboard = fs::read_to_string(root().join("packaging/grafana/dfs.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    assert!(dashboard["panels"].as_array().unwrap().len() > 10);
}

/// Returns whether the key is absent only because it lies below a null or in an empty list.
fn is_excused(key: &str, actual: &BTreeSet<String>) -> bool {
    let mut above = key;
    while let Some(at) = above.rfind(['.', '[']) {
        above = &above[..at];
        if actual.contains(above) || actual.contains(&format!("{above}[]")) {
            return true;
        }
    }
    false
}

/// Checks each value under `key` against the type column of the route's table.
fn assert_types(document: &str, route: &str, value: &Value, key: &str) {
    let below = |value, key: String| assert_types(document, route, value, key.trim_start_matches('.'));
    let found = match value {
        Value::Object(fields) => {
            return fields.iter().for_each(|(name, field)| below(field, format!("{key}.{name}")));
        }
        Value::Array(items) => return items.iter().for_each(|item| below(item, format!("{key}[]"))),
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
    };
    let section = document.split("\n## ").find(|section| section.starts_with(&format!("`{route}`"))).unwrap();
    // The caller reports undocumented keys.
    if let Some((_, row)) = section.split_once(&format!("| `{key}` |")) {
        assert!(row.split('|').next().unwrap().contains(found), "{route}: {key} is {found}");
    }
}

#[test]
fn api_responses_have_the_documented_keys() {
    let cluster = up();
    work(&cluster);
    let document = fs::read_to_string(root().join("docs/reference/http-api.md")).unwrap();
    let at = port(&cluster, "master");
    let routes: Vec<&str> =
        document.lines().filter_map(|line| line.strip_prefix("## `/api/v1/")?.strip_suffix('`')).collect();
    assert!(routes.len() >= 8, "{routes:?}");
    for route in routes.into_iter().filter(|route| *route != "events") {
        let route = format!("/api/v1/{route}");
        let got = get(&at, &route).unwrap();
        assert_eq!(
            (got.status, got.header("content-type")),
            (200, Some("application/json")),
            "{route}: {got:?}"
        );
        let (actual, expected) = (keys_of(&got.json()), documented(&document, &route));
        assert_types(&document, &route, &got.json(), "");
        let excused = |key: &&String| !is_excused(key, &actual);
        let missing: Vec<_> = expected.difference(&actual).filter(excused).collect();
        assert!(missing.is_empty(), "{route} lacks {missing:?}: {}", got.body);
        let known = |key: &&String| {
            let empty = key.strip_suffix("[]").is_some_and(|list| {
                expected.iter().any(|expected| expected.starts_with(&format!("{list}[")))
            });
            let null = expected.iter().any(|expected| expected.starts_with(&format!("{key}.")));
            !empty && !null
        };
        let undocumented: Vec<_> = actual.difference(&expected).filter(known).collect();
        assert!(undocumented.is_empty(), "http-api.md omits {undocumented:?} of {route}");
    }
    // The same structs as the command prints.
    assert_eq!(keys_of(&get(&at, "/api/v1/status").unwrap().json()), keys_of(&cluster.json(&["status"])));
    let sessions = get(&at, "/api/v1/sessions").unwrap().json();
    assert_eq!(keys_of(&sessions), keys_of(&cluster.json(&["session", "list"])));
    assert_eq!(
        keys_of(&get(&at, "/api/v1/servers").unwrap().json()),
        keys_of(&cluster.json(&["server", "list"]))
    );
}

#[test]
fn timed_killed_server_is_down_and_daemons_without_a_master_are_not_ready() {
    let cluster = up();
    let (master, server, mount) = (port(&cluster, "master"), port(&cluster, "cs2"), port(&cluster, "mount"));
    for at in [&master, &server, &mount] {
        assert_eq!(get(at, "/healthz").unwrap().status, 200);
        assert_eq!(get(at, "/readyz").unwrap().status, 200, "{}", get(at, "/readyz").unwrap().body);
    }
    let is_up = |name: &str| {
        let servers = get(&master, "/api/v1/servers").unwrap().json();
        let all = servers["servers"].as_array().unwrap().clone();
        all.iter().find(|server| server["name"] == name).unwrap()["up"] == true
    };
    assert!(is_up("cs1"));
    cluster.dev("kill", &["cs1"]);
    let took = within(Duration::from_secs(5), "the killed server is down", || !is_up("cs1"));
    println!("a killed server showed after {took:?}");
    // Without a master, the server's lease and the client's session end. Both processes stay healthy.
    cluster.dev("pause", &["master"]);
    let not_ready = |at: &str| get(at, "/readyz").unwrap();
    within(Duration::from_secs(20), "no lease", || not_ready(&server).status == 503);
    assert!(not_ready(&server).body.contains("no lease"), "{:?}", not_ready(&server));
    assert_eq!(get(&server, "/healthz").unwrap().status, 200);
    within(Duration::from_secs(60), "no session", || not_ready(&mount).status == 503);
    assert_eq!(get(&mount, "/healthz").unwrap().status, 200);
    cluster.dev("resume", &["master"]);
    within(Duration::from_secs(20), "a lease again", || not_ready(&server).status == 200);
    within(Duration::from_secs(20), "a session again", || not_ready(&mount).status == 200);
}

#[test]
fn master_on_hold_is_alive_but_not_ready() {
    let cluster = up();
    cluster.dev("stop", &["mount"]);
    cluster.dev("stop", &["master"]);
    let old = cluster.local("old");
    sh(cluster.local("").as_path(), &format!("cp -a cluster/master {}", old.display()));
    for member in ["master", "mount"] {
        cluster.dev("start", &[member]);
    }
    work(&cluster);
    // The servers have now seen records that the old copy lacks.
    for member in ["mount", "master"] {
        cluster.dev("stop", &[member]);
    }
    sh(
        cluster.local("").as_path(),
        &format!("rm -rf cluster/master; cp -a {} cluster/master", old.display()),
    );
    cluster.dev("start", &["master"]);
    let at = port(&cluster, "master");
    within(Duration::from_secs(20), "on hold", || get(&at, "/readyz").unwrap().status == 503);
    let body = get(&at, "/readyz").unwrap().body;
    assert!(body.contains("on hold") && body.contains("dfs recover"), "{body}");
    assert_eq!(get(&at, "/healthz").unwrap().status, 200);
    let all = scrape(&cluster, "master");
    assert_eq!(all["dfs_master_hold_state"].samples[0].value, 1.0);
    within(Duration::from_secs(20), "no server counts as down", || {
        let servers = &scrape(&cluster, "master")["dfs_master_servers"];
        servers.sum("dfs_master_servers", &[("state", "down")]) == 0.0
    });
}

#[test]
fn admin_port_is_read_only_and_refuses_foreign_hosts() {
    let cluster = up();
    for member in ["master", "cs1", "mount"] {
        let at = port(&cluster, member);
        let got = get(&at, "/healthz").unwrap();
        let policy = got.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none';") && !policy.contains("unsafe"), "{policy}");
        assert_eq!(got.header("x-content-type-options"), Some("nosniff"));
        let foreign = send(&at, "GET", "/metrics", "evil.example").unwrap();
        assert_eq!(foreign.status, 421, "{foreign:?}");
        let mut probe = std::net::TcpStream::connect(at.as_str()).unwrap();
        std::io::Write::write_all(&mut probe, b"GET /healthz HTTP/1.0\r\n\r\n").unwrap();
        let reply = std::io::read_to_string(probe).unwrap();
        assert!(reply.starts_with("HTTP/1.0 200"), "{reply}");
        for method in ["POST", "PUT", "DELETE", "PATCH"] {
            assert_eq!(send(&at, method, "/readyz", &at).unwrap().status, 405, "{method}");
        }
        assert_eq!(get(&at, "/nothing").unwrap().status, 404);
    }
    let at = port(&cluster, "master");
    // Only the settings are compared: the derived limits change as servers register.
    let set = || cluster.json(&["policy", "show"])["set"].clone();
    let before = set();
    // The `Policy` request can change settings, so the route must ignore the caller's parameters.
    let body = get(&at, "/api/v1/policy?max_replicas=9&raise_after_ms=1").unwrap().json();
    assert_eq!((&body["set"], &set()), (&before, &before));
}
