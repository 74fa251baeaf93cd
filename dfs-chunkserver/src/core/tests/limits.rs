//! Requests at the core's size and queue limits, misdirected requests, and disk errors during writes and backfills.

use dfs_proto::chunk::{RANGES_MAX, Range};
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, CHUNK_SIZE_MAX};
use dfs_sim_disk::Call;

use super::bench::{Bench, CHUNK_SIZE, is_forward_to, num};
use crate::core::io::Reply;
use crate::core::replica::primary_state::IN_FLIGHT_MAX;

const BLOCK0: Range = Range { offset: 0, len: BLOCK_SIZE };

/// Returns three servers, of which the first two hold the chunk.
fn replicated() -> Bench {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench
}

#[test]
fn requests_beyond_the_chunk_are_refused() {
    let mut bench = replicated();
    let write = bench.write(1, bench.cap(1, 1), 2, Range { offset: CHUNK_SIZE - 1, len: 2 }, 2);
    assert_eq!(bench.replies[&write], Reply::Failed(Status::Invalid));
    assert_eq!(bench.read(1, bench.cap(1, 1), CHUNK_SIZE / BLOCK_SIZE), Err(Status::Invalid));
}

#[test]
fn only_the_primary_truncates() {
    let mut bench = replicated();
    for (server, status) in [(2, Status::Redirect), (3, Status::NoChunk)] {
        let call = bench.zero(server, 0, 1);
        assert_eq!(bench.replies[&call], Reply::Failed(status));
    }
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Ok(1));
}

#[test]
fn full_write_queue_refuses_more_and_completes_the_rest() {
    let mut bench = replicated();
    bench.hold(|packet| is_forward_to(packet, 2));
    let cap = bench.cap(1, 1);
    // One write is in flight, and the others wait for its block.
    let queued: Vec<_> = (2..).take(1 + IN_FLIGHT_MAX).map(|op| bench.write(1, cap, op, BLOCK0, 2)).collect();
    for call in [bench.write(1, cap, 1000, BLOCK0, 3), bench.zero(1, 0, 1)] {
        assert_eq!(bench.replies[&call], Reply::Failed(Status::Overloaded));
    }
    bench.release();
    assert!(queued.iter().all(|call| matches!(bench.replies[call], Reply::Written { .. })));
    assert_eq!(bench.read(1, cap, 0), Ok(2));
    bench.assert_equal(&[1, 2]);
}

#[test]
fn write_error_on_any_member_is_reported_and_not_acknowledged() {
    for server in [1, 2] {
        let mut bench = replicated();
        bench.nodes[&num(server)].disk.fail(Call::Write, "chunks");
        let write = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
        assert!(!matches!(bench.replies.get(&write), Some(Reply::Written { .. })), "server {server}");
        assert!(bench.troubles.iter().any(|(from, _)| *from == num(server)), "server {server}");
    }
}

#[test]
fn learner_with_a_disk_error_does_not_become_ready() {
    for call in [Call::Write, Call::Sync] {
        let mut bench = replicated();
        bench.nodes[&num(3)].disk.fail(call, "chunks");
        bench.add_learner(1, 1, 1, 3);
        assert_eq!(bench.learners.iter().map(|report| report.ready).collect::<Vec<_>>(), [false], "{call:?}");
    }
}

#[test]
fn backfill_copies_more_ranges_than_one_message_holds() {
    let limit = u32::try_from(RANGES_MAX).unwrap();
    for ranges in [limit - 1, limit, limit + 1] {
        let mut bench = Bench::with_chunks_of(CHUNK_SIZE_MAX, 2);
        bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, bench.members(&[1]));
        for nth in 1..ranges {
            bench.write(
                1,
                bench.cap(1, 1),
                u64::from(nth) + 1,
                Range { offset: 2 * nth * BLOCK_SIZE, ..BLOCK0 },
                2,
            );
        }
        bench.add_learner(1, 1, 1, 2);
        assert!(bench.learners[0].ready);
        assert_eq!(bench.pushed + bench.pulled, (ranges * BLOCK_SIZE) as usize);
        bench.assert_equal(&[1, 2]);
    }
}
