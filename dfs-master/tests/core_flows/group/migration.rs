//! A group that starts from the state of an earlier release.

use dfs_master::core::state::command::{VERSION, version_of};
use dfs_master::core::{DiskSpace, Input};
use dfs_master::wal::EntryKind;
use dfs_proto::admin::{ClusterStatus, Recover};
use dfs_proto::conn::Role;

use super::harness::Group;

/// The record version of release 0.3.0.
const OLD_VERSION: u8 = 7;
/// Newer versions wait until every member has reported that it supports them.
const MIGRATED_VERSION: u8 = 17;

/// Returns the newest record version in the member's log.
fn newest_version(group: &Group, id: u64) -> u8 {
    let commands = group.recovered(id).entries.into_iter().filter(|entry| entry.kind == EntryKind::Command);
    commands.map(|entry| version_of(&entry.data)).max().unwrap_or(0)
}

/// Returns a voter and a learner. The voter has restarted with an old state, and none of its syncs has finished.
fn stalled_voter() -> Group {
    let mut group = Group::single();
    assert_eq!(group.join(VERSION), None);
    group.run(3_000);
    group.isolated.insert(2);
    group.stall_disk(1);
    group.restart_unmigrated(1, OLD_VERSION, |_| {});
    group
}

#[test]
fn migration_does_not_wait_for_a_member_that_is_down() {
    let mut group = Group::of(3);
    (1..=3).for_each(|id| group.restart_unmigrated(id, OLD_VERSION, |_| {}));
    group.isolated.insert(3);
    group.run(5_000);
    assert_eq!(group.report().record_version, MIGRATED_VERSION);
    assert_eq!([1, 2, 3].map(|id| group.core(id).state().is_migrated()), [true, true, false]);
    group.session();

    group.isolated.clear();
    group.run(3_000);
    assert!(group.core(3).state().is_migrated());
    assert_eq!(group.report().record_version, VERSION);
    assert_eq!(group.core(3).state().hash(), group.core(group.leader()).state().hash());
}

#[test]
fn leader_on_hold_serves_without_the_migration_and_migrates_afterwards() {
    let mut group = Group::of(3);
    (1..=3).for_each(|id| group.restart_unmigrated(id, OLD_VERSION, |state| state.group.detached = true));
    group.run(5_000);
    let report = group.order(&Recover { accept: None });
    assert!(report.hold.is_some());
    group.order(&ClusterStatus {});
    assert_eq!(group.report().record_version, OLD_VERSION);
    assert!(newest_version(&group, group.leader()) <= OLD_VERSION);

    group.order(&Recover { accept: Some(report.last_index) });
    group.run(1_000);
    assert_eq!([1, 2, 3].map(|id| group.core(id).state().is_migrated()), [true; 3]);
    group.session();
}

#[test]
fn no_record_is_newer_than_the_group_and_no_request_precedes_the_migration() {
    let mut group = stalled_voter();
    let tool = group.connect(1, Role::Tool);
    group.finish_one_sync(1);
    let request = group.send(tool, &ClusterStatus {});
    let mut versions = Vec::new();
    while !group.core(1).state().is_migrated() {
        let version = group.core(1).state().group.record_version;
        assert!(newest_version(&group, 1) <= version && !group.has_reply(request));
        versions.push(version);
        group.finish_one_sync(1);
    }
    versions.dedup();
    assert_eq!(versions, [OLD_VERSION, MIGRATED_VERSION]);
    assert!(group.has_reply(request));
}

#[test]
fn next_leader_completes_an_interrupted_migration() {
    let mut group = stalled_voter();
    group.run(50);
    while group.core(1).state().group.record_version == OLD_VERSION {
        group.finish_one_sync(1);
    }
    assert!(!group.core(1).state().is_migrated());
    group.lose_unsynced(1);
    group.run(1_000);
    assert!(group.core(1).state().is_migrated());
    group.session();
}

#[test]
fn migration_is_logged_on_a_full_disk() {
    let mut group = stalled_voter();
    group.input(1, Input::Disk(DiskSpace { free: 0, total: 1 << 40, reserve: 1 << 20 }));
    group.finish_sync(1);
    group.run(1_000);
    assert!(group.core(1).state().is_migrated());
    group.order(&ClusterStatus {});
}
