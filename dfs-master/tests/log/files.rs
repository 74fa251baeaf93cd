//! Mirroring of the log's files. Only durable data is served, a file is recognized by the checksum of the bytes before
//! the offset, and a restored mirror works as the log.

use dfs_disk::Disk;
use dfs_master::wal::files::{self, Part, ReadError};
use dfs_master::wal::{
    CheckpointStore, EntryId, LogConfig, Options, RecordNum, SegmentOffset, init, prepare, recover,
    recover_as, segment,
};
use dfs_proto::checksum::crc32c;
use dfs_proto::control::LogFile;
use dfs_proto::ids::{LogIndex, Term};
use dfs_sim_disk::SimDisk;

use crate::support::{CONFIG, entries, fresh, hard_state, identity, open_writer, replayed};

const ALL: u32 = 1 << 20;

fn bytes(disk: &SimDisk, file: LogFile, end: SegmentOffset, from: u64) -> Vec<u8> {
    match files::read(disk, file, end, (from, ALL), None).unwrap() {
        Part::Bytes(bytes) => bytes.to_vec(),
        Part::Differs => panic!("it is the same file"),
    }
}

/// Copies all listed files to an empty disk, as a chunk server would.
fn copy(disk: &SimDisk, firsts: &[RecordNum], end: SegmentOffset, verified: LogIndex) -> SimDisk {
    let to = SimDisk::new(9, 64 << 20);
    prepare(&to).unwrap();
    let listed = files::list(disk, firsts, end, verified).unwrap();
    let put = |path: String, bytes: Vec<u8>| {
        use dfs_disk::DiskFile;
        let file = to.open(&path, dfs_disk::Open::New).unwrap();
        file.write_at(&[std::io::IoSlice::new(&bytes)], 0).unwrap();
    };
    for segment in listed.segments {
        let read = bytes(disk, LogFile::Segment(segment.first), end, 0);
        assert_eq!(read.len() as u64, segment.len);
        put(format!("log/{:016x}.seg", segment.first), read);
    }
    for checkpoint in listed.checkpoints {
        let read = bytes(disk, LogFile::Snapshot(checkpoint.index), end, 0);
        put(format!("snapshot/{:016x}.snap", checkpoint.index.0), read);
    }
    to
}

fn write_checkpoint(disk: &SimDisk, index: u64) {
    let store = CheckpointStore::new(disk.clone(), &identity());
    let id = EntryId { index: LogIndex(index), term: Term(1) };
    let conf = dfs_master::wal::ConfState::of(&[dfs_master::wal::NodeId(1)]);
    store.begin(id, conf, Vec::new()).unwrap().finish().unwrap();
}

#[test]
fn only_durable_data_is_served() {
    let disk = fresh(1);
    let mut writer = open_writer(&disk);
    writer.append(&entries(1..=60, 1)).unwrap();
    writer.sync().unwrap();
    let (firsts, end) = writer.durable_files();
    assert!(firsts.len() > 2, "several segments: {firsts:?}");
    // Write more, also into new segments, without a sync.
    writer.append(&entries(61..=120, 1)).unwrap();
    assert_eq!(writer.durable_files(), (firsts.clone(), end));
    let copied = copy(&disk, &firsts, end, LogIndex(0));
    let read = recover_as(&copied, identity(), Options::default()).unwrap();
    assert_eq!(read.last().entry.index, LogIndex(60));
    assert!(read.torn().is_none());
    assert_eq!(replayed(&read).len(), 60);
    let later = LogFile::Segment(end.segment.0 + 1);
    assert!(matches!(files::read(&disk, later, end, (0, ALL), None), Err(ReadError::Gone(_))));
    // After a sync, the new records are served too.
    writer.sync().unwrap();
    let (firsts, end) = writer.durable_files();
    let copied = copy(&disk, &firsts, end, LogIndex(0));
    assert_eq!(
        recover_as(&copied, identity(), Options::default()).unwrap().last().entry.index,
        LogIndex(120)
    );
}

#[test]
fn mirror_ends_before_a_lost_sector_but_not_before_other_damage() {
    use dfs_disk::DiskFile;
    let disk = SimDisk::new(4, 64 << 20);
    let config = LogConfig::with_segments_of(1 << 20);
    init(&disk, &identity(), config).unwrap();
    let mut writer = recover(&disk, Options::default()).unwrap().into_writer(config).unwrap();
    writer.append(&[hard_state(1)]).unwrap();
    for index in 1..=100 {
        writer.append(&entries(index..=index, 1)).unwrap();
        writer.sync().unwrap();
    }
    let (firsts, end) = writer.durable_files();
    let damaged = |byte| {
        let copied = copy(&disk, &firsts, end, LogIndex(0));
        let file = copied.open(&segment::path(end.segment), dfs_disk::Open::Existing).unwrap();
        let middle = file.len().unwrap() / 1024 * 512;
        file.write_at(&[std::io::IoSlice::new(&[byte; 512])], middle).unwrap();
        assert!(recover_as(&copied, identity(), Options::default()).is_err());
        copied
    };
    let torn = damaged(0);
    let kept = replayed(&files::recover_mirror(&torn, identity()).unwrap());
    assert!((20..80).contains(&kept.len()), "{kept:?}");
    assert_eq!(replayed(&recover_as(&torn, identity(), Options::default()).unwrap()), kept);
    assert!(files::recover_mirror(&damaged(0xff), identity()).is_err());
}

#[test]
fn all_recovered_data_is_served_after_a_restart() {
    let disk = fresh(2);
    let mut writer = open_writer(&disk);
    writer.append(&entries(1..=50, 1)).unwrap();
    drop(writer);
    disk.crash_process();
    let disk = disk.reopen();
    let writer = recover(&disk, Options::default()).unwrap().into_writer(CONFIG).unwrap();
    let (firsts, end) = writer.durable_files();
    let copied = copy(&disk, &firsts, end, LogIndex(0));
    assert_eq!(recover_as(&copied, identity(), Options::default()).unwrap().last().entry.index, LogIndex(50));
}

#[test]
fn file_is_recognized_by_the_checksum_before_the_offset() {
    let disk = fresh(3);
    let mut writer = open_writer(&disk);
    writer.append(&entries(1..=12, 1)).unwrap();
    writer.sync().unwrap();
    let (firsts, end) = writer.durable_files();
    let file = LogFile::Segment(firsts[0].0);
    let all = bytes(&disk, file, end, 0);
    let at = all.len() - 100;
    let read_after = |before| files::read(&disk, file, end, (at as u64, ALL), Some(before)).unwrap();
    assert_eq!(read_after(crc32c(&all[..at])), Part::Bytes(all[at..].to_vec().into()));
    let mut other = all[..at].to_vec();
    *other.last_mut().unwrap() ^= 1;
    assert_eq!(read_after(crc32c(&other)), Part::Differs);
    // This mirror is longer than the durable part.
    assert_eq!(files::read(&disk, file, end, (end.end + 1, ALL), None).unwrap(), Part::Differs);
}

#[test]
fn restored_mirror_is_a_valid_log_without_corrupt_checkpoints() {
    let disk = fresh(4);
    let mut writer = open_writer(&disk);
    writer.append(&entries(1..=60, 1)).unwrap();
    writer.sync().unwrap();
    [20, 40, 55].iter().for_each(|index| write_checkpoint(&disk, *index));
    let (firsts, end) = writer.durable_files();
    // The last checkpoint is not verified yet.
    let copied = copy(&disk, &firsts, end, LogIndex(40));
    assert_eq!(copied.list("snapshot").unwrap().len(), 2);
    assert!(copied.flip_bit("snapshot/0000000000000028.snap", 30, 2));
    let new = SimDisk::new(5, 64 << 20);
    prepare(&new).unwrap();
    files::restore_files(&copied, &new, &identity()).unwrap();
    assert!(recover(&new, Options::default()).is_err(), "no master's directory before it has an identity");
    identity().store(&new).unwrap();
    assert_eq!(new.list("snapshot").unwrap().len(), 1);
    let read = recover(&new, Options::default()).unwrap();
    assert_eq!((read.base().index, read.last().entry.index), (LogIndex(20), LogIndex(60)));
    // The log accepts appends, although its last segment ends where the copy did.
    let mut writer = read.into_writer(CONFIG).unwrap();
    writer.append(&entries(61..=70, 1)).unwrap();
    writer.sync().unwrap();
    drop(writer);
    assert_eq!(recover(&new, Options::default()).unwrap().last().entry.index, LogIndex(70));
    assert!(init(&new, &identity(), CONFIG).is_err());
}
