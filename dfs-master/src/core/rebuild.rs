//! Reconstructs the namespace from replica headers when no master survives. Determines each chunk's members and each
//! file's chunks, name and size, and builds a state that a new master can start from.
//!
//! It is a pure function from headers to a state and a report. It does not guess facts that the headers lack: modes and
//! owners are the most restrictive, and empty files and links are lost.
//!
//! No replica is discarded. One that the new state does not use stays on disk, because the new generation is above its
//! id and deletion requires a tombstone.

mod choose;
mod files;
mod names;
mod report;
mod state;
mod stripes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use dfs_proto::admin::Finding;
use dfs_proto::ids::{ChunkId, ClusterId, Generation, Ino, LogIndex, ServerId, ServerNum, Term};
use dfs_proto::listing::{ListedDisk, ListedReplica, ListedUnfit};
use dfs_proto::units::{ChunkSize, Timespec};

use super::state::{Cluster, State};
use crate::core::config::CoreConfig;
use crate::core::state::checkpoint::StateCheckpoint;
use crate::core::state::chunks::MEMBERS_MAX;
use crate::wal::entry::{ConfState, EntryId};

pub use report::{Remark, RemarkKind, Report};

use choose::FoundReplica;
use files::Files;
use report::Remarks;

/// A disk's complete listing.
#[derive(Clone, Debug)]
pub struct Disk {
    pub disk: ListedDisk,
    pub replicas: Vec<ListedReplica>,
    pub unfit: Vec<ListedUnfit>,
    pub damaged_slots: u32,
}

/// Settings that the headers may not record.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The chunk size. It is required if the headers record none, or disagree.
    pub chunk_size: Option<ChunkSize>,
    /// The cluster's goal. The default is the most common number of members.
    pub goal: Option<u8>,
}

/// Why no state can be rebuilt from the listings.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    #[error("no disk was given")]
    NoDisks,
    #[error(
        "disk {path} belongs to cluster {found}, but disk {first} to {expected}; specify the \
     disks of one cluster"
    )]
    Clusters { path: String, found: ClusterId, first: String, expected: ClusterId },
    #[error("disks {0} and {1} are the same disk or copies of one")]
    SameDisk(String, String),
    #[error("too many servers")]
    Servers,
    #[error("the headers disagree on the chunk size ({0} and {1} bytes); specify it with --chunk-size")]
    ChunkSizes(u32, u32),
    #[error("no header records the chunk size; specify it with --chunk-size")]
    NoChunkSize,
    #[error("generation numbers are exhausted at {0}")]
    Generation(Generation),
    #[error("inode numbers are exhausted at {0}")]
    Inodes(Ino),
    #[error("the rebuilt metadata is inconsistent: {}", first(.0))]
    Inconsistent(Vec<Finding>),
}

fn first(found: &[Finding]) -> String {
    found.first().map(ToString::to_string).unwrap_or_default()
}

/// The result of a rebuild.
#[derive(Clone, Debug)]
pub struct Rebuilt {
    /// The state's log entry. It is above any entry that the disks have seen.
    pub at: EntryId,
    pub checkpoint: StateCheckpoint,
    pub report: Report,
}

/// The cluster-wide parameters of the rebuilt state.
#[derive(Clone, Copy, Debug)]
struct Frame {
    /// Its `ids_below` is above the counter of every chunk seen.
    cluster: Cluster,
    at: EntryId,
    now: Timespec,
}

/// Rebuilds a state from the disks' listings.
///
/// # Errors
/// See [`RebuildError`].
pub fn rebuild(disks: &[Disk], options: Options, now: Timespec) -> Result<Rebuilt, RebuildError> {
    check_disks(disks)?;
    let servers = number_servers(disks)?;
    let mut remarks = Remarks::default();
    let mut chunks: BTreeMap<ChunkId, Vec<FoundReplica<'_>>> = BTreeMap::new();
    for disk in disks {
        remarks.unfit(disk);
        let server = servers[&disk.disk.server];
        for replica in &disk.replicas {
            let held = FoundReplica { server, disk: &disk.disk.path, replica };
            chunks.entry(replica.chunk).or_default().push(held);
        }
    }
    let mut frame = frame(disks, &chunks, options, now)?;
    let fragments =
        chunks.extract_if(.., |_, held| held.iter().any(|held| stripes::identity(held).is_some()));
    let fragments: Vec<FoundReplica<'_>> = fragments.flat_map(|(_, held)| held).collect();
    let mut chosen = choose::all(&chunks, &mut remarks);
    stripes::assemble(&fragments, &chunks, &mut chosen, &mut remarks);
    frame.cluster.goal = options.goal.unwrap_or_else(|| usual_members(&chosen));
    let files = files::gather(chosen, frame.cluster.chunk_size, &mut remarks);
    let names = names::assign_paths(&files, &mut remarks);
    let state = state::build(&frame, &files, &names, &servers, disks)?;
    state.check().map_err(RebuildError::Inconsistent)?;
    let report = report(&frame, disks, &servers, &files, &state, remarks);
    let checkpoint = StateCheckpoint::new(state, ConfState::of(&[CoreConfig::new(frame.cluster.id).node]));
    Ok(Rebuilt { at: frame.at, checkpoint, report })
}

fn check_disks(disks: &[Disk]) -> Result<(), RebuildError> {
    let first = &disks.first().ok_or(RebuildError::NoDisks)?.disk;
    for (at, Disk { disk, .. }) in disks.iter().enumerate() {
        if disk.cluster != first.cluster {
            return Err(RebuildError::Clusters {
                path: disk.path.clone(),
                found: disk.cluster,
                first: first.path.clone(),
                expected: first.cluster,
            });
        }
        if let Some(other) = disks[..at].iter().find(|other| other.disk.disk == disk.disk) {
            return Err(RebuildError::SameDisk(other.disk.path.clone(), disk.path.clone()));
        }
    }
    Ok(())
}

/// Numbers the servers in the order of their disks. No header records their former numbers.
fn number_servers(disks: &[Disk]) -> Result<BTreeMap<ServerId, ServerNum>, RebuildError> {
    let mut servers = BTreeMap::new();
    let mut last = 0_u16;
    for Disk { disk, .. } in disks {
        if let std::collections::btree_map::Entry::Vacant(new) = servers.entry(disk.server) {
            last = last.checked_add(1).ok_or(RebuildError::Servers)?;
            new.insert(ServerNum(last));
        }
    }
    Ok(servers)
}

fn frame(
    disks: &[Disk],
    chunks: &BTreeMap<ChunkId, Vec<FoundReplica<'_>>>,
    options: Options,
    now: Timespec,
) -> Result<Frame, RebuildError> {
    let of_disks = disks.iter().map(|disk| disk.disk.generation).max().unwrap_or_default();
    let newest = chunks.keys().map(|chunk| chunk.generation()).max().unwrap_or_default().max(of_disks);
    let generation = Generation(newest.0.checked_add(1).ok_or(RebuildError::Generation(newest))?);
    let term = disks.iter().map(|disk| disk.disk.max_term.0).max().unwrap_or_default();
    let index = disks.iter().map(|disk| disk.disk.max_index.0).max().unwrap_or_default();
    let ids_below = chunks.keys().map(|chunk| chunk.counter() + 1).max().unwrap_or_default();
    let chunk_size = options.chunk_size.map_or_else(|| recorded_chunk_size(chunks), Ok)?;
    let cluster = Cluster { id: disks[0].disk.cluster, generation, chunk_size, goal: 0, ids_below };
    Ok(Frame { cluster, at: EntryId { index: LogIndex(index + 1), term: Term(term + 1) }, now })
}

fn recorded_chunk_size(chunks: &BTreeMap<ChunkId, Vec<FoundReplica<'_>>>) -> Result<ChunkSize, RebuildError> {
    let mut sizes = chunks.values().flatten().filter_map(|held| Some(held.replica.file.as_ref()?.chunk_size));
    let first = sizes.next().ok_or(RebuildError::NoChunkSize)?;
    match sizes.find(|size| *size != first) {
        Some(other) => Err(RebuildError::ChunkSizes(first.bytes(), other.bytes())),
        None => Ok(first),
    }
}

/// Returns the most common number of members, and the higher one in a tie. Ignores files with an explicit goal unless
/// there are no others, because they do not reflect the cluster's goal.
fn usual_members(chosen: &choose::Chosen<'_>) -> u8 {
    let has_own = |chunk: &&choose::Chunk<'_>| {
        chunk.backrefs.iter().any(|(_, backref)| backref.goals.file.goal.is_some())
    };
    let (own, others): (Vec<&choose::Chunk<'_>>, Vec<_>) =
        chosen.chunks.iter().filter(|chunk| chunk.stripe.is_none()).partition(has_own);
    let mut counts: BTreeMap<usize, u64> = BTreeMap::new();
    for chunk in if others.is_empty() { own } else { others } {
        *counts.entry(usize::from(chunk.named).max(chunk.members.len())).or_default() += 1;
    }
    let most = counts.into_iter().max_by_key(|(members, count)| (*count, *members));
    // If all chunks are coded, new ones should survive as many failures as they do, up to the usual two.
    let stripes = chosen.chunks.iter().filter_map(|chunk| chunk.stripe.as_ref());
    let parity = stripes.map(|stripe| stripe.shape.code.parity).min().unwrap_or(0);
    let members = most.map_or(usize::from(parity.min(2)) + 1, |(members, _)| members);
    u8::try_from(members.clamp(1, MEMBERS_MAX)).unwrap_or(1)
}

fn report(
    frame: &Frame,
    disks: &[Disk],
    servers: &BTreeMap<ServerId, ServerNum>,
    files: &Files<'_>,
    state: &State,
    remarks: Remarks,
) -> Report {
    Report {
        cluster: frame.cluster.id,
        generation: frame.cluster.generation,
        chunk_size: frame.cluster.chunk_size,
        goal: frame.cluster.goal,
        servers: servers.len() as u64,
        disks: disks.len() as u64,
        replicas: disks.iter().map(|disk| disk.replicas.len() as u64).sum(),
        files: files.list.len() as u64,
        directories: state.ns.counts().directories,
        chunks: state.chunks.len(),
        bytes: files.list.iter().map(|file| file.size).sum(),
        damaged_slots: disks.iter().map(|disk| u64::from(disk.damaged_slots)).sum(),
        remarks: remarks.into_list(),
    }
}
