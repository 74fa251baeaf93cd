//! Lost files and packs, and the difference between corrupt and torn blocks.

use dfs_chunkserver::store::{Durability, HeaderChange, StoreError};
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::ids::{OpenNum, Seq};
use dfs_sim_disk::Call;

use super::packs::{contents, filled, packing, restart};
use super::support::*;

const TABLE_AT: u64 = 8192;
const DATA_AT: u64 = 128 << 10;

fn reopening() -> HeaderChange {
    HeaderChange { open_num: Some(OpenNum(2)), open: Some(true), ..HeaderChange::default() }
}

#[test]
fn scrub_finds_nothing_after_a_replica_leaves_its_pack() {
    for is_synced in [false, true] {
        let (store, _) = open(&sim(1), packing());
        put(&store, 1, 1000);
        if is_synced {
            store.sync(id(1), Seq(1)).unwrap();
        }
        write(&store, id(1), 1000, &pattern(2, 30_000)).unwrap();
        assert!(!store.stored(id(1)).unwrap().packed);
        assert_eq!(store.scrub_head(id(1)).unwrap().rewritten, 0);
    }
}

#[test]
fn truncated_finalized_file_is_corrupt_and_not_shorter() {
    // The table of 300 blocks has three sectors.
    for blocks in [0, 1, 125, 126, 127, 252, 299] {
        let disk = sim(1);
        let (store, _) = open(&disk, config(2 << 20, 10));
        put(&store, 1, 300 * BLOCK);
        finalize(&store, &[id(1)]);
        drop(store);
        disk.open(&path(id(1)), Open::Existing).unwrap().set_len(DATA_AT + u64::from(blocks) * 4096).unwrap();
        let (store, _) = open(&disk, config(2 << 20, 10));
        assert_eq!(store.verify(id(1)).unwrap().bad, (blocks..300).collect::<Vec<_>>());
        assert!(!store.resolve_torn(id(1), 299).unwrap());
    }
}

#[test]
fn only_a_write_since_finalization_makes_a_mismatch_torn() {
    for (config, is_written, is_torn) in
        [(small(), false, false), (small(), true, true), (packing(), true, false)]
    {
        let disk = sim(1);
        let (store, _) = open(&disk, config);
        put(&store, 1, 2 * BLOCK);
        finalize(&store, &[id(1)]);
        store.set_header(id(1), &reopening(), Durability::Synced).unwrap();
        if is_written {
            write(&store, id(1), 0, &pattern(1, BLOCK)).unwrap();
            store.sync(id(1), Seq(2)).unwrap();
        }
        let stored = store.stored(id(1)).unwrap();
        assert!(disk.flip_bit(&stored.data_file, stored.data.start, 0));
        drop(store);
        let (store, _) = open(&disk, config);
        assert_eq!(store.resolve_torn(id(1), 0).unwrap(), is_torn);
        assert_eq!(read(&store, id(1), 0, 1).is_ok(), is_torn);
    }
}

#[test]
fn first_write_after_finalization_is_resolvable_after_any_power_cut() {
    let mut torn = 0;
    for seed in 0..100 {
        let disk = sim(seed);
        let (store, _) = open(&disk, small());
        put(&store, 1, BLOCK);
        finalize(&store, &[id(1)]);
        store.set_header(id(1), &reopening(), Durability::Later).unwrap();
        write(&store, id(1), 0, &pattern(2, BLOCK)).unwrap();
        let store = restart(&disk, store);
        torn += u32::from(store.resolve_torn(id(1), 0).unwrap());
        read(&store, id(1), 0, 1).unwrap();
    }
    assert!(torn > 0, "no power cut tore the block");
}

#[test]
fn lost_checksums_are_restored_only_from_intact_data() {
    for is_intact in [true, false] {
        let disk = sim(1);
        let (store, _) = open(&disk, small());
        put(&store, 1, 2 * BLOCK);
        write(&store, id(1), 5 * 4096, b"after a hole").unwrap();
        finalize(&store, &[id(1)]);
        assert!(disk.flip_bit(&path(id(1)), TABLE_AT, 0));
        assert!(is_intact || disk.flip_bit(&path(id(1)), DATA_AT, 0));
        let store = restart(&disk, store);
        assert_eq!(store.restore_table(id(1)).unwrap(), is_intact);
        assert!(!store.resolve_torn(id(1), 0).unwrap());
        assert_eq!(store.verify(id(1)).unwrap().bad.is_empty(), is_intact);
    }
}

#[test]
fn replica_without_its_file_can_be_replaced() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    put(&store, 1, BLOCK);
    disk.remove(&path(id(1))).unwrap();
    store.trash(id(1), 1).unwrap();
    put(&store, 1, BLOCK);
    assert!(store.is_on_disk(id(1)));
}

#[test]
fn unreadable_pack_costs_only_its_replicas_at_a_start() {
    let disk = sim(1);
    // Each start begins a new pack.
    let store = restart(&disk, filled(&disk, 3));
    put(&store, 3, 1024);
    finalize(&store, &[id(3)]);
    store.mark_clean_shutdown().unwrap();
    let lost = store.stored(id(3)).unwrap().head_file;
    drop(store);
    disk.fail(Call::Read, &lost);
    let (store, opened) = open(&disk, packing());
    assert!(opened.unlisted && !store.suspect());
    assert_eq!(store.ids(), [id(0), id(1), id(2)]);
    for n in 0..3 {
        assert_eq!(contents(&store, id(n), 1024), pattern(n, 1024));
        assert!(store.may_be_outdated(id(n)));
    }
    put(&store, 200, 1024);
    assert!(!store.may_be_outdated(id(200)));
    maintain(&store, 100);
    disk.heal();
    assert!(disk.exists(&lost).unwrap());
}

#[test]
fn one_failed_read_makes_its_whole_pack_suspect_once() {
    let disk = sim(1);
    let store = filled(&disk, 10);
    maintain(&store, 3);
    assert!(store.take_suspects().is_empty());
    let pack = store.stored(id(0)).unwrap().head_file;
    disk.open(&pack, Open::Existing).unwrap().set_len(0).unwrap();
    for suspects in [10, 0] {
        assert!(matches!(read(&store, id(3), 0, 1), Err(StoreError::Io { .. })));
        assert_eq!(store.take_suspects().len(), suspects);
    }
    put(&store, 20, 1024);
    assert!(store.stored(id(20)).unwrap().head_file != pack && !store.suspect());
}

#[test]
fn maintenance_notices_that_the_active_pack_is_gone() {
    let disk = sim(1);
    let store = filled(&disk, 3);
    disk.remove(&store.stored(id(0)).unwrap().head_file).unwrap();
    maintain(&store, 1);
    assert_eq!(store.take_suspects(), [id(0), id(1), id(2)]);
    put(&store, 20, 1024);
    store.sync(id(20), Seq(1)).unwrap();
    assert_eq!(contents(&restart(&disk, store), id(20), 1024), pattern(20, 1024));
}
