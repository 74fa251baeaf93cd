//! Snapshots over time: the pause of writers, failures, schedules and temporary snapshots.

use dfs_master::core::ReqId;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Getattr;
use dfs_proto::protect::{
    CreateSnapshot, DeleteSnapshot, ListSnapshots, Pause, Paused, Schedule, SetSchedule, SetTrash,
};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use super::support::{Site, name};
use crate::cluster::{RW, TICK_MS, now_at, set_size};

/// Monday, 2026-12-28, 00:10 UTC.
const MONDAY_S: i64 = 1_798_416_600;
const HOUR_S: i64 = 3_600;
/// A schedule notices a new period within this time.
const DUE_MS: u64 = 10_000;

fn create(text: &str) -> CreateSnapshot {
    CreateSnapshot { root: Ino::ROOT, name: Some(name(text)), token: 7 }
}

fn names(site: &mut Site) -> Vec<String> {
    let list = site.order(&ListSnapshots { dir: Ino::ROOT, recursive: false, from: 0 }).unwrap();
    let text = |name: &[u8]| String::from_utf8(name.to_vec()).unwrap();
    let mut names: Vec<String> = list.snapshots.iter().map(|snapshot| text(&snapshot.name)).collect();
    names.sort();
    names
}

fn last_notice(site: &Site, op: Op) -> Option<&[u8]> {
    let mut notices = site.cluster.notified.iter().rev();
    notices.find(|notice| (notice.0, notice.1) == (site.client.conn, op)).map(|notice| &notice.2[..])
}

/// Requests a snapshot, and returns the pause that the client gets.
fn begin(site: &mut Site) -> (ReqId, Pause) {
    let req = site.cluster.send(site.tool, &create("s"), 0, 0);
    site.cluster.run(2 * TICK_MS);
    (req, rmp_serde::from_slice(last_notice(site, Op::Pause).unwrap()).unwrap())
}

fn confirm(site: &mut Site, pause: &Pause) {
    site.cluster.send(site.client.conn, &Paused { number: pause.number, flushed: true }, 0, 0);
}

fn set_date(site: &mut Site, sec: i64) {
    site.cluster.wall_off_s = sec - now_at(site.cluster.now_ms).wall.sec;
    site.cluster.run(DUE_MS);
}

#[test]
fn snapshot_waits_for_a_paused_writer_and_finalizes_its_chunk() {
    let mut site = Site::new();
    let (attr, location) = site.cluster.written_file(site.client, "f");
    let (req, pause) = begin(&mut site);
    assert_eq!(pause.inos, [attr.ino]);
    site.cluster.run(1_000);
    assert!(site.cluster.take_reply(site.tool, req).is_none());
    site.cluster.commit_synced(site.client, &attr, &location, 100);
    confirm(&mut site, &pause);
    let created = site.reply::<CreateSnapshot>(req).unwrap();
    assert_eq!((created.unresponsive.len(), created.snapshot.bytes), (0, 4_096));
    assert!(!site.cluster.meta(location.chunk()).open && last_notice(&site, Op::Unpause).is_some());
}

#[test]
fn unresponsive_writer_is_named_also_in_the_reply_to_a_repeated_request() {
    let mut site = Site::new();
    site.cluster.written_file(site.client, "f");
    site.cluster.muted.push(site.client.session);
    let created = site.order(&create("s")).unwrap();
    assert!(matches!(&created.unresponsive[..], [client] if client.contains("mnt")), "{created:?}");
    assert_eq!(site.order(&create("s")), Ok(created));
}

#[test]
fn failed_snapshot_releases_the_writers() {
    let mut site = Site::new();
    let (attr, location) = site.cluster.written_file(site.client, "f");
    site.cluster.commit_synced(site.client, &attr, &location, 100);
    site.cluster.servers.iter_mut().for_each(|server| server.close_error = Some(Status::Recovering));
    let (req, pause) = begin(&mut site);
    confirm(&mut site, &pause);
    assert_eq!(site.cluster.create(site.client, "g", 99).map(drop), Err(Status::Recovering));
    assert!(site.reply::<CreateSnapshot>(req).is_err());
    assert!(last_notice(&site, Op::Unpause).is_some());
    assert_eq!(names(&mut site), [""; 0]);
    site.cluster.create(site.client, "g", 99).unwrap();
    let client = site.client;
    site.cluster.until(30_000, |cluster| cluster.map_write(client, attr.ino, 0).is_ok());
}

#[test]
fn schedule_keeps_the_newest_snapshots_of_each_period_and_leaves_manual_ones() {
    let mut site = Site::new();
    set_date(&mut site, MONDAY_S);
    site.order(&create("manual")).unwrap();
    let schedule = Schedule { hourly: 2, daily: 3, weekly: 2, monthly: 0 };
    site.order(&SetSchedule { dir: Ino::ROOT, schedule }).unwrap();
    site.cluster.run(DUE_MS);
    assert_eq!(names(&mut site), ["daily-2026-12-28", "hourly-2026-12-28T00", "manual", "weekly-2026-12-28"]);
    for hour in (6..=15 * 24).step_by(6) {
        if hour % 96 == 0 {
            site.restart();
        }
        set_date(&mut site, MONDAY_S + hour * HOUR_S);
    }
    let expected = [
        "daily-2027-01-10",
        "daily-2027-01-11",
        "daily-2027-01-12",
        "hourly-2027-01-11T18",
        "hourly-2027-01-12T00",
        "manual",
        "weekly-2027-01-04",
        "weekly-2027-01-11",
    ];
    assert_eq!(names(&mut site), expected);
    assert!(site.events("snapshot-created") > 0 && site.events("snapshot-expired") > 0);
    site.order(&SetSchedule { dir: Ino::ROOT, schedule: Schedule::default() }).unwrap();
    set_date(&mut site, MONDAY_S + 1_000 * HOUR_S);
    assert_eq!(names(&mut site), expected, "without a schedule, none is taken or deleted");
    site.cluster.core.state().check().unwrap();
}

#[test]
fn monthly_schedule_survives_restarts_and_is_listed_for_tools_of_the_previous_release() {
    let mut site = Site::new();
    set_date(&mut site, MONDAY_S);
    site.order(&SetSchedule { dir: Ino::ROOT, schedule: Schedule { monthly: 2, ..Schedule::default() } })
        .unwrap();
    site.cluster.restart_from_checkpoint();
    site.restart();
    // Snapshots wait for the client of the first restart, which does not return.
    site.cluster.run(120_000);
    for day in [3, 4, 34, 35] {
        set_date(&mut site, MONDAY_S + day * 24 * HOUR_S);
    }
    assert_eq!(names(&mut site), ["monthly-2027-01", "monthly-2027-02"]);
    // This tool names no version, like one of 0.5.0.
    let list = site.order(&ListSnapshots { dir: Ino::ROOT, recursive: false, from: 0 }).unwrap();
    assert!(list.snapshots.iter().all(|it| it.kind == dfs_proto::protect::SnapshotKind::Weekly));
}

#[test]
fn wrong_date_costs_a_schedule_one_snapshot_and_does_not_stop_it() {
    let mut site = Site::new();
    let schedule = Schedule { hourly: 4, ..Schedule::default() };
    set_date(&mut site, MONDAY_S);
    site.order(&SetSchedule { dir: Ino::ROOT, schedule }).unwrap();
    for hour in [0, 1, 2, 365 * 24, 3] {
        set_date(&mut site, MONDAY_S + hour * HOUR_S);
    }
    let hours = ["2026-12-28T01", "2026-12-28T02", "2026-12-28T03", "2027-12-28T00"];
    assert_eq!(names(&mut site), hours.map(|hour| format!("hourly-{hour}")));
}

#[test]
fn failing_schedule_is_reported_and_recovers() {
    let mut site = Site::new();
    site.file("f");
    site.cluster.servers.iter_mut().for_each(|server| server.close_error = Some(Status::Recovering));
    let schedule = Schedule { daily: 1, ..Schedule::default() };
    site.order(&SetSchedule { dir: Ino::ROOT, schedule }).unwrap();
    site.cluster.run(dfs_proto::protect::SNAPSHOT_DEADLINE_MS + DUE_MS);
    assert_eq!((site.report().snapshots, site.report().snapshot_schedules_failing), (0, 1));
    assert!(site.events("snapshot-failed") > 0);
    site.cluster.servers.iter_mut().for_each(|server| server.close_error = None);
    site.cluster.run(600_000);
    assert_eq!((site.report().snapshots, site.report().snapshot_schedules_failing), (1, 0));
}

#[test]
fn temporary_snapshot_is_not_listed_and_expires_also_after_a_restart() {
    for restarts in [false, true] {
        let mut site = Site::new();
        site.order(&SetTrash { dir: Ino::ROOT, keep_s: Some(0) }).unwrap();
        let (attr, location) = site.file("f");
        let ino = site.order(&CreateSnapshot { root: attr.ino, name: None, token: 7 }).unwrap().snapshot.ino;
        site.unlink("f");
        if restarts {
            site.restart();
        }
        site.cluster.run(30_000);
        assert_eq!((names(&mut site).len(), site.has_chunk(&location)), (0, true));
        site.cluster.until(3_600_000, |cluster| !cluster.core.state().chunks.contains(location.chunk()));
        assert_eq!(site.cluster.call(site.client.conn, &Getattr { ino }), Err(Status::Stale));
    }
}

#[test]
fn chunk_outlives_its_file_until_the_last_snapshot_is_deleted() {
    let mut site = Site::new();
    site.order(&SetTrash { dir: Ino::ROOT, keep_s: Some(0) }).unwrap();
    let (_, location) = site.file("f");
    let ids = [(7, "a"), (8, "b")]
        .map(|(token, text)| site.order(&CreateSnapshot { token, ..create(text) }).unwrap().snapshot.id);
    site.unlink("f");
    for id in ids {
        site.cluster.run(60_000);
        assert!(site.cluster.servers.iter().all(|server| server.replicas.contains_key(&location.chunk())));
        site.order(&DeleteSnapshot { id }).unwrap();
        site.restart();
    }
    site.cluster.until(120_000, |cluster| cluster.servers.iter().all(|server| server.replicas.is_empty()));
    assert_eq!(site.report().snapshot_inodes, 0);
}

#[test]
fn uncommitted_chunk_is_not_finalized_because_a_snapshot_has_a_longer_version() {
    let mut site = Site::new();
    let (attr, _) = site.file("f");
    site.order(&create("s")).unwrap();
    site.cluster.call(site.client.conn, &set_size(attr.ino, 0)).unwrap();
    site.cluster.open(site.client, attr.ino, 2, RW).unwrap();
    let location = site.cluster.map_write(site.client, attr.ino, 0).unwrap();
    site.cluster.write(&location, 1, 12);
    site.cluster.run(60_000);
    assert!(site.cluster.meta(location.chunk()).open);
    site.cluster.core.state().check().unwrap();
}
