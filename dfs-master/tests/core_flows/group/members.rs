//! Joining, promotion, removal, record versions, and taking a log out of its group.

use dfs_master::core::offline;
use dfs_master::core::state::command::VERSION;
use dfs_master::wal::ConfState;
use dfs_proto::conn::Role;
use dfs_proto::group::RemoveMaster;
use dfs_proto::ids::NodeId;
use dfs_proto::meta::OpenSession;

use super::harness::Group;
use crate::cluster::TICK_MS;

#[test]
fn voters_go_from_one_to_three_to_five() {
    let mut group = Group::single();
    for voters in [1, 3, 3, 5, 5, 5] {
        assert_eq!(group.join(VERSION), None);
        group.run(3_000);
        assert_eq!(group.report().voters().count(), voters);
    }
    assert!(group.join(VERSION).unwrap().contains("already has 7 members"));
}

#[test]
fn removal_must_leave_a_quorum_and_reaches_a_member_that_was_away() {
    let mut group = Group::of(3);
    group.isolated.insert(3);
    group.run(2_500);
    assert!(group.order(&RemoveMaster { id: NodeId(2) }).refused.unwrap().contains("lose its quorum"));
    assert!(group.order(&RemoveMaster { id: NodeId(1) }).refused.unwrap().contains("is the leader"));
    assert_eq!(group.order(&RemoveMaster { id: NodeId(3) }).refused, None);
    group.isolated.clear();
    group.run(3_000);
    assert_eq!((group.retired.first(), group.report().masters.len(), group.leader()), (Some(&3), 2, 1));
}

#[test]
fn record_version_is_used_once_all_members_support_it() {
    let mut group = Group::of(3);
    for id in [2, 1, 3] {
        assert_eq!(group.report().record_version, VERSION);
        group.restart(id, |config| config.record_version = VERSION + 1);
        group.run(3_000);
    }
    assert_eq!(group.report().record_version, VERSION + 1);
    assert!(group.join(VERSION).unwrap().contains("upgrade the new master"));
}

#[test]
fn older_master_cannot_join_a_single_master() {
    assert!(Group::single().join(VERSION - 1).unwrap().contains("upgrade the new master"));
}

#[test]
fn restarted_member_applies_no_uncommitted_record() {
    let mut group = Group::of(3);
    let link = group.connect(1, Role::Client);
    group.isolated.insert(1);
    group.send(link, &OpenSession::default());
    let committed = group.core(1).state().applied;
    assert!(group.recovered(1).entries.last().unwrap().index > committed);
    group.restart(1, |_| {});
    group.run(3_000);
    assert!(group.core(1).state().applied <= committed && group.leader() != 1);
}

#[test]
fn detached_log_has_one_voter_and_rejects_its_former_peers() {
    assert!(offline::detach(Group::single().recovered(1), 0).unwrap().is_none());
    let mut group = Group::of(3);
    let (_, session) = group.session();
    let (old, term) = (group.core(2).state().group.id, group.report().term);
    let (at, image) = offline::detach(group.recovered(2), 0).unwrap().unwrap();
    assert_eq!(image.conf(), ConfState::of(&[NodeId(1)]));
    assert!(at.term > term);
    let checkpoint =
        dfs_master::core::RecoveredCheckpoint { index: at.index, term: at.term, conf: image.conf(), image };
    let state =
        offline::replay(dfs_master::core::Recovered { checkpoint: Some(checkpoint), ..Default::default() })
            .unwrap();
    assert!(
        state.group.detached
            && state.group.has_removed(old, NodeId(3))
            && state.sessions.get(session).is_some()
    );
}

#[test]
fn checkpoint_is_offered_when_a_membership_change_is_the_last_committed_entry() {
    let mut group = Group::of(3);
    for id in 1..=3 {
        group.restart(id, |config| config.entries_kept = 0);
    }
    group.run(3_000);
    let leader = group.leader();
    let (lagging, failing) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    group.isolated.extend([lagging, 4, 5]);
    group.session();
    group.run(3_000);
    // The events of the joins follow the first learner's entry. Nothing follows the second.
    (0..2).for_each(|_| assert_eq!(group.join(VERSION), None));
    group.run(2 * TICK_MS);
    assert!(group.core(leader).members().0 > group.core(leader).state().applied);
    // Nothing can be committed until the lagging member has a checkpoint.
    group.isolated = [failing, 4, 5].into();
    group.run(5_000);
    group.session();
}

#[test]
fn member_with_a_wrong_address_is_down_until_it_is_corrected() {
    let mut group = Group::of(3);
    group.restart(3, |config| config.address = Some("typo:9400".into()));
    group.run(10_000);
    for _ in 0..10 {
        group.run(500);
        let report = group.report();
        assert_eq!((report.failures_tolerated(), report.masters[2].up), (0, Some(false)));
        assert!(report.masters[2].trouble.as_ref().unwrap().contains("cannot reach it at typo:9400"));
    }
    group.restart(3, |config| config.address = Some("m3:9400".into()));
    group.run(3_000);
    let report = group.report();
    assert_eq!((report.failures_tolerated(), &report.masters[2].trouble), (1, &None));
}

#[test]
fn promotion_outlives_the_leader_and_a_restart_of_the_others() {
    let mut group = Group::of(3);
    assert_eq!(group.order(&RemoveMaster { id: NodeId(2) }).refused, None);
    assert_eq!(group.join(VERSION), None);
    group.run(1_000);
    assert_eq!(group.report().voters().count(), 3);
    group.isolated.insert(1);
    [3, 4].into_iter().for_each(|id| group.restart(id, |_| {}));
    group.run(5_000);
    assert_ne!(group.leader(), 1);
}
