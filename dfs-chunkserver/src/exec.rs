//! Executes the core's [`DiskOp`]s on a chunk [`Store`], both for the real server's disk threads and for the simulator.
//! It may block on the disk, and makes no decisions.

mod build;

use dfs_disk::Disk;
use dfs_proto::checksum::{Crc, LOST, digest_of};
use dfs_proto::chunk::Range;
use dfs_proto::control::Settle;
use dfs_proto::ids::{ChunkId, OsBootId, Seq};
use dfs_proto::units::BLOCK_SIZE;

use crate::core::io::{
    BlockRun, DiskDone, DiskFault, DiskIx, DiskOp, FencedReplica, FileCheck, FoundReplica, ReplicaHeader,
    ScrubMark,
};
use crate::store::{
    Damage, Durability, Header, HeaderChange, Mhwm, Opened, ReadBlocks, ReadMode, RepairData, Result, Store,
    StoreError, Verified, Write, is_resource_exhaustion,
};

/// The most tables that one `CheckFiles` reads. A hard disk needs about 3 s for them, and the master waits for 10 s.
const CHECKED_TABLES_MAX: usize = 128;

/// The environment of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Context {
    /// The running kernel's boot id.
    pub os_boot: OsBootId,
    /// Wall-clock seconds, used in trash names and to tell the next process how long the scrub was paused.
    pub now_s: u64,
}

/// Executes one operation.
pub fn execute<D: Disk>(store: &Store<D>, context: Context, op: &DiskOp) -> DiskDone {
    try_execute(store, context, op).unwrap_or_else(|error| DiskDone::Failed(fault_of(&error)))
}

#[expect(clippy::too_many_lines, reason = "a table; a new operation has to take its place in it")]
fn try_execute<D: Disk>(store: &Store<D>, context: Context, op: &DiskOp) -> Result<DiskDone> {
    let done = |()| DiskDone::Done;
    match op {
        DiskOp::Write { chunk, create, ranges, crcs, payload } => {
            ensure_created(store, context, create.as_ref())?;
            store.write(*chunk, &Write { ranges, data: payload, crcs }).map(done)
        }
        DiskOp::Punch { chunk, create, ranges } => {
            ensure_created(store, context, create.as_ref())?;
            store.punch(*chunk, ranges).map(done)
        }
        DiskOp::Zero { chunk, create, range, size_epoch } => {
            ensure_created(store, context, create.as_ref())?;
            store.zero(*chunk, range.offset, range.end(), *size_epoch).map(|_| DiskDone::Done)
        }
        DiskOp::Sync { chunks } => Ok(DiskDone::Synced(with_faults(store.sync_many(chunks)))),
        DiskOp::Header(header) => set_header(store, context, header, false).map(done),
        DiskOp::Rewind(header) => set_header(store, context, header, true).map(done),
        DiskOp::Fence { chunks } => {
            let results = store.fence(chunks)?.into_iter().zip(chunks);
            let held = results.map(|(result, (chunk, _))| result.and_then(|()| held(store, *chunk)));
            Ok(DiskDone::Fenced(with_faults(held)))
        }
        DiskOp::Digest { chunk } => digest(store, *chunk).map(DiskDone::Digest),
        DiskOp::ReadBlocks { chunk, range } => {
            let blocks = store.read(*chunk, range.offset, range.len, ReadMode::MayBlock)?;
            Ok(DiskDone::Blocks(runs_of(&blocks)))
        }
        DiskOp::Table { chunk, range } => store.entries(*chunk, *range).map(DiskDone::Table),
        DiskOp::Reconcile { chunk, settle } => reconcile(store, *chunk, *settle),
        DiskOp::BeginLearner { header, keep, seed } => begin_learner(store, context, header, *keep, *seed),
        DiskOp::Share { chunk, versions } => store.share(*chunk, versions).map(done),
        DiskOp::Compare { chunk, offset, entries } => {
            store.compare(*chunk, *offset, entries).map(DiskDone::Hashes)
        }
        DiskOp::Hash { chunk, range, past_cache } => {
            let blocks = range.offset / BLOCK_SIZE..range.end() / BLOCK_SIZE;
            store.block_hashes(*chunk, blocks, *past_cache).map(DiskDone::Hashes)
        }
        DiskOp::SaveBlocks { chunk, version, blocks } => {
            store.save_blocks(*chunk, *version, blocks).map(done)
        }
        DiskOp::ReadContents { chunk, saved, blocks } => {
            store.read_contents(*chunk, *saved, blocks).map(DiskDone::Contents)
        }
        DiskOp::ReplaceBlocks { chunk, blocks } => {
            Ok(DiskDone::Digest(store.replace_blocks(*chunk, blocks)?.0))
        }
        DiskOp::ReleaseBlocks { chunk, version } => store.release_blocks(*chunk, *version).map(done),
        DiskOp::Finalize { chunks } => Ok(DiskDone::Finalized(with_faults(store.finalize_many(chunks)))),
        DiskOp::Clone { from, header, seq } => {
            // Lost checksums are the source's fault, and would show only as another digest.
            digest(store, *from)?;
            store.clone_chunk(*from, header_of(context, header))?;
            store.finalize_new(header.chunk, header.open_num, *seq).map(DiskDone::Digest)
        }
        DiskOp::Combine(step) => build::combine(store, step).map(DiskDone::Table),
        DiskOp::FinishBuild { chunk, seq, table, expected } => {
            if let Some((at, table)) = table {
                build::write_sparse(store, *chunk, *at, table)?;
            }
            store.finish_build(*chunk, *seq, *expected).map(DiskDone::Digest)
        }
        DiskOp::ReadRepairData { chunk, range } => {
            let (first, blocks) = (range.offset / BLOCK_SIZE, range.len / BLOCK_SIZE);
            let RepairData { entries, data } = store.repair_data(*chunk, first, blocks)?;
            Ok(DiskDone::RepairData { entries, data })
        }
        DiskOp::Repair { chunk, offset, entries, data, insist } => {
            let repair_data = RepairData { entries: entries.clone(), data: data.clone() };
            store.repair_blocks(*chunk, offset / BLOCK_SIZE, &repair_data, *insist).map(DiskDone::Repaired)
        }
        DiskOp::Scrub { chunk, from: None } => store.scrub_head(*chunk).map(DiskDone::Scrubbed),
        DiskOp::Scrub { chunk, from: Some(from) } => {
            store.scrub_blocks(*chunk, *from).map(DiskDone::Scrubbed)
        }
        DiskOp::SaveScrub(mark) => store.save_progress(mark, context.now_s).map(done),
        DiskOp::CheckFiles { chunks } => Ok(check_files(store, chunks)),
        DiskOp::Examine { chunk } => examine(store, *chunk),
        DiskOp::Fits { chunk, ranges, min_free } => {
            let has_space = min_free.is_some_and(|min| store.space().is_ok_and(|space| space.free >= min));
            if has_space { Ok(DiskDone::Done) } else { store.overwrites(*chunk, ranges).map(done) }
        }
        DiskOp::Trash { chunk, at_once: false } => store.trash(*chunk, context.now_s).map(done),
        DiskOp::Trash { chunk, at_once: true } => store.discard(*chunk).map(done),
        DiskOp::Export { chunk } => Ok(DiskDone::Exported(store.export(*chunk)?.into())),
        DiskOp::Stage { replica, runs, seed } => {
            store.stage(replica, *seed, runs.iter().map(|run| (run.range.offset, &run.data[..]))).map(done)
        }
        DiskOp::Unstage { chunk } => {
            store.unstage(*chunk);
            Ok(DiskDone::Done)
        }
        DiskOp::Import(replica) => store.import(replica).map(done),
        DiskOp::Evict { chunk, to_trash } => store.evict(*chunk, to_trash.then_some(context.now_s)).map(done),
        DiskOp::Refuse => Err(StoreError::NoSpace),
        &DiskOp::HighWater { generation, term, index } => {
            store.set_mhwm(Mhwm { generation, max_term: term, max_meta_index: index }).map(done)
        }
    }
}

/// Converts the results of a batch for the core.
fn with_faults<T>(results: impl IntoIterator<Item = Result<T>>) -> Vec<Result<T, DiskFault>> {
    results.into_iter().map(|result| result.map_err(|error| fault_of(&error))).collect()
}

fn check_files<D: Disk>(store: &Store<D>, chunks: &[ChunkId]) -> DiskDone {
    let (mut checks, mut tables) = (Vec::new(), 0);
    for &chunk in chunks {
        let has_lost_write = store.has_lost_write(chunk);
        checks.push(match has_lost_write {
            Some(true) => FileCheck::LostWrite,
            _ if store.is_on_disk(chunk) => FileCheck::Present,
            _ => FileCheck::Gone,
        });
        tables += usize::from(has_lost_write.is_some());
        if tables == CHECKED_TABLES_MAX {
            break;
        }
    }
    DiskDone::FilesChecked(checks)
}

/// Returns the scrub progress that the previous process saved on a disk.
#[must_use]
pub fn scrub_mark<D: Disk>(store: &Store<D>, now_s: u64) -> ScrubMark {
    store.progress(now_s)
}

/// Lists the replicas of a newly opened store for the core. After a clean shutdown, they all count as `same_kernel`.
#[must_use]
pub fn found(opened: &Opened, disk: DiskIx, os_boot: OsBootId) -> Vec<FoundReplica> {
    let one = |header: &Header| FoundReplica {
        disk,
        chunk: header.chunk,
        version: header.version,
        config: header.config,
        open_num: header.open_num,
        size_epoch: header.size_epoch,
        ino: header.ino,
        index: header.index,
        synced: header.seq_synced,
        finalized: (!header.open).then_some(header.digest.0),
        learner: header.learner,
        failed: header.failed,
        same_kernel: opened.clean || (header.os_boot == os_boot && !opened.suspect),
    };
    opened.replicas.iter().map(one).collect()
}

/// Returns the blocks' checksums for a reply, in which a hole counts as a block of zeros.
#[must_use]
pub fn wire_crcs(blocks: &ReadBlocks) -> Vec<u32> {
    blocks.crcs.iter().map(|crc| crc.unwrap_or(Crc::of_zero_block()).0).collect()
}

/// Converts a store error to the core's fault.
#[must_use]
pub fn fault_of(error: &StoreError) -> DiskFault {
    match error {
        StoreError::NoChunk(_) => DiskFault::Missing,
        StoreError::BadChecksum { .. } | StoreError::Invalid => DiskFault::BadChecksum,
        StoreError::Corrupt { block, .. } => DiskFault::Corrupt { block: *block },
        // Nothing was changed, and the operation will be retried.
        StoreError::NoSpace | StoreError::EvidenceNotSaved(_) => DiskFault::NoSpace,
        StoreError::Io { source, .. } if is_resource_exhaustion(source) => DiskFault::Exhausted,
        StoreError::Exists(_)
        | StoreError::WouldBlock
        | StoreError::Older { .. }
        | StoreError::Failed(_)
        | StoreError::Io { .. } => DiskFault::Io,
    }
}

fn header_of(context: Context, header: &ReplicaHeader) -> Header {
    Header {
        size_epoch: header.size_epoch,
        learner: header.learner,
        os_boot: context.os_boot,
        ino: header.ino,
        index: header.index,
        members: header.members,
        note: header.note.as_deref().cloned(),
        ..Header::new(header.chunk, header.version, header.config, header.open_num)
    }
}

/// Creates the replica if `create` is set. If the replica exists, updates its header.
fn ensure_created<D: Disk>(store: &Store<D>, context: Context, create: Option<&ReplicaHeader>) -> Result<()> {
    let Some(header) = create else { return Ok(()) };
    match store.create(header_of(context, header)) {
        Err(StoreError::Exists(_)) => match set_header(store, context, header, false) {
            // A configuration of the same version overtook this write on its way to the disk. Its header is newer, but
            // the data still belongs to the chunk.
            Err(StoreError::Older { version, .. }) if version == header.version => Ok(()),
            other => other,
        },
        other => other,
    }
}

fn set_header<D: Disk>(
    store: &Store<D>,
    context: Context,
    header: &ReplicaHeader,
    rewinds: bool,
) -> Result<()> {
    if header.open && !header.is_recovered {
        store.check_unaltered(header.chunk)?;
    }
    let was_learner = store.header(header.chunk)?.learner;
    let change = HeaderChange {
        version: Some(header.version),
        config: Some(header.config),
        open_num: Some(header.open_num),
        learner: Some(header.learner),
        open: Some(header.open),
        members: (header.members > 0).then_some(header.members),
        os_boot: Some(context.os_boot),
        size_epoch: rewinds.then_some(header.size_epoch),
        rewinds,
        ..HeaderChange::default()
    };
    // A member that a power cut turned back into a learner would be discarded.
    let durability =
        if rewinds || (was_learner && !header.learner) { Durability::Synced } else { Durability::Later };
    store.set_header(header.chunk, &change, durability).map(drop)
}

fn begin_learner<D: Disk>(
    store: &Store<D>,
    context: Context,
    header: &ReplicaHeader,
    keep: bool,
    seed: Option<ChunkId>,
) -> Result<DiskDone> {
    if keep {
        // Must be durable before the first block changes: a mix of old and new blocks is not a valid replica.
        let change = HeaderChange {
            version: Some(header.version),
            config: Some(header.config),
            open_num: Some(header.open_num),
            size_epoch: Some(header.size_epoch),
            seq_synced: Some(Seq(0)),
            learner: Some(true),
            open: Some(true),
            os_boot: Some(context.os_boot),
            ..HeaderChange::default()
        };
        match store.set_header(header.chunk, &change, Durability::Synced) {
            Ok(_) => return Ok(DiskDone::Done),
            Err(error) => {
                log::warn!(chunk:% = header.chunk; "cannot reuse the stale replica, so the whole chunk will be copied: {error}")
            }
        }
    }
    let header = header_of(context, header);
    if header.is_fragment() {
        store.allow_fragments()?;
    }
    if store.contains(header.chunk) {
        store.trash(header.chunk, context.now_s)?;
    }
    if seed.is_some_and(|seed| store.seed(seed, header.clone())) {
        return Ok(DiskDone::Seeded);
    }
    store.create(header).map(|()| DiskDone::Done)
}

/// Summarizes a replica from its checksum table, without reading its data.
fn held<D: Disk>(store: &Store<D>, chunk: ChunkId) -> Result<FencedReplica> {
    let synced = store.header(chunk)?.seq_synced;
    let table = store.table(chunk)?;
    let lost = table.entries.iter().filter(|entry| **entry == LOST).count();
    let count = |blocks: usize| u32::try_from(blocks).unwrap_or(u32::MAX);
    let (good_blocks, bad_blocks) = (count(table.entries.len() - lost), count(lost));
    Ok(FencedReplica { synced, good_blocks, bad_blocks, digest: table.digest.0, content: None })
}

fn digest<D: Disk>(store: &Store<D>, chunk: ChunkId) -> Result<u128> {
    let table = match store.table(chunk) {
        // The replica was never written.
        Err(StoreError::NoChunk(_)) => return Ok(digest_of(&[]).0),
        table => table?,
    };
    // A table with lost entries has no valid digest.
    match (0..).zip(&table.entries).find(|(_, entry)| **entry == LOST) {
        Some((block, _)) => Err(StoreError::Corrupt { chunk, block, damage: Damage::Checksum }),
        None => Ok(table.digest.0),
    }
}

fn examine<D: Disk>(store: &Store<D>, chunk: ChunkId) -> Result<DiskDone> {
    if !store.is_on_disk(chunk) {
        // The replica's file is gone from the disk. An open descriptor could still read it, but only until a restart.
        return Err(StoreError::NoChunk(chunk));
    }
    let header = store.header(chunk)?;
    let Verified { good, bad, digest, content } = store.verify(chunk)?;
    Ok(DiskDone::Examined {
        synced: header.seq_synced,
        good,
        bad,
        digest: digest.0,
        content,
        is_unchanged: digest == header.digest,
        is_altered: store.is_altered(chunk),
        may_be_outdated: store.may_be_outdated(chunk),
        fragment: header.note.and_then(|note| note.fragment).filter(|_| !header.learner),
    })
}

fn reconcile<D: Disk>(store: &Store<D>, chunk: ChunkId, settle: Settle) -> Result<DiskDone> {
    let mut torn = 0;
    if settle != Settle::Keep {
        store.restore_table(chunk)?;
        for block in store.verify(chunk)?.bad {
            if settle == Settle::Zeros {
                log::warn!(chunk:%, block; "replacing an unrecoverable block with zeros at an operator's request");
                store.repair_hole(chunk, block)?;
                torn += 1;
            } else {
                torn += u32::from(store.resolve_torn(chunk, block)?);
            }
        }
    }
    store.sync(chunk, store.header(chunk)?.seq_synced)?;
    Ok(DiskDone::Resolved { digest: store.table(chunk)?.digest.0, torn })
}

/// Groups the blocks into contiguous runs without holes.
fn runs_of(blocks: &ReadBlocks) -> Vec<BlockRun> {
    let (mut runs, mut end) = (Vec::new(), 0);
    let small = |bytes: usize| u32::try_from(bytes).expect("a read ends within its chunk");
    for part in blocks.crcs.chunk_by(|left, right| left.is_some() == right.is_some()) {
        let bytes = end..end + part.len() * BLOCK_SIZE as usize;
        end = bytes.end;
        let crcs: Vec<u32> = part.iter().flatten().map(|crc| crc.0).collect();
        if !crcs.is_empty() {
            let range = Range { offset: blocks.offset + small(bytes.start), len: small(bytes.len()) };
            runs.push(BlockRun { range, crcs, data: blocks.data.slice(bytes) });
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::{
        ChunkVersion, ClusterId, ConfigNum, DiskId, Generation, Ino, OpenNum, ServerId, SizeEpoch,
    };
    use dfs_proto::units::{ChunkIndex, ChunkSize};
    use dfs_sim_disk::SimDisk;

    use super::*;
    use crate::store::{Expect, Label, StoreConfig};

    const CHUNK: ChunkId = ChunkId(7);
    const CONTEXT: Context = Context { os_boot: OsBootId(5), now_s: 0 };

    fn header(version: u32, config: u32) -> ReplicaHeader {
        ReplicaHeader {
            chunk: CHUNK,
            version: ChunkVersion(version),
            config: ConfigNum(config),
            open_num: OpenNum(1),
            size_epoch: SizeEpoch(1),
            ino: Ino(2),
            index: ChunkIndex(0),
            learner: false,
            open: true,
            is_recovered: false,
            members: 2,
            note: None,
        }
    }

    /// A truncation is on its way to the disk when a learner becomes a member (seed 21297).
    #[test]
    fn write_overtaken_by_a_configuration_is_not_a_disk_failure() {
        let disk = SimDisk::new(1, 1 << 30);
        let (cluster, server) = (ClusterId(1), ServerId(2));
        let label = Label { cluster, generation: Generation(1), disk: DiskId(3), server };
        Store::init(&disk, &label).unwrap();
        let expect = Expect { cluster, server: None, os_boot: CONTEXT.os_boot };
        let config = StoreConfig { chunk_size: ChunkSize::DEFAULT, open_files: 10, ..StoreConfig::default() };
        let (store, _) = Store::open(disk, expect, config).unwrap();
        let zero = |header: ReplicaHeader| DiskOp::Zero {
            chunk: CHUNK,
            create: Some(header),
            range: Range { offset: 0, len: 4096 },
            size_epoch: SizeEpoch(2),
        };
        assert_eq!(execute(&store, CONTEXT, &zero(header(2, 2))), DiskDone::Done);
        assert_eq!(execute(&store, CONTEXT, &DiskOp::Header(header(2, 3))), DiskDone::Done);
        assert_eq!(execute(&store, CONTEXT, &zero(header(2, 2))), DiskDone::Done);
        assert_eq!(store.header(CHUNK).unwrap().config, ConfigNum(3), "it does not go back");
        // A write of an older version must fail, as the fence requires.
        assert_eq!(execute(&store, CONTEXT, &zero(header(1, 9))), DiskDone::Failed(DiskFault::Io));
    }
}
