//! Replicas whose blocks end in their own CRC, and so differ without differing in any checksum.

use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::checksum::crc32c;
use dfs_proto::chunk::{ForwardKind, Range};
use dfs_proto::contents::BlockData;
use dfs_proto::control::{
    ActiveConfig, BlocksAction, BlocksReply, FenceAnswer, HashReplicas, ReplicaBlocks, ReplicaHash,
    ServerEvent,
};
use dfs_proto::ids::{ChunkVersion, Seq};
use dfs_proto::status::Status;

use super::bench::{Bench, CHUNK, Packet, TERM, active, is_disk_of, is_forward_to, num, write_of};
use crate::core::io::{CallToken, Input, PeerReply, Reply};

fn twin(byte: u8) -> Vec<u8> {
    [&[byte; 4092][..], &crc32c(&[byte; 4092]).0.to_le_bytes()].concat()
}

/// Writes `twin(op)` through server 1.
fn write(bench: &mut Bench, version: u32, op: u8, block: u32) -> CallToken {
    let range = Range { offset: block * 4096, len: 4096 };
    let (mut meta, _) = write_of(bench.cap(version, version), op.into(), range, 0, Vec::new());
    meta.crcs = vec![crc32c(&twin(op)).0];
    bench.request(1, |call| Input::Write { call, meta, payload: twin(op).into(), durable: None })
}

/// Returns two replicas with `twin(2)` in block 0 and `twin(3)` in block 1.
fn written(mut bench: Bench) -> Bench {
    let first = Range { offset: 0, len: 3 * 4096 };
    bench.write_new(1, bench.cap(1, 1), 1, first, 1, bench.members(&[1, 2]));
    write(&mut bench, 1, 2, 0);
    write(&mut bench, 1, 3, 1);
    bench.pass_commits();
    bench
}

/// Restarts server 2, which misses the write of `twin(4)` to block 1.
fn stale(bench: Bench) -> Bench {
    let mut bench = written(bench);
    bench.restart(num(2));
    bench.fence(1, 2);
    bench.active_with(&[1], 2, 2, bench.members(&[1]), Vec::new(), Seq(3));
    write(&mut bench, 2, 4, 1);
    let [current, stale] = [1, 2].map(|n| bench.nodes[&num(n)].store.table(CHUNK).unwrap());
    assert!(current == stale && bench.bytes(1) != bench.bytes(2));
    bench
}

fn act(bench: &mut Bench, server: u16, version: u32, action: BlocksAction) -> Result<BlocksReply, Status> {
    let body = ReplicaBlocks { term: TERM, chunk: CHUNK, version: ChunkVersion(version), action };
    let call = bench.request(server, |call| Input::ReplicaBlocks { call, body });
    match bench.replies[&call].clone() {
        Reply::Blocks(reply) => Ok(reply),
        Reply::Failed(status) => Err(status),
        other => panic!("{other:?}"),
    }
}

#[test]
fn backfill_copies_exactly_the_blocks_whose_contents_changed() {
    for mut bench in [Bench::new(2), Bench::with_packs(2)].map(stale) {
        bench.add_learner(1, 2, 2, 2);
        assert!(bench.learners[0].ready);
        bench.assert_equal(&[1, 2]);
        assert_eq!(bench.pushed + bench.pulled, 4096);
    }
}

#[test]
fn older_learner_that_claims_every_block_receives_them_all() {
    let mut bench = stale(Bench::new(2));
    bench.hold(|packet| matches!(packet, Packet::Peer { input: Input::Forward { meta, .. }, .. } if meta.kind == ForwardKind::Compare));
    bench.add_learner(1, 2, 2, 2);
    while let Some(Packet::Peer { token, input: Input::Forward { meta, .. }, .. }) = bench.held.pop() {
        let reply = PeerReply::Compared(vec![0; meta.crcs.len().div_ceil(8)].into());
        bench.step(num(1), Input::Peer { token, reply });
        bench.run();
    }
    assert!(bench.learners[0].ready);
    bench.assert_equal(&[1, 2]);
    assert_eq!(bench.pushed + bench.pulled, 3 * 4096);
}

#[test]
fn delayed_piece_of_a_backfill_does_not_undo_a_write() {
    let mut bench = stale(Bench::new(2));
    bench.hold(|packet| matches!(packet, Packet::Peer { input: Input::Forward { meta, .. }, .. } if meta.kind == ForwardKind::Fill));
    bench.add_learner(1, 2, 2, 2);
    let delayed = bench.held[0].clone();
    bench.release();
    write(&mut bench, 2, 5, 1);
    bench.deliver(delayed);
    bench.run();
    bench.assert_equal(&[1, 2]);
}

#[test]
fn fence_reports_a_gap_below_the_last_write_of_a_long_history() {
    let mut bench = written(Bench::new(2));
    let write = |bench: &mut Bench, op, block: u32| {
        bench.write(1, bench.cap(1, 1), op, Range { offset: block * 4096, len: 1 }, 1)
    };
    (4..1_500).for_each(|op| _ = write(&mut bench, op, 0));
    bench.hold(|packet| matches!(packet, Packet::Peer { input: Input::Forward { meta, .. }, .. } if meta.seq == Seq(1_500)));
    write(&mut bench, 1_500, 0);
    write(&mut bench, 1_501, 1);
    for (server, is_exact) in [(1, true), (2, false)] {
        let Some(FenceAnswer::Holds(state)) = bench.fence(server, 2) else { panic!("no state") };
        assert_eq!((state.applied, state.proof.is_exact), (Seq(1_501), is_exact));
    }
}

#[test]
fn hashes_of_serving_replicas_differ_until_both_have_a_write() {
    let hash = |bench: &mut Bench, server, version| {
        let body = HashReplicas { term: TERM, chunks: vec![(CHUNK, ChunkVersion(version))], paced: true };
        let call = bench.request(server, |call| Input::HashReplicas { call, body });
        bench.pass(5, &[]);
        let Reply::Hashes(reply) = &bench.replies[&call] else { panic!("no hashes") };
        reply.results[0]
    };
    for mut bench in [Bench::new(2), Bench::with_packs(2)].map(written) {
        bench.hold(|packet| is_forward_to(packet, 2));
        write(&mut bench, 1, 4, 1);
        assert_ne!(hash(&mut bench, 1, 1), hash(&mut bench, 2, 1));
        bench.release();
        assert_eq!(hash(&mut bench, 1, 1), hash(&mut bench, 2, 1));
        assert_eq!(hash(&mut bench, 1, 2), ReplicaHash::Unavailable);
    }
}

#[test]
fn hash_job_ends_although_its_disk_hangs() {
    let mut bench = written(Bench::new(2));
    bench.hold(|packet| is_disk_of(packet, 1));
    let body = HashReplicas { term: TERM, chunks: vec![(CHUNK, ChunkVersion(1))], paced: false };
    let call = bench.request(1, |call| Input::HashReplicas { call, body });
    bench.pass(9_999, &[1, 2]);
    assert!(!bench.replies.contains_key(&call));
    bench.pass(1, &[1, 2]);
    bench.release();
    let Reply::Hashes(reply) = &bench.replies[&call] else { panic!("no hashes") };
    assert_eq!(reply.results, [ReplicaHash::Unavailable]);
}

#[test]
fn pause_waits_for_writes_in_flight_and_ends_without_the_master() {
    let mut bench = written(Bench::new(2));
    bench.hold(|packet| is_forward_to(packet, 2));
    write(&mut bench, 1, 4, 1);
    assert_eq!(act(&mut bench, 1, 1, BlocksAction::Pause), Err(Status::Busy));
    bench.release();
    assert_eq!(act(&mut bench, 1, 1, BlocksAction::Pause), Ok(BlocksReply::Done));
    let refused = write(&mut bench, 1, 5, 1);
    assert_eq!(bench.replies[&refused], Reply::Failed(Status::Recovering));
    bench.pass(2_000, &[1, 2]);
    write(&mut bench, 1, 5, 1);
    assert_eq!(bench.read(1, bench.cap(1, 1), 1), Ok(5));
}

#[test]
fn disputed_block_is_neither_read_nor_changed() {
    let mut bench = written(Bench::new(2));
    let config = ActiveConfig { disputed: [1].into_iter().collect(), ..active(1, 1, bench.members(&[1, 2])) };
    for server in [1, 2] {
        bench.event(server, ServerEvent::Active(config.clone()));
        assert_eq!(
            [0, 1].map(|block| bench.read(server, bench.cap(1, 1), block)),
            [Ok(2), Err(Status::Corrupt)]
        );
    }
    for call in [write(&mut bench, 1, 4, 1), bench.zero(1, 100, 1)] {
        assert_eq!(bench.replies[&call], Reply::Failed(Status::Corrupt));
    }
}

#[test]
fn saved_blocks_outlive_their_replacement_and_a_restart() {
    let blocks = |first: Vec<u8>, second: Vec<u8>| {
        vec![BlockData { block: 1, data: first }, BlockData { block: 3, data: second }]
    };
    let read =
        |bench: &mut Bench, is_saved| act(bench, 2, 2, BlocksAction::Read { blocks: vec![1, 3], is_saved });
    let path = format!("conflicts/{CHUNK}-2.blocks");
    for mut bench in [Bench::new(2), Bench::with_packs(2)].map(written) {
        let (old, new) = (blocks(twin(3), Vec::new()), blocks(Vec::new(), twin(9)));
        assert_eq!(act(&mut bench, 2, 1, BlocksAction::Replace(new.clone())), Err(Status::WrongChunkVersion));
        bench.fence(2, 2);
        act(&mut bench, 2, 2, BlocksAction::Save([1, 3].into_iter().collect())).unwrap();
        act(&mut bench, 2, 2, BlocksAction::Replace(new.clone())).unwrap();
        bench.restart(num(2));
        assert_eq!(
            [true, false].map(|is_saved| read(&mut bench, is_saved)),
            [old, new].map(BlocksReply::Blocks).map(Ok)
        );

        let mut head = [0; 60];
        bench.nodes[&num(2)].disk.open(&path, Open::Existing).unwrap().read_at(&mut head, 0).unwrap();
        assert_eq!(
            head.map(|byte| format!("{byte:02x}")).concat(),
            include_str!("../../../tests/fixtures/conflict-v1.hex").trim()
        );
        for at in [0, 8, 16, 100] {
            assert!(bench.nodes[&num(2)].disk.flip_bit(&path, at, 1));
            assert_eq!(read(&mut bench, true), Err(Status::Corrupt), "offset {at}");
            bench.nodes[&num(2)].disk.flip_bit(&path, at, 1);
        }
        act(&mut bench, 2, 2, BlocksAction::Release).unwrap();
        assert_eq!(read(&mut bench, true), Err(Status::NoChunk));
    }
}
