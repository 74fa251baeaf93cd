//! Backfill of a learner while writes continue.

use dfs_proto::checksum::crc32c;
use dfs_proto::chunk::Range;
use dfs_proto::control::{Delete, DeleteChunk, ServerEvent};
use dfs_proto::ids::{ChunkVersion, ConfigNum, LogIndex, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::IO_MAX;

use super::bench::{Bench, CHUNK, CHUNK_SIZE, Packet, TERM, is_disk_of, is_forward_to, num};
use crate::core::io::{CallToken, DiskOp, Input, PeerReply, Reply};
use crate::store::Write;

const BLOCK0: Range = Range { offset: 0, len: 4096 };

#[test]
fn backfill_with_concurrent_writes_ends_identical() {
    let mut bench = Bench::new(4);
    bench.create(&[1, 2, 3]);
    bench.hold(|packet| is_forward_to(packet, 4));
    bench.add_learner(1, 1, 1, 4);
    let before = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    assert!(bench.replies.contains_key(&before), "writes do not wait for a learner that has not started");
    let mut op = 3;
    while bench.learners.is_empty() {
        // Deliver one backfill message at a time, with a write after each.
        let Some(packet) = (!bench.held.is_empty()).then(|| bench.held.remove(0)) else { break };
        bench.deliver(packet);
        let at = u32::try_from(op).unwrap() * 1000 % (CHUNK_SIZE - 3000);
        bench.write(1, bench.cap(1, 1), op, Range { offset: at, len: 3000 }, 7);
        op += 1;
    }
    let report = bench.learners[0];
    assert!(report.ready);
    assert_eq!(report.learner, bench.member(4));
    bench.release();
    bench.assert_equal(&[1, 2, 3, 4]);
    // From now on, writes wait for the learner.
    bench.hold(|packet| is_forward_to(packet, 4));
    let waits = bench.write(1, bench.cap(1, 1), op, BLOCK0, 9);
    assert!(!bench.replies.contains_key(&waits));
    bench.release();
    assert!(bench.replies.contains_key(&waits));
    let members = bench.members(&[1, 2, 3, 4]);
    assert_eq!(bench.read(4, bench.cap(1, 1), 0), Err(Status::NotServing));
    bench.active(&[1, 2, 3, 4], 1, 2, members);
    bench.pass_commits();
    assert_eq!(bench.read(4, bench.cap(1, 2), 0), Ok(9));
    // It has the op table, so it recognizes a retry as primary of the next version.
    let state = bench.fence(4, 2);
    let Some(dfs_proto::control::FenceAnswer::Holds(state)) = state else { panic!("{state:?}") };
    let members = bench.members(&[4]);
    bench.active_with(&[4], 2, 3, members, state.ops, state.applied);
    let retry = bench.write(4, bench.cap(2, 3), op, BLOCK0, 1);
    assert!(matches!(bench.replies[&retry], Reply::Written { .. }));
    assert_eq!(bench.read(4, bench.cap(2, 3), 0), Ok(9), "not done again");
}

#[test]
fn ready_learner_reports_its_state_to_a_fence_before_promotion() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench.add_learner(1, 1, 1, 3);
    assert!(bench.learners[0].ready);
    // The master fences it only if the log has made it a member.
    let state = bench.fence(3, 2);
    let Some(dfs_proto::control::FenceAnswer::Holds(state)) = state else { panic!("{state:?}") };
    assert_eq!(state.class, dfs_proto::control::ReplicaClass::Intact);
}

#[test]
fn accepted_learner_is_not_dropped_by_a_second_reply() {
    for accepted in [true, false] {
        let mut bench = Bench::new(3);
        bench.create(&[1, 2]);
        bench.add_learner(1, 1, 1, 3);
        let report = bench.learners[0];
        assert!(report.ready);
        // It was reported twice, and the second report found it to be a member already.
        if accepted {
            bench.step(num(1), Input::LearnerReportReply { report, status: Status::Ok });
        }
        bench.step(num(1), Input::LearnerReportReply { report, status: Status::NoChunk });
        bench.hold(|packet| is_forward_to(packet, 3));
        let call = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
        assert_eq!(bench.replies.contains_key(&call), !accepted, "only the master can drop it");
        if accepted {
            // A master that changes its decision repeats the request, and gets another report.
            bench.learners.clear();
            bench.add_learner(1, 1, 1, 3);
            assert_eq!(bench.learners, [report]);
            bench.step(num(1), Input::LearnerReportReply { report, status: Status::NoChunk });
            assert!(bench.replies.contains_key(&call));
        }
    }
}

#[test]
fn backfill_ends_when_the_restarted_learner_becomes_a_member() {
    let mut bench = Bench::new(4);
    bench.create(&[1, 2]);
    bench.add_learner(1, 1, 1, 3);
    assert!(bench.learners[0].ready);
    bench.restart(num(3));
    let members = bench.members(&[1, 2, 3]);
    bench.active(&[1, 2], 1, 2, members);
    bench.learners.clear();
    bench.add_learner(1, 1, 2, 4);
    assert!(bench.learners.iter().any(|report| report.ready && report.learner == bench.member(4)));
}

#[test]
fn failed_learner_is_abandoned_and_writes_continue() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench.hold(|packet| matches!(packet, Packet::Peer { to, .. } if to.server == num(3)));
    bench.add_learner(1, 1, 1, 3);
    let begin = bench.held.remove(0);
    bench.deliver(begin);
    bench.run();
    let call = bench.write(1, bench.cap(1, 1), 2, Range { offset: 0, len: CHUNK_SIZE }, 2);
    assert!(!bench.replies.contains_key(&call), "behind the piece that is being copied");
    bench.partitioned.push(num(3));
    bench.release();
    bench.pass(100, &[]);
    assert_eq!(bench.replies[&call], Reply::Written { chunk: CHUNK, seq: Seq(2), truncated: None });
    assert!(bench.learners.iter().any(|report| !report.ready));
}

/// Sends a write that adds a block to a sole member that has a full disk and a learner.
fn refused_beside_a_learner(hold: fn(&Packet) -> bool) -> (Bench, CallToken) {
    let mut bench = Bench::new(3);
    let create = bench.members(&[1]);
    bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, create);
    bench.hold(hold);
    bench.add_learner(1, 1, 1, 3);
    bench.nodes[&num(1)].disk.set_capacity(0);
    let call = bench.write(1, bench.cap(1, 1), 2, Range { offset: 40960, len: 4096 }, 2);
    (bench, call)
}

#[test]
fn sole_member_with_full_disk_drops_the_learner_instead_of_failing() {
    let (mut bench, call) = refused_beside_a_learner(|packet| {
        is_disk_of(packet, 3)
            && matches!(packet, Packet::Disk { task, .. } if matches!(task.op, DiskOp::Sync { .. }))
    });
    assert_eq!(bench.replies[&call], Reply::Failed(Status::NoSpace));
    assert!(!bench.learners[0].ready, "it has a write that was refused");
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Ok(1));
}

#[test]
fn write_applied_only_by_a_reported_learner_waits_for_the_master() {
    for (accepted, status) in [(false, Status::NoSpace), (true, Status::Disconnected)] {
        let (mut bench, call) = refused_beside_a_learner(|_| false);
        assert!(!bench.replies.contains_key(&call));
        if accepted {
            let members = bench.members(&[1, 3]);
            bench.active(&[3, 1], 1, 2, members);
        } else {
            bench.step(
                num(1),
                Input::LearnerReportReply { report: bench.learners[0], status: Status::NoChunk },
            );
        }
        assert_eq!(bench.replies[&call], Reply::Failed(status));
        assert_eq!(bench.troubles.iter().any(|(_, report)| report.failed == [CHUNK]), accepted);
    }
}

#[test]
fn learner_of_an_empty_replica_has_a_file() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench.punch(1, bench.cap(1, 1), 2, Range { offset: 0, len: CHUNK_SIZE });
    bench.add_learner(1, 1, 1, 3);
    assert!(bench.learners[0].ready);
    bench.assert_equal(&[1, 2, 3]);
    let members = bench.members(&[1, 2, 3]);
    bench.active(&[1, 2, 3], 1, 2, members);
    // No member may report a synced chunk as missing, because that would look like data loss.
    bench.restart(num(3));
    let state = bench.fence(3, 2);
    assert!(matches!(state, Some(dfs_proto::control::FenceAnswer::Holds(_))), "{state:?}");
}

/// Writes the first half of the chunk. Servers 1 and 2 then continue without server 3, under version 2.
fn left_behind() -> Bench {
    let mut bench = Bench::new(3);
    let members = bench.members(&[1, 2, 3]);
    let half = Range { offset: 0, len: CHUNK_SIZE / 2 };
    bench.write_new(1, bench.cap(1, 1), 1, half, 1, members);
    let state = bench.fence(1, 2);
    let Some(dfs_proto::control::FenceAnswer::Holds(state)) = state else { panic!("{state:?}") };
    bench.fence(2, 2);
    let members = bench.members(&[1, 2]);
    bench.active_with(&[1, 2], 2, 2, members, state.ops, state.applied);
    bench
}

#[test]
fn deposed_primary_cannot_overwrite_a_newer_backfill() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_forward_to(packet, 3));
    bench.add_learner(1, 1, 1, 3);
    let late = bench.held.remove(0);
    bench.release();
    // A new primary has taken over, and backfills the same server.
    let state = bench.fence(2, 2);
    let Some(dfs_proto::control::FenceAnswer::Holds(state)) = state else { panic!("{state:?}") };
    let members = bench.members(&[2]);
    bench.active_with(&[2], 2, 2, members, state.ops, state.applied);
    bench.write(2, bench.cap(2, 2), 2, BLOCK0, 9);
    bench.add_learner(2, 2, 2, 3);
    bench.pass(500, &[]);
    assert!(bench.learners.last().unwrap().ready);
    bench.deliver(late);
    bench.run();
    let members = bench.members(&[2, 3]);
    bench.active(&[2, 3], 2, 3, members);
    bench.pass_commits();
    bench.assert_equal(&[2, 3]);
    assert_eq!(bench.read(3, bench.cap(2, 3), 0), Ok(9));
}

/// The chunk still has the configuration that the backfill was to follow. The remains left by a full disk or a dead
/// source would otherwise stay until that changes.
#[test]
fn learner_is_deletable_only_after_its_backfill_was_abandoned() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench.hold(|packet| matches!(packet, Packet::Peer { to, .. } if to.server == num(3)));
    bench.add_learner(1, 1, 1, 3);
    let begin = bench.held.remove(0);
    bench.deliver(begin);
    bench.run();
    let delete = |bench: &mut Bench| {
        let up_to = Some((ChunkVersion(1), ConfigNum(0)));
        let order = DeleteChunk { chunk: CHUNK, up_to, tombstone: LogIndex(1), surplus: true };
        let body = Delete { term: TERM, checkpoint: LogIndex(5), chunks: vec![order] };
        let call = bench.request(3, |call| Input::Delete { call, body });
        bench.replies[&call].clone()
    };
    assert_eq!(delete(&mut bench), Reply::Deleted(vec![Status::WrongChunkVersion]));
    bench.event(3, ServerEvent::NotMember { chunk: CHUNK, version: ChunkVersion(1), config: ConfigNum(1) });
    assert_eq!(delete(&mut bench), Reply::Deleted(vec![Status::Ok]));
}

#[test]
fn backfill_starts_only_after_the_old_replica_is_deleted() {
    let mut bench = left_behind();
    bench.hold(|packet| is_disk_of(packet, 3));
    let order = DeleteChunk {
        chunk: CHUNK,
        up_to: Some((ChunkVersion(1), ConfigNum(1))),
        tombstone: LogIndex(1),
        surplus: false,
    };
    let body = Delete { term: TERM, checkpoint: LogIndex(5), chunks: vec![order] };
    let deleted = bench.request(3, |call| Input::Delete { call, body });
    assert!(!bench.replies.contains_key(&deleted), "the disk takes its time");
    bench.add_learner(1, 2, 2, 3);
    bench.pass(50, &[]);
    assert!(bench.nodes[&num(3)].core.inventory().is_empty());
    assert_eq!(bench.learners.iter().map(|report| report.ready).collect::<Vec<_>>(), [false], "abandoned");
    bench.release();
    assert_eq!(bench.replies[&deleted], Reply::Deleted(vec![Status::Ok]));
    bench.add_learner(1, 2, 2, 3);
    bench.pass(1_000, &[]);
    assert!(bench.learners.last().unwrap().ready);
    bench.assert_equal(&[1, 2, 3]);
}

#[test]
fn stale_replica_receives_only_the_blocks_it_missed() {
    let mut bench = left_behind();
    // Part of one block, a block that was a hole, and a block that this server alone has.
    bench.write(1, bench.cap(2, 2), 3, Range { offset: 5000, len: 10 }, 2);
    bench.write(1, bench.cap(2, 2), 4, Range { offset: CHUNK_SIZE - 4096, len: 4096 }, 3);
    let never_acked = vec![9; 4096];
    let write = Write {
        ranges: &[Range { offset: CHUNK_SIZE / 2 + 4096, len: 4096 }],
        data: &never_acked,
        crcs: &[crc32c(&never_acked).0],
    };
    bench.nodes[&num(3)].store.write(CHUNK, &write).unwrap();
    bench.restart(num(3));
    bench.add_learner(1, 2, 2, 3);
    assert!(bench.learners[0].ready);
    bench.assert_equal(&[1, 2, 3]);
    assert_eq!(bench.pushed, 2 * 4096);
    let decision = Input::LearnerReportReply { report: bench.learners[0], status: Status::NoChunk };
    bench.step(num(1), decision);
    let call = bench.write(1, bench.cap(2, 2), 5, BLOCK0, 3);
    assert!(bench.replies.contains_key(&call));
    assert_eq!(bench.read(3, bench.cap(2, 2), 0), Err(Status::NotServing), "refused: not a member");
}

#[test]
fn corrupt_blocks_of_a_stale_replica_are_copied() {
    let mut bench = left_behind();
    bench.nodes[&num(3)].store.sync(CHUNK, Seq(1)).unwrap();
    let path = format!("chunks/07/{CHUNK}.chunk");
    assert!(bench.nodes[&num(3)].disk.flip_bit(&path, (128 << 10) + 4096 * 3, 1));
    bench.restart(num(3));
    assert_eq!(bench.nodes[&num(3)].store.verify(CHUNK).unwrap().bad, [3]);
    bench.add_learner(1, 2, 2, 3);
    assert!(bench.learners[0].ready);
    bench.assert_equal(&[1, 2, 3]);
    assert_eq!(bench.pushed, 4096);
}

#[test]
fn interrupted_backfill_keeps_the_old_replica_it_started_from() {
    let mut bench = left_behind();
    bench.restart(num(3));
    bench.hold(|packet| is_forward_to(packet, 3));
    bench.add_learner(1, 2, 2, 3);
    let begin = bench.held.remove(0);
    bench.deliver(begin);
    bench.run();
    bench.partitioned.push(num(3));
    bench.release();
    bench.pass(100, &[]);
    assert!(!bench.learners[0].ready);
    bench.partitioned.clear();
    bench.learners.clear();
    bench.add_learner(1, 2, 2, 3);
    assert!(bench.learners[0].ready);
    bench.assert_equal(&[1, 2, 3]);
    assert_eq!((bench.pushed, bench.pulled), (0, 0));
    // An attempt that fails after the digest comparison does not trust its base.
    bench.step(num(1), Input::LearnerReportReply { report: bench.learners[0], status: Status::NoChunk });
    bench.add_learner(1, 2, 2, 3);
    assert_eq!((bench.pushed, bench.pulled), (0, CHUNK_SIZE as usize / 2));
}

#[test]
fn backfill_of_a_large_chunk_copies_only_missed_blocks() {
    let size = 64 << 20;
    let mut bench = Bench::with_chunks_of(size, 3);
    let members = bench.members(&[1, 2, 3]);
    bench.write_new(1, bench.cap(1, 1), 1, Range { offset: 0, len: IO_MAX }, 1, members);
    let mut op = 1;
    for offset in (IO_MAX..size).step_by(IO_MAX as usize) {
        op += 1;
        bench.write(1, bench.cap(1, 1), op, Range { offset, len: IO_MAX }, 1);
    }
    let state = bench.fence(1, 2);
    let Some(dfs_proto::control::FenceAnswer::Holds(state)) = state else { panic!("{state:?}") };
    bench.fence(2, 2);
    let members = bench.members(&[1, 2]);
    bench.active_with(&[1, 2], 2, 2, members, state.ops, state.applied);
    for (byte, missed) in [(2, 1), (3, 10), (4, 1000)] {
        for n in 0..missed {
            op += 1;
            let range = Range { offset: n * 16 * 4096 + 100, len: 1 };
            let call = bench.write(1, bench.cap(2, 2), op, range, byte);
            assert!(matches!(bench.replies[&call], Reply::Written { .. }));
        }
        bench.restart(num(3));
        (bench.pushed, bench.pulled, bench.compared) = (0, 0, 0);
        bench.learners.clear();
        bench.add_learner(1, 2, 2, 3);
        assert!(bench.learners[0].ready);
        assert_eq!(bench.pushed + bench.pulled, missed as usize * 4096);
        assert_eq!(bench.compared, 64 << 10, "a table of four bytes a block");
        bench.assert_equal(&[1, 2, 3]);
        bench.step(num(1), Input::LearnerReportReply { report: bench.learners[0], status: Status::NoChunk });
    }
}

#[test]
fn learner_of_an_unwritten_chunk_becomes_ready() {
    let mut bench = Bench::new(2);
    let members = bench.members(&[1]);
    bench.active(&[1], 1, 1, members);
    bench.add_learner(1, 1, 1, 2);
    assert!(bench.learners[0].ready, "{:?}", bench.learners);
}

/// Matches a write to the learner's disk.
fn is_write_on_3(packet: &Packet) -> bool {
    is_disk_of(packet, 3)
        && matches!(packet, Packet::Disk { task, .. } if matches!(task.op, DiskOp::Write { .. }))
}

/// Matches a member's reply to the learner's fetch.
fn is_fetch_reply_for_3(packet: &Packet) -> bool {
    matches!(packet, Packet::Reply { to, reply: PeerReply::RepairData { .. }, .. } if *to == num(3))
}

#[test]
fn write_waits_for_overlapping_pulled_blocks() {
    for range in [BLOCK0, Range { offset: 100, len: 10 }] {
        let mut bench = Bench::new(3);
        bench.create(&[1, 2]);
        bench.hold(is_write_on_3);
        bench.add_learner(1, 1, 1, 3);
        let before = bench.held.len();
        assert!(before > 1, "pieces are being written");
        let call = bench.write(1, bench.cap(1, 1), 2, range, 2);
        assert_eq!(bench.held.len(), before, "it is not given to the disk beside them");
        assert!(!bench.replies.contains_key(&call));
        bench.release();
        assert!(bench.replies.contains_key(&call) && bench.learners[0].ready);
        bench.assert_equal(&[1, 2, 3]);
    }
}

#[test]
fn pull_does_not_overwrite_newly_written_blocks() {
    for range in [BLOCK0, Range { offset: 100, len: 10 }] {
        let mut bench = Bench::new(3);
        bench.create(&[1, 2]);
        bench.hold(is_fetch_reply_for_3);
        bench.add_learner(1, 1, 1, 3);
        assert!(!bench.held.is_empty(), "pieces are on their way");
        let call = bench.write(1, bench.cap(1, 1), 2, range, 2);
        assert!(bench.replies.contains_key(&call), "nothing is locked meanwhile");
        bench.release();
        assert!(bench.learners[0].ready);
        bench.assert_equal(&[1, 2, 3]);
    }
}

#[test]
fn learner_pulls_from_any_responsive_member() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench.partitioned.push(num(2));
    bench.add_learner(1, 1, 1, 3);
    assert!(bench.learners[0].ready);
    assert_eq!((bench.pushed, bench.pulled), (0, CHUNK_SIZE as usize));
    bench.assert_equal(&[1, 3]);
}

#[test]
fn fenced_learner_stops_pulling() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench.hold(is_fetch_reply_for_3);
    bench.add_learner(1, 1, 1, 3);
    bench.fence(3, 2);
    bench.release();
    assert!(bench.learners.iter().all(|report| !report.ready), "{:?}", bench.learners);
    assert!(bench.nodes[&num(3)].store.table(CHUNK).is_ok_and(|table| table.entries.is_empty()));
}

#[test]
fn promoted_and_removed_learner_does_not_block_the_next_backfill() {
    let mut bench = Bench::new(4);
    bench.create(&[1, 2]);
    bench.add_learner(1, 1, 1, 3);
    let report = bench.learners[0];
    assert!(report.ready && bench.nodes[&num(1)].core.is_report_valid(&report));
    // The configuration that included it was sent on a connection that was lost.
    let members = bench.members(&[1, 2]);
    bench.active(&[1, 2], 1, 3, members);
    assert!(!bench.nodes[&num(1)].core.is_report_valid(&report), "it may wait to be sent still");
    bench.learners.clear();
    bench.add_learner(1, 1, 3, 4);
    assert!(bench.learners.iter().any(|report| report.ready && report.learner == bench.member(4)));
}

#[test]
fn slow_learner_sync_is_retried_without_blocking_writes() {
    let is_sync = |packet: &Packet| match packet {
        Packet::Disk { on, task } => *on == num(3) && matches!(task.op, DiskOp::Sync { .. }),
        Packet::Peer { input, .. } => matches!(input, Input::ForwardSync { .. }),
        Packet::Committed { .. } | Packet::Reply { .. } => false,
    };
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench.hold(is_sync);
    bench.add_learner(1, 1, 1, 3);
    for _ in 0..3 {
        let request = bench.held.pop().unwrap();
        let Packet::Peer { from, token, .. } = request else { panic!("{request:?}") };
        bench.deliver(request);
        bench.run();
        let on_disk = bench.held.iter().filter(|packet| is_disk_of(packet, 3)).count();
        assert_eq!((on_disk, bench.held.len()), (1, 1), "only one sync reaches the disk");
        bench.step(from, Input::Peer { token, reply: PeerReply::Unresponsive });
        bench.run();
    }
    let call = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    assert!(bench.replies.contains_key(&call), "nothing is locked meanwhile");
    bench.release();
    assert!(bench.learners.iter().all(|report| report.ready) && !bench.learners.is_empty());
    bench.assert_equal(&[1, 2, 3]);
    // A learner that never replies is abandoned.
    bench.step(num(1), Input::LearnerReportReply { report: bench.learners[0], status: Status::NoChunk });
    bench.learners.clear();
    bench.hold(is_sync);
    bench.add_learner(1, 1, 1, 3);
    bench.partitioned.push(num(3));
    bench.release();
    assert!(bench.learners.iter().any(|report| !report.ready));
}

#[test]
fn truncation_is_refused_until_the_learner_has_started() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_forward_to(packet, 3));
    bench.add_learner(1, 1, 1, 3);
    let early = bench.zero(1, 5000, 1);
    assert_eq!(bench.replies[&early], Reply::Failed(Status::Recovering));
    bench.release();
    let again = bench.zero(1, 5000, 1);
    assert_eq!(bench.replies[&again], Reply::Done);
    let members = bench.members(&[1, 2, 3]);
    bench.active(&[1, 2, 3], 1, 2, members);
    bench.pass_commits();
    assert_eq!(bench.read(3, bench.cap(1, 2), 2), Err(Status::OldEpoch));
}
