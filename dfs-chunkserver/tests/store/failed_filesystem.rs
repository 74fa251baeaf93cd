//! Every use of syncfs on a failed filesystem, where that call succeeds without writing anything.

use dfs_chunkserver::store::Store;
use dfs_disk::Disk;
use dfs_proto::ids::{ChunkId, Seq};
use dfs_sim_disk::{FsFailure, SimDisk};

use crate::support::{BLOCK, EXPECT, config, header, id, open, sim, small, write};

const FAILURES: [FsFailure; 2] = [FsFailure::AbortedJournal, FsFailure::ReadOnly];

/// Returns a store whose chunks all have an unsynced overwrite.
fn dirty_store(disk: &SimDisk, count: u64) -> (Store<SimDisk>, Vec<(ChunkId, Seq)>) {
    let (store, _) = open(disk, small());
    let chunks: Vec<_> = (0..count).map(|n| (id(n), Seq(1))).collect();
    for &(chunk, seq) in &chunks {
        store.create(header(chunk)).unwrap();
        write(&store, chunk, 0, &[1; BLOCK]).unwrap();
        store.sync(chunk, seq).unwrap();
        write(&store, chunk, 0, &[2; BLOCK]).unwrap();
    }
    (store, chunks)
}

#[test]
fn sync_fails_below_at_and_above_the_batch_threshold() {
    for failure in FAILURES {
        for count in [15, 16, 17] {
            let disk = sim(count);
            disk.sync_all().unwrap();
            let (store, chunks) = dirty_store(&disk, count);
            disk.fail_filesystem(failure);
            disk.syncfs().unwrap();
            assert!(store.sync_many(&chunks).iter().all(Result::is_err), "{failure:?}, {count} chunks");
            assert!(store.suspect());
        }
    }
}

#[test]
fn shutdown_is_not_clean() {
    for failure in FAILURES {
        let disk = sim(1);
        let (store, _) = dirty_store(&disk, 1);
        disk.fail_filesystem(failure);
        store.mark_clean_shutdown().unwrap_err();
        assert!(store.suspect(), "{failure:?}");
    }
}

#[test]
fn start_after_a_crash_detects_the_failed_sync() {
    for failure in FAILURES {
        let disk = sim(1);
        drop(dirty_store(&disk, 1));
        disk.crash_process();
        disk.fail_filesystem(failure);
        let error = Store::open(disk.reopen(), EXPECT, small()).err().unwrap();
        assert!(error.to_string().contains("record a failed sync"), "{failure:?}: {error}");
    }
}

#[test]
fn eviction_of_open_files_does_not_mark_them_synced() {
    let disk = sim(1);
    let (store, chunks) = dirty_store(&disk, 40);
    store.mark_clean_shutdown().unwrap();
    drop(store);
    let (store, _) = open(&disk, config(64 << 10, 4));
    disk.fail_filesystem(FsFailure::AbortedJournal);
    let written: Vec<_> =
        chunks.iter().filter(|(chunk, _)| write(&store, *chunk, 0, &[3; BLOCK]).is_ok()).collect();
    assert!(!written.is_empty() && store.metrics().batch_syncs > 0);
    assert!(written.iter().all(|&&(chunk, seq)| store.sync(chunk, seq).is_err()));
}

#[test]
fn full_disk_is_not_a_failed_disk() {
    let disk = sim(1);
    let (store, chunks) = dirty_store(&disk, 16);
    disk.leave_free(0);
    assert!(store.sync_many(&chunks).iter().all(Result::is_ok));
    assert!(!store.suspect());
}
