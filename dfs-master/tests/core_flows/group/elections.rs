//! The backoff of the election timeout, and the hand-overs that a leader starts by itself.

use dfs_master::core::io::{DiskSpace, Input};
use dfs_proto::conn::Role;
use dfs_proto::group::{FindLeader, HandOver};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Creds, Mkdir};
use dfs_proto::status::Status;

use super::harness::Group;

fn depose(group: &mut Group) {
    group.isolated.insert(group.leader());
    group.run(2_500);
    group.isolated.clear();
    group.run(15_000);
}

#[test]
fn deposed_leaders_lengthen_the_timeout_on_all_members_until_it_is_calm() {
    let mut group = Group::of(3);
    let first = group.report().term;
    (0..12).for_each(|_| depose(&mut group));
    assert!((3..=6).contains(&(group.report().term.0 - first.0)), "{:?}", group.report());
    assert!((1..=3).all(|id| group.core(id).group_report().election_timeout_ms >= 1_500));
    group.run(600_000);
    assert!((1..=3).all(|id| group.core(id).group_report().election_timeout_ms == 750));
}

#[test]
fn hand_overs_and_dead_leaders_cause_no_backoff() {
    let mut group = Group::of(3);
    for _ in 0..4 {
        group.order(&HandOver { to: None });
        group.run(1_000);
        group.restart(group.leader(), |_| {});
        group.run(3_000);
    }
    assert_eq!(group.report().election_backoff_ms, 0);
}

#[test]
fn pause_of_all_members_causes_no_election() {
    let mut group = Group::of(3);
    let term = group.report().term;
    for _ in 0..5 {
        group.now_ms += 5_000;
        group.run(500);
    }
    assert_eq!(group.report().term, term);
}

#[test]
fn leader_hands_over_only_if_callers_reach_a_follower_and_not_itself() {
    let mut group = Group::of(3);
    let (leader, term) = (group.leader(), group.report().term);
    let follower = leader % 3 + 1;
    let ask = |group: &mut Group, id, role| {
        let link = group.connect(id, role);
        group.call(link, &FindLeader {}).unwrap();
        group.run(500);
    };
    group.run(20_000);
    ask(&mut group, follower, Role::ChunkServer);
    ask(&mut group, leader, Role::ChunkServer);
    (0..20).for_each(|_| ask(&mut group, follower, Role::Tool));
    assert_eq!(group.report().term, term);
    (0..4).for_each(|_| ask(&mut group, follower, Role::Client));
    group.run(20_000);
    assert_eq!((group.leader(), group.report().term.0), (follower, term.0 + 1));
}

#[test]
fn changes_need_log_space_on_the_leader_and_on_a_majority() {
    const FULL_BELOW: u64 = 32 << 20;
    let mut group = Group::of(3);
    let measure = |group: &mut Group, id, reserve| {
        group.input(id, Input::Disk(DiskSpace { free: 0, total: 1 << 30, reserve }));
        group.run(2_000);
    };
    let first = group.leader();
    measure(&mut group, first, FULL_BELOW);
    assert_eq!(group.leader(), first);
    measure(&mut group, first, 0);
    let (leader, (link, _)) = (group.leader(), group.session());
    assert_ne!(leader, first);
    let mut number = 0;
    let mut mkdir = |group: &mut Group| {
        number += 1;
        let name = format!("{number}").into_bytes().into();
        group
            .call(link, &Mkdir { parent: Ino::ROOT, name, mode: 0o755, umasked: 0, creds: Creds::default() })
            .map(drop)
    };
    assert_eq!(mkdir(&mut group), Ok(()));
    assert!(group.core(first).state().applied < group.core(leader).state().applied);
    let third = 6 - first - leader;
    measure(&mut group, third, FULL_BELOW - 1);
    assert_eq!(mkdir(&mut group), Err(Status::NoSpace));
    measure(&mut group, first, 4 * FULL_BELOW);
    assert_eq!(mkdir(&mut group), Ok(()));
    group.run(500);
    assert_eq!(group.core(first).state().applied, group.core(leader).state().applied);
}
