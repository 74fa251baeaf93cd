//! The scrub visits every replica in time, and repairs corruption.

use dfs_proto::control::StartScrub;

use super::bench::{Bench, CHUNK, Packet, TERM, num};
use crate::core::SCRUB_PERIOD_MS;
use crate::core::io::{DiskOp, Input, Reply};
use crate::store::BadPart;

const DATA_AT: u64 = 128 << 10;
const TABLE_AT: u64 = 8192;
const HOUR_MS: u64 = 3_600_000;

fn flip(bench: &Bench, server: u16, at: u64) {
    assert!(bench.nodes[&num(server)].disk.flip_bit(&format!("chunks/07/{CHUNK}.chunk"), at, 1));
}

fn force_scrub(bench: &mut Bench, server: u16) {
    let call = bench.request(server, |call| Input::StartScrub { call, body: StartScrub { term: TERM } });
    assert_eq!(bench.replies[&call], Reply::Done);
}

/// Advances time in steps of one hour, with heartbeats.
fn hours(bench: &mut Bench, hours: u64) {
    for _ in 0..hours {
        bench.now = bench.now.plus_ms(HOUR_MS);
        let servers: Vec<_> = bench.nodes.keys().copied().collect();
        for server in servers {
            bench.beat(server);
            bench.step(server, Input::Tick);
        }
        bench.run();
    }
}

fn passes(bench: &Bench, server: u16) -> u64 {
    bench.nodes[&num(server)].core.scrub_report(bench.now).disks[0].passes
}

#[test]
fn background_scrub_visits_every_replica_within_the_period() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.pass_commits();
    flip(&bench, 2, DATA_AT + 5 * 4096 + 7);
    hours(&mut bench, 24);
    assert_eq!(bench.nodes[&num(2)].store.verify(CHUNK).unwrap().bad, [5], "its turn has not come yet");
    hours(&mut bench, SCRUB_PERIOD_MS / HOUR_MS - 24);
    bench.pass(5, &[1, 2]);
    bench.assert_equal(&[1, 2]);
    let report = bench.nodes[&num(2)].core.scrub_report(bench.now);
    assert_eq!((report.found, report.mended, report.damaged), (1, 1, 0));
    assert_eq!((report.disks[0].passes, report.disks[0].behind), (1, false));
    assert!(report.disks[0].oldest_s.is_some_and(|age| age <= SCRUB_PERIOD_MS / 1000));
}

#[test]
fn forced_scrub_runs_at_once_and_repairs_data_table_and_header() {
    for server in [1, 2] {
        let mut bench = Bench::new(3);
        bench.create(&[1, 2, 3]);
        bench.pass_commits();
        for at in [DATA_AT + 3 * 4096 + 1, DATA_AT + 9 * 4096, TABLE_AT + 12, 200] {
            flip(&bench, server, at);
        }
        force_scrub(&mut bench, server);
        bench.pass(20, &[1, 2, 3]);
        assert_eq!(passes(&bench, server), 1);
        let report = bench.nodes[&num(server)].core.scrub_report(bench.now);
        assert_eq!((report.found, report.mended, report.rewritten, report.hopeless), (2, 2, 2, 0));
        let kept = bench.nodes[&num(server)].store.evidence().unwrap();
        let mut parts: Vec<_> = kept.iter().map(|evidence| (evidence.part, evidence.at)).collect();
        parts.sort_by_key(|(_, at)| *at);
        let blocks = [3, 9].map(|block| (BadPart::Block, DATA_AT + block * 4096));
        assert_eq!(parts[..2], [(BadPart::HeaderSlot, 0), (BadPart::TableSector, TABLE_AT)]);
        assert_eq!(parts[2..], blocks);
        bench.assert_equal(&[1, 2, 3]);
        // Neither a second scrub nor the next process finds any corruption.
        force_scrub(&mut bench, server);
        bench.pass(20, &[1, 2, 3]);
        assert_eq!(bench.nodes[&num(server)].store.evidence().unwrap().len(), 4);
        bench.restart(num(server));
        assert_eq!(bench.nodes[&num(server)].store.metrics().damaged_sectors, 0);
        assert!(bench.nodes[&num(server)].store.verify(CHUNK).unwrap().bad.is_empty());
    }
}

#[test]
fn replica_in_recovery_is_scrubbed_at_the_end_of_the_pass() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.pass_commits();
    flip(&bench, 1, TABLE_AT + 12);
    bench.fence(1, 2);
    force_scrub(&mut bench, 1);
    bench.pass(1_000, &[1, 2]);
    assert_eq!(passes(&bench, 1), 0);
    let members = bench.members(&[1, 2]);
    bench.active(&[1, 2], 2, 2, members);
    bench.pass(1_000, &[1, 2]);
    let report = bench.nodes[&num(1)].core.scrub_report(bench.now);
    assert_eq!((report.rewritten, passes(&bench, 1)), (1, 1));
    // A replica that never resumes serving delays a pass only briefly.
    bench.fence(1, 3);
    force_scrub(&mut bench, 1);
    bench.pass(11_000, &[1, 2]);
    assert_eq!(passes(&bench, 1), 2);
}

#[test]
fn scrub_progress_survives_a_restart() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.pass_commits();
    force_scrub(&mut bench, 1);
    bench.pass(20, &[1, 2]);
    flip(&bench, 1, DATA_AT + 4096);
    flip(&bench, 2, DATA_AT + 4096);
    assert!(bench.read(1, bench.cap(1, 1), 1).is_err());
    bench.pass(50, &[1, 2]);
    bench.step(num(1), Input::Stop);
    bench.run();
    bench.restart(num(1));
    let report = bench.nodes[&num(1)].core.scrub_report(bench.now);
    assert_eq!(report.disks[0].passes, 1);
    assert_eq!(report.damaged, 1, "the unrepaired block is remembered");
}

#[test]
fn stalled_scrub_is_reported_as_behind() {
    let mut bench = Bench::new(1);
    bench.create(&[1]);
    bench.hold(
        |packet| matches!(packet, Packet::Disk { task, .. } if matches!(task.op, DiskOp::Scrub { .. })),
    );
    hours(&mut bench, SCRUB_PERIOD_MS / HOUR_MS - 48);
    assert!(!bench.nodes[&num(1)].core.scrub_report(bench.now).disks[0].behind);
    hours(&mut bench, SCRUB_PERIOD_MS / HOUR_MS);
    assert!(bench.nodes[&num(1)].core.scrub_report(bench.now).disks[0].behind);
    bench.release();
    bench.pass(200, &[1]);
    assert_eq!(passes(&bench, 1), 1);
    assert!(!bench.nodes[&num(1)].core.scrub_report(bench.now).disks[0].behind);
}

#[test]
fn replica_with_a_missing_file_is_reported_as_lost() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.pass_commits();
    dfs_disk::Disk::remove(&bench.nodes[&num(2)].disk, &format!("chunks/07/{CHUNK}.chunk")).unwrap();
    force_scrub(&mut bench, 2);
    bench.pass(20, &[1, 2]);
    assert!(bench.troubles.iter().any(|(from, report)| *from == num(2) && report.failed == [CHUNK]));
}
