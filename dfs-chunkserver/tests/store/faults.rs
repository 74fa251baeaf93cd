//! Tests each fault of the model separately: failed syncs and writes, flipped bits, bad sectors and a full disk.

use dfs_chunkserver::store::{
    Damage, Durability, Expect, HeaderChange, ReadMode, RepairData, Store, StoreConfig, StoreError,
    ToFinalize, Unfit,
};
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::checksum::crc32c;
use dfs_proto::ids::{ChunkVersion, ConfigNum, OpenNum, OsBootId, Seq, SizeEpoch};
use dfs_sim_disk::{Call, SimDisk};

use super::support::*;

const DATA_AT: u64 = 128 << 10;
const TABLE_AT: u64 = 8192;

fn with_chunk(seed: u64) -> (SimDisk, Store<SimDisk>) {
    let disk = sim(seed);
    let (store, _) = open(&disk, small());
    store.create(header(id(1))).unwrap();
    write(&store, id(1), 0, &[7; 10_000]).unwrap();
    store.sync(id(1), Seq(1)).unwrap();
    (disk, store)
}

fn reopen(disk: &SimDisk, store: Store<SimDisk>) -> Store<SimDisk> {
    reopen_with(disk, store, small())
}

fn reopen_with(disk: &SimDisk, store: Store<SimDisk>, config: StoreConfig) -> Store<SimDisk> {
    drop(store);
    disk.crash_process();
    open(disk, config).0
}

#[test]
fn failed_sync_fails_the_replica_permanently() {
    for many in [false, true] {
        let (disk, store) = with_chunk(1);
        write(&store, id(1), 0, &[8; 100]).unwrap();
        disk.fail(Call::Sync, "chunks/01/");
        let sync = |store: &Store<SimDisk>| {
            if many {
                store.sync_many(&[(id(1), Seq(2)); 20]).pop().unwrap()
            } else {
                store.sync(id(1), Seq(2))
            }
        };
        assert!(matches!(sync(&store), Err(StoreError::Io { .. } | StoreError::Failed(_))));
        disk.heal();
        for _ in 0..2 {
            assert!(matches!(sync(&store), Err(StoreError::Failed(_))));
        }
        assert!(matches!(read(&store, id(1), 0, 10), Err(StoreError::Failed(_))));
        assert!(matches!(write(&store, id(1), 0, &[1]), Err(StoreError::Failed(_))));
        assert!(store.suspect() && store.header(id(1)).unwrap().failed);
        assert!(store.mark_clean_shutdown().is_err());
        let store = reopen(&disk, store);
        assert!(
            matches!(read(&store, id(1), 0, 10), Err(StoreError::Failed(_))),
            "the failure survives a restart"
        );
        store.trash(id(1), 0).unwrap();
        store.create(header(id(1))).unwrap();
    }
}

/// Data that a failed sync lost stays in the page cache, and a sync by another process reports no error.
#[test]
fn failed_sync_is_remembered_until_a_reboot() {
    let markers = |disk: &SimDisk| {
        let names = disk.list("").unwrap().into_iter().map(|entry| entry.name);
        names.filter(|name| name.starts_with("suspect-")).count()
    };
    // The error goes either to the process that then exits, or to the sync at the next start.
    for is_reported in [true, false] {
        let (disk, store) = with_chunk(1);
        write(&store, id(1), 0, &[8; 100]).unwrap();
        disk.fail(Call::Sync, "chunks/01/");
        if is_reported {
            store.sync(id(1), Seq(2)).unwrap_err();
        }
        drop(store);
        disk.crash_process();
        if is_reported {
            disk.heal();
        }
        let (store, opened) = open(&disk, small());
        assert!(opened.suspect && store.suspect() && !opened.clean);
        disk.heal();
        assert!(matches!(store.sync(id(1), Seq(2)), Err(StoreError::Io { .. } | StoreError::Failed(_))));
        assert!(store.mark_clean_shutdown().is_err());
        assert_eq!(markers(&disk), 1);
        drop(store);
        disk.power_cut();
        let other = Expect { os_boot: OsBootId(8), ..EXPECT };
        let (store, opened) = Store::open(disk.clone(), other, small()).unwrap();
        assert!(!opened.suspect && !store.suspect());
        assert_eq!(markers(&disk), 0);
        // Synced data is intact. Unsynced data is as after a crash.
        assert_eq!(&read(&store, id(1), 5000, 4000).unwrap().data[..4000], [7; 4000]);
        match read(&store, id(1), 0, 100) {
            Ok(blocks) => assert!(matches!(blocks.data[..100].first(), Some(7 | 8))),
            Err(error) => assert!(matches!(error, StoreError::Corrupt { .. }), "{error}"),
        }
        store.sync(id(1), Seq(2)).unwrap();
        store.mark_clean_shutdown().unwrap();
    }
}

#[test]
fn data_of_a_failed_sync_that_was_never_recorded_is_durable_after_its_verification() {
    for seed in 0..20 {
        let (disk, store) = with_chunk(seed);
        let change = HeaderChange { os_boot: Some(EXPECT.os_boot), ..HeaderChange::default() };
        store.set_header(id(1), &change, Durability::Synced).unwrap();
        write(&store, id(1), 0, &[8; 10_000]).unwrap();
        // The error goes to a call whose process is then killed.
        disk.fail(Call::Sync, "chunks/01/");
        disk.open(&path(id(1)), Open::Existing).unwrap().sync_data().unwrap_err();
        disk.heal();
        let store = reopen(&disk, store);
        let verified = store.verify(id(1)).unwrap();
        drop(store);
        disk.power_cut();
        let (store, _) = open(&disk, small());
        assert_eq!(store.verify(id(1)).unwrap(), verified, "seed {seed}");
    }
}

#[test]
fn open_replica_whose_disk_lost_a_write_fails_when_its_file_is_opened_again() {
    let (disk, store) = with_chunk(1);
    let old = disk.read_synced(&path(id(1))).unwrap();
    write(&store, id(1), 0, &[8; 10_000]).unwrap();
    store.sync(id(1), Seq(2)).unwrap();
    store.close_synced_files();
    assert_eq!(store.has_lost_write(id(1)), Some(false));
    let file = disk.open(&path(id(1)), Open::Existing).unwrap();
    file.write_at(&[std::io::IoSlice::new(&old[8192..])], TABLE_AT).unwrap();
    assert_eq!(store.has_lost_write(id(1)), Some(true));
    assert!(matches!(read(&store, id(1), 0, 10), Err(StoreError::Io { .. })));
}

/// The kernel reports an error to one call, and success to the next.
#[test]
fn batch_sync_fails_after_an_earlier_one_failed() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    for n in 0..40 {
        store.create(header(id(n))).unwrap();
        write(&store, id(n), 0, &[7; 10]).unwrap();
    }
    let sync = |from: u64| store.sync_many(&(from..from + 20).map(|n| (id(n), Seq(1))).collect::<Vec<_>>());
    // The file belongs to the second batch, but the first batch receives the error.
    disk.fail(Call::Sync, &path(id(30)));
    assert!(sync(0).iter().all(Result::is_err));
    disk.heal();
    assert!(sync(20).iter().all(Result::is_err));
}

#[test]
fn sync_of_a_finalized_chunk_succeeds_on_a_suspect_disk() {
    let (disk, store) = with_chunk(1);
    store.create(header(id(2))).unwrap();
    write(&store, id(2), 0, &[7; 10]).unwrap();
    let request = ToFinalize { chunk: id(1), open_num: OpenNum(1), seq: Seq(1), note: None };
    assert!(matches!(store.finalize_many(&[request])[..], [Ok(Some(_))]));
    disk.fail(Call::Sync, &path(id(2)));
    store.sync(id(2), Seq(1)).unwrap_err();
    disk.heal();
    let store = reopen(&disk, store);
    assert!(store.suspect());
    for many in [1, 20] {
        assert!(store.sync_many(&vec![(id(1), Seq(1)); many]).iter().all(Result::is_ok));
    }
    write(&store, id(1), 0, &[8; 10]).unwrap();
    assert!(store.sync(id(1), Seq(2)).is_err());
}

#[test]
fn failed_directory_sync_fails_the_replica() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    store.create(header(id(1))).unwrap();
    write(&store, id(1), 0, &[7; 10]).unwrap();
    disk.fail_nth(3);
    assert!(matches!(store.sync(id(1), Seq(1)), Err(StoreError::Io { .. })));
    assert!(matches!(store.sync(id(1), Seq(1)), Err(StoreError::Failed(_))));
}

#[test]
fn failed_write_fails_the_replica() {
    for nth in 1..=2 {
        let (disk, store) = with_chunk(1);
        disk.fail_nth(nth);
        assert!(matches!(write(&store, id(1), 0, &[8; 100]), Err(StoreError::Io { .. })), "operation {nth}");
        assert!(matches!(read(&store, id(1), 0, 10), Err(StoreError::Failed(_))));
    }
}

#[test]
fn flipped_data_bit_is_detected_before_a_read_or_merge() {
    let (disk, store) = with_chunk(1);
    for at in (0..12_288).step_by(5) {
        let bit = u32::try_from(at % 8).unwrap();
        assert!(disk.flip_bit(&path(id(1)), DATA_AT + at, bit));
        let expected = u32::try_from(at / 4096).unwrap();
        for mode in [ReadMode::CachedOnly, ReadMode::MayBlock] {
            match store.read(id(1), 0, 12_288, mode) {
                Err(StoreError::Corrupt { block, damage: Damage::Checksum, .. }) => {
                    assert_eq!(block, expected)
                }
                other => panic!("byte {at}: {other:?}"),
            }
        }
        let merge = write(&store, id(1), expected * 4096 + 5, &[9; 7]);
        assert!(matches!(merge, Err(StoreError::Corrupt { .. })), "byte {at}: {merge:?}");
        let zero = store.zero(id(1), expected * 4096 + 1, expected * 4096 + 2, SizeEpoch(1));
        assert!(matches!(zero, Err(StoreError::Corrupt { .. })), "byte {at}: {zero:?}");
        assert_eq!(store.verify(id(1)).unwrap().bad, [expected]);
        assert!(disk.flip_bit(&path(id(1)), DATA_AT + at, bit));
    }
    assert!(store.verify(id(1)).unwrap().bad.is_empty());
    assert_eq!(store.metrics().torn_resolved, 0);
}

#[test]
fn corruption_in_any_byte_of_a_table_sector_is_detected() {
    let (disk, mut store) = with_chunk(1);
    for at in 0..512 {
        assert!(disk.flip_bit(&path(id(1)), TABLE_AT + at, 1));
        store = reopen(&disk, store);
        assert!(matches!(read(&store, id(1), 0, 10), Err(StoreError::Corrupt { block: 0, .. })), "byte {at}");
        assert_eq!(store.verify(id(1)).unwrap().bad, [0, 1, 2]);
        assert!(disk.flip_bit(&path(id(1)), TABLE_AT + at, 1));
    }
    store = reopen(&disk, store);
    assert!(read(&store, id(1), 0, 12_288).is_ok());
}

#[test]
fn one_corrupt_header_slot_is_tolerated_and_two_quarantine_the_replica() {
    let (disk, store) = with_chunk(1);
    let change = HeaderChange { config: Some(ConfigNum(2)), ..HeaderChange::default() };
    store.set_header(id(1), &change, Durability::Synced).unwrap();
    drop(store);
    for at in 0..512u64 {
        for slot in [0, 4096] {
            let disk = disk.fork(at);
            assert!(disk.flip_bit(&path(id(1)), slot + at, 6));
            let (store, opened) = open(&disk, small());
            assert_eq!((opened.damaged_slots, opened.quarantined.len()), (1, 0), "byte {at} of slot {slot}");
            assert!(read(&store, id(1), 0, 100).is_ok());
            // A header can still be written and read back.
            let change = HeaderChange { config: Some(ConfigNum(3)), ..HeaderChange::default() };
            store.set_header(id(1), &change, Durability::Synced).unwrap();
            let store = reopen(&disk, store);
            assert_eq!(store.header(id(1)).unwrap().config, ConfigNum(3));
        }
        let disk = disk.fork(at);
        assert!(disk.flip_bit(&path(id(1)), at, 6) && disk.flip_bit(&path(id(1)), 4096 + at, 6));
        let (store, opened) = open(&disk, small());
        assert_eq!(opened.quarantined, [(path(id(1)), Unfit::Header)]);
        assert!(!store.contains(id(1)));
        assert_eq!(dfs_disk::Disk::list(&disk, "strays").unwrap().len(), 1, "moved, not deleted");
    }
}

#[test]
fn corrupt_block_is_repaired_from_another_member() {
    let (disk, store) = with_chunk(1);
    disk.flip_bit(&path(id(1)), DATA_AT + 5000, 0);
    let good = [7; BLOCK];
    let supplied = |bytes: &[u8]| RepairData { entries: vec![crc32c(&good).0], data: bytes.to_vec().into() };
    assert!(matches!(
        store.repair_blocks(id(1), 1, &supplied(&[8; BLOCK]), true),
        Err(StoreError::BadChecksum { .. })
    ));
    store.repair_blocks(id(1), 1, &supplied(&good), true).unwrap();
    write(&store, id(1), 5000, &[9; 10]).unwrap();
    let store = reopen(&disk, store);
    assert_eq!(read(&store, id(1), 4096, 4096).unwrap().data[904..914], [9; 10]);

    // The blocks of a corrupt table sector are repaired too, one by one.
    disk.flip_bit(&path(id(1)), TABLE_AT, 0);
    let store = reopen(&disk, store);
    store.repair_blocks(id(1), 0, &supplied(&good), true).unwrap();
    let store = reopen(&disk, store);
    assert_eq!(store.verify(id(1)).unwrap().bad, [1, 2], "unrepaired entries stay lost");
    store.repair_hole(id(1), 1).unwrap();
    assert!(store.resolve_torn(id(1), 2).unwrap());
    assert!(!store.resolve_torn(id(1), 2).unwrap());
    assert_eq!(read(&store, id(1), 0, 12_288).unwrap().crcs[1], None);
    assert_eq!(store.metrics().torn_resolved, 1);
}

#[test]
fn unreadable_sector_is_reported_and_never_resolved_as_torn() {
    let (disk, store) = with_chunk(1);
    disk.fail_range(Call::Read, &path(id(1)), DATA_AT + 4096 + 512..DATA_AT + 4096 + 1024);
    let unreadable = |result: Result<_, StoreError>| match result {
        Err(StoreError::Corrupt { block, damage, .. }) => (block, damage),
        other => panic!("{:?}", other.map(|_| ())),
    };
    assert_eq!(unreadable(read(&store, id(1), 0, 12_288).map(|_| ())), (1, Damage::Unreadable));
    assert_eq!(unreadable(store.resolve_torn(id(1), 1).map(|_| ())), (1, Damage::Unreadable));
    assert_eq!(unreadable(write(&store, id(1), 4097, &[1])), (1, Damage::Unreadable));
    assert_eq!(store.verify(id(1)).unwrap().bad, [1]);
    assert!(read(&store, id(1), 0, 4096).is_ok());

    disk.heal();
    disk.fail_range(Call::Read, &path(id(1)), 0..512);
    let store = reopen(&disk, store);
    read(&store, id(1), 0, 4096).expect("the other slot is intact");
}

#[test]
fn write_with_a_bad_checksum_is_refused() {
    let (_disk, store) = with_chunk(1);
    let ranges = [dfs_proto::chunk::Range { offset: 0, len: 4096 }];
    let write = dfs_chunkserver::store::Write { ranges: &ranges, data: &[9; 4096], crcs: &[1] };
    assert!(matches!(store.write(id(1), &write), Err(StoreError::BadChecksum { offset: 0, .. })));
    assert_eq!(read(&store, id(1), 0, 1).unwrap().data[0], 7);
}

#[test]
fn full_disk_refuses_only_writes_that_need_space() {
    let disk = SimDisk::new(1, 2 << 20);
    Store::init(&disk, &LABEL).unwrap();
    let (store, _) = open(&disk, small());
    let mut n = 0;
    loop {
        n += 1;
        store.create(header(id(n))).unwrap();
        match write(&store, id(n), 0, &[3; 65_536]) {
            Ok(()) => {}
            Err(StoreError::NoSpace) => break,
            Err(other) => panic!("{other}"),
        }
    }
    assert!(n > 10 && !store.has_file(id(n)).unwrap());
    let whole = [dfs_proto::chunk::Range { offset: 0, len: 65_536 }];
    assert!(matches!(store.overwrites(id(n), &whole), Err(StoreError::NoSpace)));
    store.overwrites(id(1), &whole).unwrap();
    let space = store.space().unwrap();
    assert!(space.free >= space.reserve / 2, "the reserve is kept: {space:?}");
    write(&store, id(1), 100, &[4; 5000]).unwrap();
    store
        .set_header(
            id(1),
            &HeaderChange { config: Some(ConfigNum(9)), ..HeaderChange::default() },
            Durability::Synced,
        )
        .unwrap();
    assert!(disk.flip_bit(&path(id(2)), DATA_AT, 0));
    let supplied = RepairData { entries: vec![crc32c(&[3; BLOCK]).0], data: vec![3; BLOCK].into() };
    assert_eq!(store.repair_blocks(id(2), 0, &supplied, true).unwrap().repaired, 1);
    assert!(read_whole(&store, id(2), 65_536).is_ok());

    let before = store.trash_mark();
    // The timestamp comes from a clock that is years behind.
    store.trash(id(3), 0).unwrap();
    assert!(store.space().unwrap().trash >= 65_536);
    assert_eq!(store.empty_trash(before).unwrap(), 0, "files trashed after the mark stay");
    assert_eq!(store.empty_trash(store.trash_mark()).unwrap(), 1);
    assert_eq!(store.space().unwrap().trash, 0);
    write(&store, id(n), 0, &[5; 4096]).unwrap();
}

#[test]
fn unexpected_enospc_leaves_the_chunk_unchanged() {
    for free in 0..6 {
        let disk = SimDisk::new(1, 1 << 30);
        Store::init(&disk, &LABEL).unwrap();
        let (store, _) = open(&disk, small());
        store.create(header(id(1))).unwrap();
        write(&store, id(1), 0, &[1; 4096]).unwrap();
        store.create(header(id(2))).unwrap();
        let used = (1u64 << 30) - store.space().unwrap().free;
        disk.set_capacity(used + free * 4096);
        for (chunk, offset) in [(id(1), 8192), (id(2), 0)] {
            match write(&store, chunk, offset, &[2; 12_288]) {
                Ok(()) => assert!(free >= 3),
                Err(StoreError::NoSpace) => {
                    assert_eq!(read_whole(&store, id(1), 4096).unwrap(), [1; 4096]);
                    assert_eq!(store.extent(chunk).unwrap(), if chunk == id(1) { 4096 } else { 0 });
                }
                Err(other) => panic!("{other}"),
            }
        }
        disk.set_capacity(1 << 30);
        write(&store, id(2), 0, &[2; 12_288]).unwrap();
        assert_eq!(read_whole(&store, id(2), 12_288).unwrap(), [2; 12_288]);
    }
}

#[test]
fn finalization_releases_preallocated_space_even_after_a_restart() {
    for killed in [false, true] {
        let disk = sim(1);
        let (mut store, _) = open(&disk, config(1 << 20, 100));
        store.create(header(id(1))).unwrap();
        for part in 0..3 {
            write(&store, id(1), part * 65_536, &[7; 65_536]).unwrap();
        }
        if killed {
            store = reopen_with(&disk, store, config(1 << 20, 100));
        }
        let before = store.space().unwrap().free;
        let request = ToFinalize { chunk: id(1), open_num: OpenNum(1), seq: Seq(1), note: None };
        assert!(matches!(store.finalize_many(std::slice::from_ref(&request))[..], [Ok(Some(_))]));
        assert_eq!(store.space().unwrap().free, before + 65_536, "killed: {killed}");
        assert_eq!(read(&store, id(1), 131_072, 65_536).unwrap().data[..], [7; 65_536]);
        // With no space to release, a trim does no I/O.
        let ops = disk.ops();
        store.trim(id(1)).unwrap();
        assert_eq!(disk.ops(), ops);
    }
}

/// Returns a full disk with a chunk file that lacks a page, as a power cut can leave an unsynced file.
fn full_without_page(at: u64) -> (SimDisk, Store<SimDisk>) {
    let (disk, store) = with_chunk(1);
    disk.open(&path(id(1)), Open::Existing).unwrap().punch(at, 4096).unwrap();
    let store = reopen(&disk, store);
    disk.leave_free(0);
    (disk, store)
}

#[test]
fn full_disk_accepts_headers_for_a_file_that_lost_a_slot() {
    for slot in [0, 4096] {
        let (disk, store) = full_without_page(slot);
        for version in [5, 6] {
            let change = HeaderChange { version: Some(ChunkVersion(version)), ..HeaderChange::default() };
            store.set_header(id(1), &change, Durability::Synced).unwrap();
        }
        let store = reopen(&disk, store);
        assert_eq!(store.header(id(1)).unwrap().version, ChunkVersion(6));
        assert_eq!(read_whole(&store, id(1), 10_000).unwrap(), [7; 10_000]);
    }
}

#[test]
fn lost_table_is_rebuilt_once_a_full_disk_has_space() {
    let (disk, store) = full_without_page(TABLE_AT);
    assert!(matches!(store.resolve_torn(id(1), 0), Err(StoreError::NoSpace)));
    disk.leave_free(4096);
    assert!(store.resolve_torn(id(1), 0).unwrap());
    assert_eq!(read_whole(&store, id(1), 4096).unwrap(), [7; 4096]);
}

#[test]
fn full_disk_never_tears_a_write() {
    // One write covers both existing and new blocks. The other needs space for its checksums too.
    for (offset, len) in [(4096, 16_384), (5 << 20, 4096)] {
        let mut refused = 0;
        for free in 0..8 {
            let disk = SimDisk::new(1, 1 << 30);
            Store::init(&disk, &LABEL).unwrap();
            let (store, _) = open(&disk, config(8 << 20, 100));
            store.create(header(id(1))).unwrap();
            write(&store, id(1), 0, &[1; 8192]).unwrap();
            let used = (1u64 << 30) - store.space().unwrap().free;
            disk.set_capacity(used + free * 4096);
            match write(&store, id(1), offset, &vec![2; len]) {
                Ok(()) => {}
                Err(StoreError::NoSpace) => {
                    refused += 1;
                    assert_eq!(read_whole(&store, id(1), 8192).unwrap(), [1; 8192]);
                    assert_eq!(store.extent(id(1)).unwrap(), 8192);
                }
                Err(other) => panic!("{free} blocks free: {other}"),
            }
            disk.set_capacity(1 << 30);
            write(&store, id(1), offset, &vec![2; len]).unwrap();
            assert_eq!(read(&store, id(1), offset, 4096).unwrap().data[..], [2; 4096]);
        }
        assert!((1..8).contains(&refused));
    }
}

#[test]
fn failed_preallocation_is_not_relied_on() {
    // A stream whose writes end within blocks, and a write far beyond the holes that the last write fills.
    let stream = [(0, 10_000), (10_000, 10_000)];
    let sparse = [(0, 4096), (40_960, 4096)];
    for (before, last) in [(stream, (20_000, 10_000)), (sparse, (100, 8000))] {
        let disk = SimDisk::new(1, 1 << 30);
        Store::init(&disk, &LABEL).unwrap();
        let (store, _) = open(&disk, small());
        store.create(header(id(1))).unwrap();
        write(&store, id(1), before[0].0, &vec![1; before[0].1]).unwrap();
        leave_free(&disk, 2 * 4096);
        write(&store, id(1), before[1].0, &vec![1; before[1].1]).unwrap();
        leave_free(&disk, 0);
        assert!(matches!(write(&store, id(1), last.0, &vec![2; last.1]), Err(StoreError::NoSpace)));
        assert_eq!(read(&store, id(1), 0, 4096).unwrap().data[..], [1; 4096]);
        disk.set_capacity(1 << 30);
        write(&store, id(1), last.0, &vec![2; last.1]).unwrap();
    }
}

#[test]
fn partial_write_refused_by_a_full_disk_is_not_corruption_after_a_restart() {
    let disk = SimDisk::new(1, 1 << 30);
    Store::init(&disk, &LABEL).unwrap();
    let (store, _) = open(&disk, config(8 << 20, 100));
    store.create(header(id(1))).unwrap();
    write(&store, id(1), 0, &[1; 4096]).unwrap();
    let used = (1u64 << 30) - store.space().unwrap().free;
    disk.set_capacity(used + 4096);
    // The first part fits, and extends the file beyond the blocks that its table covers.
    let parts: [(u32, &[u8]); 2] = [(200 * 4096, &[2; 4096]), (500 * 4096, &[2; 4096])];
    assert!(matches!(write_all(&store, id(1), &parts), Err(StoreError::NoSpace)));
    disk.set_capacity(1 << 30);
    let store = reopen_with(&disk, store, config(8 << 20, 100));
    assert!(store.verify(id(1)).unwrap().bad.is_empty());
    assert_eq!(store.metrics().damaged_sectors, 0);
    write_all(&store, id(1), &parts).unwrap();
    assert_eq!(read(&store, id(1), 500 * 4096, 4096).unwrap().data[..], [2; 4096]);
}

#[test]
fn cached_only_read_returns_would_block_on_a_cache_miss() {
    let (disk, store) = with_chunk(1);
    disk.set_cold(true);
    assert!(matches!(store.read(id(1), 0, 10, ReadMode::CachedOnly), Err(StoreError::WouldBlock)));
    assert!(store.read(id(1), 0, 10, ReadMode::MayBlock).is_ok());
    disk.set_cold(false);
    assert!(store.read(id(1), 0, 10, ReadMode::CachedOnly).is_ok());
    let store = reopen(&disk, store);
    assert!(
        matches!(store.read(id(1), 0, 10, ReadMode::CachedOnly), Err(StoreError::WouldBlock)),
        "not open"
    );
}

#[test]
fn stale_header_change_does_not_reopen_a_finalized_chunk() {
    let (_, store) = with_chunk(1);
    let set = |open_num, open| {
        let change =
            HeaderChange { open_num: Some(OpenNum(open_num)), open: Some(open), ..HeaderChange::default() };
        store.set_header(id(1), &change, Durability::Later).unwrap();
        let header = store.header(id(1)).unwrap();
        (header.open_num, header.open)
    };
    let first = store.header(id(1)).unwrap().open_num.0;
    assert_eq!(set(first, false), (OpenNum(first), false));
    assert_eq!(set(first, true), (OpenNum(first), false));
    assert_eq!(set(first + 1, true), (OpenNum(first + 1), true));
    assert_eq!(set(first, false), (OpenNum(first + 1), true));
}

#[test]
fn versions_never_decrease_and_fences_are_durable() {
    let (disk, store) = with_chunk(1);
    assert!(store.fence(&[(id(1), ChunkVersion(5)), (id(9), ChunkVersion(5))]).unwrap()[1].is_err());
    let older = HeaderChange { version: Some(ChunkVersion(4)), ..HeaderChange::default() };
    let refused = store.set_header(id(1), &older, Durability::Later);
    assert!(matches!(refused, Err(StoreError::Older { version: ChunkVersion(5), .. })));
    assert!(store.fence(&[(id(1), ChunkVersion(5))]).unwrap()[0].is_ok());
    assert!(store.fence(&[(id(1), ChunkVersion(4))]).unwrap()[0].is_err());
    drop(store);
    disk.power_cut();
    let (store, opened) = open(&disk, small());
    assert_eq!(opened.replicas[0].version, ChunkVersion(5), "the log, not the header, has it");
    let store = reopen(&disk, store);
    assert_eq!(store.header(id(1)).unwrap().version, ChunkVersion(5));

    // On a suspect disk, fences still hold for this process, which is sufficient.
    disk.fail(Call::Sync, "fence.log");
    assert!(store.fence(&[(id(1), ChunkVersion(6))]).unwrap()[0].is_ok());
    assert!(store.suspect());
    disk.heal();
    assert!(store.fence(&[(id(1), ChunkVersion(7))]).unwrap()[0].is_ok());
    assert_eq!(store.header(id(1)).unwrap().version, ChunkVersion(7));
    assert!(store.fence(&[(id(1), ChunkVersion(6))]).unwrap()[0].is_err());
    assert!(store.suspect(), "the disk stays suspect");
}

#[test]
fn full_disk_accepts_fences_until_the_preallocation_is_used_up() {
    let (disk, store) = with_chunk(1);
    let fence =
        |version| store.fence(&[(id(1), ChunkVersion(version))]).map(|results| assert!(results[0].is_ok()));
    disk.set_capacity(0);
    // Once the preallocated space is used up, the log can neither grow nor be compacted.
    let last = (2..10_000).find(|version| fence(*version).is_err()).unwrap();
    assert!(last > 2000, "{last}");
    assert!(matches!(fence(last), Err(StoreError::NoSpace)));
    assert!(!store.suspect());
    disk.set_capacity(CAPACITY);
    fence(last + 1).unwrap();
    drop(store);
    disk.power_cut();
    let (_, opened) = open(&disk, small());
    assert_eq!(opened.replicas[0].version, ChunkVersion(last + 1));
}

#[test]
fn long_fence_log_is_compacted() {
    let (disk, store) = with_chunk(1);
    let many: Vec<_> = (2..200).map(id).collect();
    for chunk in &many {
        store.create(header(*chunk)).unwrap();
        write(&store, *chunk, 0, &[1; 10]).unwrap();
    }
    for version in 2..600 {
        let fences: Vec<_> = many.iter().map(|chunk| (*chunk, ChunkVersion(version))).collect();
        assert!(store.fence(&fences).unwrap().iter().all(Result::is_ok));
    }
    let len = dfs_disk::Disk::list(&disk, "").unwrap().iter().find(|e| e.name == "fence.log").unwrap().len;
    assert!(len <= 1 << 20, "{len}");
    drop(store);
    disk.crash_process();
    let (_, opened) = open(&disk, small());
    assert!(opened.replicas[1..].iter().all(|header| header.version == ChunkVersion(599)));
}

#[test]
fn open_files_are_limited_and_unsynced_ones_are_synced_in_batches() {
    let disk = sim(1);
    let (store, _) = open(&disk, config(64 << 10, 10));
    for n in 0..200 {
        store.create(header(id(n))).unwrap();
        write(&store, id(n), 0, &[1; 100]).unwrap();
    }
    let metrics = store.metrics();
    assert!(metrics.closed >= 170 && (1..=60).contains(&metrics.batch_syncs), "{metrics:?}");
    for n in 0..200 {
        assert_eq!(read(&store, id(n), 0, 100).unwrap().data[99], 1);
    }
}
