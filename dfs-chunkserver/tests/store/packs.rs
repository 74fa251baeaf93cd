//! Packed replicas: the size limit, space, corruption and failed syncs.

use std::io::IoSlice;

use dfs_chunkserver::store::{Damage, Header, Store, StoreConfig, StoreError, survey};
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::chunk::Range;
use dfs_proto::ids::{ChunkId, Seq, SizeEpoch};
use dfs_sim_disk::{Call, SimDisk};

use super::support::*;

const LIMIT: u32 = 16 << 10;

pub(crate) fn packing() -> StoreConfig {
    StoreConfig { pack_limit: LIMIT, pack_size: 64 << 10, ..small() }
}

pub(crate) fn contents(store: &Store<SimDisk>, id: ChunkId, len: usize) -> Vec<u8> {
    read_whole(store, id, 64 << 10).unwrap()[..len].to_vec()
}

pub(crate) fn packed_bytes(disk: &SimDisk) -> u64 {
    disk.list("packs").unwrap().iter().map(|entry| entry.len).sum()
}

/// Returns a store with this many finalized replicas of 1 KiB.
pub(crate) fn filled(disk: &SimDisk, count: u64) -> Store<SimDisk> {
    let (store, _) = open(disk, packing());
    let ids: Vec<_> = (0..count).map(id).collect();
    for n in 0..count {
        put(&store, n, 1024);
    }
    finalize(&store, &ids);
    store
}

pub(crate) fn restart(disk: &SimDisk, store: Store<SimDisk>) -> Store<SimDisk> {
    drop(store);
    disk.power_cut();
    open(disk, packing()).0
}

#[test]
fn replica_is_packed_up_to_the_limit_and_moves_out_above_it() {
    for config in [packing(), StoreConfig::default()] {
        let (disk, limit) = (sim(1), config.pack_limit as usize);
        let (store, _) = open(&disk, config);
        for (n, len) in (0..).zip([limit - 1, limit, limit + 1]) {
            put(&store, n, len);
            store.sync(id(n), Seq(1)).unwrap();
            assert_eq!(disk.exists(&path(id(n))).unwrap(), len > limit);
            write(&store, id(n), u32::try_from(len).unwrap(), &[9]).unwrap();
            assert_eq!(disk.exists(&path(id(n))).unwrap(), len >= limit);
            assert_eq!(store.stored(id(n)).unwrap().packed, len < limit);
            let expected = [pattern(n, len), vec![9]].concat();
            assert_eq!(read(&store, id(n), 0, config.pack_limit + 2).unwrap().data[..=len], expected);
        }
    }
}

/// A master that has lost the record of a finalization lets the same write epoch continue.
#[test]
fn changed_replica_is_no_longer_finalized() {
    let changes: [fn(&Store<SimDisk>); 3] = [
        |store| write(store, id(0), 0, &[9]).unwrap(),
        |store| store.punch(id(0), &[Range { offset: 0, len: 512 }]).unwrap(),
        |store| _ = store.zero(id(0), 512, 1024, SizeEpoch(1)).unwrap(),
    ];
    for change in changes {
        let disk = sim(1);
        let store = filled(&disk, 1);
        change(&store);
        store.sync(id(0), Seq(2)).unwrap();
        let store = restart(&disk, store);
        assert!(store.stored(id(0)).unwrap().packed && store.header(id(0)).unwrap().open);
    }
}

#[test]
fn punched_end_stays_a_hole_if_a_crash_follows_the_move_out_of_the_pack() {
    let mut unpacked = 0;
    for (kept, operations) in [0, 4096].into_iter().flat_map(|kept| (0..12).map(move |ops| (kept, ops))) {
        let disk = sim(1);
        let (store, _) = open(&disk, packing());
        put(&store, 0, 3 * 4096);
        finalize(&store, &[id(0)]);
        store.punch(id(0), &[Range { offset: kept, len: 3 * 4096 - kept }]).unwrap();
        store.sync(id(0), Seq(2)).unwrap();
        disk.stop_after(operations);
        let is_written = write(&store, id(0), LIMIT, &[9]).is_ok();
        let store = restart(&disk, store);
        unpacked += usize::from(!is_written && !store.stored(id(0)).unwrap().packed);
        let mut expected = pattern(0, 3 * 4096);
        expected[kept as usize..].fill(0);
        // The power cut may have torn the new block, which lies behind these.
        assert!(
            read_whole(&store, id(0), 3 * 4096).unwrap() == expected,
            "{kept} bytes, operation {operations}"
        );
    }
    assert!(unpacked > 0);
}

#[test]
fn torn_record_is_dropped_although_its_checksums_match() {
    let [old, new] = [1, 2].map(|n| Content::ZeroSeeded.bytes(n, 0, 2 * BLOCK));
    for (lost_at, lost_len) in [(0, 2 * BLOCK), (0, 512), (2048, 512), (4096, BLOCK)] {
        let disk = sim(1);
        let (store, _) = open(&disk, packing());
        store.create(header(id(1))).unwrap();
        write(&store, id(1), 0, &old).unwrap();
        store.sync(id(1), Seq(1)).unwrap();
        write(&store, id(1), 0, &new).unwrap();
        let stored = store.stored(id(1)).unwrap();
        let pack = disk.open(&stored.data_file, Open::Existing).unwrap();
        pack.write_at(&[IoSlice::new(&vec![0; lost_len])], stored.data.start + lost_at).unwrap();
        pack.sync_data().unwrap();
        assert!(
            contents(&restart(&disk, store), id(1), old.len()) == old,
            "{lost_len} bytes lost at {lost_at}"
        );
    }
}

#[test]
fn frequently_appended_replica_moves_to_its_own_file() {
    let disk = sim(1);
    let (store, _) = open(&disk, packing());
    store.create(header(id(1))).unwrap();
    for n in 0..100 {
        write(&store, id(1), n * 100, &[7; 100]).unwrap();
        store.sync(id(1), Seq(n.into())).unwrap();
        assert_eq!(store.stored(id(1)).unwrap().packed, n < 8);
    }
    assert!(packed_bytes(&disk) <= 10 * 4096);
    assert_eq!(contents(&restart(&disk, store), id(1), 10_000), [7; 10_000]);
}

#[test]
fn learner_backfilled_in_many_pieces_stays_packed() {
    let (store, _) = open(&sim(1), packing());
    store.create(Header { learner: true, ..header(id(1)) }).unwrap();
    (0..16).for_each(|n| write(&store, id(1), n * 1024, &[7; 1024]).unwrap());
    assert!(store.stored(id(1)).unwrap().packed);
}

#[test]
fn idle_replicas_of_one_kib_take_under_two_even_if_each_was_synced() {
    for sync_each in [false, true] {
        let disk = sim(1);
        let (store, _) = open(&disk, StoreConfig { pack_size: 256 << 10, ..packing() });
        for n in 0..1000 {
            put(&store, n, 1024);
            if sync_each {
                store.sync(id(n), Seq(1)).unwrap();
            }
        }
        finalize(&store, &store.ids());
        maintain(&store, 200);
        assert!(packed_bytes(&disk) < 1000 * 2048, "{} bytes", packed_bytes(&disk));
        assert_eq!((store.resting(), store.space().unwrap().trash), (1000, 0));
        assert!((0..1000).all(|n| contents(&store, id(n), 1024) == pattern(n, 1024)));
    }
}

#[test]
fn small_syncs_seldom_grow_a_pack_and_survive_a_crash_among_its_zeros() {
    let config = || StoreConfig { pack_size: 2 << 20, ..packing() };
    // Returns how often the pack has grown. A failure of the disk ends it, and `synced` then has the durable replicas.
    let fill = |disk: &SimDisk, store: &Store<SimDisk>, synced: &mut u64| {
        let mut lengths = Vec::new();
        for n in 0..60 {
            store.create(header(id(n))).ok()?;
            write(store, id(n), 0, &pattern(n, 1024)).ok()?;
            store.sync(id(n), Seq(1)).ok()?;
            *synced = n + 1;
            lengths.push(disk.list("packs").ok()?.iter().map(|entry| entry.len).sum::<u64>());
        }
        lengths.dedup();
        Some(lengths.len())
    };
    for stop in (0..).step_by(3) {
        let (disk, mut synced) = (sim(stop), 0);
        let (store, _) = open(&disk, config());
        disk.stop_after(stop);
        let growths = fill(&disk, &store, &mut synced);
        drop(store);
        disk.power_cut();
        let (store, _) = open(&disk, config());
        assert!((0..synced).all(|n| contents(&store, id(n), 1024) == pattern(n, 1024)), "stop {stop}");
        if let Some(growths) = growths {
            return assert!(growths <= 20, "{growths} of {synced} syncs have grown the pack");
        }
    }
}

#[test]
fn sealing_removes_the_zeros_ahead() {
    let disk = sim(1);
    let (store, _) = open(&disk, StoreConfig { pack_size: 2 << 20, ..packing() });
    for n in 0..17 {
        put(&store, n, 1024);
        store.sync(id(n), Seq(1)).unwrap();
    }
    assert!(packed_bytes(&disk) > 24 * 4096);
    store.mark_clean_shutdown().unwrap();
    assert!(packed_bytes(&disk) < 24 * 4096, "{} bytes", packed_bytes(&disk));
}

#[test]
fn trashed_replicas_reach_the_trash_with_their_pack_and_leave_no_records() {
    let disk = sim(1);
    let store = filled(&disk, 500);
    (1..500).for_each(|n| store.trash(id(n), 1).unwrap());
    maintain(&store, 200);
    assert!(store.space().unwrap().trash >= 499 * 1024);
    store.empty_trash(u64::MAX).unwrap();
    assert_eq!((store.space().unwrap().trash, disk.list("trash").unwrap().len()), (0, 0));
    assert!(packed_bytes(&disk) < 64 << 10, "{} bytes", packed_bytes(&disk));
    store.sync_removal(id(1)).unwrap();
    let store = restart(&disk, store);
    assert_eq!((store.ids(), contents(&store, id(0), 1024)), (vec![id(0)], pattern(0, 1024)));
}

#[test]
fn deletion_record_is_kept_while_an_older_pack_has_the_chunk() {
    let disk = sim(1);
    let store = filled(&disk, 100);
    // Too little to have the old pack compacted, while the deletion's own pack is, repeatedly.
    store.discard(id(3)).unwrap();
    let old = store.stored(id(2)).unwrap().data_file;
    for round in 0..5 {
        (1000..1100).for_each(|n| put(&store, n, 2000));
        (1000..1100).for_each(|n| store.discard(id(n)).unwrap());
        while store.maintain(round).unwrap() {}
    }
    assert!(store.metrics().compactions > 5 && disk.exists(&old).unwrap());
    store.sync_removal(id(3)).unwrap();
    assert_eq!(restart(&disk, store).ids(), (0..100).filter(|n| *n != 3).map(id).collect::<Vec<_>>());
}

/// Flips a bit in every part of a pack with overwritten, deleted and current records.
#[test]
fn no_flipped_bit_hides_a_replica_or_revives_an_old_one() {
    for sealed in [false, true] {
        let disk = sim(1);
        let (store, _) = open(&disk, packing());
        (0..3).for_each(|n| put(&store, n, 40));
        write(&store, id(1), 0, &pattern(7, 40)).unwrap();
        store.discard(id(2)).unwrap();
        finalize(&store, &[id(0), id(1)]);
        let stored = [0, 1].map(|n| store.stored(id(n)).unwrap());
        if sealed {
            store.mark_clean_shutdown().unwrap();
        }
        drop(store);
        let pack = &stored[0].head_file;
        let bytes = dfs_disk::read_file(&disk, pack, 1 << 20).unwrap();
        let used = |at: &usize| bytes[at / 64 * 64..].iter().take(64).any(|byte| *byte != 0);
        for at in (0..bytes.len()).step_by(3).filter(used).map(|at| at as u64) {
            let disk = disk.fork(at);
            disk.crash_process();
            assert!(disk.flip_bit(pack, at, u32::try_from(at % 8).unwrap()));
            let (store, opened) = open(&disk, packing());
            assert_eq!(store.ids(), [id(0), id(1)], "byte {at}");
            assert!(opened.replicas.iter().all(|header| !header.open && !header.failed), "byte {at}");
            for ((n, fill), stored) in [(0, 0), (1, 7)].into_iter().zip(&stored) {
                match read(&store, id(n), 0, 40) {
                    Ok(found) => assert_eq!(found.data[..40], pattern(fill, 40), "byte {at}"),
                    Err(error) => assert!(stored.data.contains(&at), "byte {at}: {error}"),
                }
            }
        }
    }
}

#[test]
fn replica_with_both_heads_corrupt_fails_and_can_be_deleted() {
    let disk = sim(1);
    let store = filled(&disk, 3);
    let stored = store.stored(id(1)).unwrap();
    store.mark_clean_shutdown().unwrap();
    stored.heads.iter().for_each(|head| assert!(disk.flip_bit(&stored.head_file, head.start + 50, 0)));
    let store = restart(&disk, store);
    assert!(matches!(read(&store, id(1), 0, 1), Err(StoreError::Io { .. })));
    assert_eq!(contents(&store, id(2), 1024), pattern(2, 1024));
    store.trash(id(1), 1).unwrap();
    assert_eq!(store.ids(), [id(0), id(2)]);
}

#[test]
fn corruption_survives_compaction_until_the_scrub_and_block_repair_fix_it() {
    let (disk, other) = (sim(1), sim(2));
    let (store, peer) = (filled(&disk, 100), filled(&other, 1));
    let stored = store.stored(id(0)).unwrap();
    assert!(disk.flip_bit(&stored.data_file, stored.data.start + 9, 0));
    (1..100).for_each(|n| store.discard(id(n)).unwrap());
    maintain(&store, 10);
    assert!(!disk.exists(&stored.data_file).unwrap());
    let found = read(&store, id(0), 0, 1);
    assert!(matches!(found, Err(StoreError::Corrupt { block: 0, damage: Damage::Checksum, .. })));
    assert_eq!(store.scrub_blocks(id(0), 0).unwrap().bad, [0]);
    assert_eq!(
        store.repair_blocks(id(0), 0, &peer.repair_data(id(0), 0, 1).unwrap(), false).unwrap().repaired,
        1
    );
    let stored = store.stored(id(0)).unwrap();
    assert!(disk.flip_bit(&stored.head_file, stored.heads[0].start + 30, 0));
    assert_eq!([0, 1].map(|_| store.scrub_head(id(0)).unwrap().rewritten), [1, 0]);
    assert_eq!(store.evidence().unwrap().len(), 2);
    assert_eq!(contents(&restart(&disk, store), id(0), 1024), pattern(0, 1024));
}

#[test]
fn compaction_keeps_a_pack_whose_data_is_unreadable() {
    let disk = sim(1);
    let store = filled(&disk, 100);
    let stored = store.stored(id(0)).unwrap();
    (1..100).for_each(|n| store.discard(id(n)).unwrap());
    disk.fail_range(Call::Read, &stored.data_file, stored.data.clone());
    let errors = (0..20).filter(|now_s| store.maintain(*now_s).is_err()).count();
    assert!(errors > 0 && disk.exists(&stored.data_file).unwrap());
    disk.heal();
    maintain(&store, 100);
    assert!(!disk.exists(&stored.data_file).unwrap());
    assert_eq!(contents(&store, id(0), 1024), pattern(0, 1024));
}

#[test]
fn failed_sync_fails_every_unsynced_replica_and_no_synced_one() {
    let disk = sim(1);
    let store = filled(&disk, 1);
    (1..3).for_each(|n| put(&store, n, 1024));
    disk.fail(Call::Sync, "packs");
    store.sync(id(1), Seq(1)).unwrap_err();
    disk.heal();
    store.sync(id(2), Seq(1)).unwrap_err();
    assert!(store.suspect() && store.mark_clean_shutdown().is_err());
    assert!(matches!(read(&store, id(2), 0, 1), Err(StoreError::Failed(_))));
    drop(store);
    disk.crash_process();
    let (store, opened) = open(&disk, packing());
    assert!(opened.suspect && opened.replicas[1..].iter().all(|header| header.failed));
    assert_eq!(contents(&store, id(0), 1024), pattern(0, 1024));
}

#[test]
fn removed_chunk_file_does_not_hide_a_later_packed_replica() {
    for seed in 0..20 {
        let disk = sim(seed);
        let (store, _) = open(&disk, packing());
        put(&store, 1, LIMIT as usize + 1);
        store.sync(id(1), Seq(1)).unwrap();
        store.trash(id(1), 1).unwrap();
        put(&store, 1, 10);
        store.sync(id(1), Seq(2)).unwrap();
        assert_eq!(restart(&disk, store).header(id(1)).unwrap().extent, 10);
    }
}

#[test]
fn packed_replicas_are_cloned_truncated_surveyed_and_quarantined() {
    let disk = sim(1);
    let (store, _) = open(&disk, packing());
    store.maintain(1234).unwrap();
    put(&store, 1, 5000);
    store.clone_chunk(id(1), header(id(2))).unwrap();
    store.zero(id(1), 100, 64 << 10, SizeEpoch(1)).unwrap();
    assert_eq!(contents(&store, id(1), 5000), [pattern(1, 100), vec![0; 4900]].concat());
    assert_eq!(
        (store.stored(id(2)).unwrap().packed, contents(&store, id(2), 5000)),
        (true, pattern(1, 5000))
    );
    finalize(&store, &store.ids());
    maintain(&store, 3);
    let (live, _) = store.headers_from(ChunkId(0), 10).unwrap();
    assert_eq!(
        live.iter().map(|header| (header.extent, header.written_s)).collect::<Vec<_>>(),
        [(100, 1234), (5000, 1234)]
    );
    assert_eq!(survey(disk.clone()).unwrap().replicas, live);
    assert_eq!(restart(&disk, store).ids(), [id(1), id(2)]);
}
