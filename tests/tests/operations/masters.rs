//! The `dfs` command on a group of three masters: finding the leader, failovers, refusals and diagnostics.
//! commands/membership.rs joins and removes masters.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use dfs_proto::group::GroupReport;
use dfs_tests::cluster::{Cluster, binaries, refusal, sh};
use rustix::process::Signal;
use serde_json::Value;

/// A command that runs in the background, and is killed on drop.
struct Running {
    child: Child,
    /// Its standard output and standard error.
    output: BufReader<std::io::PipeReader>,
}

impl Running {
    fn start(master: &str, args: &[&str]) -> Running {
        let (reader, writer) = std::io::pipe().unwrap();
        let mut command = Command::new("timeout");
        command.arg("120").arg(binaries().join("dfs")).args(["--master", master]).args(args);
        command.stdin(Stdio::null()).stdout(writer.try_clone().unwrap()).stderr(writer);
        Running { child: command.spawn().unwrap(), output: BufReader::new(reader) }
    }

    /// Reads up to the next line that contains `text`.
    fn expect(&mut self, text: &str) {
        let mut read = String::new();
        while !read.contains(text) {
            assert_ne!(self.output.read_line(&mut read).unwrap(), 0, "ended without {text:?}: {read}");
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // `timeout` forwards SIGTERM, but could not forward SIGKILL.
        _ = rustix::process::kill_process(rustix::process::Pid::from_child(&self.child), Signal::TERM);
        _ = self.child.wait();
    }
}

fn assert_has(text: &str, parts: &[&str]) {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    for part in parts {
        assert!(words.contains(part), "no {part:?} in:\n{text}");
    }
}

fn assert_refused(cluster: &Cluster, args: &[&str], reason: &str) {
    assert_has(&refusal(&cluster.try_dfs(args)), &[reason]);
}

/// Returns the findings about the group as `LEVEL WHAT: FOUND` lines. Others depend on the test machine.
fn doctor(cluster: &Cluster) -> String {
    let output = cluster.try_dfs(&["--json", "doctor", "--etc", "/nonexistent"]);
    let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap();
    let line = |finding: &Value| {
        let [level, what, found] = ["level", "what", "found"].map(|key| finding[key].as_str().unwrap());
        let is_about_group =
            ["master", "quorum", "voters", "versions"].iter().any(|word| what.contains(word));
        (is_about_group && !what.starts_with("dfs-master")).then(|| format!("{level} {what}: {found}\n"))
    };
    findings.iter().filter_map(line).collect()
}

/// Returns the files under `cluster/` in a new support bundle, and its list of missing items.
fn bundle(cluster: &Cluster) -> String {
    let file = cluster.local("bundle.tar.gz").display().to_string();
    assert_has(&cluster.dfs(&["support-bundle", &file, "--etc", "/nonexistent"]), &["files"]);
    let script =
        "tar -tzf bundle.tar.gz | grep /cluster/; tar -xzOf bundle.tar.gz --wildcards '*/missing.txt'";
    sh(&cluster.local(""), script)
}

#[test]
fn commands_work_through_any_master() {
    let cluster = Cluster::group(3, &[]);
    sh(&cluster.mount(), "echo data > file; sync file");
    let (leader, file) = (cluster.leader(), cluster.path("file").display().to_string());
    for master in ["master1", "master2", "master3"] {
        for (args, expected) in [
            (&["status"][..], "3 of 3 voters up; 1 failure is tolerated"),
            (&["status"], &format!("leader {leader}")),
            (&["master", "list"], &format!("{leader} {} leader up", cluster.addr_of(&leader))),
            (&["top"], "3 of 3 masters up"),
            (&["fsck"], "clean"),
            (&["goal", "set", &file, "2"], "changed"),
            (&["file", "info", &file], "/file"),
        ] {
            let output = cluster.try_dfs_at(&cluster.addr_of(master), args);
            assert!(output.status.success(), "{master} {args:?}: {output:?}");
            assert_has(&String::from_utf8_lossy(&output.stdout), &[expected]);
        }
    }
    let findings = doctor(&cluster);
    assert_has(
        &findings,
        &["good quorum", "good versions", "good port of master master3", "share the host 127.0.0.1"],
    );
    assert!(!findings.contains("wrong"), "{findings}");
    assert_has(
        &bundle(&cluster),
        &["cluster/masters.json", "cluster/master-1.json", "cluster/master-3.json"],
    );
}

#[test]
fn waiting_commands_follow_a_failover_from_the_leaders_address() {
    let cluster = Cluster::group(3, &[]);
    cluster.dev("stop", &["cs3"]);
    cluster.wait_for("cs3 is down", |status| status["servers_up"] == 2);
    sh(&cluster.mount(), "echo data > file; sync file");
    let old = cluster.leader();
    let addr = cluster.addr_of(&old);
    let mut events = Running::start(&addr, &["events", "--follow"]);
    let mut top = Running::start(&addr, &["top", "--number", "100", "--chunks", "0"]);
    // The drain cannot finish before cs3 is back.
    let mut drain = Running::start(&addr, &["server", "drain", "cs1", "--force", "--wait"]);
    drain.expect("is being drained");
    events.expect("server drain cs1");
    top.expect("3 of 3 masters up");

    cluster.dev("pause", &[&old]);
    top.expect("2 of 3 masters up");
    cluster.dev("start", &["cs3"]);
    drain.expect("safe to remove");
    assert_has(&cluster.dfs(&["server", "undrain", "cs1"]), &["accepts replicas again"]);
    events.expect("server undrain cs1");
}

#[test]
fn fsck_continues_after_a_failover() {
    let cluster = Cluster::group(3, &["--replicas", "3"]);
    sh(&cluster.mount(), "echo data > file; sync file");
    let leader = cluster.leader();
    // The check cannot get past a paused server.
    cluster.send_signal("cs3", Signal::STOP);
    let mut fsck = Running::start(&cluster.addr_of(&leader), &["fsck", "--verbose"]);
    fsck.expect("tombstones");
    cluster.send_signal(&leader, Signal::KILL);
    cluster.resume("cs3");
    fsck.expect("clean: 2 inodes, 1 chunks, 3 replicas");
}

#[test]
fn hand_over_prints_the_new_leader() {
    let cluster = Cluster::group(3, &[]);
    let old = cluster.leader();
    let printed = cluster.dfs(&["master", "hand-over"]);
    let new = cluster.leader();
    assert_ne!(new, old);
    assert_has(&printed, &[&new, "is now the leader"]);
    assert_has(&cluster.dfs(&["master", "hand-over", &new]), &["is already the leader"]);
    for (text, name) in [
        ("1".to_owned(), "master1"),
        (cluster.addr_of("master3"), "master3"),
        ("master2".to_owned(), "master2"),
    ] {
        let report: GroupReport =
            serde_json::from_value(cluster.json(&["master", "hand-over", &text])).unwrap();
        assert!(
            report.serving && report.masters.iter().any(|m| m.name == name && report.leader == Some(m.id))
        );
        assert_eq!(cluster.leader(), name);
        sh(&cluster.mount(), &format!("echo {name} >> leaders"));
    }
    assert_eq!(sh(&cluster.mount(), "cat leaders"), "master1\nmaster3\nmaster2\n");
    assert_refused(&cluster, &["master", "hand-over", "master9"], "no master \"master9\"");
}

#[test]
fn changes_that_would_lose_the_quorum_are_refused() {
    let cluster = Cluster::group(3, &[]);
    let (leader, followers) = (cluster.leader(), cluster.followers());
    let (down, up) = (&followers[0], &followers[1]);
    cluster.dev("kill", &[down]);
    let before =
        cluster.wait_for_group("a master is down", |group| group.masters.iter().any(|m| m.up == Some(false)));
    assert_has(
        &cluster.dfs(&["master", "list"]),
        &["follower down", "2 of 3 voters up; no failure is tolerated"],
    );
    assert_has(&cluster.dfs(&["status"]), &[&format!("member {down}"), "is down"]);
    assert_has(&doctor(&cluster), &["advice quorum", &format!("wrong master {down}")]);

    assert_refused(&cluster, &["master", "remove", up], "quorum");
    assert_refused(&cluster, &["master", "remove", &leader], "quorum");
    assert_refused(&cluster, &["master", "hand-over", down], "cannot hand over");
    let after = cluster.wait_for_group("a leader", |_| true);
    assert_eq!((after.term, after.masters.len()), (before.term, 3));

    assert_has(&cluster.dfs(&["master", "remove", down]), &["was removed", "2 of 2 voters up"]);
    assert_has(&doctor(&cluster), &["advice voters: 2 voters"]);
    sh(&cluster.mount(), "echo data > file; sync file");
}

#[test]
fn masters_are_queried_directly_without_a_quorum() {
    let cluster = Cluster::group(3, &[]);
    let (leader, followers) = (cluster.leader(), cluster.followers());
    let (paused, left) = (&followers[0], &followers[1]);
    cluster.dev("pause", &[paused]);
    cluster.dev("kill", &[&leader]);
    assert_refused(&cluster, &["status"], "cannot find the leader");
    assert_refused(&cluster, &["master", "remove", &leader], "dfs master list");

    let output = cluster.try_dfs_at(&cluster.addr_of(left), &["master", "list"]);
    assert!(output.status.success(), "{output:?}");
    let row = |name: &str, state| format!("{name} {} follower {state}", cluster.addr_of(name));
    let rows = [row(&leader, "unreachable"), row(paused, "unreachable"), row(left, "up")];
    let list = String::from_utf8_lossy(&output.stdout);
    assert_has(&list, &rows.each_ref().map(String::as_str));
    assert_has(&list, &["1 of 3 voters up; no quorum", "connection refused", "timed out"]);
    let report: GroupReport = serde_json::from_value(cluster.json(&["master", "list"])).unwrap();
    assert_eq!((report.serving, report.leader), (false, None));
    assert_has(
        &doctor(&cluster),
        &["wrong quorum", &format!("good port of master {left}"), &format!("wrong port of master {paused}")],
    );
    assert_has(&bundle(&cluster), &["cluster/masters.json", "cannot find the leader"]);

    cluster.dev("resume", &[paused]);
    cluster.wait_for_group("a leader with one follower", |group| {
        group.masters.iter().filter(|master| master.up == Some(true)).count() == 2
    });
    assert_has(&cluster.dfs(&["status"]), &["2 of 3 voters up"]);
}
