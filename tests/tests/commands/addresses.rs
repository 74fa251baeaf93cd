//! Host names, default ports and changing addresses in every program, and the network checks of `dfs doctor`.

use std::net::TcpListener;

use dfs_tests::admin;
use dfs_tests::cluster::refusal;
use dfs_tests::sandbox::Sandbox;

const HOSTS: &str = "127.0.0.2 boss\n127.0.0.11 node1\n127.0.0.12 node2";

/// Starts two chunk servers and a mount, giving only host names.
fn start_by_name(sandbox: &mut Sandbox) {
    sandbox.master(2, "--listen boss --admin boss");
    sandbox.server("cs1", "--master boss --listen node1 --admin node1");
    sandbox.server("cs2", "--master boss --listen node2 --admin node2");
    sandbox.mount("mnt", "--master boss --admin boss");
}

/// Writes several files, so that both servers are likely to be a primary, and checks both replicas.
fn assert_replicates(sandbox: &Sandbox, prefix: &str) {
    sandbox.sh("head -c 1200000 /dev/urandom > data");
    for file in (0..6).map(|n| format!("mnt/{prefix}{n}")) {
        sandbox.sh(&format!("dd if=data of={file} bs=1M conv=fsync; cmp data {file}"));
        sandbox.wait_for(&format!("dfs --json file info {file} | jq -e '.chunks[0].members | length == 2'"));
    }
    sandbox.wait_for("dfs --master boss fsck");
}

fn doctor(sandbox: &Sandbox) -> String {
    String::from_utf8_lossy(&sandbox.try_sh("dfs --master boss doctor --etc etc").stdout).into_owned()
}

#[test]
fn every_option_takes_a_name_without_a_port() {
    let mut sandbox = Sandbox::enter(&format!("{HOSTS}\n127.0.0.3 boss"));
    start_by_name(&mut sandbox);
    assert_replicates(&sandbox, "a");
    sandbox.sh(
        "dfs --master 127.0.0.2:9400 status; dfs --master 127.0.0.3 status; dfs --master unknown,boss status",
    );
    sandbox.sh("dfs --master boss backup one; dfs-master backup --from boss --to two");
    sandbox.sh("mkdir mnt/sub; touch mnt/sub/inside");
    sandbox.mount("sub", "--master unknown,boss:/sub");
    sandbox.sh("dfs file info sub/inside");
    for (addr, host) in [
        ("127.0.0.2:9401", "boss:9401"),
        ("127.0.0.3:9401", "boss"),
        ("127.0.0.11:9721", "node1"),
        ("127.0.0.2:9731", "boss"),
    ] {
        assert_eq!(admin::send(addr, "GET", "/healthz", host).unwrap().status, 200, "{addr}");
        assert_eq!(admin::send(addr, "GET", "/healthz", "other.example").unwrap().status, 421, "{addr}");
    }
    sandbox
        .sh(r#"mkdir -p etc/dfs; printf 'data = "%s/master"\nlisten = "boss"\n' $PWD > etc/dfs/master.toml"#);
    let report = doctor(&sandbox);
    for line in [
        "port boss: is in use by dfs-master",
        "node1:9720 is reachable",
        "ok       peers of cs1",
        "ok       peers of cs2",
    ] {
        assert!(report.contains(line), "{line}: {report}");
    }
    sandbox.stop("master");
    sandbox.wait_for("dfs rebuild-namespace --server node1 --server node2");
}

#[test]
fn dead_addresses_of_a_name_are_skipped() {
    // The resolver sorts by common prefix with 127.0.0.1, so the dead addresses come first.
    let dead = "127.0.0.1 boss node1 node2\n127.0.0.2 boss node1 node2";
    let mut sandbox = Sandbox::enter(&format!("{dead}\n127.0.0.10 boss\n127.0.0.11 node1\n127.0.0.12 node2"));
    let _never_reply = [9400, 9720, 9725].map(|port| TcpListener::bind(("127.0.0.2", port)).unwrap());
    sandbox.master(2, "--listen 127.0.0.10");
    sandbox.server("cs1", "--master boss --listen 127.0.0.11 --advertise node1:9720");
    sandbox.server("cs2", "--master boss --listen 127.0.0.12:9725 --advertise node2");
    sandbox.mount("mnt", "--master boss");
    assert_replicates(&sandbox, "a");
    sandbox.sh("dfs --master boss backup one; dfs-master backup --from boss --to two");
}

#[test]
fn daemons_are_found_again_at_new_addresses() {
    let mut sandbox = Sandbox::enter(HOSTS);
    start_by_name(&mut sandbox);
    assert_replicates(&sandbox, "a");

    // Each server takes the other's address, so a stale lookup still gives a connection.
    sandbox.stop("cs1");
    sandbox.stop("cs2");
    sandbox.server("cs1", "--master boss --listen 127.0.0.12 --advertise node1");
    sandbox.server("cs2", "--master boss --listen 127.0.0.11 --advertise node2");
    assert!(doctor(&sandbox).contains("error    port of cs1"));
    sandbox.set_hosts("127.0.0.2 boss\n127.0.0.12 node1\n127.0.0.11 node2");
    assert_replicates(&sandbox, "b");

    sandbox.stop("cs2");
    sandbox.server("cs2", "--master boss --listen 127.0.0.22");
    assert_replicates(&sandbox, "c");

    sandbox.stop("master");
    sandbox.set_hosts("127.0.0.3 boss\n127.0.0.12 node1");
    sandbox.master(2, "--listen boss");
    assert_replicates(&sandbox, "d");
}

#[test]
fn doctor_reports_a_server_that_cannot_reach_its_peer() {
    let mut sandbox = Sandbox::enter(HOSTS);
    sandbox.sh("grep -v node2 hosts > cs1.hosts");
    start_by_name(&mut sandbox);
    let report = doctor(&sandbox);
    let fault = "error    peers of cs1: cannot reach cs2 at node2:9720: cannot resolve node2";
    for line in ["ok       port of cs2", "ok       peers of cs2", fault] {
        assert!(report.contains(line), "{line}: {report}");
    }
    for (address, line) in [
        ("127.0.0.99", "127.0.0.99:9720: connection refused"),
        ("127.0.0.11", "a different process replies there"),
        ("127.0.0.12", "ok       peers of cs1"),
    ] {
        sandbox.sh(&format!("sed s/127.0.0.12/{address}/ hosts > cs1.hosts"));
        sandbox.wait_for(&format!("(dfs --master boss doctor || true) | grep '{line}'"));
    }
}

#[test]
fn bad_addresses_fail_with_one_clear_line() {
    let sandbox = Sandbox::enter(HOSTS);
    sandbox.sh("dfs-master init --open --data master; mkdir disk");
    for (command, reason) in [
        ("dfs --master unknown status", "cannot resolve unknown"),
        ("dfs --master boss status", "127.0.0.2:9400: connection refused"),
        ("dfs --master 9400 status", "is not an address"),
        ("dfs-master run --data master --listen unknown", "cannot resolve unknown"),
        ("dfs-master run --data master --admin unknown", "cannot resolve unknown"),
        ("dfs-chunkserver --disk disk --master boss:x --listen node1", "is not an address"),
        (
            "dfs-chunkserver --disk disk --master boss --listen unknown --log-level warn",
            "cannot resolve unknown",
        ),
        ("dfs-chunkserver --disk disk --master boss --advertise node1:x", "expected HOST[:PORT]"),
    ] {
        let message = refusal(&sandbox.try_sh(command));
        assert!(message.contains(reason), "{command}: {message}");
    }
}
