//! The index of idle chunk files, with which a start opens only the others. Packs have their footers instead.
//!
//! It is a log of entries. One adds a file's summary when its header is durable. Another withdraws it, and is synced
//! before the header changes. The index is a cache: after any damage or failure it is deleted, and a start scans.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};

use dfs_disk::{Disk, DiskFile, Open, replace_file};
use dfs_proto::checksum::crc32c;
use dfs_proto::ids::{ChunkId, DiskId};
use parking_lot::Mutex;
use zerocopy::{FromBytes, IntoBytes};

use super::error::{OpenError, is_resource_exhaustion};
use super::layout::INDEX;
use super::migrate;
use super::pack::Packs;
use super::summary::Summary;

/// Divides a sector, so a power cut leaves an entry whole or zeros.
const ENTRY: usize = 128;
const ADD: [u8; 8] = *b"DFSINDX+";
const WITHDRAW: [u8; 8] = *b"DFSINDX-";
/// Entries read at a time.
const READ_STEP: usize = 8192;
/// The log is rewritten when it has this many entries more than twice the current ones.
const SLACK: u64 = 4096;

pub(super) type Summaries = BTreeMap<ChunkId, Summary>;

/// Lock order: `file`, `queue`.
pub(super) struct Index<D: Disk> {
    disk: D,
    id: DiskId,
    file: Mutex<Log>,
    queue: Mutex<Queue>,
}

struct Log {
    entries: u64,
    limit: u64,
    /// The index was deleted after a failure. The next start builds a new one.
    abandoned: bool,
    /// A write failed and the deletion did too, so no header may change before that succeeds.
    must_delete: bool,
}

/// Entries that are not yet durable. Each maintenance round writes them.
#[derive(Default)]
struct Queue {
    entries: Vec<([u8; 8], Summary)>,
    withdrawn: BTreeSet<ChunkId>,
}

fn encode(disk: DiskId, number: u64, magic: [u8; 8], summary: &Summary) -> [u8; ENTRY] {
    let mut bytes = [0; ENTRY];
    let fields = [&magic[..], &number.to_le_bytes(), &disk.0.to_le_bytes(), summary.as_bytes()].concat();
    bytes[..fields.len()].copy_from_slice(&fields);
    let crc = crc32c(&bytes[..ENTRY - 4]).0;
    bytes[ENTRY - 4..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns the current summaries and the number of entries. Zeros at the end are a write that a power cut lost.
fn read<D: Disk>(disk: &D, id: DiskId) -> io::Result<(Summaries, u64)> {
    let corrupt = || io::Error::new(io::ErrorKind::InvalidData, "an entry is corrupt");
    let file = disk.open(INDEX, Open::Existing)?;
    let (mut summaries, mut entries, mut at) = (Summaries::new(), 0, 0);
    let mut buffer = vec![0; READ_STEP * ENTRY];
    loop {
        let len = file.read_at(&mut buffer, at)?;
        if len == 0 {
            return Ok((summaries, entries));
        }
        for bytes in buffer[..len].chunks(ENTRY) {
            let in_sequence = at == entries * ENTRY as u64;
            at += bytes.len() as u64;
            if bytes.iter().all(|byte| *byte == 0) {
                continue;
            }
            let (summary, _) =
                bytes.get(32..).and_then(|rest| Summary::read_from_prefix(rest).ok()).ok_or_else(corrupt)?;
            let magic = if bytes.starts_with(&ADD) { ADD } else { WITHDRAW };
            if !in_sequence || bytes != encode(id, entries, magic, &summary) {
                return Err(corrupt());
            }
            entries += 1;
            if magic == ADD {
                summaries.insert(summary.chunk(), summary);
            } else {
                summaries.remove(&summary.chunk());
            }
        }
    }
}

fn delete<D: Disk>(disk: &D) -> io::Result<()> {
    if disk.exists(INDEX)? {
        disk.remove(INDEX)?;
    }
    disk.sync_dir("")
}

impl<D: Disk> Index<D> {
    /// Reads the index, or deletes it if it is damaged.
    pub(super) fn load(disk: &D, id: DiskId) -> Result<(Index<D>, Summaries), OpenError> {
        let (summaries, entries) = match (read(disk, id), migrate::allows_packs(disk)?) {
            (Ok(found), true) => found,
            (Err(error), _) if error.kind() == io::ErrorKind::NotFound => Default::default(),
            (Err(error), _) if is_resource_exhaustion(&error) => {
                return Err(OpenError::io("cannot read the index")(error));
            }
            (found, _) => {
                let why = found.map_or_else(|error| error.to_string(), |_| "disk.json is older".to_owned());
                log::warn!("cannot use the index: {why}; reading all chunk headers instead");
                delete(disk).map_err(OpenError::io("cannot delete the damaged index"))?;
                Default::default()
            }
        };
        let log =
            Log { entries, limit: 2 * summaries.len() as u64 + SLACK, abandoned: false, must_delete: false };
        Ok((Index { disk: disk.clone(), id, file: Mutex::new(log), queue: Mutex::default() }, summaries))
    }

    /// Queues the summary of a durable header.
    pub(super) fn add(&self, summary: Summary) {
        self.queue.lock().entries.push((ADD, summary));
    }

    /// Queues the withdrawal of a summary. This suffices for a removed file, because a start lists the directories.
    pub(super) fn forget(&self, id: ChunkId) {
        let mut queue = self.queue.lock();
        queue.entries.push((WITHDRAW, Summary::naming(id)));
        queue.withdrawn.insert(id);
    }

    /// Withdraws a summary durably, before the file's header changes.
    pub(super) fn before_change(&self, packs: &Packs<D>, id: ChunkId) -> io::Result<()> {
        self.forget(id);
        self.write(packs, &mut self.file.lock())
    }

    /// Ensures that a new file cannot be taken for a removed one of the same chunk.
    pub(super) fn before_create(&self, packs: &Packs<D>, id: ChunkId) -> io::Result<()> {
        let pending = self.queue.lock().withdrawn.contains(&id);
        if pending { self.write(packs, &mut self.file.lock()) } else { Ok(()) }
    }

    /// Writes the queued entries, and rewrites a log that has grown long.
    pub(super) fn flush(&self, packs: &Packs<D>) -> io::Result<()> {
        let mut log = self.file.lock();
        self.write(packs, &mut log)?;
        if !log.abandoned && log.entries > log.limit {
            let rewritten = self.rewrite(&mut log);
            self.abandon_if_failed(&mut log, rewritten)?;
        }
        Ok(())
    }

    fn write(&self, packs: &Packs<D>, log: &mut Log) -> io::Result<()> {
        let entries = std::mem::take(&mut self.queue.lock().entries);
        let written =
            if log.abandoned || entries.is_empty() { Ok(()) } else { self.append(packs, log, &entries) };
        self.abandon_if_failed(log, written)?;
        let mut queue = self.queue.lock();
        let withdrawn = queue.entries.iter().filter(|(magic, _)| *magic == WITHDRAW);
        queue.withdrawn = withdrawn.map(|(_, summary)| summary.chunk()).collect();
        Ok(())
    }

    fn append(&self, packs: &Packs<D>, log: &mut Log, entries: &[([u8; 8], Summary)]) -> io::Result<()> {
        packs.format.allow_packs()?;
        let file = self.disk.open(INDEX, Open::OrNew)?;
        let numbered = entries.iter().zip(log.entries..);
        let bytes: Vec<u8> =
            numbered.flat_map(|((magic, summary), n)| encode(self.id, n, *magic, summary)).collect();
        file.write_at(&[IoSlice::new(&bytes)], log.entries * ENTRY as u64)?;
        file.sync_data()?;
        if log.entries == 0 {
            self.disk.sync_dir("")?;
        }
        log.entries += entries.len() as u64;
        Ok(())
    }

    fn rewrite(&self, log: &mut Log) -> io::Result<()> {
        let (summaries, _) = read(&self.disk, self.id)?;
        let current = summaries.len() as u64;
        log.limit = 2 * current + SLACK;
        if log.entries > current + current / 2 {
            let numbered = summaries.values().zip(0..);
            let bytes: Vec<u8> = numbered.flat_map(|(summary, n)| encode(self.id, n, ADD, summary)).collect();
            replace_file(&self.disk, INDEX, &bytes)?;
            log.entries = current;
        }
        Ok(())
    }

    fn abandon_if_failed(&self, log: &mut Log, result: io::Result<()>) -> io::Result<()> {
        if let Err(error) = result {
            log::warn!("cannot write the index: {error}; the next start will read all chunk headers");
            (log.abandoned, log.must_delete) = (true, true);
        }
        if log.must_delete {
            delete(&self.disk)?;
            log.must_delete = false;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::{ChunkVersion, ConfigNum, OpenNum};

    use super::*;
    use crate::store::Header;

    #[test]
    fn golden_index_entries() {
        let summary = Summary::of(&Header::new(ChunkId(42), ChunkVersion(2), ConfigNum(3), OpenNum(4)));
        let entries = [
            encode(DiskId(0xd1), 0, ADD, &summary),
            encode(DiskId(0xd1), 1, WITHDRAW, &Summary::naming(ChunkId(42))),
        ];
        let hex =
            entries.map(|entry| entry.iter().map(|byte| format!("{byte:02x}")).collect::<String>() + "\n");
        assert_eq!(hex.concat(), include_str!("../../tests/fixtures/index-v2.hex"));
    }
}
