//! Packs on a full disk: the reserve, and the operations that still work once it is used up.

use dfs_chunkserver::store::{Durability, HeaderChange, Store, StoreConfig, StoreError};
use dfs_disk::Disk;
use dfs_proto::ids::{ConfigNum, Seq, SizeEpoch};
use dfs_sim_disk::SimDisk;

use super::packs::{contents, filled, packed_bytes, packing, restart};
use super::support::*;

/// Changes a header durably, after another program has taken all free space.
fn reconfigure(disk: &SimDisk, store: &Store<SimDisk>, n: u64, config: u32) -> Result<(), StoreError> {
    if let Ok(space) = disk.space() {
        disk.set_capacity(space.total - space.free);
    }
    let change = HeaderChange { config: Some(ConfigNum(config)), ..HeaderChange::default() };
    store.set_header(id(n), &change, Durability::Synced).map(drop)
}

/// Uses up the reserve. Returns the configuration that did not fit.
fn exhaust(disk: &SimDisk, store: &Store<SimDisk>, n: u64) -> u32 {
    let refused = (2..100).find_map(|config| Some((config, reconfigure(disk, store, n, config).err()?)));
    let Some((config, StoreError::NoSpace)) = refused else { panic!("{refused:?}") };
    config
}

#[test]
fn full_disk_refuses_writes_but_deletes_and_compacts() {
    let disk = sim(1);
    let store = filled(&disk, 400);
    maintain(&store, 1);
    leave_free(&disk, 0);
    store.create(header(id(999))).unwrap();
    assert!(matches!(write(&store, id(999), 0, &[1; 8000]), Err(StoreError::NoSpace)));
    assert!(!store.has_file(id(999)).unwrap());
    let before = store.header(id(0)).unwrap();
    assert!(matches!(write(&store, id(0), 0, &[1; 8000]), Err(StoreError::NoSpace)));
    assert_eq!((store.header(id(0)).unwrap(), contents(&store, id(0), 1024)), (before, pattern(0, 1024)));
    (0..400).filter(|n| n % 4 > 0).for_each(|n| store.discard(id(n)).unwrap());
    maintain(&store, 10);
    assert!(disk.space().unwrap().free > 300 << 10);
    store.sync_removal(id(1)).unwrap();
    let store = restart(&disk, store);
    assert_eq!(store.count(), 100);
    assert!((0..400).step_by(4).all(|n| contents(&store, id(n), 1024) == pattern(n, 1024)));
}

#[test]
fn neither_another_program_nor_a_client_can_take_the_reserve() {
    let disk = sim(1);
    let store = filled(&disk, 1);
    // Each sync takes one of the reserve's 16 pages.
    for config in 2..16 {
        reconfigure(&disk, &store, 0, config).unwrap();
        assert!(matches!(write(&store, id(0), 0, &[1; 8000]), Err(StoreError::NoSpace)));
    }
    let store = restart(&disk, store);
    assert_eq!(store.header(id(0)).unwrap().config, ConfigNum(15));
    assert_eq!(contents(&store, id(0), 1024), pattern(0, 1024));
}

#[test]
fn header_refused_by_a_full_disk_is_written_by_a_later_sync() {
    let disk = sim(1);
    let store = filled(&disk, 1);
    let config = exhaust(&disk, &store, 0);
    assert!(matches!(store.sync(id(0), Seq(2)), Err(StoreError::NoSpace)));
    assert_eq!((store.suspect(), contents(&store, id(0), 1024)), (false, pattern(0, 1024)));
    leave_free(&disk, 1 << 20);
    store.sync(id(0), Seq(2)).unwrap();
    assert_eq!(restart(&disk, store).header(id(0)).unwrap().config, ConfigNum(config));
}

#[test]
fn deletions_free_space_after_the_reserve_is_used_up() {
    let disk = sim(1);
    // No maintenance has run, so no pack has its footer.
    let store = filled(&disk, 400);
    exhaust(&disk, &store, 0);
    (1..400).filter(|n| *n > 200 || n % 2 > 0).for_each(|n| store.discard(id(n)).unwrap());
    for now_s in 0..200 {
        assert!(matches!(store.maintain(now_s), Ok(_) | Err(StoreError::NoSpace)));
    }
    assert!(disk.space().unwrap().free > 300 << 10, "{:?}", disk.space());
    store.sync_removal(id(1)).unwrap();
    put(&store, 999, 1024);
    store.sync(id(999), Seq(1)).unwrap();
    let store = restart(&disk, store);
    let left: Vec<_> = (0..=200).step_by(2).chain([999]).collect();
    assert_eq!(store.ids(), left.iter().copied().map(id).collect::<Vec<_>>());
    assert!(left.into_iter().all(|n| contents(&store, id(n), 1024) == pattern(n, 1024)));
}

#[test]
fn full_disk_truncates_a_new_chunk_file_while_deletion_records_wait() {
    let disk = sim(1);
    let store = filled(&disk, 200);
    put(&store, 999, 20_000);
    exhaust(&disk, &store, 0);
    (1..200).for_each(|n| store.discard(id(n)).unwrap());
    store.zero(id(999), 100, 64 << 10, SizeEpoch(1)).unwrap();
    leave_free(&disk, 1 << 20);
    assert_eq!(
        contents(&restart(&disk, store), id(999), 20_000),
        [pattern(999, 100), vec![0; 19_900]].concat()
    );
}

#[test]
fn deleting_a_tenth_of_the_replicas_frees_space_only_on_a_full_disk() {
    let disk = sim(1);
    let (store, _) = open(&disk, StoreConfig { pack_size: 512 << 10, ..packing() });
    (0..400).for_each(|n| put(&store, n, 8000));
    (0..400).step_by(10).for_each(|n| store.trash(id(n), 1).unwrap());
    maintain(&store, 200);
    assert_eq!(store.metrics().compactions, 0);
    let before = packed_bytes(&disk);
    leave_free(&disk, 100 << 10);
    maintain(&store, 10);
    assert!(packed_bytes(&disk) < before - 30 * 8000, "{} of {before} bytes", packed_bytes(&disk));
    assert_eq!(disk.list("trash").unwrap(), []);
}

#[test]
fn power_cut_at_every_operation_in_the_reserve_keeps_synced_headers() {
    let base = sim(1);
    filled(&base, 3).mark_clean_shutdown().unwrap();
    for stop in 0.. {
        let disk = base.fork(stop);
        disk.crash_process();
        let (store, _) = open(&disk, packing());
        disk.stop_after(stop);
        let synced = (2..5).take_while(|config| reconfigure(&disk, &store, 0, *config).is_ok()).last();
        drop(store);
        disk.power_cut();
        leave_free(&disk, 8 << 20);
        let (store, _) = open(&disk, packing());
        assert!(store.header(id(0)).unwrap().config >= ConfigNum(synced.unwrap_or(1)), "stop {stop}");
        // The next use of the reserve must not expose records of this one.
        write(&store, id(1), 0, &pattern(9, 1024)).unwrap();
        store.sync(id(1), Seq(2)).unwrap();
        (9..12).for_each(|config| reconfigure(&disk, &store, 0, config).unwrap());
        let store = restart(&disk, store);
        assert_eq!(store.header(id(0)).unwrap().config, ConfigNum(11), "stop {stop}");
        assert_eq!([0, 1].map(|n| contents(&store, id(n), 1024)), [0, 9].map(|n| pattern(n, 1024)));
        if synced == Some(4) {
            break;
        }
    }
}
