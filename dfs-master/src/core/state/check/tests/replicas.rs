//! Injects inconsistencies into a server's inventory.

use dfs_proto::control::{HeldReplica, HeldState};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, ServerNum};
use dfs_proto::units::ChunkIndex;

use super::{chunk, sample};
use crate::core::state::check::{Inventory, comparison_end};
use crate::core::state::chunks::{ChunkMeta, Members};

fn held(counter: u64) -> HeldReplica {
    HeldReplica {
        chunk: chunk(counter),
        version: ChunkVersion(1),
        config: ConfigNum(1),
        learner: false,
        ino: Ino(5),
        index: ChunkIndex(0),
        state: HeldState::Present,
        has_lost_write: false,
    }
}

/// Returns the correct inventory of server 1.
fn right() -> Vec<HeldReplica> {
    // The last replica belongs to a deleted chunk and awaits deletion.
    vec![held(1), held(3), held(4), held(5)]
}

fn compare(replicas: &[HeldReplica], from: ChunkId, to: Option<ChunkId>) -> Vec<String> {
    let held = Inventory { server: ServerNum(1), from, to, replicas };
    let found = held.compare(&sample().state);
    found.into_iter().map(|finding| format!("{}: {}", finding.object, finding.what)).collect()
}

#[test]
fn correct_inventory_has_no_findings() {
    assert_eq!(compare(&right(), ChunkId(0), None), [] as [String; 0]);
    // An obsolete replica is not a finding either.
    let mut more = right();
    more.insert(1, held(2));
    assert_eq!(compare(&more, ChunkId(0), None), [] as [String; 0]);
}

#[test]
fn every_injected_inconsistency_is_found() {
    type Change = fn(&mut Vec<HeldReplica>);
    let table: [(Change, &str); 8] = [
        (
            |list| list.retain(|held| held.chunk != chunk(3)),
            "0003 on s1: the replica is missing from the server",
        ),
        (|list| list[0].state = HeldState::Gone, "0001 on s1: its file is gone from the disk"),
        (|list| list[0].state = HeldState::Failed, "0001 on s1: the replica had a disk error"),
        (
            |list| list.push(held(50)),
            "0032 on s1: belongs to no file and has no tombstone; its header says inode 5",
        ),
        (|list| list[0].version = ChunkVersion(3), "0001 on s1: is at v3 c1, above the map's v1 c1"),
        (|list| list[0].config = ConfigNum(2), "0001 on s1: is at v1 c2, above the map's v1 c1"),
        (|list| list[0].config = ConfigNum(0), "0001 on s1: is at v1 c0, below the map's v1 c1"),
        (|list| list[0].learner = true, "0001 on s1: is at v1 c1 and incomplete, below the map's v1 c1"),
    ];
    for (change, expected) in table {
        let mut list = right();
        change(&mut list);
        let found = compare(&list, ChunkId(0), None);
        assert_eq!(found.len(), 1, "{expected}: {found:?}");
        assert!(found[0].contains(expected), "{expected}: {found:?}");
    }
}

#[test]
fn comparison_range_is_bounded_for_sparse_inventory() {
    let mut state = sample().state;
    let meta = ChunkMeta::new(Ino(5), ChunkIndex(0), Members::of(&[ServerNum(2)]));
    for counter in 1_000..70_000 {
        state.chunks.insert(chunk(counter), &meta);
    }
    let first = chunk(1_000);
    assert_eq!(comparison_end(&state, first, None), Some(chunk(1_000 + 65_536)));
    assert_eq!(comparison_end(&state, first, Some(chunk(2_000))), Some(chunk(2_000)), "limited by the reply");
    assert_eq!(comparison_end(&state, chunk(60_000), None), None);
}

#[test]
fn partial_inventory_is_compared_only_within_its_range() {
    let list = right();
    assert_eq!(compare(&list[..2], ChunkId(0), Some(chunk(4))), [] as [String; 0]);
    assert_eq!(compare(&list[2..], chunk(4), None), [] as [String; 0]);
    assert_eq!(compare(&[], chunk(4), None).len(), 1);
}
