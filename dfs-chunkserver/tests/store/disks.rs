//! Which disks a server accepts, and the files that it finds on them.

use std::io::IoSlice;
use std::sync::atomic::{AtomicU32, Ordering};

use dfs_chunkserver::store::{
    Expect, Label, LoadedDisks, Mhwm, OpenError, ScanOptions, Store, StoreError, Unfit, load_all, survey,
};
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::ids::{ChunkVersion, ClusterId, Generation, LogIndex, Seq, ServerId, SizeEpoch, Term};
use dfs_sim_disk::{Call, SimDisk};

use super::support::*;

fn refused(disk: &SimDisk, expect: Expect) -> OpenError {
    Store::open(disk.clone(), expect, small()).unwrap_err()
}

#[test]
fn foreign_or_locked_disk_is_refused() {
    let disk = sim(1);
    assert!(matches!(
        refused(&disk, Expect { cluster: ClusterId(9), ..EXPECT }),
        OpenError::ForeignCluster { .. }
    ));
    let server = Some(ServerId(9));
    assert!(matches!(refused(&disk, Expect { server, ..EXPECT }), OpenError::ForeignServer { .. }));
    assert!(matches!(Store::init(&disk, &LABEL), Err(OpenError::AlreadyInitialised(CLUSTER))));
    let (store, _) = Store::open(disk.clone(), Expect { server: None, ..EXPECT }, small()).unwrap();
    assert_eq!(*store.label(), LABEL);
    let other = disk.reopen();
    assert!(matches!(refused(&other, EXPECT), OpenError::Locked));
    assert!(matches!(Store::init(&other, &LABEL), Err(OpenError::Locked)));
}

#[test]
fn unlabelled_disk_is_refused_and_not_initialized_if_it_has_chunks() {
    let disk = SimDisk::new(1, 1 << 30);
    assert!(matches!(refused(&disk, EXPECT), OpenError::NoLabel));
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    store.create(header(id(1))).unwrap();
    write(&store, id(1), 0, &[1]).unwrap();
    drop(store);
    disk.remove("disk.json").unwrap();
    assert!(matches!(Store::init(&disk, &LABEL), Err(OpenError::ChunksWithoutLabel)));
}

#[test]
fn disk_with_a_corrupt_label_or_counter_is_refused() {
    for file in ["disk.json", "mhwm", "boot"] {
        let disk = sim(1);
        disk.flip_bit(file, 15, 0);
        assert!(matches!(refused(&disk, EXPECT), OpenError::Damaged { file: named } if named == file));
    }
    let disk = sim(1);
    let label = String::from_utf8(dfs_disk::read_file(&disk, "disk.json", 1000).unwrap()).unwrap();
    dfs_disk::replace_file(&disk, "disk.json", label.replace("\"cluster\"", "\"Cluster\"").as_bytes())
        .unwrap();
    assert!(matches!(refused(&disk, EXPECT), OpenError::Damaged { .. }));
}

#[test]
fn interrupted_init_can_be_repeated() {
    for stop in (0..20).chain(250..300) {
        let disk = SimDisk::new(stop, 1 << 30);
        disk.stop_after(stop);
        let done = Store::init(&disk, &LABEL).is_ok();
        disk.power_cut();
        match Store::init(&disk, &LABEL) {
            Ok(()) => assert!(!done),
            Err(OpenError::AlreadyInitialised(_)) => {}
            Err(other) => panic!("stop {stop}: {other}"),
        }
        let (store, opened) = open(&disk, small());
        assert!(opened.clean);
        store.create(header(id(1))).unwrap();
        write(&store, id(1), 0, &[1]).unwrap();
        store.sync(id(1), Seq(1)).unwrap();
    }
}

#[test]
fn counters_only_increase_and_survive_a_power_cut() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    let (first, mark) = (
        store.hb_ctr(),
        dfs_chunkserver::store::Mhwm {
            generation: Generation(1),
            max_term: Term(3),
            max_meta_index: LogIndex(9),
        },
    );
    store.set_mhwm(mark).unwrap();
    store
        .set_mhwm(dfs_chunkserver::store::Mhwm {
            generation: Generation(1),
            max_term: Term(2),
            max_meta_index: LogIndex(10),
        })
        .unwrap();
    store.begin(0).unwrap();
    assert_eq!(store.hb_ctr(), first + 1);
    drop(store);
    disk.power_cut();
    let (store, opened) = open(&disk, small());
    assert!(!opened.clean && store.hb_ctr() == first + 2);
    assert_eq!((store.mhwm().max_term, store.mhwm().max_meta_index), (Term(3), LogIndex(10)));
    store.mark_clean_shutdown().unwrap();
    drop(store);
    disk.power_cut();
    assert!(open(&disk, small()).1.clean);
    disk.power_cut();
    assert!(!open(&disk, small()).1.clean, "the marker is valid for one start");
}

#[test]
fn full_disk_opens_and_accepts_fences() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    store.create(header(id(1))).unwrap();
    write(&store, id(1), 0, &[1; 10]).unwrap();
    store.fence(&[(id(1), ChunkVersion(2))]).unwrap()[0].as_ref().unwrap();
    drop(store);
    leave_free(&disk, 0);
    for version in 3..6 {
        disk.crash_process();
        let (store, opened) = open(&disk, small());
        assert_eq!(opened.replicas[0].version, ChunkVersion(version - 1));
        store.fence(&[(id(1), ChunkVersion(version))]).unwrap()[0].as_ref().unwrap();
        let marks =
            Mhwm { generation: Generation(1), max_term: Term(version.into()), max_meta_index: LogIndex(1) };
        assert!(matches!(store.set_mhwm(marks), Err(StoreError::NoSpace)), "a full disk is not an I/O error");
    }
}

#[test]
fn stray_files_are_quarantined_and_never_deleted() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    for n in [1, 2, 0x101] {
        store.create(header(id(n))).unwrap();
        write(&store, id(n), 0, &[1; 10]).unwrap();
    }
    drop(store);
    let put = |path: &str, bytes: &[u8]| {
        disk.open(path, Open::New).unwrap().write_at(&[IoSlice::new(bytes)], 0).unwrap();
    };
    put("chunks/07/notes.txt", b"hello");
    put(&path(id(7)), b"");
    put(&path(id(8)), &[1; 9000]);
    // Another chunk's file under this name.
    disk.rename(&path(id(0x101)), &path(id(0x201))).unwrap();
    disk.crash_process();
    let (store, opened) = open(&disk, small());
    assert_eq!(opened.replicas.iter().map(|header| header.chunk).collect::<Vec<_>>(), [id(1), id(2)]);
    let mut found: Vec<_> = opened.quarantined.iter().map(|(_, unfit)| *unfit).collect();
    found.sort_unstable_by_key(|unfit| format!("{unfit:?}"));
    assert_eq!(found, [Unfit::Header, Unfit::Header, Unfit::Name, Unfit::NoHeader]);
    assert_eq!(disk.list("strays").unwrap().len(), 4);
    store.create(header(id(7))).unwrap();
    write(&store, id(7), 0, &[1; 10]).unwrap();
    drop(store);
    // A second file with the same name must not overwrite the first.
    put("chunks/08/notes.txt", b"hello again");
    disk.crash_process();
    assert_eq!(open(&disk, small()).1.quarantined.len(), 1);
    let kept: Vec<u64> = disk.list("strays").unwrap().into_iter().map(|entry| entry.len).collect();
    assert!(kept.len() == 5 && kept.contains(&5) && kept.contains(&11), "{kept:?}");
}

#[test]
fn immovable_stray_file_stays_and_does_not_abort_the_start() {
    // Either the directory cannot be created, or one file cannot be moved.
    for (broken, stay) in [("strays", 2), ("chunks/07/0", 1)] {
        let disk = sim(1);
        let (store, _) = open(&disk, small());
        store.create(header(id(1))).unwrap();
        write(&store, id(1), 0, &[1; 10]).unwrap();
        drop(store);
        // A power cut can leave such empty files.
        disk.open(&path(id(7)), Open::New).unwrap();
        disk.open(&path(id(8)), Open::New).unwrap();
        disk.fail(Call::Change, broken);
        let (store, opened) = open(&disk, small());
        assert_eq!((opened.left.len(), opened.quarantined.len()), (stay, 2 - stay), "{broken}");
        assert_eq!(opened.left[0], (path(id(7)), Unfit::NoHeader));
        assert!(read(&store, id(1), 0, 10).is_ok());
        // The file occupies the name, so no replica can be created until it is gone.
        assert!(matches!(store.create(header(id(7))), Err(StoreError::Exists(_))));
        assert!(matches!(write(&store, id(7), 0, &[1]), Err(StoreError::Failed(_))));
        drop(store);
        disk.heal();
        disk.crash_process();
        let (store, opened) = open(&disk, small());
        assert_eq!((opened.left.len(), opened.quarantined.len()), (0, stay));
        assert_eq!(disk.list("strays").unwrap().len(), 2);
        store.create(header(id(7))).unwrap();
    }
}

#[test]
fn unreadable_file_stays_and_fails_only_its_replica() {
    // Either both header slots or the whole file are unreadable.
    for slots in [true, false] {
        let disk = sim(1);
        let (store, _) = open(&disk, small());
        for n in [1, 2, 0x101] {
            store.create(header(id(n))).unwrap();
            write(&store, id(n), 0, &[7; 10]).unwrap();
        }
        drop(store);
        if slots {
            disk.fail_range(Call::Read, &path(id(1)), 0..8192);
        } else {
            disk.fail(Call::Read, &path(id(1)));
        }
        disk.crash_process();
        let (store, opened) = open(&disk, small());
        assert_eq!(opened.left, [(path(id(1)), Unfit::Unreadable)]);
        let failed: Vec<_> = opened.replicas.iter().map(|header| (header.chunk, header.failed)).collect();
        assert_eq!(failed, [(id(1), true), (id(2), false), (id(0x101), false)]);
        assert!(matches!(read(&store, id(1), 0, 10), Err(StoreError::Failed(_))));
        assert!(read(&store, id(2), 0, 10).is_ok() && !store.suspect());
        assert!(store.headers_from(id(0), 10).unwrap().0.iter().all(|header| header.chunk != id(1)));
        drop(store);
        assert_eq!(survey(disk.clone()).unwrap().unfit.len(), 1);
        disk.heal();
        disk.crash_process();
        let (store, opened) = open(&disk, small());
        assert!(opened.left.is_empty() && disk.list("strays").is_err());
        assert_eq!(read(&store, id(1), 0, 10).unwrap().data[..10], [7; 10]);
    }
}

#[test]
fn unlistable_directory_hides_no_other_and_makes_the_disk_suspect() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    for n in [1, 2] {
        store.create(header(id(n))).unwrap();
        write(&store, id(n), 0, &[7; 10]).unwrap();
    }
    store.fence(&[(id(1), ChunkVersion(5))]).unwrap()[0].as_ref().unwrap();
    drop(store);
    disk.fail(Call::Read, "chunks/01");
    disk.crash_process();
    let (store, opened) = open(&disk, small());
    assert_eq!(opened.replicas.iter().map(|header| header.chunk).collect::<Vec<_>>(), [id(2)]);
    assert_eq!(opened.left, [("chunks/01".to_owned(), Unfit::Unreadable)]);
    assert!(store.suspect() && read(&store, id(2), 0, 10).is_ok());
    drop(store);
    disk.heal();
    disk.crash_process();
    assert_eq!(open(&disk, small()).0.header(id(1)).unwrap().version, ChunkVersion(5), "its fence holds");
}

#[test]
fn kill_during_the_startup_scan_leaves_a_clean_disk_clean() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    for n in 0..300 {
        store.create(header(id(n))).unwrap();
        write(&store, id(n), 0, &[7; 10]).unwrap();
    }
    store.mark_clean_shutdown().unwrap();
    drop(store);
    let steps = AtomicU32::new(0);
    let count = || {
        steps.fetch_add(1, Ordering::Relaxed);
    };
    let (store, opened) =
        Store::load(disk.clone(), EXPECT, small(), ScanOptions { threads: 3, step: &count }).unwrap();
    assert_eq!(
        (opened.replicas.len(), steps.into_inner()),
        (300, 256),
        "the callback runs for each directory"
    );
    assert!(opened.replicas.is_sorted_by_key(|header| header.chunk));
    drop(store);
    disk.crash_process();
    assert!(open(&disk, small()).1.clean);
    disk.crash_process();
    assert!(!open(&disk, small()).1.clean);
}

#[test]
fn load_all_skips_failed_disks_and_refuses_foreign_ones() {
    let scan_options = ScanOptions { threads: 1, step: &|| {} };
    let load = |disks: &[&SimDisk]| -> Result<LoadedDisks<SimDisk>, (usize, OpenError)> {
        let disks: Vec<SimDisk> = disks.iter().map(|disk| disk.reopen()).collect();
        load_all(&disks, (CLUSTER, EXPECT.os_boot), small(), scan_options)
    };
    let (good, new) = (sim(1), SimDisk::new(2, CAPACITY));
    let (corrupt, dead, nameless) = (sim(3), sim(4), sim(5));
    corrupt.flip_bit("boot", 15, 0);
    dead.fail(Call::Read, "");
    nameless.flip_bit("disk.json", 15, 0);
    // Releases the locks that initialization took.
    [&good, &corrupt, &dead, &nameless].into_iter().for_each(SimDisk::crash_process);
    let outcome = load(&[&corrupt, &new, &dead, &good, &nameless]).unwrap();
    assert_eq!(outcome.loaded.iter().map(|(at, ..)| *at).collect::<Vec<_>>(), [3]);
    assert_eq!(outcome.new, [1]);
    assert_eq!(outcome.failed.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [0, 2, 4]);
    drop(outcome);
    // Without a good disk the server's identity is unknown, and using the empty disk would give it a new one.
    assert!(matches!(load(&[&new, &corrupt]), Err((1, OpenError::Damaged { file: "boot" }))));
    let other = SimDisk::new(6, CAPACITY);
    Store::init(&other, &Label { server: ServerId(9), ..LABEL }).unwrap();
    other.crash_process();
    assert!(matches!(load(&[&good, &dead, &other]), Err((2, OpenError::ForeignServer { .. }))));
    let used = good.reopen();
    used.lock().unwrap();
    assert!(matches!(load(&[&good, &dead]), Err((0, OpenError::Locked))));
}

#[test]
fn opening_reads_no_data_and_no_table() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    store.create(header(id(1))).unwrap();
    write(&store, id(1), 0, &[1; 10]).unwrap();
    drop(store);
    disk.crash_process();
    disk.fail_range(dfs_sim_disk::Call::Read, "chunks/", 4608..u64::MAX);
    assert_eq!(open(&disk, small()).1.replicas.len(), 1);
}

#[test]
fn trashed_replica_can_be_created_again() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    for round in 0..3u8 {
        store.create(header(id(1))).unwrap();
        assert!(store.create(header(id(1))).is_err());
        write(&store, id(1), 0, &[round; 10]).unwrap();
        assert_eq!(read(&store, id(1), 0, 1).unwrap().data[0], round);
        store.sync(id(1), Seq(1)).unwrap();
        store.trash(id(1), 7).unwrap();
        assert!(store.trash(id(1), 7).is_err() && read(&store, id(1), 0, 1).is_err());
    }
    store.sync_removal(id(1)).unwrap();
    drop(store);
    disk.power_cut();
    let (store, opened) = open(&disk, small());
    assert!(opened.replicas.is_empty());
    assert_eq!(disk.list("trash").unwrap().len(), 3);
    assert!(store.space().unwrap().trash > 0);
    assert_eq!(store.empty_trash(store.trash_mark()).unwrap(), 3, "files trashed by an earlier process");
}

#[test]
fn survey_reports_headers_fences_and_extents_and_changes_nothing() {
    let disk = sim(1);
    let (store, _) = open(&disk, small());
    for (n, len) in [(1, 10), (2, 5000), (3, 4096)] {
        store.create(header(id(n))).unwrap();
        write(&store, id(n), 0, &vec![7; len]).unwrap();
    }
    // Three kinds of extent: recorded by a sync within a block, set by a truncation, and written after the last header.
    store.sync(id(1), Seq(1)).unwrap();
    store.zero(id(2), 4100, 64 << 10, SizeEpoch(1)).unwrap();
    write(&store, id(3), 4096, &[7; 100]).unwrap();
    store.fence(&[(id(1), ChunkVersion(8))]).unwrap().pop().unwrap().unwrap();
    store
        .set_mhwm(Mhwm { generation: Generation(2), max_term: Term(4), max_meta_index: LogIndex(99) })
        .unwrap();
    drop(store);
    disk.crash_process();
    let before = disk.list("chunks/01").unwrap();
    let found = survey(disk.clone()).unwrap();
    assert_eq!((found.identity.label, found.identity.starts), (LABEL, 1));
    assert_eq!(
        (found.identity.mhwm.generation, found.identity.mhwm.max_meta_index),
        (Generation(2), LogIndex(99))
    );
    let extents: Vec<u32> = found.replicas.iter().map(|header| header.extent).collect();
    assert_eq!(extents, [10, 4100, 8192], "the last extent is rounded up to a block");
    assert_eq!(found.replicas[0].version, ChunkVersion(8), "the fence log takes precedence");
    assert!(found.unfit.is_empty());
    assert_eq!(disk.list("chunks/01").unwrap(), before);
    let (store, _) = open(&disk, small());
    assert_eq!(store.hb_ctr(), 2, "a survey does not raise the start counter");
    // The next header keeps the extent that was recovered after the crash.
    write(&store, id(3), 0, &[8; 10]).unwrap();
    assert_eq!(store.header(id(3)).unwrap().extent, 8192);
}
