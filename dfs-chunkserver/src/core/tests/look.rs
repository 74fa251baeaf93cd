//! Inventories and examinations of replicas, and blocks whose loss an operator accepts.

use dfs_disk::Disk;
use dfs_proto::chunk::{Capability, Range};
use dfs_proto::control::{
    Examine, Examined, HeldState, Holdings, Look, PACED_INVENTORY_PART, Reconcile, Reconciled, ReplicaClass,
    ReportReplicas, Settle,
};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, Term};
use dfs_proto::status::Status;

use super::bench::{Bench, CHUNK, TERM, num};
use crate::core::io::{Input, Reply};

const BLOCK0: Range = Range { offset: 0, len: 4096 };
const FILE: &str = "chunks/07/0000000000000007.chunk";
const DATA: u64 = 131_072;

fn list_holdings(bench: &mut Bench, from: ChunkId) -> Holdings {
    let call = bench.request(1, |call| Input::Look { call, body: Look { term: TERM, from } });
    match bench.replies.remove(&call) {
        Some(Reply::Held(held)) => held,
        other => panic!("{other:?}"),
    }
}

fn examine(bench: &mut Bench, chunk: ChunkId) -> Examined {
    let call = bench.request(1, |call| Input::Examine { call, body: Examine { term: TERM, chunk } });
    match bench.replies.remove(&call) {
        Some(Reply::Examined(examined)) => examined,
        other => panic!("{other:?}"),
    }
}

#[test]
fn holdings_check_the_disk_and_need_no_lease() {
    let mut bench = Bench::new(2);
    assert_eq!(list_holdings(&mut bench, ChunkId(0)), Holdings { replicas: vec![], next: None });
    bench.create(&[1, 2]);
    bench.pass(10_000, &[2]);
    assert_eq!(bench.read(1, bench.cap(1, 1), 0), Err(Status::NotServing));
    let held = list_holdings(&mut bench, ChunkId(0));
    let replica = held.replicas[0];
    assert_eq!((held.replicas.len(), held.next, replica.chunk), (1, None, CHUNK));
    let expected = (ChunkVersion(1), ConfigNum(1), Ino(2), HeldState::Present, false);
    let numbers = (replica.version, replica.config, replica.ino, replica.state, replica.learner);
    assert_eq!(numbers, expected);
    assert_eq!(list_holdings(&mut bench, ChunkId(CHUNK.0 + 1)).replicas, []);
    // Remove the file while the server has it open.
    bench.nodes[&num(1)].disk.remove(FILE).unwrap();
    assert_eq!(list_holdings(&mut bench, ChunkId(0)).replicas[0].state, HeldState::Gone);
    assert_eq!(examine(&mut bench, CHUNK).replica.unwrap().state, HeldState::Gone);
    // An outdated master is refused.
    let body = Look { term: Term(0), from: ChunkId(0) };
    let call = bench.request(1, |call| Input::Look { call, body });
    assert!(matches!(bench.replies[&call], Reply::Failed(_)), "{:?}", bench.replies[&call]);
}

#[test]
fn holdings_list_every_replica_once_although_their_tables_are_read_in_parts() {
    let mut bench = Bench::new(1);
    let all: Vec<ChunkId> = (1..=300).map(ChunkId).collect();
    for &chunk in &all {
        bench.write_new(1, Capability { chunk, ..bench.cap(1, 1) }, 1, BLOCK0, 1, bench.members(&[1]));
    }
    bench.restart(num(1));
    let (mut listed, mut parts, mut from) = (Vec::new(), 0, Some(ChunkId(0)));
    while let Some(Holdings { replicas, next }) = from.map(|from| list_holdings(&mut bench, from)) {
        assert!(replicas.iter().all(|held| held.state == HeldState::Present && !held.has_lost_write));
        listed.extend(replicas.iter().map(|held| held.chunk));
        (parts, from) = (parts + 1, next);
    }
    assert_eq!((listed, parts), (all, 3));
}

#[test]
fn paced_inventory_lists_each_unconfirmed_replica_once_newest_first() {
    let mut bench = Bench::new(1);
    let newest = 2 * PACED_INVENTORY_PART as u64 + 1;
    for chunk in (1..=newest).map(ChunkId) {
        bench.write_new(1, Capability { chunk, ..bench.cap(1, 1) }, 1, BLOCK0, 1, bench.members(&[1]));
    }
    bench.register(num(1));
    let body = ReportReplicas { term: TERM, chunks: vec![CHUNK, ChunkId(newest + 1)] };
    let call = bench.request(1, |call| Input::ReportReplicas { call, body });
    let Reply::Reported(reported) = &bench.replies[&call] else { panic!("{:?}", bench.replies[&call]) };
    assert_eq!(reported.replicas.iter().map(|replica| replica.chunk).collect::<Vec<_>>(), [CHUNK]);
    bench.active(&[1], 1, 1, bench.members(&[1]));

    let (mut listed, mut next) = (Vec::new(), Some(ChunkId(u64::MAX)));
    while let Some(upto) = next {
        let (part, rest) = bench.nodes[&num(1)].core.inventory_part(upto, PACED_INVENTORY_PART);
        assert!(part.len() <= PACED_INVENTORY_PART);
        listed.extend(part.iter().map(|replica| replica.chunk));
        next = rest;
    }
    assert_eq!(listed, (1..=newest).rev().map(ChunkId).filter(|chunk| *chunk != CHUNK).collect::<Vec<_>>());
}

#[test]
fn accepting_data_loss_zeroes_only_the_corrupt_blocks() {
    let mut bench = Bench::new(1);
    bench.create(&[1]);
    let examined = examine(&mut bench, CHUNK);
    assert_eq!((examined.good_blocks, examined.bad, examined.class), (16, vec![], ReplicaClass::Intact));
    assert_eq!(examine(&mut bench, ChunkId(99)).replica, None);
    for block in [3_u64, 4, 9] {
        assert!(bench.nodes[&num(1)].disk.flip_bit(FILE, DATA + block * 4096 + 5, 2));
    }
    assert_eq!(examine(&mut bench, CHUNK).bad, [(3, 2), (9, 1)]);
    let reconcile = |bench: &mut Bench, version, settle| {
        let body = Reconcile { term: TERM, chunk: CHUNK, version: ChunkVersion(version), settle };
        let call = bench.request(1, |call| Input::Reconcile { call, body });
        bench.replies.remove(&call).unwrap()
    };
    // The replica must be fenced first.
    assert_eq!(reconcile(&mut bench, 2, Settle::Zeros), Reply::Failed(Status::WrongChunkVersion));
    bench.fence(1, 2).unwrap();
    let resolved = |reply| match reply {
        Reply::Reconciled(Reconciled { torn_resolved, .. }) => torn_resolved,
        other => panic!("{other:?}"),
    };
    let kept = reconcile(&mut bench, 2, Settle::Keep);
    assert_eq!((resolved(kept), examine(&mut bench, CHUNK).bad.len()), (0, 2));
    let zeroed = reconcile(&mut bench, 2, Settle::Zeros);
    assert_eq!((resolved(zeroed), examine(&mut bench, CHUNK).bad), (3, vec![]));
    let members = bench.members(&[1]);
    bench.active(&[1], 2, 2, members);
    let cap = bench.cap(2, 2);
    let bytes: Vec<u8> = (0..16).map(|block| bench.read(1, cap, block).unwrap()).collect();
    let expected: Vec<u8> = (0..16).map(|block| u8::from(![3, 4, 9].contains(&block))).collect();
    assert_eq!(bytes, expected);
    bench.write(1, cap, 2, BLOCK0, 7);
    assert_eq!(bench.read(1, cap, 0), Ok(7));
}
