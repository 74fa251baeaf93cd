//! Executes the core's [`DiskOp`]s on a chunk [`Store`], both for the real server's disk threads and for the simulator.
//! It may block on the disk, and makes no decisions.

mod build;

use bytes::Bytes;
use dfs_disk::Disk;
use dfs_proto::checksum::{Crc, LOST, digest_of};
use dfs_proto::chunk::Range;
use dfs_proto::control::Settle;
use dfs_proto::ids::{ChunkId, OsBootId, Seq};
use dfs_proto::units::BLOCK_SIZE;

use crate::core::io::{
    BlockRun, DiskDone, DiskFault, DiskIx, DiskOp, FenceItem, FencedReplica, FileCheck, FinalizeItem,
    FoundReplica, RepairDone, ReplicaHeader, ScrubDone, ScrubMark,
};
use crate::store::{
    Contents, Durability, Header, HeaderChange, Mhwm, Opened, Progress, ReadBlocks, ReadMode, RepairData,
    RepairOutcome, Scrubbed, Store, StoreError, ToFinalize, Verified, Write, is_resource_exhaustion,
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

fn or_fault(done: Result<DiskDone, StoreError>) -> DiskDone {
    done.unwrap_or_else(|error| DiskDone::Failed(fault_of(&error)))
}

/// Checks that the disk has `min_free` bytes free, or else that the write adds no block.
fn fits<D: Disk>(
    store: &Store<D>,
    chunk: ChunkId,
    ranges: &[Range],
    min_free: Option<u64>,
) -> Result<(), StoreError> {
    let has_space = min_free.is_some_and(|min| store.space().is_ok_and(|space| space.free >= min));
    if has_space { Ok(()) } else { store.overwrites(chunk, ranges) }
}

/// Executes one operation.
#[expect(clippy::too_many_lines, reason = "a table; a new operation has to take its place in it")]
pub fn execute<D: Disk>(store: &Store<D>, context: Context, op: &DiskOp) -> DiskDone {
    let done = |result: Result<(), StoreError>| match result {
        Ok(()) => DiskDone::Done,
        Err(error) => DiskDone::Failed(fault_of(&error)),
    };
    match op {
        DiskOp::Write { chunk, create, ranges, crcs, payload } => done(
            ensure_created(store, context, create.as_ref())
                .and_then(|()| store.write(*chunk, &Write { ranges, data: payload, crcs })),
        ),
        DiskOp::Punch { chunk, create, ranges } => {
            done(ensure_created(store, context, create.as_ref()).and_then(|()| store.punch(*chunk, ranges)))
        }
        DiskOp::Zero { chunk, create, range, size_epoch } => done(
            ensure_created(store, context, create.as_ref())
                .and_then(|()| store.zero(*chunk, range.offset, range.end(), *size_epoch).map(drop)),
        ),
        DiskOp::Sync { chunks } => {
            let results = store.sync_many(chunks);
            DiskDone::Synced(
                results.into_iter().map(|result| result.map_err(|error| fault_of(&error))).collect(),
            )
        }
        DiskOp::Header(header) => done(set_header(store, context, header, false)),
        DiskOp::Rewind(header) => done(set_header(store, context, header, true)),
        DiskOp::Fence { chunks } => fence(store, chunks),
        DiskOp::Digest { chunk } => digest(store, *chunk),
        DiskOp::ReadBlocks { chunk, range } => or_fault(
            store
                .read(*chunk, range.offset, range.len, ReadMode::MayBlock)
                .map(|blocks| DiskDone::Blocks(runs_of(&blocks))),
        ),
        DiskOp::Table { chunk, range } => or_fault(store.entries(*chunk, *range).map(DiskDone::Table)),
        DiskOp::Reconcile { chunk, settle } => reconcile(store, *chunk, *settle),
        DiskOp::BeginLearner { header, keep, seed } => {
            or_fault(begin_learner(store, context, header, *keep, *seed))
        }
        DiskOp::Share { chunk, versions } => done(store.share(*chunk, versions)),
        DiskOp::Compare { chunk, offset, entries } => {
            or_fault(store.compare(*chunk, *offset, entries).map(DiskDone::Hashes))
        }
        DiskOp::Hash { chunk, range, past_cache } => hash(store, *chunk, *range, *past_cache),
        DiskOp::SaveBlocks { chunk, version, blocks } => done(store.save_blocks(*chunk, *version, blocks)),
        DiskOp::ReadContents { chunk, saved, blocks } => {
            or_fault(store.read_contents(*chunk, *saved, blocks).map(DiskDone::Contents))
        }
        DiskOp::ReplaceBlocks { chunk, blocks } => {
            or_fault(store.replace_blocks(*chunk, blocks).map(|digest| DiskDone::Digest(digest.0)))
        }
        DiskOp::ReleaseBlocks { chunk, version } => done(store.release_blocks(*chunk, *version)),
        DiskOp::Finalize { chunks } => finalize(store, chunks),
        DiskOp::Clone { from, header, seq } => or_fault(clone(store, context, *from, header, *seq)),
        DiskOp::Combine(step) => or_fault(build::combine(store, step).map(DiskDone::Table)),
        DiskOp::FinishBuild { chunk, seq, table, expected } => {
            or_fault(build::finish(store, *chunk, *seq, table.as_ref(), *expected).map(DiskDone::Digest))
        }
        DiskOp::ReadRepairData { chunk, range } => read_repair_data(store, *chunk, *range),
        DiskOp::Repair { chunk, offset, entries, data, insist } => {
            let repair_data = RepairData { entries: entries.clone(), data: data.clone() };
            let outcome = store.repair_blocks(*chunk, offset / BLOCK_SIZE, &repair_data, *insist);
            or_fault(outcome.map(|RepairOutcome { repaired, bad, differ }| {
                DiskDone::Repaired(RepairDone { repaired, bad, differ })
            }))
        }
        DiskOp::Scrub { chunk, from, .. } => scrub(store, *chunk, *from),
        DiskOp::SaveScrub(mark) => done(store.save_progress(&progress_of(mark), context.now_s)),
        DiskOp::CheckFiles { chunks } => check_files(store, chunks),
        DiskOp::Examine { chunk } => examine(store, *chunk),
        DiskOp::Fits { chunk, ranges, min_free } => done(fits(store, *chunk, ranges, *min_free)),
        DiskOp::Trash { chunk, at_once: false } => done(store.trash(*chunk, context.now_s)),
        DiskOp::Trash { chunk, at_once: true } => done(store.discard(*chunk)),
        DiskOp::Export { chunk } => or_fault(store.export(*chunk).map(|it| DiskDone::Exported(it.into()))),
        DiskOp::Stage { replica, runs, seed } => {
            done(store.stage(replica, *seed, runs.iter().map(|run| (run.range.offset, &run.data[..]))))
        }
        DiskOp::Unstage { chunk } => {
            store.unstage(*chunk);
            DiskDone::Done
        }
        DiskOp::Import(replica) => done(store.import(replica)),
        DiskOp::Evict { chunk, to_trash } => done(store.evict(*chunk, to_trash.then_some(context.now_s))),
        DiskOp::Refuse => DiskDone::Failed(DiskFault::NoSpace),
        DiskOp::HighWater { generation, term, index } => {
            let (max_term, max_meta_index) = (*term, *index);
            done(store.set_mhwm(Mhwm { generation: *generation, max_term, max_meta_index }))
        }
    }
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

fn hash<D: Disk>(store: &Store<D>, chunk: ChunkId, range: Range, past_cache: bool) -> DiskDone {
    let blocks = range.offset / BLOCK_SIZE..range.end() / BLOCK_SIZE;
    or_fault(store.block_hashes(chunk, blocks, past_cache).map(DiskDone::Hashes))
}

fn scrub<D: Disk>(store: &Store<D>, chunk: ChunkId, from: Option<u32>) -> DiskDone {
    let scrubbed = from.map_or_else(|| store.scrub_head(chunk), |first| store.scrub_blocks(chunk, first));
    or_fault(scrubbed.map(|Scrubbed { bytes, rewritten, bad, next }| {
        DiskDone::Scrubbed(ScrubDone { bytes, rewritten, bad, next })
    }))
}

fn progress_of(mark: &ScrubMark) -> Progress {
    let ScrubMark { passes, elapsed_ms, last_ms, cursor, done, damaged } = mark.clone();
    Progress { passes, elapsed_ms, last_ms, cursor, done, damaged }
}

/// Returns the scrub progress that the previous process saved on a disk.
#[must_use]
pub fn scrub_mark<D: Disk>(store: &Store<D>, now_s: u64) -> ScrubMark {
    let Progress { passes, elapsed_ms, last_ms, cursor, done, damaged } = store.progress(now_s);
    ScrubMark { passes, elapsed_ms, last_ms, cursor, done, damaged }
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
fn ensure_created<D: Disk>(
    store: &Store<D>,
    context: Context,
    create: Option<&ReplicaHeader>,
) -> Result<(), StoreError> {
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
) -> Result<(), StoreError> {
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
) -> Result<DiskDone, StoreError> {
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

fn fence<D: Disk>(store: &Store<D>, items: &[FenceItem]) -> DiskDone {
    let fences: Vec<_> = items.iter().map(|item| (item.chunk, item.version)).collect();
    match store.fence(&fences) {
        Err(error) => DiskDone::Failed(fault_of(&error)),
        Ok(results) => {
            let one = |(item, result): (&FenceItem, Result<(), StoreError>)| {
                result.and_then(|()| held(store, item.chunk)).map_err(|error| fault_of(&error))
            };
            DiskDone::Fenced(items.iter().zip(results).map(one).collect())
        }
    }
}

/// Summarizes a replica from its checksum table, without reading its data.
fn held<D: Disk>(store: &Store<D>, chunk: ChunkId) -> Result<FencedReplica, StoreError> {
    let synced = store.header(chunk)?.seq_synced;
    let table = store.table(chunk)?;
    let lost = table.entries.iter().filter(|entry| **entry == LOST).count();
    let count = |blocks: usize| u32::try_from(blocks).unwrap_or(u32::MAX);
    let (good_blocks, bad_blocks) = (count(table.entries.len() - lost), count(lost));
    Ok(FencedReplica { synced, good_blocks, bad_blocks, digest: table.digest.0, content: None })
}

fn finalize<D: Disk>(store: &Store<D>, items: &[FinalizeItem]) -> DiskDone {
    let one = |result: Result<Option<Contents>, StoreError>| match result {
        Ok(held) => Ok(held.map(|held| (held.digest.0, held.blocks, held.extent))),
        Err(error) => Err(fault_of(&error)),
    };
    let to_finalize = |item: &FinalizeItem| ToFinalize {
        chunk: item.chunk,
        open_num: item.open_num,
        seq: item.seq,
        note: item.note.clone(),
    };
    let chunks: Vec<ToFinalize> = items.iter().map(to_finalize).collect();
    DiskDone::Finalized(store.finalize_many(&chunks).into_iter().map(one).collect())
}

fn clone<D: Disk>(
    store: &Store<D>,
    context: Context,
    from: ChunkId,
    header: &ReplicaHeader,
    seq: Seq,
) -> Result<DiskDone, StoreError> {
    // Lost checksums are the source's fault, and would show only as another digest.
    if let failed @ DiskDone::Failed(_) = digest(store, from) {
        return Ok(failed);
    }
    let chunk = header.chunk;
    store.clone_chunk(from, header_of(context, header))?;
    let item = ToFinalize { chunk, open_num: header.open_num, seq, note: None };
    match store.finalize_many(&[item]).pop() {
        Some(Ok(Some(held))) => Ok(DiskDone::Digest(held.digest.0)),
        Some(Err(error)) => Err(error),
        // Cannot happen, because no other operation knows the clone yet.
        Some(Ok(None)) | None => Err(StoreError::Invalid),
    }
}

fn digest<D: Disk>(store: &Store<D>, chunk: ChunkId) -> DiskDone {
    match store.table(chunk) {
        // A table with lost entries has no valid digest.
        Ok(table) => match table.entries.iter().position(|entry| *entry == LOST) {
            Some(at) => DiskDone::Failed(DiskFault::Corrupt { block: u32::try_from(at).unwrap_or(u32::MAX) }),
            None => DiskDone::Digest(table.digest.0),
        },
        // The replica was never written.
        Err(StoreError::NoChunk(_)) => DiskDone::Digest(digest_of(&[]).0),
        Err(error) => DiskDone::Failed(fault_of(&error)),
    }
}

fn examine<D: Disk>(store: &Store<D>, chunk: ChunkId) -> DiskDone {
    if !store.is_on_disk(chunk) {
        // The replica's file is gone from the disk. An open descriptor could still read it, but only until a restart.
        return DiskDone::Failed(DiskFault::Missing);
    }
    let examine = || -> Result<DiskDone, StoreError> {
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
    };
    examine().unwrap_or_else(|error| DiskDone::Failed(fault_of(&error)))
}

fn read_repair_data<D: Disk>(store: &Store<D>, chunk: ChunkId, range: Range) -> DiskDone {
    match store.repair_data(chunk, range.offset / BLOCK_SIZE, range.len / BLOCK_SIZE) {
        Ok(RepairData { entries, data }) => DiskDone::RepairData { entries, data },
        Err(error) => DiskDone::Failed(fault_of(&error)),
    }
}

fn reconcile<D: Disk>(store: &Store<D>, chunk: ChunkId, settle: Settle) -> DiskDone {
    let sync = || -> Result<DiskDone, StoreError> {
        let mut torn = 0;
        if settle != Settle::Keep {
            store.restore_table(chunk)?;
        }
        let bad = if settle == Settle::Keep { Vec::new() } else { store.verify(chunk)?.bad };
        for block in bad {
            if settle == Settle::Zeros {
                log::warn!(chunk:%, block; "replacing an unrecoverable block with zeros at an operator's request");
                store.repair_hole(chunk, block)?;
                torn += 1;
            } else {
                torn += u32::from(store.resolve_torn(chunk, block)?);
            }
        }
        let synced = store.header(chunk)?.seq_synced;
        store.sync(chunk, synced)?;
        Ok(DiskDone::Resolved { digest: store.table(chunk)?.digest.0, torn })
    };
    sync().unwrap_or_else(|error| DiskDone::Failed(fault_of(&error)))
}

/// Groups the blocks into contiguous runs without holes.
fn runs_of(blocks: &ReadBlocks) -> Vec<BlockRun> {
    let mut runs: Vec<BlockRun> = Vec::new();
    let mut at = 0;
    for part in blocks.crcs.chunk_by(|left, right| left.is_some() == right.is_some()) {
        let crcs: Vec<u32> = part.iter().flatten().map(|crc| crc.0).collect();
        let (from, count) = (at, part.len());
        at += count;
        if let (false, Some(range)) = (crcs.is_empty(), block_range(blocks.offset, from, count)) {
            let data = slice_blocks(&blocks.data, from, count);
            runs.push(BlockRun { range, crcs, data });
        }
    }
    runs
}

fn block_range(offset: u32, from: usize, count: usize) -> Option<Range> {
    let bytes = |blocks: usize| u32::try_from(blocks).ok()?.checked_mul(BLOCK_SIZE);
    Some(Range { offset: offset.checked_add(bytes(from)?)?, len: bytes(count)? })
}

fn slice_blocks(data: &Bytes, from: usize, count: usize) -> Bytes {
    let block = BLOCK_SIZE as usize;
    data.slice(from * block..(from + count) * block)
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
