//! Fences and new configurations: no older request succeeds, and no acknowledged write is lost.

use dfs_proto::chunk::{Capability, Range};
use dfs_proto::control::{
    Delete, DeleteChunk, Fence, FenceAnswer, FenceChunk, Registered, ReplicaClass, ReplicaState, ServerEvent,
};
use dfs_proto::ids::{
    ChunkId, ChunkVersion, ClusterId, ConfigNum, Generation, LogIndex, Seq, SizeEpoch, Term,
};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkSize, MasterMs};

use super::bench::{Bench, CHUNK, Packet, TERM, is_disk_of, key, num};
use crate::core::io::{DiskOp, Input, Reply};

const BLOCK0: Range = Range { offset: 0, len: 4096 };

fn holds(reply: Option<FenceAnswer>) -> ReplicaState {
    match reply {
        Some(FenceAnswer::Holds(state)) => state,
        other => panic!("{other:?}"),
    }
}

#[test]
fn write_of_a_dead_primary_is_rolled_forward_once() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.hold(|packet| is_disk_of(packet, 1));
    bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    // Server 1 is gone; both others have the write, and it was never acknowledged.
    let (a, b) = (holds(bench.fence(2, 2)), holds(bench.fence(3, 2)));
    assert_eq!((a.class, a.applied), (ReplicaClass::Intact, Seq(2)));
    assert_eq!(a.digest, b.digest);
    assert_eq!(bench.read(2, bench.cap(1, 1), 0), Err(Status::Recovering));
    let fenced = |bench: &Bench| bench.nodes[&num(2)].core.inventory()[0].fenced;
    assert!(fenced(&bench));
    let members = bench.members(&[2, 3]);
    bench.active_with(&[2, 3], 2, 2, members, a.ops, a.applied);
    assert!(!fenced(&bench));
    let cap = bench.cap(2, 2);
    let retry = bench.write(2, cap, 2, BLOCK0, 9);
    assert_eq!(
        bench.replies[&retry],
        Reply::Written { chunk: CHUNK, seq: Seq(2), truncated: None },
        "known from the base"
    );
    assert_eq!(bench.read(3, cap, 0), Ok(2));
    assert_eq!(bench.read(3, bench.cap(1, 1), 0), Err(Status::WrongChunkVersion));
    let next = bench.write(2, cap, 3, BLOCK0, 3);
    assert_eq!(bench.replies[&next], Reply::Written { chunk: CHUNK, seq: Seq(3), truncated: None });
    bench.assert_equal(&[2, 3]);
    // The old primary resumes. Its forwards are refused, and its client gets no acknowledgement.
    bench.release();
    bench.pass(20, &[]);
    bench.assert_equal(&[2, 3]);
}

#[test]
fn truncation_survives_primary_failover() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    bench.zero(1, 0, 1);
    let state = holds(bench.fence(2, 2));
    holds(bench.fence(3, 2));
    let members = bench.members(&[2, 3]);
    bench.active_with(&[2, 3], 2, 2, members, state.ops, state.applied);
    let old = bench.cap(2, 2);
    let new = dfs_proto::chunk::Capability { size_epoch: SizeEpoch(1), ..old };
    // The reply was lost with the primary, and the written data has been truncated since.
    let retry = bench.write(2, new, 2, BLOCK0, 2);
    let truncated = Some(SizeEpoch(0));
    assert_eq!(bench.replies[&retry], Reply::Written { chunk: CHUNK, seq: Seq(2), truncated });
    let late = bench.write(2, old, 3, BLOCK0, 3);
    assert_eq!(bench.replies[&late], Reply::Failed(Status::OldEpoch));
    assert_eq!(bench.read(3, new, 0), Ok(0));
}

#[test]
fn deposed_primary_acknowledges_nothing() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    holds(bench.fence(2, 2));
    let state = holds(bench.fence(3, 2));
    let members = bench.members(&[2, 3]);
    bench.active_with(&[2, 3], 2, 2, members, state.ops, state.applied);
    let call = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    bench.pass(3_000, &[1, 2, 3]);
    assert!(!bench.replies.contains_key(&call));
    bench.event(1, ServerEvent::NotMember { chunk: CHUNK, version: ChunkVersion(2), config: ConfigNum(2) });
    assert_eq!(bench.replies[&call], Reply::Failed(Status::Disconnected));
    assert_eq!(bench.read(1, bench.cap(1, 1), 1), Err(Status::WrongChunkVersion));
}

#[test]
fn stalled_write_completes_after_the_lost_secondary_is_excluded() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.partitioned.push(num(3));
    let call = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    let state = holds(bench.fence(1, 2));
    assert_eq!(state.applied, Seq(2));
    assert_eq!(bench.replies[&call], Reply::Failed(Status::Disconnected), "it may have taken effect");
    let other = holds(bench.fence(2, 2));
    assert_eq!(other.digest, state.digest);
    let members = bench.members(&[1, 2]);
    bench.active_with(&[1, 2], 2, 2, members, state.ops, state.applied);
    let retry = bench.write(1, bench.cap(2, 2), 2, BLOCK0, 2);
    assert_eq!(bench.replies[&retry], Reply::Written { chunk: CHUNK, seq: Seq(2), truncated: None });
}

#[test]
fn fence_waits_for_disk_operations() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_disk_of(packet, 2));
    bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    assert_eq!(bench.fence(2, 2), None, "the disk still has a write");
    bench.release();
    let fenced = bench.replies.values().any(|reply| matches!(reply, Reply::Fenced(_)));
    assert!(fenced);
    // A fence on a hung disk is refused at its deadline.
    bench.hold(|packet| is_disk_of(packet, 1));
    assert_eq!(bench.fence(1, 2), None);
    bench.pass(8_001, &[1, 2]);
    let refused = FenceAnswer::Refused(Status::Deadline);
    assert!(
        bench
            .replies
            .values()
            .any(|reply| matches!(reply, Reply::Fenced(fenced) if fenced.answers[0] == refused))
    );
}

/// The master excludes a member that replied only with a timeout.
#[test]
fn member_serves_no_older_version_after_a_timed_out_fence() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.hold(|packet| is_disk_of(packet, 3));
    let write = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    assert_eq!(bench.fence(3, 2), None);
    bench.pass(8_001, &[1, 2, 3]);
    let state = holds(bench.fence(1, 2));
    holds(bench.fence(2, 2));
    let members = bench.members(&[1, 2]);
    bench.active_with(&[1, 2], 2, 2, members, state.ops, state.applied);
    bench.release();
    assert_eq!(bench.replies[&write], Reply::Failed(Status::Disconnected));
    assert_eq!(bench.read(3, bench.cap(1, 1), 1), Err(Status::Recovering));
    bench.restart(num(3));
    assert_eq!(bench.read(3, bench.cap(1, 1), 1), Err(Status::NotServing));
}

#[test]
fn fence_on_a_full_disk_leaves_the_replica_intact() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    let disk = bench.nodes[&num(1)].disk.clone();
    disk.set_capacity(0);
    let refused = FenceAnswer::Refused(Status::NoSpace);
    // Use up the fence log's preallocated space first.
    let last = (2..10_000).find(|version| bench.fence(1, *version) == Some(refused.clone())).unwrap();
    assert_eq!(bench.fence(1, last), Some(refused));
    disk.set_capacity(1 << 30);
    let state = holds(bench.fence(1, last));
    assert_eq!((state.class, state.applied), (ReplicaClass::Intact, Seq(1)));
}

#[test]
fn fences_only_rise_and_stop_late_creations() {
    let mut bench = Bench::new(2);
    assert_eq!(bench.fence(1, 5), Some(FenceAnswer::Missing));
    let members = bench.members(&[1, 2]);
    let call = bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, members.clone());
    assert_eq!(bench.replies[&call], Reply::Failed(Status::WrongChunkVersion));
    assert_eq!(bench.fence(1, 4), Some(FenceAnswer::Refused(Status::WrongChunkVersion)));
    bench.active(&[1], 4, 4, members);
    assert_eq!(
        bench.read(1, bench.cap(4, 4), 0),
        Err(Status::WrongChunkVersion),
        "the configuration predates the fence"
    );
}

#[test]
fn excluded_server_creates_no_replica_from_a_late_first_write() {
    let mut bench = Bench::new(2);
    let members = bench.members(&[1, 2]);
    let out = ServerEvent::NotMember { chunk: CHUNK, version: ChunkVersion(2), config: ConfigNum(2) };
    bench.event(1, out);
    let call = bench.write_new(1, bench.cap(1, 1), 1, BLOCK0, 1, members);
    assert_eq!(bench.replies[&call], Reply::Failed(Status::WrongChunkVersion));
    assert_eq!(bench.nodes[&num(1)].core.serves(CHUNK), None);
}

#[test]
fn restarted_member_reports_its_state_on_disk() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.sync(1, bench.cap(1, 1));
    bench.restart(num(2));
    let state = holds(bench.fence(2, 2));
    assert_eq!((state.class, state.bad_blocks, state.good_blocks), (ReplicaClass::Restarted, 0, 16));
    assert_eq!(state.synced, Seq(1));
    assert_eq!(state.digest, holds(bench.fence(1, 2)).digest);
    // A configuration that names the old incarnation does not include the new one.
    let mut members = bench.members(&[1, 2]);
    members[1].boot.0 -= 1;
    bench.active(&[2], 2, 2, members);
    assert_eq!(bench.read(2, bench.cap(2, 2), 0), Err(Status::WrongChunkVersion));
}

/// The restart makes the fence's version the replica's own, beside a configuration that the restored log has lost.
#[test]
fn replica_that_restarts_during_its_recovery_takes_the_configuration_of_a_restored_log() {
    let mut bench = Bench::new(1);
    bench.create(&[1]);
    holds(bench.fence(1, 2));
    bench.active(&[1], 2, 5, bench.members(&[1]));
    holds(bench.fence(1, 9));
    bench.restart(num(1));
    holds(bench.fence(1, 9));
    bench.active(&[1], 9, 2, bench.members(&[1]));
    assert_eq!(bench.read(1, bench.cap(9, 2), 0), Ok(1));
}

#[test]
fn new_generation_resets_the_high_water_mark_and_older_one_is_rejected() {
    let mut bench = Bench::new(1);
    let (generation, term, _) = bench.nodes[&num(1)].core.high_water();
    let registered = |generation, term| Registered {
        num: num(1),
        cluster: ClusterId(1),
        generation,
        term,
        chunk_size: ChunkSize::try_from(64 << 10).unwrap(),
        lease_ms: 6_000,
        heartbeat_ms: 1_000,
        key: key(),
        given_since: MasterMs(0),
        continued: false,
    };
    assert!(term > Term(0));
    bench.step(num(1), Input::Registered(registered(generation, Term(0))));
    assert_eq!(bench.nodes[&num(1)].core.high_water().1, term, "an older term of the same generation");
    let next = Generation(generation.0 + 1);
    bench.step(num(1), Input::Registered(registered(next, Term(1))));
    assert_eq!(bench.nodes[&num(1)].core.high_water(), (next, Term(1), LogIndex(0)));
    bench.step(num(1), Input::Registered(registered(generation, Term(50))));
    assert_eq!(bench.nodes[&num(1)].core.high_water(), (next, Term(1), LogIndex(0)));
}

#[test]
fn outdated_master_is_rejected() {
    let mut bench = Bench::new(1);
    bench.create(&[1]);
    let chunks = vec![DeleteChunk { chunk: CHUNK, up_to: None, tombstone: LogIndex(1), surplus: false }];
    let old = Delete { term: Term(0), checkpoint: LogIndex(5), chunks: chunks.clone() };
    let call = bench.request(1, |call| Input::Delete { call, body: old });
    assert_eq!(bench.replies[&call], Reply::Failed(Status::Behind));
    let early = Delete { term: TERM, checkpoint: LogIndex(0), chunks: chunks.clone() };
    let call = bench.request(1, |call| Input::Delete { call, body: early });
    assert_eq!(bench.replies[&call], Reply::Deleted(vec![Status::Invalid]), "tombstone not in a checkpoint");
    let good = Delete { term: TERM, checkpoint: LogIndex(5), chunks };
    let call = bench.request(1, |call| Input::Delete { call, body: good });
    assert_eq!(bench.replies[&call], Reply::Deleted(vec![Status::Ok]));
    assert!(!bench.nodes[&num(1)].store.contains(CHUNK));
}

#[test]
fn deletion_spares_a_replica_of_a_newer_configuration() {
    let mut bench = Bench::new(1);
    bench.create(&[1]);
    let delete = |config| DeleteChunk {
        chunk: CHUNK,
        up_to: Some((ChunkVersion(1), ConfigNum(config))),
        tombstone: LogIndex(1),
        surplus: false,
    };
    for (config, status) in [(0, Status::WrongChunkVersion), (1, Status::Ok)] {
        let body = Delete { term: TERM, checkpoint: LogIndex(5), chunks: vec![delete(config)] };
        let call = bench.request(1, |call| Input::Delete { call, body });
        assert_eq!(bench.replies[&call], Reply::Deleted(vec![status]));
    }
}

/// Returns the packet's disk operation.
fn op(packet: &Packet) -> Option<&DiskOp> {
    if let Packet::Disk { task, .. } = packet { Some(&task.op) } else { None }
}

/// Matches a read of all blocks of a replica.
fn is_reading(packet: &Packet) -> bool {
    matches!(op(packet), Some(DiskOp::Examine { .. }))
}

#[test]
fn slow_fence_is_not_restarted_and_its_result_is_cached() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.restart(num(1));
    bench.hold(|packet| matches!(op(packet), Some(DiskOp::Fence { .. })));
    for _ in 0..2 {
        for _ in 0..2 {
            assert_eq!(bench.fence(1, 2), None);
            bench.pass(8_001, &[1, 2]);
        }
        assert_eq!(bench.held.len(), 1, "{:?}", bench.held);
        bench.hold(is_reading);
        let begun = bench.held.remove(0);
        bench.deliver(begun);
        bench.run();
    }
    // The next reply needs no further read.
    let state = holds(bench.fence(1, 2));
    assert_eq!((state.class, state.good_blocks, state.bad_blocks), (ReplicaClass::Restarted, 16, 0));
    assert_eq!(state.digest, holds(bench.fence(2, 2)).digest);
}

#[test]
fn disk_verifies_one_fenced_replica_at_a_time() {
    let mut bench = Bench::new(1);
    bench.create(&[1]);
    let other = Capability { chunk: ChunkId(8), ..bench.cap(1, 1) };
    let members = bench.members(&[1]);
    bench.write_new(1, other, 1, BLOCK0, 1, members);
    bench.restart(num(1));
    bench.hold(is_reading);
    let chunks = [CHUNK, other.chunk].map(|chunk| FenceChunk { chunk, version: ChunkVersion(2) }).to_vec();
    let call = bench.request(1, |call| Input::Fence { call, body: Fence { term: TERM, chunks } });
    assert_eq!(bench.held.len(), 1);
    bench.release();
    let Reply::Fenced(fenced) = &bench.replies[&call] else { panic!("no reply") };
    let good = fenced.answers.iter().map(|reply| holds(Some(reply.clone())).good_blocks);
    assert_eq!(good.collect::<Vec<_>>(), [16, 1]);
}

#[test]
fn deleting_a_chunk_removes_it_from_the_session_index() {
    let mut bench = Bench::new(1);
    bench.nodes.get_mut(&num(1)).unwrap().core.set_recent_max(1);
    bench.create(&[1]);
    assert_eq!(bench.nodes[&num(1)].core.replicas.session_chunks().len(), 1);
    let chunks = vec![DeleteChunk { chunk: CHUNK, up_to: None, tombstone: LogIndex(1), surplus: false }];
    let body = Delete { term: TERM, checkpoint: LogIndex(5), chunks };
    bench.request(1, |call| Input::Delete { call, body });
    assert!(bench.nodes[&num(1)].core.replicas.session_chunks().is_empty());
}

#[test]
fn server_with_a_missing_disk_never_reports_a_chunk_as_missing() {
    let mut bench = Bench::new(1);
    assert_eq!(bench.fence(1, 1), Some(FenceAnswer::Missing));
    bench.nodes.get_mut(&num(1)).unwrap().core.mark_incomplete();
    assert_eq!(bench.fence(1, 2), Some(FenceAnswer::Refused(Status::NoChunk)));
}

#[test]
fn superseded_fence_does_not_affect_the_next_replica() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_disk_of(packet, 2));
    bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    assert_eq!(bench.fence(2, 2), None, "the disk still has a write");
    let state = holds(bench.fence(1, 2));
    bench.active_with(&[1, 2], 2, 2, bench.members(&[1]), state.ops, state.applied);
    bench.release();
    bench.add_learner(1, 2, 2, 2);
    bench.active(&[1, 2], 2, 3, bench.members(&[1, 2]));
    let state = holds(bench.fence(2, 3));
    bench.active_with(&[2], 3, 4, bench.members(&[2]), state.ops, state.applied);
    assert_eq!(bench.read(2, bench.cap(3, 4), 0), Ok(2));
}
