//! Finalization: the writes that it excludes, its state after a restart, and its refusals.

use dfs_proto::chunk::{Capability, Range};
use dfs_proto::control::{Close, CloseAnswer, CloseChunk};
use dfs_proto::ids::{ChunkVersion, ConfigNum, OpId, OpenNum, Seq, SizeEpoch};
use dfs_proto::note::FileNote;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkSize;

use super::bench::{Bench, CHUNK, TERM, is_disk_of, is_forward_to, num};
use crate::core::io::{Input, Reply};

const BLOCK0: Range = Range { offset: 0, len: 4096 };

pub(super) fn finalize(bench: &mut Bench, at: u16, open_num: u32) -> CloseAnswer {
    let (version, open_num) = (ChunkVersion(1), OpenNum(open_num));
    let request = CloseChunk { chunk: CHUNK, version, open_num, seq: None, note: None, anew: false };
    let call =
        bench.request(at, |call| Input::Close { call, body: Close { term: TERM, chunks: vec![request] } });
    match &bench.replies[&call] {
        Reply::Closed(closed) => closed.answers[0],
        other => panic!("{other:?}"),
    }
}

fn cap_of_epoch(bench: &Bench, open_num: u32) -> Capability {
    Capability { open_num: OpenNum(open_num), ..bench.cap(1, 1) }
}

/// Finalizes a replica, and returns its digest and last write.
fn finalize_ok(bench: &mut Bench, at: u16, open_num: u32) -> (u128, Seq) {
    match finalize(bench, at, open_num) {
        CloseAnswer::Closed { digest, seq, .. } => (digest, seq),
        CloseAnswer::Refused(status) => panic!("{at} refuses: {status}"),
    }
}

#[test]
fn finalized_epoch_refuses_writes_and_next_epoch_accepts_them() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.pass(5, &[1, 2, 3]);
    let first = finalize_ok(&mut bench, 1, 1);
    assert_eq!([finalize_ok(&mut bench, 2, 1), finalize_ok(&mut bench, 3, 1)], [first; 2]);
    let digests: Vec<_> =
        bench.nodes[&num(2)].core.inventory().iter().map(|replica| replica.closed).collect();
    assert_eq!(digests, [Some(first.0)]);
    let late = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 9);
    assert_eq!(bench.replies[&late], Reply::Failed(Status::BadCapability));
    assert_eq!(bench.read(3, bench.cap(1, 1), 0), Ok(1), "the data is unchanged");
    let cap = cap_of_epoch(&bench, 2);
    let next = bench.write(1, cap, 2, BLOCK0, 2);
    assert_eq!(bench.replies[&next], Reply::Written { chunk: CHUNK, seq: Seq(2), truncated: None });
    for n in [1, 2, 3] {
        let node = &bench.nodes[&num(n)];
        let header = node.store.header(CHUNK).unwrap();
        assert_eq!((header.open, header.open_num), (true, OpenNum(2)), "before the first byte changed");
        assert_eq!(node.core.inventory()[0].closed, None);
    }
    bench.assert_equal(&[1, 2, 3]);
    assert_eq!(finalize(&mut bench, 1, 1), CloseAnswer::Refused(Status::Stale), "a late message");
    let second = finalize_ok(&mut bench, 1, 2);
    assert!(second.0 != first.0 && second.1 == Seq(2));
}

#[test]
fn late_configuration_does_not_undo_finalization() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    bench.pass(5, &[1, 2, 3]);
    let (digest, _) = finalize_ok(&mut bench, 1, 1);
    let members = [1, 2].map(|n| bench.member(n)).to_vec();
    bench.active(&[1], 1, 2, members);
    let replica = &bench.nodes[&num(1)].core.inventory()[0];
    assert_eq!((replica.config, replica.closed), (ConfigNum(2), Some(digest)));
}

#[test]
fn interrupted_refinalization_keeps_the_digest() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.pass(5, &[1, 2]);
    let (digest, _) = finalize_ok(&mut bench, 1, 1);
    bench.hold(|packet| is_disk_of(packet, 1));
    let (version, open_num) = (ChunkVersion(1), OpenNum(1));
    let request = CloseChunk { chunk: CHUNK, version, open_num, seq: None, note: None, anew: true };
    bench.request(1, |call| Input::Close { call, body: Close { term: TERM, chunks: vec![request] } });
    assert!(!bench.held.is_empty(), "its header is being written");
    bench.register(num(1));
    bench.release();
    bench.beat(num(1));
    let members = bench.members(&[1, 2]);
    bench.confirm_finalized(&[1], members);
    assert_eq!(bench.nodes[&num(1)].core.inventory()[0].closed, Some(digest));
}

#[test]
fn write_in_flight_prevents_finalization() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.hold(|packet| is_forward_to(packet, 2));
    let call = bench.write(1, bench.cap(1, 1), 2, BLOCK0, 2);
    assert_eq!(finalize(&mut bench, 1, 1), CloseAnswer::Refused(Status::Recovering));
    bench.release();
    assert_eq!(bench.replies[&call], Reply::Written { chunk: CHUNK, seq: Seq(2), truncated: None });
    let primary = finalize_ok(&mut bench, 1, 1);
    assert_eq!(finalize_ok(&mut bench, 2, 1), primary);
}

#[test]
fn restarted_member_resumes_sequence_numbers_from_finalization() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    for op in 2..6 {
        bench.write(1, bench.cap(1, 1), op, BLOCK0, 2);
    }
    let closed = [1, 2, 3].map(|at| finalize_ok(&mut bench, at, 1));
    assert_eq!(closed, [closed[0]; 3]);
    assert_eq!(closed[0].1, Seq(5));
    bench.pass(5, &[1, 2, 3]);
    bench.restart(num(1));
    bench.restart(num(2));
    for n in [1, 2] {
        assert_eq!(bench.nodes[&num(n)].core.inventory()[0].closed, Some(closed[0].0));
    }
    let members = bench.members(&[1, 2, 3]);
    bench.confirm_finalized(&[1, 2, 3], members);
    assert_eq!(bench.read(2, bench.cap(1, 1), 0), Ok(2));
    let late = bench.write(1, bench.cap(1, 1), 7, BLOCK0, 9);
    assert_eq!(
        bench.replies[&late],
        Reply::Failed(Status::BadCapability),
        "still finalized after the restart"
    );
    // If numbering restarted at 1, the third server, which kept running, would treat this write as a duplicate.
    let cap = cap_of_epoch(&bench, 2);
    let next = bench.write(1, cap, 7, BLOCK0, 3);
    assert_eq!(bench.replies[&next], Reply::Written { chunk: CHUNK, seq: Seq(6), truncated: None });
    bench.assert_equal(&[1, 2, 3]);
}

#[test]
fn replicas_store_and_update_their_back_reference() {
    let note = |path: &str, size| FileNote::new(path.as_bytes(), size, SizeEpoch(0), ChunkSize::DEFAULT);
    let mut bench = Bench::new(3);
    let create = bench.members(&[1, 2, 3]);
    let payload = bytes::Bytes::from(vec![1; 4096]);
    let crcs = vec![dfs_proto::checksum::crc32c(&payload).0];
    let meta = dfs_proto::chunk::WriteMeta {
        capability: super::bench::sealed(bench.cap(1, 1)),
        op: OpId(1),
        done: OpId(1),
        ranges: vec![BLOCK0],
        crcs,
        zeros: false,
        create,
        note: Some(note("/made/here", 0)),
    };
    let call = bench.request(1, |call| Input::Write { call, meta, payload, durable: None });
    assert!(matches!(bench.replies[&call], Reply::Written { .. }));
    for n in [1, 2, 3] {
        let header = bench.nodes[&num(n)].store.header(CHUNK).unwrap();
        assert_eq!(header.note, Some(note("/made/here", 0)), "{n}");
        assert_eq!((header.members, header.extent), (3, 4096));
    }
    bench.pass(5, &[1, 2, 3]);
    // Finalization replaces the back-reference. For an unlinked file, it replaces only the size.
    for (open_num, new_path, anew) in
        [(1, "/moved", false), (2, "", false), (2, "/ignored", false), (2, "/again", true)]
    {
        let request = CloseChunk {
            chunk: CHUNK,
            version: ChunkVersion(1),
            open_num: OpenNum(open_num),
            seq: None,
            note: Some(note(new_path, 70 + u64::from(open_num))),
            anew,
        };
        let body = Close { term: TERM, chunks: vec![request] };
        let call = bench.request(1, |call| Input::Close { call, body });
        assert!(matches!(bench.replies[&call], Reply::Closed(_)));
        let header = bench.nodes[&num(1)].store.header(CHUNK).unwrap();
        let path = if anew { new_path } else { "/moved" };
        assert_eq!(header.note, Some(note(path, 70 + u64::from(open_num))));
        assert!(!header.open && header.digest.0 != 0);
    }
}
