//! The admin ports of secure clusters: logins, bearer tokens, TLS, and the warnings of the status page.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use dfs_tests::admin::get;
use dfs_tests::cluster::{Cluster, refusal, sh};
use dfs_tests::sandbox::Sandbox;

const LIMIT: Duration = Duration::from_secs(30);
const STATUS: &str = "/api/v1/status";
/// The most bytes of a request.
const REQUEST_MAX: usize = 64 << 10;

fn port(cluster: &Cluster, member: &str) -> String {
    cluster.dev("admin", &[member]).trim().to_owned()
}

fn connect(addr: &str, request: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    // The port may close the connection before it has read everything.
    _ = stream.write_all(request);
    stream
}

/// Returns what the port sends until it closes the connection.
fn response(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    if let Err(error) = stream.read_to_end(&mut bytes) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn request(path: &str, header: &str) -> String {
    format!("GET {path} HTTP/1.0\r\n{header}\r\n\r\n")
}

/// Sends a GET with one header, checks the response's status and text, and returns the response.
#[track_caller]
fn expect(addr: &str, path: &str, header: &str, status: u16, text: &str) -> String {
    let response = response(connect(addr, request(path, header).as_bytes()));
    assert!(
        response.starts_with(&format!("HTTP/1.0 {status} ")) && response.contains(text),
        "{path}: {response}"
    );
    response
}

fn bearer(cluster: &Cluster, credential: &Path, args: &[&str]) -> String {
    format!(
        "Authorization: Bearer {}",
        cluster.dfs_as(credential, &[&["page", "--bearer"], args].concat()).trim()
    )
}

/// Returns the path and query of a new login link.
fn link(cluster: &Cluster, master: &str) -> String {
    cluster.dfs(&["page"]).trim().strip_prefix(&format!("http://{master}")).unwrap().to_owned()
}

#[test]
fn status_page_and_api_need_a_login() {
    let cluster = Cluster::secure(&["--servers", "1", "--replicas", "1"]);
    let master = port(&cluster, "master");
    // This handshake never completes. It must delay no request, and time out.
    let stalled = connect(&master, &[0x16, 3, 1]);
    strangers_get_only_health_checks_and_metrics(&cluster, &master);
    let cookie = assert_link_works_once(&cluster, &master);
    tokens_have_a_scope_and_a_lifetime(&cluster, &master);
    revocation_ends_tokens_and_streams(&cluster, &master);
    requests_have_a_size_limit(&master);
    assert_eq!(response(stalled), "");

    let unused = link(&cluster, &master);
    cluster.dev("stop", &["master"]);
    cluster.dev("start", &["master"]);
    let master = port(&cluster, "master");
    expect(&master, "/", &cookie, 200, "page.js");
    expect(&master, &unused, "X: y", 401, "has restarted");
    assert!(cluster.logs().contains("admin port at"));
    assert_eq!(sh(&cluster.local("cluster"), "grep -rlF dfst1- log master/load || true"), "");
}

fn strangers_get_only_health_checks_and_metrics(cluster: &Cluster, master: &str) {
    let routes = include_str!("../../../docs/reference/http-api.md").lines();
    let routes: Vec<_> = routes.filter_map(|line| line.strip_prefix("## `")?.strip_suffix('`')).collect();
    assert!(routes.contains(&"/api/v1/events"), "{routes:?}");
    for route in routes {
        let got = get(master, route).unwrap();
        assert_eq!(
            (got.status, got.header("www-authenticate")),
            (401, Some("Bearer realm=\"dfs\"")),
            "{route}"
        );
        assert!(got.json()["error"].as_str().unwrap().contains("run `dfs page`"), "{got:?}");
    }
    expect(master, "/", "X: y", 401, "run <code>dfs page</code>");
    expect(master, "/login", "X: y", 401, "run <code>dfs page</code>");
    expect(master, "/metrics", "X: y", 200, "dfs_master_security_mode_state{mode=\"secure\"} 1");
    for member in ["master", "cs1", "mount"] {
        let addr = port(cluster, member);
        for path in ["/healthz", "/readyz", "/metrics"] {
            expect(&addr, path, "X: y", 200, "");
        }
    }
    let client = cluster.join("laptop", &["--role", "client"]);
    assert!(refusal(&cluster.try_dfs_as(&client, &["page"])).contains("client"));
}

/// Returns the `Cookie` header of the login.
fn assert_link_works_once(cluster: &Cluster, master: &str) -> String {
    let link = link(cluster, master);
    let ticket = link.strip_prefix("/login?ticket=").unwrap();
    expect(master, STATUS, &format!("Authorization: Bearer {ticket}"), 401, "wrong kind");
    expect(master, &link[..link.len() - 8], "X: y", 401, "incomplete");
    let head = dfs_tests::admin::send(master, "HEAD", &link, master).unwrap();
    assert_eq!((head.status, head.header("set-cookie")), (303, None));

    let got = get(master, &link).unwrap();
    assert_eq!((got.status, got.header("location")), (303, Some("/")));
    let (cookie, attributes) = got.header("set-cookie").unwrap().split_once(';').unwrap();
    assert!(attributes.ends_with("; HttpOnly; SameSite=Lax") && !cookie.contains(ticket), "{got:?}");
    let name = cookie.split_once('=').unwrap().0;
    let cookie = format!("Cookie: {cookie}");
    expect(master, STATUS, &cookie, 200, "\"mode\":\"secure\"");
    expect(master, &link, "X: y", 401, "already used");
    assert!(!expect(master, &link, &cookie, 303, "location: /").contains("set-cookie"));
    expect(master, STATUS, &format!("Cookie: {name}={ticket}"), 401, "wrong kind");
    cookie
}

fn tokens_have_a_scope_and_a_lifetime(cluster: &Cluster, master: &str) {
    let admin = cluster.admin_credential();
    let short = bearer(cluster, &admin, &["--for", "1s"]);
    expect(master, STATUS, &bearer(cluster, &admin, &["--for", "3650d"]), 200, "servers_up");
    expect(master, STATUS, &bearer(cluster, &admin, &["--metrics-only"]), 403, "/metrics only");
    expect(master, STATUS, &format!("{short}{}", "A".repeat(1000)), 401, "incomplete");
    for (args, limit) in
        [(&["--bearer", "--for", "3651d"][..], "3650d"), (&["--for", "31d"], "30d"), (&["--for", "0"], "1s")]
    {
        let said = refusal(&cluster.try_dfs(&[&["page"], args].concat()));
        assert!(said.contains("--for") && said.contains(limit), "{said}");
    }
    assert_eq!(cluster.json(&["page"])["lifetime_s"], 12 * 3600);
    assert_eq!(cluster.json(&["page", "--bearer"])["lifetime_s"], 365 * 86_400);
    std::thread::sleep(Duration::from_secs(1));
    expect(master, STATUS, &short, 401, "has expired");
}

fn revocation_ends_tokens_and_streams(cluster: &Cluster, master: &str) {
    let monitor = cluster.join("watcher", &["--role", "monitor"]);
    let token = bearer(cluster, &monitor, &[]);
    let stream = BufReader::new(connect(master, request("/api/v1/events", &token).as_bytes()));
    let mut events = stream.lines().map(Result::unwrap).filter(|line| line.starts_with("event:"));
    assert_eq!(events.next().unwrap(), "event: view");

    _ = cluster.dfs(&["credential", "revoke", "watcher"]);
    assert_eq!(
        events.take(100).skip_while(|event| event == "event: view").collect::<Vec<_>>(),
        ["event: login"]
    );
    expect(master, STATUS, &token, 401, "was revoked");
}

fn requests_have_a_size_limit(master: &str) {
    let of_size = |size: usize| {
        let padding = "a".repeat(size - request("/healthz", "X: ").len());
        response(connect(master, request("/healthz", &format!("X: {padding}")).as_bytes()))
    };
    assert!([REQUEST_MAX - 1, REQUEST_MAX].map(of_size).iter().all(|response| response.ends_with("ok\n")));
    assert_eq!([REQUEST_MAX + 1, 100 * REQUEST_MAX].map(of_size), ["", ""]);
}

/// Shell functions for a sandbox in which 192.0.2.1 is an address beyond loopback.
const PRELUDE: &str = r#"
    export DFS_STATE_DIR=$PWD/state DFS_MASTER=192.0.2.1
    admin() { dfs --credential master/security/admin.credential "$@"; }
    http() { curl -sS --noproxy '*' --max-time 20 -w ' %{http_code}' "$@"; }
    master() { http --cacert ca.pem --resolve master.dfs.internal:9401:192.0.2.1 "https://master.dfs.internal:9401$1" "${@:2}"; }
    server() { http --cacert ca.pem --resolve chunkserver.dfs.internal:9721:192.0.2.1 "https://chunkserver.dfs.internal:9721$1" "${@:2}"; }
    alerts() { grep -m1 -o '^data: {"alerts":\[[^]]*' <(http -N localhost:9401/api/v1/events "$@" 2>/dev/null); }
"#;

#[track_caller]
fn says(sandbox: &Sandbox, script: &str, texts: &[&str]) {
    let said = sandbox.sh(&format!("{PRELUDE}{script}"));
    assert!(texts.iter().all(|text| said.contains(text)), "{script}: {said}");
}

fn eventually(sandbox: &Sandbox, script: &str) {
    sandbox.wait_for(&format!("{PRELUDE}{script}"));
}

#[test]
fn exposed_ports_follow_a_conversion_without_a_restart() {
    let mut sandbox = Sandbox::enter("127.0.0.1 localhost");
    sandbox.sh("ip address add 192.0.2.1/32 dev lo");
    sandbox.master(1, "--admin 0.0.0.0 --unix $PWD/master.socket");
    eventually(&sandbox, "http -f 192.0.2.1:9401/api/v1/status");
    says(&sandbox, "dfs page", &["http://192.0.2.1:9401/\n"]);
    says(&sandbox, "! dfs page --bearer 2>&1", &["the cluster is open"]);
    says(&sandbox, "http 192.0.2.1:9401/login", &[" 404"]);
    says(&sandbox, "alerts", &["warning", "open and listens beyond loopback"]);

    says(&sandbox, "dfs secure begin --data master", &[]);
    eventually(&sandbox, "http localhost:9401/metrics | grep -F 'security_mode_state{mode=\"mixed\"} 1'");
    let join = "admin token create --role chunkserver | dfs join --token-file - --credential cs1.credential
        admin page --ca > ca.pem
        echo \"Authorization: Bearer $(admin page --bearer --metrics-only)\" > metrics.header
        echo \"Authorization: Bearer $(admin page --bearer)\" > api.header";
    says(&sandbox, join, &[]);
    sandbox.server("cs1", "--master 192.0.2.1 --admin 0.0.0.0 --credential cs1.credential");
    eventually(&sandbox, "http -f localhost:9721/readyz");
    says(&sandbox, "alerts", &["warning", "dfs secure finish"]);
    says(&sandbox, "http -f 192.0.2.1:9401/; http -f 192.0.2.1:9721/metrics; master /metrics -f", &[]);

    says(&sandbox, "admin secure finish", &[]);
    eventually(&sandbox, "http 192.0.2.1:9721/metrics | grep ' 403'");
    strangers_need_tls_and_a_token(&sandbox);
    says(&sandbox, "admin secure data-path authenticate-only", &[]);
    says(&sandbox, "alerts -H @api.header", &["warning", "authenticate-only"]);

    // A server checks tokens without a master, and shows why it is not ready only to their holders.
    sandbox.stop("master");
    eventually(&sandbox, "http localhost:9721/readyz | grep 'no lease'");
    says(&sandbox, "server /readyz -H @metrics.header", &["no lease", " 503"]);
    for stranger in ["server /readyz", "http 192.0.2.1:9721/readyz"] {
        says(&sandbox, stranger, &["failed; for the reason", " 503"]);
    }
}

fn strangers_need_tls_and_a_token(sandbox: &Sandbox) {
    for path in ["/", "/metrics", STATUS, "/login"] {
        says(sandbox, &format!("http 192.0.2.1:9401{path} -H @api.header"), &["use https", " 403"]);
        says(sandbox, &format!("master {path}"), &["dfs page", " 401"]);
    }
    says(sandbox, "http 192.0.2.1:9401/metrics -H 'Host: localhost'", &[" 403"]);
    says(sandbox, "http localhost:9401/metrics -H 'Host: rebound.example'", &[" 403"]);
    says(sandbox, "http localhost:9401/metrics", &[" 200"]);
    says(sandbox, "http -f 192.0.2.1:9401/healthz; http -f 192.0.2.1:9721/readyz; master /readyz -f", &[]);
    says(sandbox, "master /metrics -H @metrics.header", &["dfs_master_beyond_loopback_state 1", " 200"]);
    says(sandbox, "master /api/v1/servers -H @api.header", &["cs1", " 200"]);
    says(sandbox, "server /metrics", &["dfs page --bearer", " 401"]);
    says(sandbox, "server /metrics -H @metrics.header", &["dfs_chunkserver_lease_state 1", " 200"]);
    let login = "link=$(admin page); master \"${link#https://192.0.2.1:9401}\" -iL -c cookies";
    says(sandbox, login, &["HttpOnly; SameSite=Lax; Secure", "page.js", " 200"]);
    // As a local admin, without a credential file.
    says(
        sandbox,
        "dfs --master unix:$PWD/master.socket --credential none page",
        &["http://localhost:9401/login?"],
    );
}
