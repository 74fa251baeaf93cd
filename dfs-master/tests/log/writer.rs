//! The writer's guarantees: when records become durable, and that a failure is permanent.

use dfs_disk::Disk;
use dfs_master::wal::{
    CheckpointStore, ConfState, EntryId, LogConfig, LogWriter, Marker, NodeId, Options, Record, RecordNum,
    RecoverError, Section, init, recover,
};
use dfs_proto::ids::{LogIndex, Term};
use dfs_sim_disk::{Call, SimDisk};

use crate::support::{
    CONFIG, command, entries, entry, fresh, hard_state, identity, open_writer, put, replayed, segments,
};

fn reopened(disk: &SimDisk) -> Vec<(u64, u64)> {
    disk.crash_process();
    replayed(&recover(disk, Options::default()).unwrap())
}

#[test]
fn appended_entries_are_replayed() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    for index in 1..=200 {
        writer.append(&[entry(index, 1)]).unwrap();
    }
    assert_eq!(writer.written().entry, command(200, 1).id());
    assert!(segments(&disk).len() > 5);
    drop(writer);
    let expected: Vec<(u64, u64)> = (1..=200).map(|index| (index, 1)).collect();
    assert_eq!(reopened(&disk), expected);
    let recovered = recover(&disk, Options::default()).unwrap();
    let after: Vec<u64> = recovered.replay(LogIndex(150)).map(|e| e.unwrap().index.0).collect();
    assert_eq!(after, (151..=200).collect::<Vec<u64>>());
}

#[test]
fn durable_index_follows_finished_syncs() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    writer.append(&entries(1..=3, 1)).unwrap();
    let first = writer.begin_sync();
    writer.append(&entries(4..=60, 1)).unwrap();
    let second = writer.begin_sync();
    assert_eq!(writer.durable().entry.index, LogIndex(0));
    let (second, first) = (second.run().unwrap(), first.run().unwrap());
    assert_eq!(writer.synced(second).entry.index, LogIndex(60));
    // The earlier sync finishes later, and does not lower the durable index.
    assert_eq!(writer.synced(first).entry.index, LogIndex(60));
    writer.append(&entries(61..=61, 1)).unwrap();
    drop(writer);
    disk.power_cut();
    let recovered = recover(&disk, Options::default()).unwrap();
    assert!(recovered.last().entry.index >= LogIndex(60));
}

#[test]
fn sync_makes_a_new_segments_name_durable() {
    for seed in 0..50 {
        let disk = fresh(seed);
        let mut writer = open_writer(&disk);
        for index in 1..=100 {
            writer.append(&[entry(index, 1)]).unwrap();
        }
        let synced = writer.begin_sync().run().unwrap();
        assert_eq!(writer.synced(synced).entry.index, LogIndex(100));
        drop(writer);
        disk.power_cut();
        assert_eq!(replayed(&recover(&disk, Options::default()).unwrap()).len(), 100);
    }
}

#[test]
fn write_failure_is_permanent() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    writer.append(&[entry(1, 1)]).unwrap();
    let begun_before = writer.begin_sync();
    disk.fail(Call::Write, "log/");
    writer.append(&[entry(2, 1)]).unwrap_err();
    disk.heal();
    assert!(writer.append(&[]).is_err());
    let again = writer.append(&[entry(2, 1)]).unwrap_err();
    assert!(again.to_string().contains("failed earlier"), "{again}");
    begun_before.run().unwrap_err();
    writer.sync().unwrap_err();
}

#[test]
fn page_is_written_in_full_only_by_its_first_append() {
    // A bad last byte of the second page shows which append reaches it.
    let config = LogConfig { segment_bytes: 4 * 4096 };
    let first_to_fail = |bad_from: u64| {
        let disk = SimDisk::new(1, 64 << 20);
        init(&disk, &identity(), config).unwrap();
        let mut writer = recover(&disk, Options::default()).unwrap().into_writer(config).unwrap();
        writer.append(&[hard_state(1)]).unwrap();
        (1..100).find(|&index| {
            if index == bad_from {
                disk.fail_range(Call::Write, "log/", 8191..8192);
            }
            writer.append(&[entry(index, 1)]).is_err()
        })
    };
    let begins = first_to_fail(1).unwrap();
    let fills = first_to_fail(begins + 1).unwrap();
    assert!(fills > begins + 10, "entry {begins} begins the page, and entry {fills} fills it");
}

#[test]
fn sync_failure_is_permanent() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    writer.append(&[entry(1, 1)]).unwrap();
    let (one, other) = (writer.begin_sync(), writer.begin_sync());
    disk.fail(Call::Sync, "log/");
    one.run().unwrap_err();
    disk.heal();
    other.run().unwrap_err();
    writer.sync().unwrap_err();
    writer.append(&[entry(2, 1)]).unwrap_err();
    assert_eq!(writer.durable().entry.index, LogIndex(0));
}

#[test]
fn append_can_be_retried_after_a_full_disk_at_a_new_segment() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    disk.set_capacity(4096 + 200);
    let mut next = 1;
    let error = loop {
        match writer.append(&[entry(next, 1)]) {
            Ok(()) => next += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    assert!(writer.append(&[]).is_ok() && next > 10);
    disk.set_capacity(1 << 20);
    writer.append(&[entry(next, 1)]).unwrap();
    writer.sync().unwrap();
    assert_eq!(reopened(&disk).len() as u64, next);
}

#[test]
fn spare_is_preallocated_only_if_it_fits() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    let used = disk.space().unwrap();
    disk.set_capacity(used.total - used.free + 4095);
    let before = disk.ops();
    let error = writer.wants_spare().unwrap().run_ahead().unwrap_err();
    assert_eq!((error.kind(), disk.ops()), (std::io::ErrorKind::StorageFull, before));
    disk.set_capacity(used.total);
    let spare = writer.wants_spare().unwrap().run_ahead().unwrap();
    writer.give_spare(spare);
    assert!(writer.wants_spare().is_none());
}

#[test]
fn checkpoint_that_does_not_fit_is_cleaned_up() {
    const SECTION: Section = Section { id: 3, version: 1 };
    let disk = fresh(1);
    let store = CheckpointStore::new(disk.clone(), &identity());
    let begin = |index| {
        let id = EntryId { index: LogIndex(index), term: Term(1) };
        store.begin(id, ConfState::of(&[NodeId(1)]), vec![SECTION]).unwrap()
    };
    store.check_free_space(1 << 20).unwrap();
    let mut first = begin(1);
    first.block(SECTION.id, &[1; 40_000]).unwrap();
    first.finish().unwrap();
    let space = disk.space().unwrap();
    disk.set_capacity(space.total - space.free + 50_000);
    store.check_free_space(9_000).unwrap();
    let refused = store.check_free_space(11_000).unwrap_err().to_string();
    assert!(refused.contains("free space"), "{refused}");
    let mut second = begin(2);
    while second.block(SECTION.id, &[2; 4096]).is_ok() {}
    assert!(disk.space().unwrap().free < 8192);
    drop(second);
    assert_eq!(disk.space().unwrap().free, 50_000);
    assert_eq!(disk.list("snapshot").unwrap().len(), 1);
}

#[test]
fn startup_reclaims_the_space_of_an_unfinished_checkpoint() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    // The next record begins a segment.
    disk.set_capacity(0);
    while writer.append(&[Record::Marker(Marker::Synced)]).is_ok() {}
    drop(writer);
    disk.set_capacity(1 << 20);
    put(&disk, "snapshot/writing.tmp", &[1; 100_000]);
    let space = disk.space().unwrap();
    disk.set_capacity(space.total - space.free);
    recover(&disk, Options::default()).unwrap().into_writer(CONFIG).unwrap();
    assert_eq!((disk.list("snapshot").unwrap().len(), segments(&disk).len()), (0, 2));
}

#[test]
fn preallocated_spare_becomes_the_next_segment() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    let early = writer.wants_spare().unwrap();
    let other = writer.wants_spare().unwrap();
    writer.give_spare(early.run().unwrap());
    assert!(writer.wants_spare().is_none());
    let before = disk.ops();
    writer.append(&entries(1..=40, 1)).unwrap();
    // A write to each of two segments, and the rename in between.
    assert_eq!((segments(&disk).len(), disk.ops() - before), (2, 3));
    // A spare that arrives late is used for a later segment.
    writer.give_spare(other.run().unwrap());
    writer.append(&entries(41..=70, 1)).unwrap();
    assert_eq!(segments(&disk).len(), 3);
    assert_eq!(reopened(&disk).len(), 70);
    let writer = recover(&disk, Options::default()).unwrap().into_writer(CONFIG).unwrap();
    drop(writer);
    assert!(disk.list("log").unwrap().iter().all(|e| e.name.ends_with(".seg")));
}

#[test]
fn batch_may_span_segments() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    writer.append(&entries(1..=100, 1)).unwrap();
    assert!(segments(&disk).len() > 3);
    assert_eq!(reopened(&disk).len(), 100);
}

#[test]
fn oversized_record_is_refused_without_failing_the_writer() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    let mut long = command(1, 1);
    long.data = vec![1; 5000].into();
    let error = writer.append(&[Record::Entry(long)]).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput);
    writer.append(&[entry(1, 1)]).unwrap();
    assert_eq!(reopened(&disk), [(1, 1)]);
}

#[test]
fn later_term_replaces_a_tail() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    writer.append(&entries(1..=40, 1)).unwrap();
    writer.sync().unwrap();
    writer.append(&[entry(41, 1)]).unwrap();
    let pending = writer.begin_sync();
    writer.append(&[hard_state(2), entry(31, 2), entry(32, 2)]).unwrap();
    assert_eq!(writer.durable().entry.index, LogIndex(30));
    // This sync began earlier, and must not restore the replaced entries.
    let pending = pending.run().unwrap();
    assert_eq!(writer.synced(pending).entry.index, LogIndex(30));
    assert_eq!(writer.sync().unwrap().entry, EntryId { index: LogIndex(32), term: Term(2) });
    writer.append(&[hard_state(3), entry(32, 3), entry(33, 3)]).unwrap();
    let expected: Vec<(u64, u64)> = (1..=30).map(|i| (i, 1)).chain([(31, 2), (32, 3), (33, 3)]).collect();
    assert_eq!(reopened(&disk), expected);
}

#[test]
#[should_panic(expected = "duplicate entry")]
fn duplicate_entry_in_the_same_term_panics() {
    let mut writer = open_writer(&fresh(1));
    writer.append(&[entry(1, 1), entry(1, 1)]).unwrap();
}

#[test]
#[should_panic(expected = "expected at most 2")]
fn index_gap_panics() {
    let mut writer = open_writer(&fresh(1));
    writer.append(&[entry(1, 1), entry(3, 1)]).unwrap();
}

#[test]
#[should_panic(expected = "votes twice")]
fn second_vote_in_a_term_panics() {
    let mut writer = open_writer(&fresh(1));
    let mut other = hard_state(1);
    if let Record::HardState(state) = &mut other {
        state.vote = Some(dfs_master::wal::NodeId(2));
    }
    writer.append(&[other]).unwrap();
}

#[test]
fn idle_log_records_its_durability_once() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    writer.append(&[entry(1, 1)]).unwrap();
    writer.note_idle().unwrap();
    let before = writer.written().record;
    writer.sync().unwrap();
    writer.note_idle().unwrap();
    assert_eq!(writer.written().record, before.next());
    for _ in 0..3 {
        writer.sync().unwrap();
        writer.note_idle().unwrap();
    }
    assert_eq!(writer.written().record, before.next());
    drop(writer);
    // Corruption of the last entry is now an error, not a torn tail.
    let path = segments(&disk).pop().unwrap();
    let at = crate::support::bytes_of(&disk, &path).iter().rposition(|b| *b != 0).unwrap() as u64;
    disk.flip_bit(&path, at - 60, 1);
    assert!(matches!(recover(&disk, Options::default()), Err(RecoverError::Damage(_))));
}

#[test]
fn installed_checkpoint_restarts_the_log() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    writer.append(&entries(1..=5, 1)).unwrap();
    let id = EntryId { index: LogIndex(100), term: Term(1) };
    writer.append(&[Record::Marker(Marker::Installed(id)), entry(101, 1)]).unwrap();
    writer.sync().unwrap();
    drop(writer);
    // Without the checkpoint the log has a hole.
    match recover(&disk, Options::default()) {
        Err(RecoverError::Missing { need, have, .. }) => {
            assert_eq!((need, have), (LogIndex(1), LogIndex(101)));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn pruning_keeps_the_segments_of_the_older_checkpoint() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    for index in 1..=200 {
        writer.append(&[entry(index, 1)]).unwrap();
    }
    let all = segments(&disk).len();
    // Nothing is durable yet, and a power cut could lose the later segments.
    assert_eq!(writer.prune(LogIndex(100)).run().unwrap(), 0);
    writer.sync().unwrap();
    let removed = writer.prune(LogIndex(100)).run().unwrap();
    assert!(removed > 2 && segments(&disk).len() == all - removed);
    writer.append(&[entry(201, 1)]).unwrap();
    drop(writer);
    match recover(&disk, Options::default()) {
        Err(RecoverError::Missing { need, have, .. }) => {
            assert!(need == LogIndex(1) && have > LogIndex(1) && have <= LogIndex(101));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn second_process_is_locked_out() {
    let disk = fresh(1);
    let other = disk.reopen();
    assert!(matches!(recover(&other, Options::default()), Err(RecoverError::InUse)));
    drop(disk);
    recover(&other, Options::default()).unwrap();
}

#[test]
fn init_only_once() {
    let disk = fresh(1);
    init(&disk, &identity(), CONFIG).unwrap_err();
    assert_eq!(LogConfig::with_segments_of(1), CONFIG);
    let writer: LogWriter<SimDisk> = open_writer(&disk);
    assert!(writer.durable().record >= RecordNum(1));
}

/// Stores the checkpoint of a group of two.
fn store_group_checkpoint(disk: &SimDisk, index: u64, term: u64) -> EntryId {
    let id = EntryId { index: LogIndex(index), term: Term(term) };
    let store = CheckpointStore::new(disk.clone(), &identity());
    store.begin(id, ConfState::of(&[NodeId(1), NodeId(2)]), Vec::new()).unwrap().finish().unwrap();
    id
}

#[test]
fn later_term_replaces_a_tail_that_spans_segments() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    writer.append(&entries(1..=200, 1)).unwrap();
    assert!(segments(&disk).len() > 2);
    writer.append(&[hard_state(2)]).unwrap();
    writer.append(&entries(3..=150, 2)).unwrap();
    writer.sync().unwrap();
    for base in [2, 100] {
        store_group_checkpoint(&disk, base, if base < 3 { 1 } else { 2 });
        assert_eq!(reopened(&disk), (base + 1..=150).map(|index| (index, 2)).collect::<Vec<_>>());
    }
}

#[test]
fn fetched_checkpoint_supersedes_a_conflicting_tail() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    writer.append(&entries(1..=20, 1)).unwrap();
    writer.sync().unwrap();
    // The process ends before it logs the installation.
    let id = store_group_checkpoint(&disk, 10, 2);
    disk.crash_process();
    let recovered = recover(&disk, Options::default()).unwrap();
    assert_eq!((recovered.last().entry, replayed(&recovered)), (id, Vec::new()));
    recovered.into_writer(CONFIG).unwrap().append(&[entry(11, 2)]).unwrap();
    assert_eq!(reopened(&disk), [(11, 2)]);
}
