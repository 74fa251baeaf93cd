//! A packed replica whose header does not fit on a full disk refuses syncs and finalization, but does not fail.

use dfs_disk::Disk;
use dfs_proto::chunk::Range;
use dfs_proto::control::CloseAnswer;
use dfs_proto::status::Status;

use super::bench::{Bench, num};
use super::closes::finalize;
use super::syncs::result;

#[test]
fn full_disk_fails_no_replica_and_recovers_with_free_space() {
    for full in [&[1][..], &[2], &[1, 2]] {
        let mut bench = Bench::with_packs(2);
        let members = bench.members(&[1, 2]);
        bench.write_new(1, bench.cap(1, 1), 1, Range { offset: 0, len: 4096 }, 7, members.clone());
        for n in full {
            let disk = &bench.nodes[&num(*n)].disk;
            disk.remove("packs/reserve").unwrap();
            let space = disk.space().unwrap();
            disk.set_capacity(space.total - space.free);
        }
        // These headers use up the last page of the pack.
        (2..40).for_each(|config| bench.active(&[1, 2], 1, config, members.clone()));
        let cap = bench.cap(1, 39);
        let call = bench.sync(1, cap);
        (0..100).for_each(|_| bench.pass(50, &[1, 2]));
        let status = if full == [2] { Status::Recovering } else { Status::NoSpace };
        assert_eq!(result(&bench, call), Some(status), "a primary with space must not count as full");
        let mut reports = bench.troubles.iter().flat_map(|(_, trouble)| &trouble.reports);
        assert_eq!(
            reports.any(|report| report.server == num(2)),
            full == [2],
            "only a full secondary is reported"
        );
        bench.pass(5, &[1, 2]);
        assert_eq!(finalize(&mut bench, full[0], 1), CloseAnswer::Refused(Status::NoSpace));
        assert!(bench.troubles.iter().all(|(_, trouble)| trouble.failed.is_empty()));
        assert_eq!(bench.read(1, cap, 0), Ok(7));

        bench.nodes.values().for_each(|node| node.disk.set_capacity(1 << 30));
        let call = bench.sync(1, cap);
        assert_eq!(result(&bench, call), Some(Status::Ok));
        assert!(matches!(finalize(&mut bench, full[0], 1), CloseAnswer::Closed { .. }));
    }
}
