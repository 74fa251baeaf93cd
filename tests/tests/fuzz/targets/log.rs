//! The master's log: the commands in its entries, and the recovery of a segment file.

use bytes::Bytes;
use dfs_disk::Disk;
use dfs_master::core::state::command;
use dfs_master::wal::record::{self, Decoded};
use dfs_master::wal::{self, Identity, LogEntry, Options, Record, RecordNum, checkpoint, segment};
use dfs_proto::ids::{ClusterId, Generation, LogIndex};
use dfs_proto::units::ChunkSize;
use dfs_sim_disk::SimDisk;

use super::memory::{KIB, MIB, bounded};
use super::sample::samples;
use super::{RAW, hex, length_at, prefixed, put_crc, write_file};

/// The cluster of the golden fixtures.
pub(super) const IDENTITY: Identity = Identity {
    cluster: ClusterId(0x0123_4567_89ab_cdef_0011_2233_4455_6677),
    generation: Generation(1),
    chunk_size: ChunkSize::DEFAULT,
    goal: 3,
    created: 0,
};
const FIRST: RecordNum = RecordNum(1);

/// An input is the payload of an entry.
pub(super) fn run_command(input: &[u8]) -> bool {
    let Ok(command) = bounded(4 * KIB + 512 * input.len(), || command::Record::decode(input)) else {
        return false;
    };
    assert_eq!(command::Record::decode(&command.encode()), Ok(command));
    true
}

pub(super) fn command_seeds() -> Vec<Vec<u8>> {
    let golden = [
        include_str!("../../../../dfs-master/tests/fixtures/record.v1"),
        include_str!("../../../../dfs-master/tests/fixtures/record.v5"),
        include_str!("../../../../dfs-master/tests/fixtures/record.v6"),
        include_str!("../../../../dfs-master/tests/fixtures/record.v7"),
        include_str!("../../../../dfs-master/tests/fixtures/record.v9"),
        include_str!("../../../../dfs-master/tests/fixtures/record-uploads.v11"),
        include_str!("../../../../dfs-master/tests/fixtures/record.v12"),
    ];
    let generated = samples::<command::Record>(400);
    golden
        .into_iter()
        .flat_map(str::lines)
        .map(hex)
        .chain(generated.iter().map(command::Record::encode))
        .collect()
}

/// An input is a byte of flags, and the start of the first segment.
pub(super) fn run_segment(input: &[u8]) -> bool {
    let Some((flags, bytes)) = input.split_first() else { return false };
    let mut bytes = bytes.to_vec();
    bytes.resize(bytes.len().max(4 * KIB), 0);
    if flags & RAW == 0 {
        seal(&mut bytes);
    }
    let disk = empty_directory();
    write_file(&disk, &segment::path(FIRST), &bytes);
    records(Bytes::from(bytes).slice(segment::HEADER_LEN..));
    let Some(entries) = bounded(4 * MIB, || recover(&disk)) else { return false };
    assert_eq!(recover(&disk), Some(entries), "a second recovery gives another log");
    true
}

pub(super) fn empty_directory() -> SimDisk {
    let disk = SimDisk::new(0, 1 << 30);
    [wal::DIR, checkpoint::DIR].iter().for_each(|dir| disk.create_dir_all(dir).unwrap());
    disk
}

/// Checks the round trip of each record up to the first bad one, and returns the records.
fn records(mut bytes: Bytes) -> Vec<Record> {
    let (seed, mut found) = (segment::seed(IDENTITY.cluster, FIRST), Vec::new());
    while let Decoded::Record(stored, len) = record::decode(seed, &bytes) {
        let mut encoded = Vec::new();
        record::encode(seed, stored.num, stored.durable, &stored.record, &mut encoded);
        assert_eq!(record::decode(seed, &encoded.into()), Decoded::Record(stored.clone(), len));
        found.push(stored.record);
        bytes = bytes.slice(len..);
    }
    found
}

fn recover(disk: &SimDisk) -> Option<Vec<LogEntry>> {
    let recovered = wal::recover_as(disk, IDENTITY, Options::default()).ok()?;
    let entries = recovered.replay(LogIndex(0)).collect::<Result<_, _>>();
    Some(entries.expect("a recovered log can be replayed"))
}

fn seal(bytes: &mut [u8]) -> Option<()> {
    let start = bytes[..12].to_vec();
    put_crc(bytes, 12, &start, 16..segment::HEADER_LEN)?;
    let (seed, mut rest) = (segment::seed(IDENTITY.cluster, FIRST), &mut bytes[segment::HEADER_LEN..]);
    while rest.get(..record::HEADER_LEN)?.iter().any(|byte| *byte != 0) {
        let end = record::HEADER_LEN + length_at(rest, 0)?;
        let first = prefixed(&seed.to_le_bytes(), &rest[..4]);
        put_crc(rest, 4, &first, 8..end)?;
        rest = rest.get_mut(end.next_multiple_of(record::ALIGN)..)?;
    }
    Some(())
}

/// Returns the golden empty log, and that log followed by the golden records, with numbers that fit.
pub(super) fn segment_seeds() -> Vec<Vec<u8>> {
    let empty = hex(include_str!("../../../../dfs-master/tests/fixtures/first-segment.hex"));
    let mut bytes = empty[..segment::HEADER_LEN].to_vec();
    let mut golden =
        prefixed(&bytes, &hex(include_str!("../../../../dfs-master/tests/fixtures/records.hex")));
    seal(&mut golden);
    let seed = segment::seed(IDENTITY.cluster, FIRST);
    for (mut record, num) in records(Bytes::from(golden).slice(segment::HEADER_LEN..)).into_iter().zip(1..=6)
    {
        match &mut record {
            Record::Entry(entry) => entry.index = LogIndex(num - 1),
            Record::HardState(state) => state.commit = LogIndex(0),
            Record::Marker(_) => {}
        }
        record::encode(seed, RecordNum(num), RecordNum(num - 1), &record, &mut bytes);
    }
    vec![prefixed(&[0], &empty), prefixed(&[0], &bytes), prefixed(&[RAW], &bytes)]
}
