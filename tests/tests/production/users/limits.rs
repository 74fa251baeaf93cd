//! `dfs top --by` finds a storm, and rate limits hold across mounts, a dead server and a failover.

use std::path::Path;

use serde_json::{Value, json};

use super::{ANN, ANN_ID, BOB, BOB_ID, PROGRAM, TEAM2, fail_over, is_second, mount_as, start};
use crate::devices::Cgroup;
use crate::rig::User::Root;
use crate::rig::{Job, MASTERS, Rig, TEAM, User, exceeds, list};

/// Waits until the first row of `dfs top --by GROUP` satisfies `holds`.
#[track_caller]
fn wait_for_top(rig: &Rig, group: &str, holds: impl Fn(&Value) -> bool) {
    rig.wait_for(10, &format!("top --by {group}"), |top| holds(&top["rows"][0]));
}

#[track_caller]
fn wait_for_activity(rig: &Rig, seconds: u64, uid: u32, holds: impl Fn(&Value) -> bool) {
    let is_match = |row: &Value| row["uid"] == uid && holds(&row["activity"]);
    rig.wait_for(seconds, "top --by user", |top| list(&top["rows"]).iter().any(is_match));
}

/// Starts a workload of users.py.
fn workload(rig: &Rig, user: User, name: &str, path: &str, seconds: u32) -> Job {
    rig.start(user, &format!("{PROGRAM} {name} {path} {seconds}"))
}

/// Waits for the workloads, and checks the sum of their rates. A busy machine may stay far below a limit, but none may exceed it.
#[track_caller]
fn assert_limited(workloads: [Job; 2], limit: u32) {
    let rate = |job: Job| String::from_utf8(job.finish()).unwrap().trim().parse::<u32>().unwrap();
    let sum: u32 = workloads.map(rate).iter().sum();
    assert!(sum > 0 && sum <= limit * 11 / 10, "{sum} per second under a limit of {limit}");
}

fn storm_leads_dfs_top(rig: &Rig) {
    let hierarchies =
        rig.sh("findmnt -nt cgroup -O pids -o TARGET || true; findmnt -nt cgroup2 -o TARGET || true");
    let unit = format!("storm-{}.service", std::process::id());
    let group = Cgroup::create(Path::new(hierarchies.lines().last().unwrap()).join(&unit));
    rig.sh_as(ANN, &format!("mkdir {TEAM2}/storm"));
    let storm = rig.start(Root, &group.script(&format!("{} {PROGRAM} storm {TEAM2}/storm 12", ANN.prefix())));
    wait_for_top(rig, "user", |row| row["uid"] == ANN_ID && exceeds(&row["activity"]["changes_per_s"], 10));
    wait_for_top(rig, "client", |row| is_second(rig, &row["client"]));
    wait_for_top(rig, "job", |row| row["uid"] == ANN_ID && row["job"] == unit);
    rig.samples(&MASTERS, &[&format!("dfs_master_user_operations_per_second{{uid=\"{ANN_ID}\"")]);
    rig.prints("dfs top", &format!("\n{ANN_ID} "));
    workload(rig, BOB, "stream", &format!("{TEAM}/stream"), 2).finish();
    wait_for_activity(rig, 10, BOB_ID, |it| {
        exceeds(&it["read_bytes_per_s"], 0) && exceeds(&it["written_bytes_per_s"], 0)
    });
    storm.finish();
}

fn only_an_admin_sees_users_and_sets_limits(rig: &Rig) {
    let set = format!("limit set --user {ANN_ID} --ops 1");
    rig.fails(Root, "dfs --credential second.credential top --by user", "");
    rig.fails(Root, &format!("dfs --credential second.credential {set}"), "");
    rig.fails(ANN, &format!("dfs {set}"), "");
}

fn limits_hold_across_mounts_and_faults(rig: &Rig) {
    rig.sh(&format!("dfs limit set --user {ANN_ID} --ops 40; dfs limit set --user {ANN_ID} --bytes 2MB/s"));
    let paths = [format!("{TEAM}/first"), format!("{TEAM2}/second")];
    rig.sh_as(ANN, &format!("mkdir {}", paths.join(" ")));
    let storms = paths.each_ref().map(|dir| workload(rig, ANN, "storm", dir, 10));
    wait_for_activity(rig, 9, ANN_ID, |it| exceeds(&it["waited_us_per_s"], 0));
    assert_limited(storms, 40);

    rig.cluster.dev("kill", &["cs1"]);
    let streams = paths.map(|dir| workload(rig, ANN, "stream", &format!("{dir}.stream"), 15));
    fail_over(rig);
    assert_limited(streams, 2_000_000);
    rig.cluster.dev("start", &["cs1"]);
    let rate = json!({"ops_per_s": 40, "bytes_per_s": 2_000_000});
    assert_eq!(
        rig.json("limit list")["limits"],
        json!([{"subject": {"user": ANN_ID}, "name": null, "rate": rate}])
    );
    rig.prints("dfs events --kind command", &format!("limit set user {ANN_ID} --ops 40"));
}

/// Starts a copy of `data` that would take a day under its limit, and waits for its first block.
fn start_limited_copy(rig: &Rig, dir: &str, name: &str) -> Job {
    rig.sh(&format!("dfs limit set --user {ANN_ID} --bytes 100"));
    let writer = rig.start(ANN, &format!("dd if=data of={dir}/{name} bs=1M status=none"));
    rig.retry(20, Root, &format!("test -s {TEAM2}/{name}"));
    writer
}

fn waiting_calls_delay_no_other_user_and_end_with_the_limit(rig: &Rig) {
    let mut writer = start_limited_copy(rig, TEAM, "slow");
    rig.sh_as(BOB, &format!("timeout 60 cp data {TEAM}/fast; timeout 60 cmp -n 1M data {TEAM2}/slow"));
    rig.sh(&format!("timeout 60 dfs snapshot create {TEAM} limited"));
    rig.sh_as(BOB, &format!("for n in $(seq 100); do head -c 64k data >{TEAM2}/storm.$n; done"));
    let readers: Vec<Job> =
        (1..=100).map(|n| rig.start(ANN, &format!("cmp -n 64k data {TEAM}/storm.{n}"))).collect();
    wait_for_activity(rig, 30, ANN_ID, |it| exceeds(&it["waited_us_per_s"], 80_000_000));
    rig.sh_as(BOB, &format!("cp data {TEAM2}/other; timeout 60 cmp data {TEAM}/other"));
    assert!(writer.is_running(), "the limited writer has ended");
    rig.sh(&format!("dfs limit remove --user {ANN_ID}"));
    writer.finish();
    readers.into_iter().for_each(|reader| _ = reader.finish());
    rig.sh(&format!("cmp data {TEAM2}/slow"));
}

fn waiting_call_survives_a_restart_of_the_client(rig: &Rig) {
    let writer = start_limited_copy(rig, TEAM2, "restarted");
    rig.sh("DFS_STATE_DIR=$PWD/second.state dfs-fuse --restart $PWD/second");
    rig.sh(&format!("dfs limit remove --user {ANN_ID}"));
    writer.finish();
    rig.sh(&format!("cmp data {TEAM}/restarted"));
}

fn limit_of_a_credential_covers_all_its_users(rig: &Rig) {
    rig.sh("dfs limit set --client second --bytes 2MB/s");
    let stream = |(user, name)| workload(rig, user, "stream", &format!("{TEAM2}/{name}"), 10);
    assert_limited([(ANN, "ann"), (BOB, "bob")].map(stream), 2_000_000);
}

#[test]
fn storms_are_found_and_rate_limits_hold() {
    let rig = &start("");
    let _second = mount_as(rig, "second", &[]);
    rig.sh("head -c 8M /dev/urandom >data");
    storm_leads_dfs_top(rig);
    only_an_admin_sees_users_and_sets_limits(rig);
    limits_hold_across_mounts_and_faults(rig);
    waiting_calls_delay_no_other_user_and_end_with_the_limit(rig);
    waiting_call_survives_a_restart_of_the_client(rig);
    limit_of_a_credential_covers_all_its_users(rig);
}
