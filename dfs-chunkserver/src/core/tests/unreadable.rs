//! Unreadable replicas fail or are repaired whichever operation finds them, and a recovery hides no corruption.

use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::chunk::Range;
use dfs_proto::control::{ActiveConfig, CloneChunk, CloseAnswer, FenceAnswer, Reconcile, Settle};
use dfs_proto::ids::{ChunkId, ChunkVersion, Seq};
use dfs_proto::meta::Suspicion;
use dfs_proto::status::Status;
use dfs_sim_disk::Call;

use super::bench::{Bench, CHUNK, TERM, active, num};
use super::closes::finalize;
use crate::core::io::{Input, Reply};
use crate::store::chunk_file;

const DATA_AT: u64 = 128 << 10;
const ALL: &[u16] = &[1, 2];

/// Returns a bench with a finalized chunk on servers 1 and 2, whose files are not open, and the chunk's digest.
fn finalized(mut bench: Bench) -> (Bench, u128) {
    bench.create(ALL);
    bench.pass_commits();
    finalize(&mut bench, 2, 1);
    let CloseAnswer::Closed { digest, .. } = finalize(&mut bench, 1, 1) else { panic!("not finalized") };
    bench.nodes.values().for_each(|node| node.store.close_synced_files());
    (bench, digest)
}

fn failed(bench: &Bench) -> Vec<u16> {
    let failed = bench.troubles.iter().filter(|(_, trouble)| trouble.failed == [CHUNK]);
    failed.map(|(server, _)| server.0).collect()
}

#[test]
fn every_operation_reports_an_unreadable_replica() {
    type Operation = fn(&mut Bench, u128);
    let operations: [Operation; 6] = [
        |bench, _| assert_eq!(bench.read(1, bench.cap(1, 1), 0), Err(Status::DiskFailed)),
        |bench, _| bench.add_learner(1, 1, 1, 3),
        |bench, _| assert!(matches!(bench.fence(1, 2), Some(FenceAnswer::Refused(_)))),
        |bench, _| bench.step(num(1), Input::Suspects(vec![CHUNK])),
        |bench, _| bench.active(ALL, 1, 2, bench.members(ALL)),
        |bench, digest| {
            let to = ActiveConfig {
                chunk: ChunkId(8),
                seq: Seq(1),
                closed: true,
                ..active(1, 1, bench.members(ALL))
            };
            let body =
                CloneChunk { term: TERM, from: CHUNK, version: ChunkVersion(1), digest, to, note: None };
            bench.request(1, |call| Input::CloneChunk { call, body });
        },
    ];
    for (at, operation) in operations.into_iter().enumerate() {
        for is_missing in [false, true] {
            let (mut bench, digest) = finalized(Bench::new(3));
            let disk = &bench.nodes[&num(1)].disk;
            if is_missing {
                disk.remove(&chunk_file(CHUNK)).unwrap();
            } else {
                disk.fail(Call::Read, &chunk_file(CHUNK));
            }
            operation(&mut bench, digest);
            bench.pass(5, ALL);
            assert_eq!(failed(&bench), [1], "operation {at}, missing: {is_missing}");
        }
    }
}

#[test]
fn transient_error_fails_no_replica() {
    let (mut bench, _) = finalized(Bench::new(2));
    bench.nodes[&num(1)].disk.fail(Call::Read, &chunk_file(CHUNK));
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Err(Status::DiskFailed));
    bench.nodes[&num(1)].disk.heal();
    bench.pass(3_000, ALL);
    assert!(bench.troubles.is_empty());
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Ok(1));
}

#[test]
fn failed_replica_returns_through_a_recovery_unless_it_was_excluded() {
    for is_excluded in [false, true] {
        let (mut bench, digest) = finalized(Bench::new(2));
        bench.nodes[&num(1)].disk.fail(Call::Read, &chunk_file(CHUNK));
        bench.step(num(1), Input::Suspects(vec![CHUNK]));
        bench.pass(3_000, ALL);
        if is_excluded {
            bench.active(&[1], 2, 2, bench.members(&[2]));
        }
        bench.nodes[&num(1)].disk.heal();
        bench.pass(3_000, ALL);
        let mut reports = bench.troubles.iter().flat_map(|(_, trouble)| &trouble.reports);
        assert_eq!(reports.any(|report| report.what == Suspicion::Missing), !is_excluded);
        if !is_excluded {
            bench.confirm_finalized(&[1], bench.members(ALL));
            assert_eq!(bench.read(1, bench.cap(1, 1), 0), Err(Status::Recovering));
            assert!(matches!(bench.fence(1, 2), Some(FenceAnswer::Holds(state)) if state.digest == digest));
        }
    }
}

#[test]
fn one_read_gets_a_truncated_file_repaired_entirely() {
    for len in [0, 8192, DATA_AT, DATA_AT + 5000] {
        let (mut bench, _) = finalized(Bench::new(2));
        bench.nodes[&num(2)].disk.open(&chunk_file(CHUNK), Open::Existing).unwrap().set_len(len).unwrap();
        assert_eq!(bench.read(2, bench.cap(1, 1), 9), Err(Status::Corrupt));
        bench.pass(5_000, ALL);
        assert!(failed(&bench).is_empty());
        bench.restart(num(2));
        assert!(bench.nodes[&num(2)].store.verify(CHUNK).unwrap().bad.is_empty(), "{len}");
        bench.assert_equal(ALL);
    }
}

#[test]
fn replica_fails_if_its_repair_does_not_last() {
    let (mut bench, _) = finalized(Bench::new(2));
    bench.nodes[&num(2)].disk.fail_range(Call::Read, &chunk_file(CHUNK), DATA_AT..DATA_AT + 8192);
    assert_eq!(bench.read(2, bench.cap(1, 1), 0), Err(Status::Corrupt));
    bench.pass(5_000, ALL);
    assert_eq!(failed(&bench), [2]);
}

#[test]
fn recoveries_keep_corrupt_blocks_of_a_finalized_chunk_corrupt() {
    let (mut bench, digest) = finalized(Bench::new(2));
    // Block 3 is corrupt on both members, and one more block on each.
    for (server, block) in [(1, 3), (2, 3), (1, 5), (2, 6)] {
        assert!(bench.nodes[&num(server)].disk.flip_bit(&chunk_file(CHUNK), DATA_AT + block * 4096, 0));
    }
    for version in 2..5 {
        for server in [1, 2] {
            bench.restart(num(server));
            let Some(FenceAnswer::Holds(state)) = bench.fence(server, version) else { panic!("not held") };
            assert_eq!((state.bad_blocks, state.digest), (0, digest));
            let (version, settle) = (ChunkVersion(version), Settle::AsTheyAre);
            let body = Reconcile { term: TERM, chunk: CHUNK, version, settle };
            let call = bench.request(server, |call| Input::Reconcile { call, body });
            assert!(matches!(&bench.replies[&call], Reply::Reconciled(done) if done.digest == digest));
        }
        bench.active(ALL, version, version, bench.members(ALL));
        bench.pass(5_000, ALL);
        for server in [1, 2] {
            let read = [3, 5, 6].map(|block| bench.read(server, bench.cap(version, version), block));
            assert_eq!(read, [Err(Status::Corrupt), Ok(1), Ok(1)], "server {server} at version {version}");
        }
    }
}

#[test]
fn record_before_an_unreadable_pack_takes_no_part_in_a_recovery() {
    let mut bench = Bench::with_packs(1);
    bench.create(&[1]);
    bench.restart(num(1));
    bench.fence(1, 2);
    bench.active(&[1], 2, 2, bench.members(&[1]));
    bench.write(1, bench.cap(2, 2), 2, Range { offset: 0, len: 4096 }, 2);
    let newest = bench.nodes[&num(1)].store.stored(CHUNK).unwrap().head_file;
    bench.nodes[&num(1)].disk.fail(Call::Read, &newest);
    bench.restart(num(1));
    assert_eq!(bench.fence(1, 3), Some(FenceAnswer::Refused(Status::DiskFailed)));
}
