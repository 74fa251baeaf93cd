//! The commit path: which syncs a change waits for, and how many writes and messages it costs.

use dfs_master::core::ReqId;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Creds, Lookup, Mkdir};

use super::harness::{Group, Link, Traffic};

const LEADER: u64 = 1;
const MEMBERS: [u64; 3] = [LEADER, 2, 3];
/// One write everywhere, one append to each follower, and one acknowledgement from each.
const ONE_ROUND: [Traffic; 3] = [
    Traffic { writes: 1, messages: 2 },
    Traffic { writes: 1, messages: 1 },
    Traffic { writes: 1, messages: 1 },
];

fn idle_group() -> (Group, Link) {
    let mut group = Group::of(3);
    let (link, _) = group.session();
    assert_eq!(group.leader(), LEADER);
    traffic(&mut group);
    (group, link)
}

fn traffic(group: &mut Group) -> [Traffic; 3] {
    MEMBERS.map(|id| group.take_traffic(id))
}

fn mkdirs(group: &mut Group, link: Link, count: usize) -> Vec<ReqId> {
    let mkdir = |number| {
        let name = format!("d{number}").as_str().into();
        Mkdir { parent: Ino::ROOT, name, mode: 0o755, umasked: 0, creds: Creds::default() }
    };
    (0..count).map(|number| group.send(link, &mkdir(number))).collect()
}

fn replies(group: &Group, requests: &[ReqId]) -> usize {
    requests.iter().filter(|request| group.has_reply(**request)).count()
}

fn exists(group: &mut Group, link: Link, name: &str) -> bool {
    group.call(link, &Lookup { parent: Ino::ROOT, name: name.into(), creds: Creds::default() }).is_ok()
}

#[test]
fn lone_change_costs_one_write_and_one_message_each_way() {
    let (mut group, link) = idle_group();
    let requests = mkdirs(&mut group, link, 1);
    assert_eq!((replies(&group, &requests), traffic(&mut group)), (1, ONE_ROUND));
}

#[test]
fn followers_write_while_the_leader_syncs() {
    let (mut group, link) = idle_group();
    MEMBERS.into_iter().for_each(|id| group.stall_disk(id));
    mkdirs(&mut group, link, 1);
    let unacknowledged = Traffic { writes: 1, messages: 0 };
    assert_eq!(traffic(&mut group), [ONE_ROUND[0], unacknowledged, unacknowledged]);
}

#[test]
fn change_commits_with_any_majority_of_syncs() {
    for order in [[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]] {
        let (mut group, link) = idle_group();
        MEMBERS.into_iter().for_each(|id| group.stall_disk(id));
        let requests = mkdirs(&mut group, link, 1);
        let seen = order.map(|id| {
            group.finish_sync(id);
            (replies(&group, &requests), exists(&mut group, link, "d0"))
        });
        assert_eq!(seen, [(0, false), (1, true), (1, true)], "syncs in the order {order:?}");
    }
}

#[test]
fn change_that_the_leader_never_synced_survives_a_failover() {
    let (mut group, link) = idle_group();
    group.stall_disk(LEADER);
    let requests = mkdirs(&mut group, link, 3);
    assert_eq!(replies(&group, &requests), 3);
    let successor = group.fail_over();
    let (link, _) = group.session();
    assert!(exists(&mut group, link, "d2"));

    // The old leader applies no record a second time when its sync ends.
    group.finish_sync(LEADER);
    group.isolated.clear();
    group.run(1_000);
    let [old, new] = [LEADER, successor].map(|id| group.core(id).state());
    assert_eq!((old.applied, &old.running_hash), (new.applied, &new.running_hash));
}

#[test]
fn concurrent_changes_share_one_write_and_one_message() {
    // The counts lie around the limit of 8 appends in flight.
    for count in [1, 2, 8, 9, 100] {
        let (mut group, link) = idle_group();
        let requests = group.corked(LEADER, |group| mkdirs(group, link, count));
        assert_eq!((replies(&group, &requests), traffic(&mut group)), (count, ONE_ROUND));
    }
}

#[test]
fn appends_that_arrive_together_share_one_write() {
    let (mut group, link) = idle_group();
    group.corked(2, |group| mkdirs(group, link, 5));
    let [_, together, apart] = traffic(&mut group);
    assert_eq!((together, apart), (ONE_ROUND[1], Traffic { writes: 5, messages: 5 }));
}

#[test]
fn follower_acknowledges_a_shared_sync_once() {
    let (mut group, link) = idle_group();
    [2, 3].into_iter().for_each(|id| group.stall_disk(id));
    let requests = mkdirs(&mut group, link, 5);
    assert_eq!(replies(&group, &requests), 0);
    group.finish_sync(2);
    assert_eq!((replies(&group, &requests), group.take_traffic(2).messages), (5, 1));
}

#[test]
fn single_master_is_never_corked() {
    let mut group = Group::single();
    let (link, _) = group.session();
    group.corked(LEADER, |group| {
        let requests = mkdirs(group, link, 1);
        assert_eq!(replies(group, &requests), 1);
    });
}
