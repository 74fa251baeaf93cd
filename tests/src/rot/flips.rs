//! Flips thousands of bits in the data, checksum tables and headers of running servers. Each flip must be detected, and
//! repaired from another replica. If no replica has an intact block, reads of it must fail until it is overwritten. No
//! read may return wrong data.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::Context;
use dfs_sim_disk::Rng;
use rustix::fs::Advice;

use super::{
    BLOCK, BLOCK_LEN, CHUNK, DATA_AT, Held, SLOTS_AT, TABLE_AT, block, bodies, chunk_file, chunks_of,
    evidence, flip, scrub, sum, write_file,
};
use crate::cluster::Cluster;

/// The chunks of a round, each with three replicas.
const CHUNKS: u64 = 16;
const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];
/// The blocks that are corrupted in each replica while the other replicas stay intact.
const EACH: usize = 8;
/// One chunk in this many gets a block that is corrupt on all replicas. Such blocks are rare, because a read takes
/// seconds to fail.
const LOST_ONE_IN: u64 = 8;
/// Each sector of the checksum table is verified separately.
const SECTOR: u64 = 512;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub rounds: u64,
    /// Flips in data blocks.
    pub data: u64,
    pub tables: u64,
    pub headers: u64,
    /// Blocks that were repaired from another member.
    pub mended: u64,
    /// Table sectors and header slots that were rewritten from memory.
    pub rewritten: u64,
    /// Unrecoverable blocks. Reads of them failed until they were overwritten.
    pub refused: u64,
    pub violations: Vec<String>,
}

impl Report {
    #[must_use]
    pub fn flips(&self) -> u64 {
        self.data + self.tables + self.headers
    }
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "flips {} data {} tables {} headers {} mended {} rewritten {} refused {} violations {}",
            self.flips(),
            self.data,
            self.tables,
            self.headers,
            self.mended,
            self.rewritten,
            self.refused,
            self.violations.len()
        )
    }
}

/// Flips at least `flips` bits, on a new cluster in each round. Stops after a round with a violation.
///
/// # Errors
/// When the test setup fails.
pub fn run(flips: u64, seed: u64) -> anyhow::Result<Report> {
    let mut report = Report::default();
    while report.flips() < flips && report.violations.is_empty() {
        let mut rng = Rng::new(seed ^ report.rounds << 32);
        Round::new().run(&mut rng, &mut report)?;
        report.rounds += 1;
    }
    Ok(report)
}

/// A cluster with a file.
struct Round {
    cluster: Cluster,
    path: std::path::PathBuf,
    chunks: Vec<Held>,
}

impl Round {
    fn new() -> Round {
        let cluster = Cluster::up(&["--chunk-size", &CHUNK.to_string(), "--replicas", "3"]);
        let path = cluster.path("file");
        write_file(&path, CHUNKS);
        let chunks = chunks_of(&cluster, &path);
        Round { cluster, path, chunks }
    }

    fn run(&self, rng: &mut Rng, report: &mut Report) -> anyhow::Result<()> {
        let mut check = |holds: bool, what: String| {
            if !holds {
                report.violations.push(what);
            }
        };
        let cluster = &self.cluster;
        let original: Vec<_> = self.chunks.iter().map(|held| bodies(cluster, held)).collect();
        let flipped = self.flip_all(rng)?;
        let lost = &flipped.everywhere;
        let bad_reads = read(&self.path)?;
        check(bad_reads.wrong.is_empty(), format!("wrong bytes were read of blocks {:?}", bad_reads.wrong));
        check(
            bad_reads.refused == *lost,
            format!("{lost:?} rotted everywhere, {:?} can't be read", bad_reads.refused),
        );
        let _found = scrub(cluster);
        let (replicas, unrecoverable) = (SERVERS.len() as u64, lost.len() as u64);
        cluster.wait_for("all mended that can be", |status| status["blocks_hopeless"] == unrecoverable);
        cluster.wait_for("all mended that can be", |status| {
            status["blocks_damaged"].as_u64() <= Some(unrecoverable * replicas)
        });
        let status = cluster.json(&["scrub", "status"]);
        let (found, repaired, rewritten) =
            (sum(&status, "found"), sum(&status, "mended"), sum(&status, "rewritten"));
        check(found == flipped.data, format!("{} blocks rotted, {found} were found", flipped.data));
        let repairable = flipped.data - unrecoverable * replicas;
        check(repaired == repairable, format!("{repairable} blocks could be mended, {repaired} were"));
        // A sync may have overwritten a corrupt header slot before the scrub read it.
        let expected = flipped.tables..=flipped.tables + flipped.headers;
        check(
            expected.contains(&rewritten),
            format!("{expected:?} sectors rotted, {rewritten} were written anew"),
        );
        let logged: usize = SERVERS.iter().map(|server| evidence(cluster, server)).sum();
        check(
            logged as u64 == repaired + rewritten,
            format!("of {repaired} and {rewritten}, {logged} were kept"),
        );
        // Overwriting the unrecoverable blocks must restore the original contents on every disk.
        let file = fs::OpenOptions::new().write(true).open(&self.path)?;
        for index in lost {
            file.write_all_at(&block(*index), index * BLOCK).context("a write over a lost block")?;
        }
        file.sync_all()?;
        drop(file);
        cluster.wait_for("nothing damaged", |status| status["blocks_damaged"] == 0);
        let bad_reads = read(&self.path)?;
        check(
            bad_reads.wrong.is_empty() && bad_reads.refused.is_empty(),
            format!("after all: {bad_reads:?}"),
        );
        for (held, original) in self.chunks.iter().zip(&original) {
            check(bodies(cluster, held) == *original, format!("chunk {:x} is not as it was", held.chunk));
        }
        self.check_after_restart(&mut check)?;
        let packed = super::packs::flip_small_files(cluster, rng).unwrap_or_else(|error| {
            check(false, format!("packed replicas: {error:#}"));
            0
        });
        report.data += flipped.data + packed;
        report.tables += flipped.tables;
        report.headers += flipped.headers + packed;
        report.mended += repaired + packed;
        report.rewritten += rewritten;
        report.refused += unrecoverable;
        Ok(())
    }

    /// Restarts the servers, so that they read everything from disk, and checks that they find no corruption.
    fn check_after_restart(&self, check: &mut impl FnMut(bool, String)) -> anyhow::Result<()> {
        for server in SERVERS {
            self.cluster.dev("stop", &[server]);
            self.cluster.dev("start", &[server]);
        }
        self.cluster.wait_for("every chunk at its goal", |_| {
            chunks_of(&self.cluster, &self.path).iter().all(|held| held.holders.len() == SERVERS.len())
        });
        let bad_reads = read(&self.path)?;
        check(
            bad_reads.wrong.is_empty() && bad_reads.refused.is_empty(),
            format!("after a restart: {bad_reads:?}"),
        );
        let status = scrub(&self.cluster);
        let left = (sum(&status, "found"), sum(&status, "rewritten"));
        check(left == (0, 0), format!("after a restart {left:?} blocks and sectors were still rotten"));
        Ok(())
    }

    fn flip_all(&self, rng: &mut Rng) -> anyhow::Result<Flipped> {
        let mut flipped = Flipped::default();
        for (at, held) in (0..).zip(&self.chunks) {
            let blocks = some_blocks(rng);
            let (everywhere, others) = blocks.split_at(usize::from(at % LOST_ONE_IN == 0));
            flipped.everywhere.extend(everywhere.iter().map(|block| at * (CHUNK / BLOCK) + block));
            for (which, server) in held.holders.iter().enumerate() {
                let file = chunk_file(&self.cluster, server, held.chunk);
                let own = &others[which * EACH..(which + 1) * EACH];
                for block in everywhere.iter().chain(own) {
                    flip(&file, DATA_AT + block * BLOCK + rng.below(BLOCK), any_bit(rng))?;
                    flipped.data += 1;
                }
                if rng.coin() {
                    let sector = rng.below(CHUNK / BLOCK / 126 + 1);
                    flip(&file, TABLE_AT + sector * SECTOR + rng.below(SECTOR), any_bit(rng))?;
                    flipped.tables += 1;
                } else {
                    flip(&file, SLOTS_AT[usize::from(rng.coin())] + rng.below(SECTOR), any_bit(rng))?;
                    flipped.headers += 1;
                }
            }
        }
        Ok(flipped)
    }
}

#[derive(Debug, Default)]
struct Flipped {
    data: u64,
    tables: u64,
    headers: u64,
    /// The blocks of the file that are corrupt on all replicas.
    everywhere: BTreeSet<u64>,
}

fn any_bit(rng: &mut Rng) -> u8 {
    u8::try_from(rng.below(8)).unwrap_or(0)
}

/// Draws distinct blocks of a chunk: one that may be corrupted on all replicas, then those of each replica.
fn some_blocks(rng: &mut Rng) -> Vec<u64> {
    let mut some = Vec::new();
    while some.len() <= EACH * SERVERS.len() {
        let block = rng.below(CHUNK / BLOCK);
        if !some.contains(&block) {
            some.push(block);
        }
    }
    some
}

/// The blocks whose reads failed or returned wrong data.
#[derive(Debug, Default)]
struct BadReads {
    refused: BTreeSet<u64>,
    wrong: BTreeSet<u64>,
}

/// Reads a file from its servers, block by block.
fn read(path: &Path) -> anyhow::Result<BadReads> {
    let mut bad_reads = BadReads::default();
    let file = fs::File::open(path)?;
    rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    // Disable read-ahead, so that only the requested block can fail a read.
    rustix::fs::fadvise(&file, 0, None, Advice::Random)?;
    let mut bytes = vec![0; BLOCK_LEN];
    for index in 0..CHUNKS * CHUNK / BLOCK {
        match file.read_exact_at(&mut bytes, index * BLOCK) {
            Ok(()) if bytes == block(index) => {}
            Ok(()) => drop(bad_reads.wrong.insert(index)),
            Err(error) if error.raw_os_error() == Some(libc::EIO) => drop(bad_reads.refused.insert(index)),
            Err(error) => return Err(error).context(format!("block {index}")),
        }
    }
    Ok(bad_reads)
}
