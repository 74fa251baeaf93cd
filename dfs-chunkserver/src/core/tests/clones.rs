//! Chunk clones: their contents, refusals, and state after a restart.

use dfs_proto::chunk::{Capability, Range};
use dfs_proto::control::{ActiveConfig, CloneChunk, Close, CloseAnswer, CloseChunk};
use dfs_proto::ids::{ChunkId, ChunkVersion, Ino, OpenNum, Seq, SessionId, SizeEpoch};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use dfs_sim_disk::Call;

use super::bench::{Bench, CHUNK, CHUNK_SIZE, TERM, active, num};
use crate::core::io::{Input, Reply};
use crate::store::ReadMode;

pub(super) const OWN: ChunkId = ChunkId(8);

/// Finalizes the chunk on both servers, and returns its digest.
pub(super) fn finalize_all(bench: &mut Bench) -> u128 {
    let (version, open_num) = (ChunkVersion(1), OpenNum(1));
    let request = CloseChunk { chunk: CHUNK, version, open_num, seq: None, note: None, anew: false };
    let mut digests = [1, 2].map(|at| {
        let body = Close { term: TERM, chunks: vec![request.clone()] };
        let call = bench.request(at, |call| Input::Close { call, body });
        match &bench.replies[&call] {
            Reply::Closed(closed) => match closed.answers[0] {
                CloseAnswer::Closed { digest, .. } => digest,
                CloseAnswer::Refused(status) => panic!("{at} refuses: {status}"),
            },
            other => panic!("{other:?}"),
        }
    });
    digests.sort_unstable();
    assert_eq!(digests[0], digests[1]);
    digests[0]
}

pub(super) fn clone_of(bench: &Bench, digest: u128) -> CloneChunk {
    let members = bench.members(&[1, 2]);
    let to = ActiveConfig {
        chunk: OWN,
        ino: Ino(3),
        index: ChunkIndex(4),
        seq: Seq(1),
        closed: true,
        ..active(1, 1, members)
    };
    CloneChunk { term: TERM, from: CHUNK, version: ChunkVersion(1), digest, to, note: None }
}

pub(super) fn clone_at(bench: &mut Bench, at: u16, body: CloneChunk) -> Reply {
    let call = bench.request(at, |call| Input::CloneChunk { call, body });
    bench.replies[&call].clone()
}

fn first_byte(bench: &Bench, at: u16, chunk: ChunkId) -> u8 {
    let blocks = bench.nodes[&num(at)].store.read(chunk, 0, 4096, ReadMode::MayBlock).unwrap();
    blocks.data[0]
}

#[test]
fn clone_of_finalized_replica_is_independent_of_its_source() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.pass(5, &[1, 2]);
    let digest = finalize_all(&mut bench);
    for at in [1, 2] {
        let body = clone_of(&bench, digest);
        assert_eq!(clone_at(&mut bench, at, body.clone()), Reply::Done);
        assert_eq!(clone_at(&mut bench, at, body), Reply::Failed(Status::Busy), "once");
        let listed = bench.nodes[&num(at)].core.inventory();
        let own = listed.iter().find(|replica| replica.chunk == OWN).unwrap();
        assert_eq!((own.closed, own.ino, own.index), (Some(digest), Ino(3), ChunkIndex(4)));
    }
    // A write to the clone does not change the source.
    let mut cap = bench.cap(1, 1);
    (cap.chunk, cap.ino, cap.index, cap.open_num) = (OWN, Ino(3), ChunkIndex(4), OpenNum(2));
    let call = bench.write(1, cap, 2, Range { offset: 0, len: CHUNK_SIZE }, 9);
    assert_eq!(bench.replies[&call], Reply::Written { chunk: OWN, seq: Seq(2), truncated: None });
    for at in [1, 2] {
        assert_eq!((first_byte(&bench, at, CHUNK), first_byte(&bench, at, OWN)), (1, 9));
    }
    bench.restart(num(2));
    assert_eq!((first_byte(&bench, 2, CHUNK), first_byte(&bench, 2, OWN)), (1, 9));
}

#[test]
fn retry_on_a_clone_takes_effect_once() {
    let op = 2;
    // A client reuses its ids in another file.
    for (ino, is_known) in [(Ino(2), true), (Ino(3), false)] {
        let mut bench = Bench::new(2);
        bench.create(&[1, 2]);
        let (mut cap, block) = (bench.cap(1, 1), Range { offset: 0, len: 4096 });
        bench.write(1, cap, op, block, 7);
        bench.pass(5, &[1, 2]);
        let digest = finalize_all(&mut bench);
        let mut body = clone_of(&bench, digest);
        // A truncation behind this chunk has raised the file's epoch.
        (body.to.ino, body.to.index, body.to.size_epoch) = (ino, ChunkIndex(0), SizeEpoch(1));
        for at in [1, 2] {
            assert_eq!(clone_at(&mut bench, at, body.clone()), Reply::Done);
        }
        (cap.chunk, cap.ino, cap.open_num, cap.size_epoch) = (OWN, ino, OpenNum(2), SizeEpoch(1));
        bench.write(1, Capability { session: SessionId(2), ..cap }, 1, block, 8);
        let retry = bench.write(1, cap, op, block, 7);
        assert!(matches!(bench.replies[&retry], Reply::Written { chunk: OWN, truncated: None, .. }));
        assert_eq!([1, 2].map(|at| first_byte(&bench, at, OWN)), [if is_known { 8 } else { 7 }; 2]);
    }
}

#[test]
fn clone_needs_a_finalized_source_with_the_expected_digest() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    let body = clone_of(&bench, 5);
    assert_eq!(clone_at(&mut bench, 1, body.clone()), Reply::Failed(Status::Recovering), "open");
    finalize_all(&mut bench);
    assert_eq!(clone_at(&mut bench, 1, body), Reply::Failed(Status::Recovering), "of another digest");
    assert!(bench.nodes[&num(1)].core.inventory().iter().all(|replica| replica.chunk == CHUNK));
}

#[test]
fn clone_of_unreadable_source_fails_and_serves_nothing() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    let digest = finalize_all(&mut bench);
    bench.nodes[&num(1)].disk.fail(dfs_sim_disk::Call::Read, "chunks/07");
    let body = clone_of(&bench, digest);
    assert!(matches!(clone_at(&mut bench, 1, body), Reply::Failed(_)));
    bench.nodes[&num(1)].disk.heal();
    // The failed clone serves nothing.
    assert_eq!(bench.nodes[&num(1)].core.serves(OWN), None);
}

#[test]
fn clone_on_a_full_or_failing_disk_is_refused_and_keeps_the_source() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    let digest = finalize_all(&mut bench);
    bench.nodes[&num(1)].disk.leave_free(0);
    bench.nodes[&num(2)].disk.fail(Call::Write, "chunks");
    let body = clone_of(&bench, digest);
    assert_eq!(clone_at(&mut bench, 1, body.clone()), Reply::Failed(Status::NoSpace));
    assert!(matches!(clone_at(&mut bench, 2, body), Reply::Failed(_)));
    assert_eq!([1, 2].map(|at| first_byte(&bench, at, CHUNK)), [1, 1]);
}

fn flip_first_block(bench: &Bench, at: u16) {
    assert!(bench.nodes[&num(at)].disk.flip_bit(&format!("chunks/07/{CHUNK}.chunk"), (128 << 10) + 9, 1));
}

#[test]
fn clone_with_fewer_members_waits_for_repair_of_its_source() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.pass(5, &[1, 2]);
    let digest = finalize_all(&mut bench);
    flip_first_block(&bench, 2);
    let mut body = clone_of(&bench, digest);
    body.to.members = bench.members(&[2]);
    assert_eq!(clone_at(&mut bench, 2, body.clone()), Reply::Failed(Status::Corrupt));
    bench.pass(100, &[1, 2]);
    assert_eq!(clone_at(&mut bench, 2, body), Reply::Done);
    assert_eq!(bench.nodes[&num(2)].store.verify(OWN).unwrap().bad, [0; 0]);
}

#[test]
fn unrecoverable_block_allows_finalization_and_clone_and_stays_corrupt() {
    let mut bench = Bench::new(2);
    bench.create(&[1, 2]);
    bench.pass(5, &[1, 2]);
    [1, 2].into_iter().for_each(|at| flip_first_block(&bench, at));
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Err(Status::Corrupt));
    bench.pass(2_000, &[1, 2]);
    assert_eq!(bench.nodes[&num(1)].core.damage.unrecoverable(9), [(CHUNK, 0)]);
    let digest = finalize_all(&mut bench);
    for at in [1, 2] {
        let body = clone_of(&bench, digest);
        assert_eq!(clone_at(&mut bench, at, body), Reply::Done);
        assert_eq!(bench.nodes[&num(at)].store.verify(OWN).unwrap().bad, [0]);
    }
}
