//! `dfs dev` with one and with several masters.

use std::process::Command;

use std::time::Duration;

use dfs_tests::cluster::{Cluster, binaries, refusal, sh};
use dfs_tests::real::clock;

fn assert_refused(cluster: &Cluster, args: &[&str], reason: &str) {
    let mut command = Command::new(binaries().join("dfs"));
    command.args(["dev", args[0], "--dir"]).arg(cluster.local("cluster")).args(&args[1..]);
    let message = refusal(&command.output().expect("dfs runs"));
    assert!(message.contains(reason), "{args:?}: {message}");
}

/// Asserts that `dfs dev up` fails to start `member`. Unlike a refusal, that also prints the end of its log.
fn assert_start_fails(cluster: &Cluster, args: &[&str], member: &str) {
    let mut command = cluster.command("dfs");
    command.args(["dev", "up", "--dir"]).arg(cluster.local("cluster")).args(args);
    let output = command.output().expect("dfs runs");
    let reason = format!("{member} exited during startup");
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(&reason),
        "{output:?}"
    );
}

/// Returns a process's line of `dfs dev status`.
fn state(cluster: &Cluster, name: &str) -> String {
    let status = cluster.dev("status", &[]);
    status.lines().find(|line| line.starts_with(&format!("{name} "))).expect("a listed process").to_owned()
}

fn voters(cluster: &Cluster) -> usize {
    let group: dfs_proto::group::GroupReport =
        serde_json::from_value(cluster.json(&["master", "list"])).expect("a report");
    group.voters().count()
}

#[test]
fn leader_is_selected_by_its_role() {
    let cluster = Cluster::group(3, &["--servers", "2"]);
    assert_eq!(voters(&cluster), 3);
    let addrs = ["master1", "master2", "master3"].map(|name| cluster.addr_of(name));
    assert_eq!(cluster.dev("addr", &[]).trim(), addrs.join(","));
    for (action, undo, shown) in
        [("kill", "start", "stopped"), ("stop", "start", "stopped"), ("pause", "resume", "paused")]
    {
        let leader = cluster.leader();
        assert!(state(&cluster, &leader).contains("running, leader"));
        assert_eq!(cluster.dev("admin", &["leader"]), cluster.dev("admin", &[&leader]));
        assert_eq!(cluster.dev(action, &["leader"]), format!("{leader}\n"));
        assert!(state(&cluster, &leader).contains(shown), "{action}");
        sh(&cluster.mount(), &format!("echo {action} >> actions"));
        assert_eq!(cluster.dev(undo, &[&leader]), "");
        cluster.wait_for_masters();
    }
    assert_eq!(cluster.dev("logs", &["master2"]).lines().next(), cluster.log_of("master2").lines().next());
    assert_refused(&cluster, &["start", "leader"], "use its name");
    assert_refused(&cluster, &["kill", "master"], "it has master1, master2, master3");
    assert_refused(&cluster, &["kill", "master4"], "no master4");

    cluster.dev("down", &[]);
    assert!(!cluster.dev("status", &[]).contains("running"));
    assert_refused(&cluster, &["up", "--masters", "1"], "cannot be reduced");
    cluster.dev("up", &[]);
    assert_eq!(cluster.dev("addr", &[]).trim(), addrs.join(","));
    assert_eq!(sh(&cluster.mount(), "cat actions"), "kill\nstop\npause\n");
}

#[test]
fn removed_master_joins_again_once_its_directory_is_deleted() {
    let cluster = Cluster::group(3, &["--servers", "2"]);
    sh(&cluster.mount(), "echo data > file");
    assert!(cluster.dfs(&["master", "remove", "master1"]).contains("was removed"));
    cluster.wait_for("master1 exits", |_| state(&cluster, "master1").contains("stopped"));
    cluster.dev("down", &[]);
    cluster.dev("up", &[]);
    assert_eq!(voters(&cluster), 2);
    std::fs::remove_dir_all(cluster.dir_of("master1")).expect("the directory exists");
    cluster.dev("start", &["master1"]);
    cluster.wait_for_group("three voters", |group| group.voters().count() == 3);
    assert!(cluster.dfs(&["master", "hand-over", "master1"]).contains("master1 (4) is now the leader"));
    assert_eq!(sh(&cluster.mount(), "cat file"), "data\n");
}

#[test]
fn single_master_keeps_its_name_until_the_cluster_grows() {
    let cluster = Cluster::up(&["--servers", "2"]);
    sh(&cluster.mount(), "echo data > file");
    let addr = cluster.addr_of("master");
    assert_eq!(cluster.dev("addr", &[]).trim(), addr);
    assert_eq!(cluster.dev("kill", &["leader"]), "master\n");
    assert_eq!(cluster.dev("start", &["master1"]), "");
    assert!(cluster.dir_of("master").exists() && !cluster.dir_of("master1").exists());
    assert_refused(&cluster, &["kill", "master2"], "no master2");
    for count in ["0", "2", "4", "7", "x"] {
        assert_refused(&cluster, &["up", "--masters", count], "1, 3 or 5");
    }
    assert_refused(&cluster, &["up", "--masters", "5"], "master is already running");

    cluster.dev("down", &[]);
    cluster.dev("up", &["--masters", "5"]);
    assert_eq!((voters(&cluster), cluster.addr_of("master1")), (5, addr));
    assert_eq!(sh(&cluster.mount(), "cat file"), "data\n");
}

#[test]
fn mount_point_is_remembered_only_once_it_has_worked() {
    let cluster = Cluster::up(&["--servers", "2"]);
    sh(&cluster.mount(), "echo data > file");
    cluster.dev("down", &[]);
    std::fs::File::create(cluster.local("obstacle")).expect("a local file");
    let [blocked, other] = ["obstacle/mnt", "other"].map(|name| cluster.local(name).display().to_string());

    // A failure leaves the previous mount point and its options.
    assert_refused(&cluster, &["up", "--mount", &blocked], "Not a directory");
    assert_start_fails(&cluster, &["--mount", &other, "-o", "cachesize=x"], "mount");
    cluster.dev("up", &[]);
    assert_eq!(sh(&cluster.mount(), "cat file"), "data\n");
    cluster.dev("down", &[]);

    // One that has worked survives its own failure.
    cluster.dev("up", &["--mount", &other]);
    cluster.dev("down", &[]);
    sh(&cluster.local(""), "rmdir other && touch other");
    assert_refused(&cluster, &["up"], "File exists");
    sh(&cluster.local(""), "rm other");
    cluster.dev("up", &[]);
    assert_eq!(sh(&cluster.local("other"), "cat file"), "data\n");

    // A new cluster is left without a mount, also if an earlier process failed first.
    cluster.dev("down", &["--wipe"]);
    assert_start_fails(&cluster, &["--mount", &blocked, "--", "cs", "--unknown"], "cs1");
    assert_refused(
        &cluster,
        &["up", "--mount", &blocked, "--", "cs", "--io-threads", "2"],
        "Not a directory",
    );
    cluster.dev("up", &[]);
    assert_refused(&cluster, &["start", "mount"], "no mount in this cluster");
}

#[test]
fn mount_survives_its_client_and_commands_reach_both_processes() {
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1"]);
    let script = r#"old=$(cat cluster/run/mount.pid); mkdir mnt/d; cd mnt/d; touch a b c d e; rm a; kill -9 $old
        while [ -e /proc/$old ]; do sleep 0.05; done; echo *"#;
    assert_eq!(sh(&cluster.local(""), script), "b c d e\n");
    let client = || std::fs::read_to_string(cluster.local("cluster/run/mount.pid")).unwrap();
    let successor = client();
    assert!(state(&cluster, "mount").contains(successor.trim()));
    for (action, undo, shown) in
        [("pause", "resume", "paused"), ("kill", "start", "stopped"), ("stop", "start", "stopped")]
    {
        cluster.dev(action, &["mount"]);
        clock::within(Duration::from_secs(10), shown, || state(&cluster, "mount").contains(shown));
        cluster.dev(undo, &["mount"]);
        assert_eq!(sh(&cluster.mount(), "echo d/*"), "d/b d/c d/d d/e\n");
        assert_eq!(client() == successor, action == "pause");
    }
}
