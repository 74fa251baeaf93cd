//! A start reads the index and the packs' footers instead of the replicas, and survives their loss.

use dfs_chunkserver::store::{Durability, HeaderChange, ReadMode, Store, StoreConfig, StoreError};
use dfs_disk::{Disk, read_file, replace_file};
use dfs_proto::ids::{ChunkVersion, ConfigNum};
use dfs_sim_disk::{Call, SimDisk};

use super::support::*;

/// Odd replicas get their own files.
fn mixed() -> StoreConfig {
    StoreConfig { pack_limit: 4096, ..small() }
}

fn len_of(n: u64) -> usize {
    if n.is_multiple_of(2) { 4096 } else { 4097 }
}

/// Returns a store with 40 idle replicas.
fn idle(disk: &SimDisk) -> Store<SimDisk> {
    let (store, _) = open(disk, mixed());
    (0..40).for_each(|n| put(&store, n, len_of(n)));
    finalize(&store, &store.ids());
    store.close_synced_files();
    maintain(&store, 2);
    assert_eq!(store.resting(), 40);
    store
}

fn check_all(store: &Store<SimDisk>) {
    for n in 0..40 {
        assert_eq!(read(store, id(n), 0, 8192).unwrap().data[..len_of(n)], pattern(n, len_of(n)));
    }
}

fn configure(store: &Store<SimDisk>, n: u64, config: u32, durability: Durability) {
    let change = HeaderChange { config: Some(ConfigNum(config)), ..HeaderChange::default() };
    store.set_header(id(n), &change, durability).unwrap();
}

#[test]
fn start_after_a_power_cut_reads_only_changed_replicas() {
    let disk = sim(1);
    let store = idle(&disk);
    configure(&store, 1, 5, Durability::Synced);
    store.discard(id(3)).unwrap();
    store.sync_removal(id(3)).unwrap();
    let sealed = store.stored(id(0)).unwrap();
    drop(store);
    disk.power_cut();
    (5..40).for_each(|n| disk.fail(Call::Read, &path(id(n))));
    disk.fail_range(Call::Read, &sealed.data_file, 0..sealed.data.end);
    let (store, opened) = open(&disk, mixed());
    assert_eq!((opened.replicas.len(), store.resting()), (39, 38));
    assert!(opened.replicas.iter().all(|header| !header.failed && !header.open));
    assert_eq!(opened.replicas[1].config, ConfigNum(5));
    disk.heal();
    assert!(matches!(store.read(id(0), 0, 1, ReadMode::CachedOnly), Err(StoreError::WouldBlock)));
    assert_eq!(read(&store, id(0), 0, 4096).unwrap().data, pattern(0, 4096));
}

#[test]
fn corrupt_or_missing_index_costs_only_a_scan() {
    let disk = sim(1);
    let store = idle(&disk);
    configure(&store, 1, 5, Durability::Synced);
    drop(store);
    let len = read_file(&disk, "index", 1 << 20).unwrap().len() as u64;
    for at in (0..len).step_by(41).chain(len - 128..=len) {
        let disk = disk.fork(at);
        disk.crash_process();
        if !disk.flip_bit("index", at, 3) {
            disk.remove("index").unwrap();
        }
        let (store, opened) = open(&disk, mixed());
        assert_eq!((opened.replicas[1].config, store.resting()), (ConfigNum(5), 20), "byte {at}");
        maintain(&store, 1);
        assert_eq!(read_file(&disk, "index", 1 << 20).unwrap().len(), 20 * 128);
        check_all(&store);
    }
}

#[test]
fn unwritable_index_is_deleted_before_a_header_changes() {
    let disk = sim(1);
    let store = idle(&disk);
    disk.fail(Call::Write, "index");
    configure(&store, 1, 5, Durability::Synced);
    drop(store);
    disk.power_cut();
    assert_eq!(open(&disk, mixed()).1.replicas[1].config, ConfigNum(5));
}

#[test]
fn file_that_differs_from_the_index_is_not_served() {
    let disk = sim(1);
    let store = idle(&disk);
    let old = read_file(&disk, &path(id(1)), 1 << 20).unwrap();
    configure(&store, 1, 5, Durability::Synced);
    store.mark_clean_shutdown().unwrap();
    drop(store);
    replace_file(&disk, &path(id(1)), &old).unwrap();
    let (store, _) = open(&disk, mixed());
    assert!(matches!(read(&store, id(1), 0, 1), Err(StoreError::Io { .. })));
    store.mark_clean_shutdown().unwrap();
    drop(store);
    assert_eq!(open(&disk, mixed()).1.replicas[1].config, ConfigNum(1));
}

#[test]
fn new_file_is_not_mistaken_for_a_deleted_one_of_the_same_chunk() {
    let disk = sim(1);
    let store = idle(&disk);
    store.discard(id(1)).unwrap();
    put(&store, 1, 5000);
    drop(store);
    disk.crash_process();
    assert!(open(&disk, mixed()).1.replicas[1].open);
}

#[test]
fn fenced_and_reconfigured_replicas_rest_again() {
    let disk = sim(1);
    let store = idle(&disk);
    store.fence(&[(id(0), ChunkVersion(2)), (id(1), ChunkVersion(2))]).unwrap();
    (2..4).for_each(|n| configure(&store, n, 5, Durability::Later));
    maintain(&store, 40);
    store.close_synced_files();
    maintain(&store, 1);
    assert_eq!(store.resting(), 40);
    assert_eq!(store.header(id(0)).unwrap().version, ChunkVersion(2));
    check_all(&store);
}

#[test]
fn index_is_rewritten_when_most_entries_are_obsolete() {
    let disk = sim(1);
    let store = idle(&disk);
    for config in 2..130 {
        (1..40).step_by(2).for_each(|n| configure(&store, n, config, Durability::Synced));
        maintain(&store, 1);
    }
    assert!(read_file(&disk, "index", 1 << 20).unwrap().len() < 2000 * 128);
    drop(store);
    disk.power_cut();
    let (store, opened) = open(&disk, mixed());
    assert_eq!((opened.replicas[39].config, store.resting()), (ConfigNum(129), 40));
}

#[test]
fn disk_keeps_format_1_until_its_first_pack_or_index() {
    for n in 0..2 {
        let disk = sim(1);
        let format = || {
            serde_json::from_slice::<serde_json::Value>(&read_file(&disk, "disk.json", 4096).unwrap())
                .unwrap()["format"]
                .clone()
        };
        let (store, _) = open(&disk, mixed());
        maintain(&store, 1);
        assert_eq!(format(), 1);
        put(&store, n, len_of(n));
        finalize(&store, &[id(n)]);
        maintain(&store, 1);
        assert_eq!(format(), 4);
    }
}
