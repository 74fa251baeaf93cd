//! Helpers for the log's tests: a cluster identity, distinguishable entries, and raw file access.

use std::io::IoSlice;

use bytes::Bytes;
use dfs_disk::{Disk, DiskFile, Open};
use dfs_master::wal::{
    CheckpointError, EntryKind, HardState, Identity, LogConfig, LogEntry, LogWriter, NodeId, Options, Record,
    Recovered, init, recover,
};
use dfs_proto::ids::{ClusterId, Generation, LogIndex, Term};
use dfs_proto::units::ChunkSize;
use dfs_sim_disk::SimDisk;

pub(crate) const CONFIG: LogConfig = LogConfig { segment_bytes: 4096 };

pub(crate) fn identity() -> Identity {
    Identity {
        cluster: ClusterId(0x0123_4567_89ab_cdef_0011_2233_4455_6677),
        generation: Generation(1),
        chunk_size: ChunkSize::DEFAULT,
        goal: 3,
        created: 1_700_000_000,
    }
}

/// Returns a disk with an empty log.
pub(crate) fn fresh(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed, 64 << 20);
    init(&disk, &identity(), CONFIG).unwrap();
    disk
}

/// Opens the writer of an empty log, in term 1.
pub(crate) fn open_writer(disk: &SimDisk) -> LogWriter<SimDisk> {
    let mut writer = recover(disk, Options::default()).unwrap().into_writer(CONFIG).unwrap();
    writer.append(&[hard_state(1)]).unwrap();
    writer
}

pub(crate) fn hard_state(term: u64) -> Record {
    Record::HardState(HardState { term: Term(term), vote: Some(NodeId(1)), commit: LogIndex(0) })
}

/// Returns a payload that is determined by its index and term.
pub(crate) fn payload(index: u64, term: u64) -> Bytes {
    let len = usize::try_from(index * 37 % 190).unwrap();
    let byte = |at: usize| u8::try_from((at as u64 * 7 + index * 13 + term * 101) % 251).unwrap();
    (0..=len).map(byte).collect::<Vec<u8>>().into()
}

pub(crate) fn command(index: u64, term: u64) -> LogEntry {
    LogEntry {
        index: LogIndex(index),
        term: Term(term),
        kind: EntryKind::Command,
        data: payload(index, term),
    }
}

pub(crate) fn entry(index: u64, term: u64) -> Record {
    Record::Entry(command(index, term))
}

pub(crate) fn entries(range: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Record> {
    range.map(|index| entry(index, term)).collect()
}

/// Returns the index and term of every replayed entry, after checking its contents.
pub(crate) fn replayed(recovered: &Recovered<SimDisk>) -> Vec<(u64, u64)> {
    let check = |entry: LogEntry| {
        assert_eq!(entry, command(entry.index.0, entry.term.0));
        (entry.index.0, entry.term.0)
    };
    recovered.replay(recovered.base().index).map(|entry| check(entry.unwrap())).collect()
}

/// Reads the checkpoint's blocks, if there is one.
pub(crate) fn load(recovered: &Recovered<SimDisk>) -> Result<Vec<Bytes>, CheckpointError> {
    let Some(mut reader) = recovered.open_checkpoint()? else { return Ok(Vec::new()) };
    let mut blocks = Vec::new();
    while let Some(block) = reader.next_block()? {
        blocks.push(block.bytes);
    }
    Ok(blocks)
}

pub(crate) fn bytes_of(disk: &SimDisk, path: &str) -> Vec<u8> {
    dfs_disk::read_file(disk, path, 1 << 30).unwrap()
}

/// Durably replaces the file's contents with `bytes`.
pub(crate) fn put(disk: &SimDisk, path: &str, bytes: &[u8]) {
    let file = disk.open(path, Open::OrNew).unwrap();
    file.set_len(0).unwrap();
    file.write_at(&[IoSlice::new(bytes)], 0).unwrap();
    file.sync_data().unwrap();
}

/// Returns the segment files, oldest first.
pub(crate) fn segments(disk: &SimDisk) -> Vec<String> {
    let mut names: Vec<String> = disk.list("log").unwrap().into_iter().map(|e| e.name).collect();
    names.retain(|name| name.ends_with(".seg"));
    names.sort();
    names.into_iter().map(|name| format!("log/{name}")).collect()
}
