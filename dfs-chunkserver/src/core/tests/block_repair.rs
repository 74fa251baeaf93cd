//! Corrupt blocks are repaired from another member or refused permanently, and never return wrong data.

use dfs_proto::chunk::{ForwardKind, Range};
use dfs_proto::control::FenceAnswer;
use dfs_proto::ids::Seq;
use dfs_proto::status::Status;

use super::bench::{Bench, CHUNK, CHUNK_SIZE, Packet, num};
use crate::core::io::{CallToken, Input, Reply};
use crate::store::BadPart;

const DATA_AT: u64 = 128 << 10;
const TABLE_AT: u64 = 8192;

/// A part of block 3.
const PART: Range = Range { offset: 3 * 4096 + 100, len: 50 };

fn flip(bench: &Bench, server: u16, at: u64) {
    assert!(bench.nodes[&num(server)].disk.flip_bit(&format!("chunks/07/{CHUNK}.chunk"), at, 1));
}

fn flip_block(bench: &Bench, server: u16, block: u64) {
    flip(bench, server, DATA_AT + block * 4096 + 77);
}

fn three() -> Bench {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2, 3]);
    // Secondaries serve the data only after the commit notice.
    bench.pass_commits();
    bench
}

/// Returns the evidence that a server has saved: each entry's kind and file offset.
fn evidence_of(bench: &Bench, server: u16) -> Vec<(BadPart, u64)> {
    let all = bench.nodes[&num(server)].store.evidence().unwrap();
    all.iter().map(|evidence| (evidence.part, evidence.at)).collect()
}

fn is_repair(packet: &Packet) -> bool {
    matches!(packet, Packet::Peer { input: Input::Forward { meta, .. }, .. } if meta.kind == ForwardKind::Mend)
}

/// Sends a request that meets corrupt block 3 on `server`, and checks that it waits while the repair is held back.
fn request_before_repair(bench: &mut Bench, server: u16, send: fn(&mut Bench) -> CallToken) -> CallToken {
    flip_block(bench, server, 3);
    bench.hold(|packet| {
        let Packet::Peer { input: Input::Forward { meta, .. }, .. } = packet else { return false };
        matches!(meta.kind, ForwardKind::Fetch | ForwardKind::Mend)
    });
    let call = send(bench);
    bench.pass(20, &[]);
    assert!(!bench.held.is_empty(), "the repair of server {server} has begun");
    assert_eq!(bench.replies.get(&call), None, "server {server}");
    assert_eq!(
        bench.nodes[&num(server)].store.verify(CHUNK).unwrap().bad,
        [3],
        "no checksum hides the corruption"
    );
    bench.release();
    bench.pass(20, &[]);
    call
}

#[test]
fn corrupt_block_is_repaired_on_any_member_and_saved_as_evidence() {
    for server in [1, 2, 3] {
        let mut bench = three();
        flip_block(&bench, server, 3);
        assert_eq!(bench.read(server, bench.cap(1, 1), 3), Err(Status::Corrupt));
        assert_eq!(bench.troubles.len(), 1, "it is reported to the master");
        bench.pass_commits();
        assert_eq!(bench.read(server, bench.cap(1, 1), 3), Ok(1), "server {server}");
        bench.assert_equal(&[1, 2, 3]);
        assert_eq!(evidence_of(&bench, server), [(BadPart::Block, DATA_AT + 3 * 4096)]);
        let evidence = &bench.nodes[&num(server)].store.evidence().unwrap()[0];
        assert_eq!((evidence.bytes[77], evidence.bytes[78]), (1 ^ 2, 1), "as they were");
        let counts = bench.nodes[&num(server)].core.damage.counts();
        assert_eq!((counts.found, counts.repaired), (1, 1));
        assert!([1, 2, 3].iter().all(|n| bench.nodes[&num(*n)].core.damage.unrecoverable(9).is_empty()));
    }
}

#[test]
fn partial_write_to_a_corrupt_block_waits_for_repair() {
    for server in [1, 2, 3] {
        let mut bench = three();
        let call =
            request_before_repair(&mut bench, server, |bench| bench.write(1, bench.cap(1, 1), 2, PART, 2));
        assert_eq!(
            bench.replies.get(&call),
            Some(&Reply::Written { chunk: CHUNK, seq: Seq(2), truncated: None }),
            "{server}"
        );
        bench.assert_equal(&[1, 2, 3]);
        let read = |at: u16| {
            bench.nodes[&num(at)].store.read(CHUNK, PART.offset, 1, crate::store::ReadMode::MayBlock)
        };
        assert_eq!(read(server).unwrap().data[99..101], [1, 2]);
        assert_eq!(evidence_of(&bench, server).len(), 1);
    }
}

#[test]
fn truncation_inside_a_corrupt_block_waits_for_repair() {
    for server in [1, 2] {
        let mut bench = three();
        let call = request_before_repair(&mut bench, server, |bench| bench.zero(1, PART.offset, 1));
        assert_eq!(bench.replies.get(&call), Some(&Reply::Done), "{server}");
        bench.assert_equal(&[1, 2, 3]);
    }
}

#[test]
fn corruption_on_several_members_is_repaired_if_each_block_has_an_intact_copy() {
    let mut bench = three();
    for (server, block) in [(1, 3), (2, 3), (2, 4), (3, 4), (1, 5), (3, 5)] {
        flip_block(&bench, server, block);
    }
    for server in [1, 2, 3] {
        for block in 3..6 {
            let _either = bench.read(server, bench.cap(1, 1), block);
        }
    }
    bench.pass(3_000, &[1, 2, 3]);
    bench.assert_equal(&[1, 2, 3]);
}

#[test]
fn unrecoverable_block_is_reported_and_left_unchanged() {
    let mut bench = three();
    for server in [1, 2, 3] {
        flip_block(&bench, server, 3);
    }
    assert_eq!(bench.read(1, bench.cap(1, 1), 3), Err(Status::Corrupt));
    bench.pass(100, &[1, 2, 3]);
    assert_eq!(bench.nodes[&num(1)].core.damage.unrecoverable(9), [(CHUNK, 3)]);
    for server in [1, 2, 3] {
        assert_eq!(bench.read(server, bench.cap(1, 1), 3), Err(Status::Corrupt));
        assert_eq!(bench.nodes[&num(server)].store.verify(CHUNK).unwrap().bad, [3], "nothing was made up");
        assert_eq!(evidence_of(&bench, server), [], "nothing was replaced");
    }
    let part = bench.write(1, bench.cap(1, 1), 2, PART, 2);
    bench.pass(3_000, &[1, 2, 3]);
    assert_eq!(bench.replies.get(&part), Some(&Reply::Failed(Status::Corrupt)));
    let whole = bench.write(1, bench.cap(1, 1), 3, Range { offset: 3 * 4096, len: 4096 }, 3);
    assert!(matches!(bench.replies[&whole], Reply::Written { .. }));
    bench.pass(130_000, &[1, 2, 3]);
    assert_eq!(bench.nodes[&num(1)].core.damage.unrecoverable(9), [], "a new block is a good one");
    bench.assert_equal(&[1, 2, 3]);
}

#[test]
fn sole_replica_refuses_its_corrupt_block_and_serves_the_others() {
    let mut bench = Bench::new(1);
    bench.create(&[1]);
    flip_block(&bench, 1, 3);
    let part = bench.write(1, bench.cap(1, 1), 2, PART, 2);
    bench.pass(20, &[1]);
    assert_eq!(bench.replies.get(&part), Some(&Reply::Failed(Status::Corrupt)));
    assert_eq!(bench.read(1, bench.cap(1, 1), 2), Ok(1));
    assert_eq!(bench.nodes[&num(1)].core.damage.unrecoverable(9), [(CHUNK, 3)]);
}

#[test]
fn corrupt_table_sector_is_repaired_block_by_block() {
    for server in [1, 2] {
        let mut bench = three();
        flip(&bench, server, TABLE_AT + 40);
        bench.restart(num(server));
        let state = bench.fence(if server == 1 { 2 } else { 1 }, 2);
        let Some(FenceAnswer::Holds(state)) = state else { panic!("{state:?}") };
        let members = bench.members(&[1, 2, 3]);
        bench.active_with(&[1, 2, 3], 2, 2, members, state.ops, state.applied);
        let cap = bench.cap(2, 2);
        assert_eq!(bench.read(server, cap, 0), Err(Status::Corrupt));
        for _ in 0..CHUNK_SIZE / 4096 {
            for block in 0..CHUNK_SIZE / 4096 {
                let _either = bench.read(server, cap, block);
            }
            bench.pass_commits();
        }
        bench.assert_equal(&[1, 2, 3]);
        assert_eq!(
            evidence_of(&bench, server),
            [(BadPart::TableSector, TABLE_AT)],
            "the data was right all along"
        );
    }
}

#[test]
fn repair_from_an_older_version_changes_nothing() {
    let mut bench = three();
    flip_block(&bench, 2, 3);
    bench.hold(is_repair);
    assert_eq!(bench.read(2, bench.cap(1, 1), 3), Err(Status::Corrupt));
    bench.pass_commits();
    assert_eq!(bench.held.len(), 1);
    let late = bench.held.remove(0);
    let state = bench.fence(2, 2);
    let Some(FenceAnswer::Holds(state)) = state else { panic!("{state:?}") };
    assert_eq!(state.bad_blocks, 1, "the recovery sees the corrupt block");
    bench.fence(3, 2);
    let members = bench.members(&[3, 2]);
    bench.active_with(&[2, 3], 2, 2, members, state.ops, state.applied);
    bench.deliver(late);
    bench.run();
    assert_eq!(bench.nodes[&num(2)].store.verify(CHUNK).unwrap().bad, [3]);
    bench.release();
    bench.pass(3_000, &[1, 2, 3]);
    bench.assert_equal(&[2, 3]);
    assert_eq!(bench.read(2, bench.cap(2, 2), 3), Ok(1));
}

#[test]
fn learner_fetches_a_corrupt_block_from_another_member() {
    for corrupt in [1, 2] {
        let mut bench = Bench::new(3);
        bench.create(&[1, 2]);
        flip_block(&bench, corrupt, 3);
        bench.add_learner(1, 1, 1, 3);
        assert!(bench.learners[0].ready);
        assert_eq!(bench.pushed, 0, "the primary had nothing to send");
        // If a fetch reached the corrupt replica, that server has detected and repaired the block.
        bench.pass(1_000, &[]);
        let found = bench.troubles.iter().any(|(server, _)| *server == num(corrupt));
        assert_eq!(found, bench.nodes[&num(corrupt)].store.verify(CHUNK).unwrap().bad.is_empty());
        assert!(bench.nodes[&num(3)].store.verify(CHUNK).unwrap().bad.is_empty());
    }
}

#[test]
fn backfill_fails_on_an_unrecoverable_block() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    flip_block(&bench, 1, 3);
    flip_block(&bench, 2, 3);
    bench.add_learner(1, 1, 1, 3);
    assert!(!bench.learners[0].ready, "its block could not be read");
}

#[test]
fn repair_retries_an_offline_member() {
    let mut bench = Bench::new(3);
    bench.create(&[1, 2]);
    flip_block(&bench, 1, 3);
    bench.partitioned.push(num(2));
    // The fetch fails at once, as it does when the host is up and its server is down.
    assert_eq!(bench.read(1, bench.cap(1, 1), 3), Err(Status::Corrupt));
    bench.run();
    bench.partitioned.clear();
    bench.pass(1_500, &[]);
    assert_eq!(bench.read(1, bench.cap(1, 1), 3), Ok(1));
}

#[test]
fn truncation_inside_an_unrecoverable_block_fails_on_every_retry() {
    let mut bench = Bench::new(1);
    bench.create(&[1]);
    flip_block(&bench, 1, 3);
    let within = 3 * 4096 + 100;
    for _ in 0..2 {
        let truncation = bench.zero(1, within, 1);
        bench.pass(3_000, &[1]);
        assert_eq!(bench.replies[&truncation], Reply::Failed(Status::Corrupt));
    }
}
