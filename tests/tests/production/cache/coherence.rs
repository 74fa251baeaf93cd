//! Hits survive restarts and changes of replicas, and never show old, foreign or forbidden data.

use std::fs::File;
use std::io::Read;
use std::time::Duration;

use dfs_tests::cluster::Cluster;
use dfs_tests::real::clock;

use super::{
    ADMIN, CLUSTER, Cached, DATA, DISK, ServersCut, compare, compare_from_cache, compare_trees, count, fill,
    make_files, master_requests, report_of, warm,
};
use crate::rig::User::{Nobody, Root};
use crate::rig::{MIB, Rig, TEAM, exceeds, open_to_users, replicas, samples_at};

fn hits_survive_a_remount_a_restart_and_a_crash(cached: &mut Cached) {
    let rig = cached.rig;
    compare(rig);
    rig.retry(10, Nobody, &format!("dfs warm --check {DATA}"));
    let requests = master_requests(rig, || compare_from_cache(rig));
    assert!(requests <= 30.0, "the second pass has sent {requests} requests");
    assert!(count(rig, "hit_bytes") >= 70 * MIB, "the hits were not counted");
    assert!(samples_at(ADMIN, &["dfs_mount_cache_hits_total "])[0] >= 1.0);
    cached.remount("");
    compare_from_cache(rig);
    rig.sh(&format!("dfs-fuse --restart {}", rig.absolute("cached")));
    compare_from_cache(rig);
    cached.client.kill().unwrap();
    cached.mount("");
    compare_from_cache(rig);
}

fn hits_survive_more_replicas_a_failover_and_coding(cached: &mut Cached) {
    let (rig, large) = (cached.rig, format!("{TEAM}/large"));
    rig.sh(&format!("dfs goal set {large} 3"));
    rig.wait_for_chunks(90, &large, |chunk| replicas(chunk) == 3);
    cached.remount("");
    compare_from_cache(rig);
    rig.cluster.dev("kill", &["cs1"]);
    rig.cluster.dev("start", &["cs1"]);
    rig.kill_leader();
    rig.wait_until_servers_are_up();
    rig.encode(&large, "2+1");
    cached.remount("");
    compare_from_cache(rig);
}

fn coded_data_is_cached(rig: &Rig) {
    warm(rig, &format!("--evict {DATA}/large"));
    compare(rig);
    rig.retry(10, Nobody, &format!("dfs warm --check {DATA}"));
    compare_from_cache(rig);
}

/// Overwrites, truncates, punches and replaces files in `dir` and in `expected`. Each round changes other ranges.
fn change(rig: &Rig, dir: &str, round: u32) {
    rig.sh("head -c 5000 /dev/urandom >patch");
    let (truncated, hole) = (round * 2000, round * 20_000);
    for (user, dir) in [(Root, "expected"), (Nobody, dir)] {
        let script = format!(
            "dd if=patch of={dir}/large bs=5000 seek=64M oflag=seek_bytes conv=notrunc
             dd if=patch of={dir}/small/0001 conv=notrunc
             truncate -s -{truncated} {dir}/small/0002; truncate -s +{truncated} {dir}/small/0002
             fallocate --punch-hole --offset {hole} --length 4096 {dir}/large
             cp patch {dir}/small/new; mv -f {dir}/small/new {dir}/small/0003"
        );
        rig.sh_as(user, &script);
    }
}

fn reads_see_writes_before_and_after_finalization(rig: &Rig) {
    for (round, writer) in [(1, TEAM), (2, DATA)] {
        change(rig, writer, round);
        compare(rig);
        rig.wait_until_finalized(90);
        compare(rig);
        fill(rig);
        compare_from_cache(rig);
    }
}

fn open_descriptor_sees_a_write_of_another_client(rig: &Rig) {
    let mut file = File::open(rig.cluster.local(DATA).join("large")).unwrap();
    file.read_exact(&mut [0; 4096]).unwrap();
    for (user, dir) in [(Root, "expected"), (Nobody, TEAM)] {
        rig.sh_as(user, &format!("dd if=patch of={dir}/large bs=4096 seek=1 conv=notrunc"));
    }
    let mut rest = Vec::new();
    // A stat would refresh the cache, and `read_to_end` on a bare file makes one.
    file.take(u64::MAX).read_to_end(&mut rest).unwrap();
    assert!(rest == rig.read("expected/large")[4096..], "the descriptor has read old data");
}

fn snapshot_shares_entries_and_keeps_its_data(rig: &Rig) {
    fill(rig);
    rig.sh(&format!("dfs snapshot create {TEAM} before; cp -r expected before"));
    change(rig, TEAM, 3);
    compare(rig);
    let _cut = ServersCut::new(rig);
    compare_trees(rig, "before", &format!("{DATA}/.snapshots/before"));
}

fn permissions_apply_to_cached_data(rig: &Rig) {
    rig.sh(&format!("install -m 600 expected/small/0005 {TEAM}/secret"));
    rig.retry(60, Root, &format!("dfs warm {DATA}/secret"));
    rig.fails(Nobody, &format!("cat {DATA}/secret"), "Permission denied");
    rig.fails(Nobody, &format!("dfs warm {DATA}/secret"), "secret: Permission denied");
    rig.fails(Nobody, &format!("ls {DISK}/cache/dfs-cache-0"), "Permission denied");
    rig.sh(&format!("rm {TEAM}/secret"));
}

fn revoked_client_serves_nothing(rig: &Rig) {
    let read = |name| format!("timeout 20 dd if={DATA}/{name} iflag=direct bs=4096 count=1 of=/dev/null");
    fill(rig);
    rig.sh_as(Nobody, &read("large"));
    rig.revoke_client();
    clock::within(Duration::from_secs(30), "the client refuses reads", || {
        rig.attempt(Nobody, &read("large")).is_err_and(|error| error.contains("Permission denied"))
    });
    rig.fails(Nobody, &read("small/0005"), "Permission denied");
}

/// The other cluster has the same chunk IDs.
fn another_cluster_gets_its_own_data(cached: &mut Cached) {
    let rig = cached.rig;
    cached.client.kill().unwrap();
    rig.sh("umount cached");
    let option = format!("cachedir={}/cache", rig.absolute(DISK));
    let other = Cluster::up(&["-o", &option, "--", "master", "--close-after=1s"]);
    open_to_users(&other);
    let mount = other.mount().display().to_string();
    rig.sh(&format!(
        "mkdir others {mount}/team; head -c 2200000 /dev/urandom | split -b 11000 -a 4 -d - others/
         cp others/* {mount}/team"
    ));
    rig.retry(20, Nobody, &format!("dfs warm {mount}/team"));
    assert!(
        exceeds(&report_of(rig, &mount)["used_bytes"], 70 << 20),
        "it does not use the first cluster's cache"
    );
    compare_trees(rig, "others", &format!("{mount}/team"));
}

#[test]
fn disk_cache_never_shows_old_foreign_or_forbidden_data() {
    let rig = &Rig::up(CLUSTER);
    make_files(rig, 70, 200);
    let cached = &mut Cached::new(rig, 1000);
    hits_survive_a_remount_a_restart_and_a_crash(cached);
    hits_survive_more_replicas_a_failover_and_coding(cached);
    coded_data_is_cached(rig);
    reads_see_writes_before_and_after_finalization(rig);
    open_descriptor_sees_a_write_of_another_client(rig);
    snapshot_shares_entries_and_keeps_its_data(rig);
    permissions_apply_to_cached_data(rig);
    revoked_client_serves_nothing(rig);
    another_cluster_gets_its_own_data(cached);
}
