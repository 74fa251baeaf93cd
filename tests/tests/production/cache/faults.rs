//! `dfs warm`, and a cache that is corrupt, deleted, missing, shared, full, small or slow.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use dfs_tests::real::clock;
use serde_json::Value;

use super::{
    CLUSTER, Cached, DATA, DISK, STATE, ServersCut, assert_warned_once, compare, compare_from_cache, count,
    drop_pages, fill, make_files, report_of, warm,
};
use crate::devices::{Reads, Throttle, space};
use crate::rig::User::{Nobody, Root};
use crate::rig::{MIB, Rig, TEAM, assert_contains, words};

#[track_caller]
fn warm_fails(rig: &Rig, args: &str, message: &str) {
    rig.fails(Nobody, &format!("dfs warm {args}"), message);
}

fn warm_fills_checks_and_evicts(cached: &mut Cached) {
    let rig = cached.rig;
    warm_fails(rig, TEAM, "has no disk cache");
    warm_fails(rig, &format!("--check {DATA}"), "0 B of 41.0 MiB are cached");
    let report: Value = serde_json::from_str(&warm(rig, &format!("--json {DATA}/large"))).unwrap();
    assert!(report["fetched_bytes"] == 40 * MIB && report["cached_bytes"] == 0, "{report}");
    let from_list = format!("find {DATA} -type f -print0 | dfs warm --json --from-list -");
    let report: Value = serde_json::from_str(&rig.sh_as(Nobody, &from_list)).unwrap();
    assert!(report["files"] == 101 && report["fetched_bytes"] == 1_100_000, "{report}");
    compare_from_cache(rig);
    warm(rig, &format!("--evict {DATA}/small"));
    cached.remount("");
    warm(rig, &format!("--check {DATA}/large"));
    warm_fails(rig, &format!("--check {DATA}/small"), "are not cached");
    warm_fails(rig, &format!("{DATA}/absent {DATA}/small"), "absent: No such file");
    warm(rig, &format!("--check {DATA}/small"));
}

fn warm_waits_for_a_file_that_is_being_written(rig: &Rig) {
    let path = format!("{DATA}/open");
    rig.sh_as(Nobody, &format!("touch {path}"));
    let mut file = File::create(rig.cluster.local(&path)).unwrap();
    file.write_all(b"text\n").unwrap();
    warm_fails(rig, &path, "cannot be cached yet");
    drop(file);
    warm(rig, &format!("--wait 1m {path}"));
    rig.sh(&format!("rm {path}"));
}

/// The file is larger than the cache's disk.
fn sparse_file_needs_only_the_space_of_its_data(rig: &Rig) {
    rig.sh("truncate -s 600M sparse; for at in $(seq 0 64 400); do echo x | dd of=sparse bs=1M seek=$at conv=notrunc; done");
    rig.sh_as(Nobody, &format!("cp sparse {TEAM}"));
    warm(rig, &format!("--wait 1m {DATA}/sparse"));
    let cut = ServersCut::new(rig);
    rig.sh(&format!("cmp {DATA}/sparse sparse"));
    drop(cut);
    rig.sh(&format!("rm {DATA}/sparse"));
}

#[track_caller]
fn assert_misses(rig: &Rig, warning: &str) {
    compare(rig);
    assert_warned_once(rig, warning);
}

fn corrupt_or_deleted_cache_is_filled_again(cached: &mut Cached) {
    let rig = cached.rig;
    rig.sh(&format!(
        "for file in {DISK}/cache/*/*.data; do dd if=/dev/urandom of=$file bs=4096 seek=3 count=100 conv=notrunc; done"
    ));
    assert_misses(rig, "checksum");
    fill(rig);
    compare_from_cache(rig);
    cached.remount("");
    rig.sh(&format!("rm -r {DISK}/cache"));
    assert_misses(rig, "");
    fill(rig);
    compare_from_cache(rig);
}

fn cache_that_others_could_read_is_not_used(cached: &mut Cached) {
    let rig = cached.rig;
    cached.unmount();
    rig.sh(&format!("chmod 755 {DISK}/cache/*"));
    cached.mount("");
    assert_misses(rig, "mode 0700");
    assert_eq!(count(rig, "hits"), 0);
    rig.sh(&format!("chmod 700 {DISK}/cache/*"));
}

fn locked_cache_is_taken_over_later(cached: &mut Cached) {
    let rig = cached.rig;
    cached.unmount();
    let lock = File::open(rig.cluster.local(DISK).join("cache/dfs-cache-0/.lock")).unwrap();
    lock.lock().unwrap();
    cached.mount("");
    assert_misses(rig, "another mount uses it");
    drop(lock);
    rig.retry(10, Nobody, &format!("dfs warm --check {DATA}"));
}

fn missing_cache_and_one_on_dfs_are_not_used(cached: &mut Cached) {
    let rig = cached.rig;
    let missing = format!("cachedir={}/no/disk", rig.absolute(DISK));
    cached.remount(&format!(",{missing}"));
    assert_misses(rig, "does not exist");
    warm_fails(rig, DATA, "is not usable");
    warm_fails(rig, &format!("--evict {DATA}"), "is not usable");
    // A client that goes into the background warns its caller too.
    rig.sh(&format!(
        "mkdir third; unset DFS_CREDENTIAL
         DFS_STATE_DIR=$PWD/{STATE} dfs-fuse --master $DFS_MASTER -o {missing} $PWD/third &>warning; umount third
         grep 'warning: disk cache.*does not exist' warning"
    ));
    cached.remount(&format!(",cachedir={}/cache", rig.absolute(TEAM)));
    assert_misses(rig, "FUSE");
}

fn cache_of_half_the_data_stays_within_its_size(cached: &mut Cached) {
    let rig = cached.rig;
    cached.unmount();
    rig.sh(&format!("rm -r {DISK}/cache"));
    cached.mount(",cachesize=20MiB");
    warm_fails(rig, DATA, "do not fit into a cache of 20.0 MiB");
    (0..3).for_each(|_| compare(rig));
    let used: usize =
        words(&rig.sh(&format!("du -s --block-size=1 {DISK}/cache/dfs-cache-0")))[0].parse().unwrap();
    assert!(used <= 20 * MIB, "the cache has {used} bytes");
    let hit_bytes = count(rig, "hit_bytes");
    assert!(hit_bytes > 20 * MIB, "two passes had only {hit_bytes} bytes of hits");
}

fn warming_replaces_other_data_than_its_own(rig: &Rig) {
    warm(rig, &format!("{DATA}/small"));
    rig.sh_as(Nobody, &format!("head -c 16M /dev/urandom >{TEAM}/other"));
    warm(rig, &format!("--wait 1m {DATA}/other {DATA}/small"));
    rig.sh(&format!("rm {TEAM}/other"));
}

fn cache_makes_room_on_a_disk_that_others_fill(cached: &mut Cached) {
    let (rig, limit) = (cached.rig, Duration::from_secs(10));
    cached.remount("");
    fill(rig);
    // A slow writer would also take the room that the cache makes meanwhile.
    rig.fails(Root, &format!("fallocate -l 1G {DISK}/other"), "No space");
    clock::within(limit, "the cache has made room", || space(rig, DISK)[2].div_ceil(1 << 20) >= 30);
    compare(rig);
    clock::within(limit, "the cache warns", || rig.cluster.log_of("cached").contains("must stay free"));
    assert_warned_once(rig, "must stay free");
    rig.sh(&format!("rm {DISK}/other"));
}

fn slow_cache_is_bypassed(cached: &mut Cached) {
    let rig = cached.rig;
    cached.remount("");
    fill(rig);
    rig.sh(&format!("sync --file-system {DISK}"));
    drop_pages(&rig.cluster.local(DISK).join("cache"));
    let mut throttle = Throttle::new(rig);
    throttle.limit(rig, cached.client.pid().unwrap(), DISK, Reads::Bytes(2000));
    assert_misses(rig, "too slow");
    assert_contains(report_of(rig, "cached")["problem"].as_str().unwrap(), "too slow");
    let restart = format!("dfs-fuse --restart {}", rig.absolute("cached"));
    rig.fails(Root, &restart, "disk of its cache does not respond");
    compare(rig);
    throttle.lift();
    clock::eventually("the cache is used again", || report_of(rig, "cached")["problem"].is_null());
    compare_from_cache(rig);
}

#[test]
fn any_failure_of_the_disk_cache_is_a_miss() {
    let rig = &Rig::up(CLUSTER);
    make_files(rig, 40, 100);
    let cached = &mut Cached::new(rig, 400);
    warm_fills_checks_and_evicts(cached);
    warm_waits_for_a_file_that_is_being_written(rig);
    sparse_file_needs_only_the_space_of_its_data(rig);
    corrupt_or_deleted_cache_is_filled_again(cached);
    cache_that_others_could_read_is_not_used(cached);
    locked_cache_is_taken_over_later(cached);
    missing_cache_and_one_on_dfs_are_not_used(cached);
    cache_of_half_the_data_stays_within_its_size(cached);
    warming_replaces_other_data_than_its_own(rig);
    cache_makes_room_on_a_disk_that_others_fill(cached);
    slow_cache_is_bypassed(cached);
}
