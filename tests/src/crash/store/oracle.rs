//! Derives the valid states of a chunk store after a power cut from the acknowledged steps and the step in progress.

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use dfs_chunkserver::store::{Damage, Mhwm, ReadMode, Store, StoreError};
use dfs_disk::real::RealDisk;
use dfs_proto::ids::{ChunkId, Seq};

use super::{BLOCK, EXPECT, SECTOR, SIZE, StoreStep, config, write};
use crate::crash::Step;

const BYTES: usize = SIZE as usize;
const BLOCKS: usize = BYTES / BLOCK;

/// The valid states of a chunk.
#[derive(Debug)]
struct Chunk {
    /// Its durable contents as of the last sync, followed by its contents after each later change.
    states: Vec<Vec<u8>>,
    /// Blocks that were changed since the last sync.
    touched: [bool; BLOCKS],
    /// The checksum table's only sector is on disk. Until then any checksum may be missing, even that of a hole.
    table: bool,
    /// A sync has succeeded, so the chunk must exist.
    durable: bool,
    version: u32,
    durable_version: u32,
}

impl Default for Chunk {
    fn default() -> Chunk {
        Chunk {
            states: vec![vec![0; BYTES]],
            touched: [false; BLOCKS],
            table: false,
            durable: false,
            version: 1,
            durable_version: 0,
        }
    }
}

impl Chunk {
    fn change(&mut self, offset: u32, bytes: &[u8]) {
        let from = usize::try_from(offset).unwrap_or(BYTES);
        let mut next = self.states.last().cloned().unwrap_or_default();
        next[from..from + bytes.len()].copy_from_slice(bytes);
        if !bytes.is_empty() {
            self.touched[from / BLOCK..=(from + bytes.len() - 1) / BLOCK].fill(true);
        }
        self.states.push(next);
    }

    /// Records that all data written so far is durable.
    fn bytes_synced(&mut self) {
        self.states.drain(..self.states.len() - 1);
        self.touched.fill(false);
        self.table = true;
    }

    fn synced(&mut self) {
        self.bytes_synced();
        self.durable = true;
        self.durable_version = self.durable_version.max(self.version);
    }

    fn may_be_torn(&self, block: usize) -> bool {
        self.touched[block] || !self.table
    }
}

/// The valid states of the whole store.
#[derive(Debug, Default)]
struct Oracle {
    chunks: BTreeMap<ChunkId, Chunk>,
    marks: Mhwm,
    hb_ctr: u64,
}

impl Oracle {
    /// Builds the oracle for a power cut after `at` events.
    fn at(steps: &[Step<StoreStep>], at: usize) -> Oracle {
        let mut oracle = Oracle::default();
        for step in steps.iter().filter(|step| step.begin <= at) {
            oracle.record_start(&step.op);
            if step.end <= at {
                oracle.record_ack(&step.op);
            }
        }
        oracle
    }

    fn chunk(&mut self, id: ChunkId) -> &mut Chunk {
        self.chunks.entry(id).or_default()
    }

    /// Records that a step has begun, and so may have taken effect.
    fn record_start(&mut self, step: &StoreStep) {
        match step {
            StoreStep::Write { chunk, offset, bytes } => self.chunk(*chunk).change(*offset, bytes),
            StoreStep::Zero { chunk, from, .. } => {
                let zeros = vec![0; BYTES - usize::try_from(*from).unwrap_or(BYTES)];
                self.chunk(*chunk).change(*from, &zeros);
            }
            StoreStep::Fence { chunk, version } | StoreStep::Version { chunk, version } => {
                self.chunk(*chunk).version = version.0;
            }
            StoreStep::Sync { .. }
            | StoreStep::SyncAll
            | StoreStep::Maintain
            | StoreStep::Marks(_)
            | StoreStep::Restart { .. } => {}
        }
    }

    /// Records that a step was acknowledged.
    fn record_ack(&mut self, step: &StoreStep) {
        match step {
            StoreStep::Write { .. } | StoreStep::Version { .. } | StoreStep::Maintain => {}
            // Zeroing makes all of the chunk's data durable, but not necessarily its directory entry.
            StoreStep::Zero { chunk, .. } => self.chunk(*chunk).bytes_synced(),
            StoreStep::Sync { chunk } => self.chunk(*chunk).synced(),
            StoreStep::Fence { chunk, version } => self.chunk(*chunk).durable_version = version.0,
            StoreStep::Marks(marks) => self.marks = *marks,
            StoreStep::SyncAll => self.chunks.values_mut().for_each(Chunk::synced),
            StoreStep::Restart { hb_ctr } => {
                self.chunks.values_mut().for_each(Chunk::synced);
                self.hb_ctr = *hb_ctr;
            }
        }
    }
}

/// Opens the store that a power cut after `at` events left, and checks it against `steps`.
///
/// # Errors
/// Describes the violation.
pub fn judge(disk: &RealDisk, steps: &[Step<StoreStep>], at: usize) -> anyhow::Result<()> {
    let oracle = Oracle::at(steps, at);
    let (store, opened) = Store::open(disk.clone(), EXPECT, config()?).context("the disk does not open")?;
    ensure!(opened.damaged_slots == 0, "{} header slots are damaged", opened.damaged_slots);
    ensure!(store.hb_ctr() > oracle.hb_ctr, "boot counter {}, was {}", store.hb_ctr(), oracle.hb_ctr);
    ensure!(store.mhwm().max_term >= oracle.marks.max_term, "{:?} were {:?}", store.mhwm(), oracle.marks);
    for (id, chunk) in &oracle.chunks {
        judge_chunk(&store, *id, chunk).with_context(|| format!("chunk {id}"))?;
    }
    let known = |id: &ChunkId| oracle.chunks.contains_key(id);
    ensure!(store.ids().iter().all(known), "chunks that nobody wrote: {:?}", store.ids());
    check_writable(&store, &oracle)
}

fn judge_chunk(store: &Store<RealDisk>, id: ChunkId, chunk: &Chunk) -> anyhow::Result<()> {
    let Ok(header) = store.header(id) else {
        ensure!(!chunk.durable, "it is gone, and was synced");
        return Ok(());
    };
    let version = header.version.0;
    ensure!(version >= chunk.durable_version, "version {version}, {} was durable", chunk.durable_version);
    ensure!(version <= chunk.version, "version {version}, only {} was given", chunk.version);
    for block in 0..BLOCKS {
        judge_block(store, id, chunk, block).with_context(|| format!("block {block}"))?;
    }
    let bad = store.verify(id)?.bad;
    ensure!(bad.is_empty(), "verifying finds {bad:?} after all were settled");
    Ok(())
}

fn judge_block(store: &Store<RealDisk>, id: ChunkId, chunk: &Chunk, block: usize) -> anyhow::Result<()> {
    let range = block * BLOCK..(block + 1) * BLOCK;
    let (at, number) = (u32::try_from(range.start)?, u32::try_from(block)?);
    let read = || store.read(id, at, u32::try_from(BLOCK).unwrap_or(0), ReadMode::MayBlock);
    let mut result = read();
    if let Err(StoreError::Corrupt { damage: Damage::Checksum, .. }) = result {
        ensure!(chunk.may_be_torn(block), "it is called corrupt, and was synced");
        store.resolve_torn(id, number)?;
        result = read();
    }
    let mut found = result?.data.to_vec();
    found.resize(BLOCK, 0);
    let last = chunk.states.last().map_or(&[][..], Vec::as_slice);
    if !chunk.may_be_torn(block) {
        ensure!(found == last[range], "it has changed since it was synced");
        return Ok(());
    }
    for (sector, first) in found.chunks(SECTOR).zip(range.step_by(SECTOR)) {
        let mut written = chunk.states.iter().map(|state| &state[first..first + SECTOR]);
        if !written.any(|state| state == sector) {
            bail!("its sector at {first} was never written so");
        }
    }
    Ok(())
}

/// Checks that the store still accepts writes and syncs.
fn check_writable(store: &Store<RealDisk>, oracle: &Oracle) -> anyhow::Result<()> {
    for id in oracle.chunks.keys().filter(|id| store.contains(**id)) {
        write(store, *id, 100, &[9; 5000]).with_context(|| format!("chunk {id} takes no write"))?;
        store.sync(*id, Seq(2000)).with_context(|| format!("chunk {id} does not sync"))?;
    }
    Ok(store.mark_clean_shutdown()?)
}
