//! Tests block repair and scrubbing on a disk that can stop at any operation. Only corrupt bytes are replaced, and only
//! after they are saved as evidence.

use bytes::Bytes;
use dfs_chunkserver::store::{BadPart, Evidence, RepairData, RepairOutcome, Store, StoreError};
use dfs_disk::Disk;
use dfs_proto::ids::Seq;
use dfs_sim_disk::{Call, SimDisk};

use super::support::*;

const DATA_AT: u64 = 128 << 10;
const TABLE_AT: u64 = 8192;
/// Block 2 is a hole.
const BLOCKS: u32 = 4;

/// Returns a disk and its store with one synced chunk, and a second store with the same chunk.
fn two() -> (SimDisk, Store<SimDisk>, Store<SimDisk>) {
    let make = |seed| {
        let disk = sim(seed);
        let (store, _) = open(&disk, small());
        store.create(header(id(1))).unwrap();
        write_all(&store, id(1), &[(0, &[7; 8192]), (12_288, &[8; 4096])]).unwrap();
        store.sync(id(1), Seq(1)).unwrap();
        (disk, store)
    };
    let (disk, store) = make(1);
    (disk, store, make(2).1)
}

fn flip(disk: &SimDisk, at: u64) {
    assert!(disk.flip_bit(&path(id(1)), at, 0));
}

fn reopen(disk: &SimDisk, store: Store<SimDisk>) -> Store<SimDisk> {
    drop(store);
    disk.crash_process();
    open(disk, small()).0
}

fn locations(saved: &[Evidence]) -> Vec<(u64, BadPart, u64)> {
    saved.iter().map(|evidence| (evidence.number, evidence.part, evidence.at)).collect()
}

#[test]
fn repair_replaces_only_corrupt_blocks() {
    let (disk, store, other) = two();
    let good = other.repair_data(id(1), 0, BLOCKS).unwrap();
    assert_eq!((good.entries[2], good.data.len()), (0, 3 * BLOCK));
    flip(&disk, DATA_AT + 4096 + 10);
    let mine = store.repair_data(id(1), 0, BLOCKS).unwrap();
    assert_eq!(mine.entries, [good.entries[0], 1, 0, good.entries[3]]);
    assert_eq!(mine.data.len(), 2 * BLOCK);

    write(&other, id(1), 0, &[9; 4096]).unwrap();
    let newer = other.repair_data(id(1), 0, BLOCKS).unwrap();
    assert_eq!(
        store.repair_blocks(id(1), 0, &newer, true).unwrap(),
        RepairOutcome { repaired: 1, ..RepairOutcome::default() }
    );
    let bytes = read(&store, id(1), 0, 16_384).unwrap().data;
    assert!(bytes[..8192].iter().all(|byte| *byte == 7), "block 0 is unchanged and block 1 is repaired");
    let saved = store.evidence().unwrap();
    assert_eq!(locations(&saved), [(1, BadPart::Block, DATA_AT + 4096)]);
    assert_eq!((saved[0].bytes[10], saved[0].bytes[11], saved[0].stored), (6, 7, good.entries[1]));
    assert_eq!(
        store.repair_blocks(id(1), 0, &newer, true).unwrap(),
        RepairOutcome::default(),
        "nothing is bad"
    );
}

#[test]
fn block_with_a_different_checksum_is_accepted_only_on_insist() {
    let (disk, store, other) = two();
    flip(&disk, DATA_AT + 10);
    write(&other, id(1), 0, &[9; 4096]).unwrap();
    let supplied = other.repair_data(id(1), 0, 1).unwrap();
    let left = store.repair_blocks(id(1), 0, &supplied, false).unwrap();
    assert_eq!(left, RepairOutcome { differ: vec![0], ..RepairOutcome::default() });
    assert_eq!(store.verify(id(1)).unwrap().bad, [0]);
    let none = RepairData { entries: vec![1], data: Bytes::new() };
    assert_eq!(
        store.repair_blocks(id(1), 0, &none, true).unwrap().bad,
        [0],
        "the peer's block is corrupt too"
    );
    assert_eq!(store.repair_blocks(id(1), 0, &supplied, true).unwrap().repaired, 1);
    assert_eq!(read(&store, id(1), 0, 1).unwrap().data[0], 9);
}

#[test]
fn corrupt_or_malformed_repair_data_is_refused() {
    let (disk, store, other) = two();
    flip(&disk, DATA_AT + 10);
    let good = other.repair_data(id(1), 0, 1).unwrap();
    let wrong = RepairData { data: vec![3; BLOCK].into(), ..good.clone() };
    assert!(matches!(
        store.repair_blocks(id(1), 0, &wrong, true),
        Err(StoreError::BadChecksum { offset: 0, .. })
    ));
    let short = RepairData { data: Bytes::new(), ..good.clone() };
    assert!(matches!(store.repair_blocks(id(1), 0, &short, true), Err(StoreError::Invalid)));
    assert!(matches!(store.repair_blocks(id(1), 16, &good, true), Err(StoreError::Invalid)));
    assert_eq!(store.verify(id(1)).unwrap().bad, [0]);
}

#[test]
fn repair_changes_nothing_until_the_evidence_is_saved() {
    for call in [Call::Write, Call::Sync] {
        let (disk, store, other) = two();
        flip(&disk, DATA_AT + 10);
        disk.fail(call, "evidence.log");
        let supplied = other.repair_data(id(1), 0, 1).unwrap();
        // The error does not fail the replica.
        assert!(matches!(
            store.repair_blocks(id(1), 0, &supplied, true),
            Err(StoreError::EvidenceNotSaved(_))
        ));
        assert_eq!(store.verify(id(1)).unwrap().bad, [0]);
        disk.heal();
        assert_eq!(store.repair_blocks(id(1), 0, &supplied, true).unwrap().repaired, 1);
        assert!(store.verify(id(1)).unwrap().bad.is_empty());
    }
}

#[test]
fn bad_sectors_in_the_evidence_log_do_not_prevent_repair() {
    const RECORD: u64 = 4608;
    let (disk, store, other) = two();
    let supplied = other.repair_data(id(1), 0, 1).unwrap();
    let repair_blocks = |store: &Store<SimDisk>| {
        flip(&disk, DATA_AT + 10);
        assert_eq!(store.repair_blocks(id(1), 0, &supplied, true).unwrap().repaired, 1);
    };
    repair_blocks(&store);
    repair_blocks(&store);
    // The first record becomes unreadable, and the slot of the third becomes unwritable.
    disk.fail_range(Call::Read, "evidence.log", 512..1024);
    disk.fail_range(Call::Write, "evidence.log", 2 * RECORD + 512..2 * RECORD + 1024);
    let store = reopen(&disk, store);
    repair_blocks(&store);
    let saved: Vec<u64> = store.evidence().unwrap().iter().map(|evidence| evidence.number).collect();
    assert_eq!(saved, [2, 4]);
    assert!(store.verify(id(1)).unwrap().bad.is_empty());
}

/// Stops the disk after each operation of `work` in turn, and checks it after a power cut.
fn stop_at_every_operation(flips: &[u64], work: impl Fn(&Store<SimDisk>)) {
    for after in 0.. {
        let (disk, store, _) = two();
        flips.iter().for_each(|at| flip(&disk, *at));
        let before: Vec<u8> = flips.iter().map(|at| byte_of(&disk, *at)).collect();
        disk.stop_after(after);
        work(&store);
        let ended = !disk.stopped();
        drop(store);
        disk.power_cut();
        let disk = disk.reopen();
        let changed = flips.iter().zip(&before).filter(|(at, byte)| byte_of(&disk, **at) != **byte);
        let changed: Vec<u64> = changed.map(|(at, _)| *at).collect();
        let store = open(&disk, small()).0;
        let saved = store.evidence().unwrap();
        for at in changed {
            let holds =
                |evidence: &Evidence| (evidence.at..evidence.at + evidence.bytes.len() as u64).contains(&at);
            assert!(
                saved.iter().any(holds),
                "byte {at} was replaced without evidence, after {after} operations"
            );
        }
        // Any remaining corruption still fails the read.
        let bytes = read(&store, id(1), 0, 8192);
        assert!(bytes.is_err() || bytes.unwrap().data.iter().all(|byte| *byte == 7));
        if ended {
            return;
        }
    }
}

fn byte_of(disk: &SimDisk, at: u64) -> u8 {
    use dfs_disk::{DiskFile, Open};
    let file = disk.open(&path(id(1)), Open::Existing).unwrap();
    let mut byte = [0];
    file.read_at(&mut byte, at).unwrap();
    byte[0]
}

#[test]
fn block_repair_survives_a_power_cut_at_every_operation() {
    let supplied = two().2.repair_data(id(1), 0, BLOCKS).unwrap();
    stop_at_every_operation(&[DATA_AT + 10, DATA_AT + 4096 + 700], |store| {
        let _interrupted = store.repair_blocks(id(1), 0, &supplied, true);
    });
}

#[test]
fn head_scrub_survives_a_power_cut_at_every_operation() {
    for slot in [0, 4096] {
        stop_at_every_operation(&[slot + 50, TABLE_AT + 9], |store| {
            let _interrupted = store.scrub_head(id(1));
        });
    }
}

#[test]
fn scrub_reports_bad_blocks_and_rewrites_the_head() {
    let (disk, store, _) = two();
    assert_eq!(store.scrub_head(id(1)).unwrap().rewritten, 0);
    let clean = store.scrub_blocks(id(1), 0).unwrap();
    assert_eq!((clean.bytes, clean.bad.len(), clean.next), (3 * BLOCK as u64, 0, None), "a hole is not read");
    for at in [100, 4096 + 100, TABLE_AT + 3, DATA_AT + 12_288] {
        flip(&disk, at);
    }
    assert_eq!(store.scrub_head(id(1)).unwrap().rewritten, 3, "both slots are in memory, too");
    assert_eq!(store.scrub_blocks(id(1), 0).unwrap().bad, [3]);
    let saved = locations(&store.evidence().unwrap());
    let expected =
        [(1, BadPart::HeaderSlot, 0), (2, BadPart::HeaderSlot, 4096), (3, BadPart::TableSector, TABLE_AT)];
    assert_eq!(saved, expected);
    let store = reopen(&disk, store);
    assert_eq!(store.scrub_head(id(1)).unwrap().rewritten, 0);
    assert_eq!(store.header(id(1)).unwrap().seq_synced, Seq(1));
}

#[test]
fn scrub_rewrites_a_slot_whose_last_write_was_lost() {
    use dfs_disk::{DiskFile, Open};
    let (disk, store, _) = two();
    let file = disk.open(&path(id(1)), Open::Existing).unwrap();
    let mut slots = vec![0; 8192];
    file.read_at(&mut slots, 0).unwrap();
    let change = dfs_chunkserver::store::HeaderChange {
        config: Some(dfs_proto::ids::ConfigNum(2)),
        ..Default::default()
    };
    store.set_header(id(1), &change, dfs_chunkserver::store::Durability::Synced).unwrap();
    assert_eq!(store.scrub_head(id(1)).unwrap().rewritten, 0);
    // Simulates a lost write: both slots have their old contents, with valid checksums.
    file.write_at(&[std::io::IoSlice::new(&slots)], 0).unwrap();
    assert_eq!(store.scrub_head(id(1)).unwrap().rewritten, 1);
    let store = reopen(&disk, store);
    assert_eq!(store.header(id(1)).unwrap().config, dfs_proto::ids::ConfigNum(2));
}

#[test]
fn scrub_detects_an_unlinked_file_that_is_still_open() {
    let (disk, store, _) = two();
    disk.remove(&path(id(1))).unwrap();
    assert!(read(&store, id(1), 0, 10).is_ok(), "its descriptor still works");
    assert!(matches!(store.scrub_head(id(1)), Err(StoreError::NoChunk(_))));
}
