//! The audit log explains the tree after failovers and a full disk, and a squashed client gains only its listed groups.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use dfs_tests::real::{clock, threads};
use dfs_tests::stop::SetOnDrop;
use serde_json::{Value, json};

use super::{ANN, ANN_ID, BOB_ID, PROGRAM, TEAM2, fail_over, is_second, mount_as, start};
use crate::rig::User::Root;
use crate::rig::{MASTERS, Rig, TEAM, TEAM_GID, find, list};

/// Every kind of change. The last two names would forge a line of the log, and are not UTF-8.
const CHANGES: &str = r#"
    mkdir -p work/deep; cd work
    for n in $(seq 50); do echo $n >deep/$n; done; cp -a deep copy; mv deep moved; chmod 600 moved/1; chgrp $UID moved/2
    ln moved/3 hard; ln -s hard soft; mkfifo pipe; mv moved/4 moved/5; truncate -s 1 moved/10; : >moved/11
    setfacl -m u:4002:r moved/6; setfacl -k moved
    git init -q repo; git -C repo -c user.name=a -c user.email=a@example.com commit -qm a --allow-empty
    touch "$(printf 'x"}\n{"op":"unlink","index":1,"step":0}\xe2\x80\xa8')" "$(printf '\xff\xfe')""#;
/// Runs as a local user of the squashed client, who is in the group of `other` there.
const SQUASHED_WORK: &str = r#"
    cd laptop
    for dir in team listed; do (
        cd $dir; ls; mkdir d; for n in $(seq 30); do echo $n >d/$n; done; test -w .; cat d/*; rm d/1
    ) done
    chgrp 6000 listed/d/2; cat team/work/moved/7
    for call in "ls other" "touch other/x" "cd other" "chgrp 6001 listed/d/3" "cat team/work/moved/1"; do
        if $call; then echo "$call has succeeded"; exit 1; fi
    done"#;

/// Returns the lines of all masters' logs. Fails while a line is being written.
fn log_lines(rig: &Rig) -> Result<Vec<Value>, String> {
    let text = rig.attempt(Root, "cat cluster/master[123]/audit/*.jsonl")?;
    text.lines().map(|line| serde_json::from_str(line).map_err(|error| format!("{error}: {line}"))).collect()
}

#[track_caller]
fn wait_for_line(rig: &Rig, what: &str, is_match: impl Fn(&Value) -> bool) {
    clock::retry(Duration::from_secs(30), what, || {
        log_lines(rig)?.iter().any(&is_match).then_some(()).ok_or("no such line".to_owned())
    });
}

/// Makes the directory `last`, and replays the logs up to it.
#[track_caller]
fn assert_logs_explain_the_tree(rig: &Rig, last: &str) {
    rig.sh(&format!("mkdir mnt/{last}; dfs sync mnt"));
    wait_for_line(rig, "the last change is logged", |line| line["path"] == format!("/{last}"));
    rig.retry(30, Root, &format!("{PROGRAM} replay mnt cluster/master[123]/audit"));
}

fn change_everything(rig: &Rig) {
    let work = format!("{TEAM}/work");
    rig.sh_as(ANN, &format!("cd {TEAM}; {CHANGES}"));
    rig.sh_as(ANN, &format!("dfs snapshot create {work} before; rm -r {TEAM2}/work/copy {TEAM2}/work/hard"));
    let trash: Value =
        serde_json::from_str(&rig.sh_as(ANN, &format!("dfs --json trash list {work}/copy"))).unwrap();
    let entries = list(&trash["entries"]);
    assert!(!entries.is_empty() && entries.iter().all(|entry| is_second(rig, &entry["client"])), "{trash}");
    rig.sh_as(ANN, &format!("dfs trash restore {work}/hard; dfs trash purge {work}/copy/7 --yes"));
    rig.prints("dfs events --kind command", "trash purge (1 entries) in /team/work/copy");
    rig.sh_as(ANN, &format!("dfs clone {work}/moved {work}/clone"));
}

fn squashed_client_gains_only_its_listed_groups(rig: &Rig) {
    rig.sh("install -d -g 6000 -m 770 mnt/listed mnt/other; chgrp 6001 mnt/other");
    let mut laptop = mount_as(rig, "laptop", &["--squash", &format!("{BOB_ID}:{BOB_ID},{TEAM_GID},6000")]);
    rig.prints("dfs credential list", &format!("squash {BOB_ID}:{BOB_ID},{TEAM_GID},6000"));
    fail_over(rig);
    rig.sh(&format!("setpriv --reuid 1000 --regid 1000 --groups 6001 bash -euc '{SQUASHED_WORK}'"));
    assert_eq!(rig.sh("stat -c %u:%g mnt/listed/d/2"), format!("{BOB_ID}:6000\n"));
    rig.sh("umount laptop");
    laptop.wait_gone().unwrap();
}

/// Changes the tree until `stop` is set, and for long enough to cause several checkpoints.
fn storm(rig: &Rig, stop: &AtomicBool) {
    threads::become_user_in(TEAM_GID).unwrap();
    fs::create_dir(rig.cluster.local(TEAM2).join("storm")).unwrap();
    for n in (0..).take_while(|n| *n < 1500 || !stop.load(Ordering::SeqCst)) {
        let dir = rig.cluster.local(&format!("{TEAM2}/storm/{n}"));
        fs::create_dir(&dir).unwrap();
        fs::set_permissions(&dir, Permissions::from_mode(0o700)).unwrap();
        thread::sleep(Duration::from_millis(4));
    }
}

fn lines_name_who_did_what(rig: &Rig) {
    let lines = clock::retry(Duration::from_secs(30), "complete lines", || log_lines(rig));
    let logged = |op: &str, path: &str, fields: Value| {
        let has_fields =
            |line: &Value| fields.as_object().unwrap().iter().all(|(key, value)| line[key] == *value);
        let is_match = |line: &&Value| {
            line["op"] == op && line["path"] == format!("/team/work/{path}") && has_fields(line)
        };
        lines.iter().find(is_match).unwrap_or_else(|| panic!("no {op} of {path} with {fields}"))
    };
    let credential = find(&rig.json("credential list")["credentials"], "name", "second")["id"].clone();
    let unlink = logged("unlink", "copy/7", json!({"uid": ANN_ID, "credential": credential}));
    assert!(is_second(rig, &unlink["client"]), "{unlink}");
    assert!(!logged("purge", "copy/7", json!({"uid": ANN_ID}))["client"].is_null());
    logged("restore", "hard", json!({"uid": ANN_ID}));
    logged("truncate", "moved/10", json!({"size": 1}));
    logged("truncate", "moved/11", json!({"size": 0}));
    logged("acl", "moved/6", json!({}));
    logged("default-acl", "moved", json!({}));
    logged("snapshot-create", ".snapshots/before", json!({"uid": ANN_ID}));
}

fn full_audit_disk_stops_nothing_and_leaves_a_reported_gap(rig: &Rig) {
    let follower = &rig.cluster.followers()[0];
    rig.cluster.dev("stop", &[follower]);
    rig.sh(&format!(
        "mkdir small; mount -t tmpfs -o size=8M none small
         mv cluster/{follower}/audit small; ln -s $PWD/small/audit cluster/{follower}/audit"
    ));
    rig.cluster.dev("start", &[follower]);
    rig.fails(Root, "dd if=/dev/zero of=small/filler bs=64k", "No space");
    rig.sh_as(ANN, &format!("for n in $(seq 200); do mkdir {TEAM}/work/unlogged-$n; done"));
    rig.wait_for(30, "status", |status| {
        let mut masters = status["master_resources"].as_array().into_iter().flatten();
        masters
            .any(|master| master["name"] == *follower && master["resources"]["audit"]["is_failing"] == true)
    });
    rig.prints("dfs status", "audit log is not being written");
    assert!(rig.samples(&MASTERS, &["dfs_master_audit_incomplete_state "]).contains(&1.0));
    rig.sh("rm small/filler");
    wait_for_line(rig, "the gap is logged", |line| {
        line["op"] == "gap" && line["reason"].as_str().is_some_and(|reason| reason.contains("No space"))
    });
}

#[test]
fn every_change_is_in_the_audit_log_or_in_a_reported_gap() {
    let rig = &start("--audit-log=audit --snapshot-records=500");
    let _second = mount_as(rig, "second", &[]);
    change_everything(rig);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&stop);
        scope.spawn(|| storm(rig, &stop));
        fail_over(rig);
        squashed_client_gains_only_its_listed_groups(rig);
    });
    assert_logs_explain_the_tree(rig, "first");
    lines_name_who_did_what(rig);
    rig.fails(ANN, "ls cluster/master1/audit", "Permission denied");
    full_audit_disk_stops_nothing_and_leaves_a_reported_gap(rig);
    assert_logs_explain_the_tree(rig, "second");
}
