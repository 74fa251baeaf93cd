//! Rate limits at the master, and the accounts that `dfs top` shows.

use dfs_master::core::{ConnId, DiskSpace, Input};
use dfs_proto::actor::{Actor, Sender};
use dfs_proto::conn::Role;
use dfs_proto::group::AuditHealth;
use dfs_proto::ids::{Handle, Ino, PrincipalId};
use dfs_proto::meta::{Creds, Open};
use dfs_proto::status::Status;
use dfs_proto::users::{
    GroupBy, Limited, ListRateLimits, RATE_LIMITS_MAX, REPORT_ROWS_MAX, Rate, ReportActivity, SetRateLimit,
    ShowActivity, Transfers,
};

use super::fairness::{as_user, replied, stats};
use crate::cluster::{Cluster, RW, TICK_MS, set_size};
use crate::dir_site::{Site, chmod, mkdir};

fn set(
    cluster: &mut Cluster,
    subject: Limited,
    ops_per_s: Option<u64>,
    bytes_per_s: Option<u64>,
) -> Result<(), Status> {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &SetRateLimit { subject, rate: Rate { ops_per_s, bytes_per_s } }).map(drop)
}

/// Keeps `depth` requests in flight on each connection for ten seconds. Returns how many have succeeded.
fn achieved(cluster: &mut Cluster, conns: &[ConnId], depth: usize) -> usize {
    let (mut done, mut in_flight) = (0, vec![Vec::new(); conns.len()]);
    for _ in 0..10_000 / TICK_MS {
        for (conn, requests) in conns.iter().zip(&mut in_flight) {
            for _ in 0..100 {
                let statuses = replied(cluster, requests);
                assert!(statuses.iter().all(|status| matches!(status, Status::Ok | Status::Recovering)));
                done += statuses.iter().filter(|status| **status == Status::Ok).count();
                requests.extend(stats(cluster, *conn, depth - requests.len()));
            }
        }
        cluster.run(TICK_MS);
    }
    done
}

#[test]
fn operations_keep_to_the_limit_across_clients_and_a_restart() {
    for (limit, depth) in [(2, 1), (5, 50), (300, 1), (300, 400)] {
        let mut cluster = Cluster::new(1, 1);
        set(&mut cluster, Limited::User(1), Some(limit as u64), None).unwrap();
        cluster.restart_from_checkpoint();
        cluster.rejoin_all();
        let conns = [cluster.client().conn, cluster.client().conn];
        as_user(&mut cluster, 1);
        let done = achieved(&mut cluster, &conns, depth);
        assert!((limit * 9..=limit * 11).contains(&done), "{done} in 10 s at {limit}/s and depth {depth}");
        for sender in [
            Sender { actor: Actor::user(2), is_urgent: false },
            Sender { actor: Actor::user(1), is_urgent: true },
        ] {
            cluster.sender = sender;
            let mut requests = stats(&mut cluster, conns[0], 100);
            assert_eq!(replied(&mut cluster, &mut requests), [Status::Ok; 100], "{sender:?}");
        }
    }
}

#[test]
fn bytes_and_queued_changes_are_repaid_by_a_pause_until_the_limit_is_removed() {
    let mut site = Site::granted();
    set(&mut site.cluster, Limited::User(0), Some(10), Some(1000)).unwrap();
    as_user(&mut site.cluster, 0);
    assert_eq!(site.apply(vec![chmod(site.dir, 0o777); 21]), None);
    let report =
        |bytes| ReportActivity { charges: vec![(0, bytes), (1, bytes)], ..ReportActivity::default() };
    let pauses = |site: &mut Site, conn, bytes| site.cluster.call(conn, &report(bytes)).unwrap().pauses_us;
    let (first, second) = (site.holder.conn, site.other.conn);
    assert_eq!(pauses(&mut site, first, 600), [[2_000_000, 500_000], [0, 0]]);
    assert_eq!(pauses(&mut site, second, 500), [[2_000_000, 1_000_000], [0, 0]]);
    assert_eq!(pauses(&mut site, second, u64::MAX)[0][1], 3_599_900_000, "a debt lasts at most an hour");
    set(&mut site.cluster, Limited::User(0), None, None).unwrap();
    assert_eq!(pauses(&mut site, second, u64::MAX), [[0, 0]; 2]);
}

#[test]
fn reopens_and_truncations_under_a_recall_do_not_wait_for_a_debt() {
    let mut cluster = Cluster::new(1, 1);
    let (client, other) = (cluster.client(), cluster.client());
    let ino = cluster.create(client, "file", 1).unwrap().opened.attr.ino;
    set(&mut cluster, Limited::User(1), Some(1), None).unwrap();
    as_user(&mut cluster, 1);
    stats(&mut cluster, client.conn, 10);
    let open = |handle| Open { ino, handle, access: RW, truncate: false, creds: Creds::default() };
    let mut waiting = vec![(client.conn, cluster.start(client.conn, &set_size(ino, 0)))];
    waiting.push((client.conn, cluster.start(client.conn, &open(Handle(2)))));
    assert_eq!(replied(&mut cluster, &mut waiting), []);
    cluster.call(client.conn, &open(Handle(3).for_reopen())).unwrap();

    as_user(&mut cluster, 2);
    cluster.start(other.conn, &open(Handle(1)));
    as_user(&mut cluster, 1);
    cluster.call(client.conn, &set_size(ino, 0)).unwrap();
}

#[test]
fn invalid_limits_and_reports_are_refused() {
    let mut cluster = Cluster::new(1, 1);
    assert_eq!(set(&mut cluster, Limited::User(1), Some(0), None), Err(Status::Invalid));
    assert_eq!(set(&mut cluster, Limited::Credential(PrincipalId(5)), Some(1), None), Err(Status::Invalid));
    (0..RATE_LIMITS_MAX)
        .for_each(|uid| set(&mut cluster, Limited::User(uid.try_into().unwrap()), None, Some(1)).unwrap());
    assert_eq!(
        [0, u32::MAX].map(|uid| set(&mut cluster, Limited::User(uid), Some(1), None)),
        [Ok(()), Err(Status::TooBig)]
    );

    let conn = cluster.client().conn;
    let huge = Transfers { read_bytes: u64::MAX, written_bytes: u64::MAX, waited_us: u64::MAX };
    let report = |rows| ReportActivity {
        transfers: vec![(Actor::user(1), huge); rows],
        charges: vec![(1, u64::MAX); rows],
        ..ReportActivity::default()
    };
    cluster.call(conn, &report(REPORT_ROWS_MAX)).unwrap();
    assert_eq!(cluster.call(conn, &report(REPORT_ROWS_MAX + 1)), Err(Status::TooLarge));
}

#[test]
fn nearly_full_audit_log_slows_only_changes() {
    let mut cluster = Cluster::new(1, 1);
    let (conn, tool) = (cluster.client().conn, cluster.connect(Role::Tool));
    cluster.input(Input::Disk(DiskSpace { free: 1 << 40, total: 1 << 40, reserve: 1 << 30 }));
    as_user(&mut cluster, 1);
    for (used_bytes, is_failing, at_once) in [(79, false, 50), (80, false, 11), (100, true, 50)] {
        cluster.input(Input::Audit(AuditHealth {
            used_bytes,
            limit_bytes: 100,
            is_failing,
            has_recent_gap: false,
        }));
        cluster.run(1_100);
        let slowed = cluster.call(tool, &ListRateLimits {}).unwrap().audit_changes_per_s;
        assert_eq!(slowed, (at_once < 50).then_some(100));
        let change =
            |number| (conn, cluster.start(conn, &mkdir(Ino::ROOT, &format!("{used_bytes}-{number}"))));
        let (mut changes, mut reads) = (Vec::from_iter((0..50).map(change)), stats(&mut cluster, conn, 50));
        assert_eq!(
            [replied(&mut cluster, &mut changes).len(), replied(&mut cluster, &mut reads).len()],
            [at_once, 50]
        );
    }
}

#[test]
fn queued_changes_are_counted_for_the_users_that_made_them() {
    let mut site = Site::granted();
    let tool = site.cluster.connect(Role::Tool);
    site.cluster.run(5_000);
    as_user(&mut site.cluster, 7);
    stats(&mut site.cluster, site.holder.conn, 400);
    assert_eq!(site.apply(vec![chmod(site.dir, 0o777); 40]), None);
    site.cluster.run(1_000);
    let mut top = |most| site.cluster.call(tool, &ShowActivity { by: GroupBy::User, most }).unwrap();
    let rows =
        top(2).rows.into_iter().map(|row| (row.uid, row.activity.lookups_per_s, row.activity.changes_per_s));
    assert_eq!(Vec::from_iter(rows), [(Some(7), 100, 0), (Some(0), 0, 10)]);
    assert_eq!(top(1).other.map(|other| other.ops_per_s), Some(10));
}
