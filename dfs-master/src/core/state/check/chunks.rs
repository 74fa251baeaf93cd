//! Checks each chunk's reference count, the validity of its configuration and the consistency of its versions. Also
//! checks each tombstone.

use std::collections::BTreeSet;

use dfs_proto::admin::FindingKind;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, OpenNum, ServerNum};

use super::book::Book;
use super::cursor::Cursor;
use crate::core::state::State;
use crate::core::state::chunks::{ChunkMeta, ChunkState, Fragment, MEMBERS_MAX};

/// Returns whether all chunks were checked.
pub(super) fn step(state: &State, book: &mut Book, at: &mut Cursor) -> bool {
    // References to missing chunks were already reported with their files.
    let chunks = state.chunks.iter_from(ChunkId(at.key)).map(|(chunk, meta)| (chunk.0, meta));
    at.walk(chunks, |chunk, meta| {
        book.looked.chunks += 1;
        for server in meta.layout.holders() {
            *book.replicas.entry(server).or_default() += 1;
        }
        one(state, book, ChunkId(chunk), &meta);
    })
}

fn one(state: &State, book: &mut Book, chunk: ChunkId, meta: &ChunkMeta) {
    let ref_count = book.ref_counts.get(chunk.0).copied().unwrap_or(0);
    let refs = meta.refs();
    if usize::try_from(ref_count) != Ok(refs) {
        let what = match ref_count {
            0 => format!("no file points to it, but its reference count is {refs} and it has no tombstone"),
            _ => format!("has {ref_count} references, but its reference count is {refs}"),
        };
        book.find_chunk(FindingKind::Chunk, chunk, what + " (I18)");
    }
    // An adopted chunk has an ID that lost records of an earlier generation reserved.
    if !state.knows_id(chunk) && state.cluster.is_none_or(|cluster| chunk.generation() >= cluster.generation)
    {
        book.find_chunk(FindingKind::Id, chunk, "its id was never allocated (I1)");
    }
    if state.tombstones.get(chunk).is_some() {
        book.find_chunk(FindingKind::Tombstone, chunk, "has a tombstone, and is in the map (I18)");
    }
    for what in versions(meta).into_iter().chain(holders(state, meta)).chain(fragments(state, chunk, meta)) {
        book.find_chunk(FindingKind::Chunk, chunk, what);
    }
    let (replicas, goal) = (meta.layout.replicas().len(), state.goal_of(meta));
    if replicas > 0 && replicas < goal {
        let what = format!("has {replicas} of {goal} replicas; inode {}", meta.ino);
        book.find_chunk(FindingKind::BelowGoal, chunk, what);
    }
}

/// Checks that the chunk's versions and flags are consistent.
fn versions(meta: &ChunkMeta) -> Vec<String> {
    let mut problems = Vec::new();
    let zero = meta.version == ChunkVersion(0) || meta.config == ConfigNum(0) || meta.open_num == OpenNum(0);
    if zero {
        let (v, c, o) = (meta.version, meta.config, meta.open_num);
        problems.push(format!("its version, configuration or write epoch is zero: {v} {c} {o} (I2)"));
    }
    if let ChunkState::Recovering(fence) = meta.state
        && fence <= meta.version
    {
        problems.push(format!("fenced at {fence}, not above its version {} (I2)", meta.version));
    }
    if meta.lossy > meta.fence() {
        problems.push(format!("lost writes at {}, above its version {} (I2)", meta.lossy, meta.fence()));
    }
    if meta.synced && !meta.written {
        problems.push("was synced, and never written".to_owned());
    }
    if meta.open && meta.digest != 0 {
        problems.push("is open for writing but has a digest (I10)".to_owned());
    }
    if !meta.open && !meta.is_active() {
        problems.push("is finalized but in recovery (I10)".to_owned());
    }
    problems
}

/// Checks the chunk's members and learners.
fn holders(state: &State, meta: &ChunkMeta) -> Vec<String> {
    let mut problems = Vec::new();
    if meta.layout.replicas().is_empty() && !meta.is_coded() {
        problems.push("has no replicas".to_owned());
    }
    if meta.layout.replicas().len() + meta.learners.len() > MEMBERS_MAX {
        problems.push(format!("has more than {MEMBERS_MAX} replicas and backfills"));
    }
    let mut all = BTreeSet::new();
    let unknown = |server: &ServerNum| server.0 == 0 || state.servers.get(*server).is_none();
    for server in meta.layout.replicas().iter() {
        if !all.insert(server) {
            problems.push(format!("lists {server} twice as a replica"));
        }
    }
    for server in &meta.learners {
        if !all.insert(*server) {
            problems.push(format!("has a backfill to {server}, which is already listed"));
        }
    }
    all.extend(meta.layout.fragments().map(|fragment| fragment.server));
    for server in all.into_iter().filter(unknown) {
        problems.push(format!("is on {server}, which never registered"));
    }
    if !meta.is_active() && !meta.learners.is_empty() {
        problems.push("has a backfill during recovery (I16)".to_owned());
    }
    if let Some(server) = meta.leaving {
        if !meta.layout.is_held_by(server) || meta.layout.replicas().primary() == Some(server) {
            problems.push(format!("is removing {server}, which is not a secondary"));
        }
        if !meta.is_active() || !meta.learners.is_empty() {
            problems.push(format!("is removing {server} while another change is in progress (I16)"));
        }
    }
    problems
}

/// Checks the stripe of a coded chunk.
fn fragments(state: &State, chunk: ChunkId, meta: &ChunkMeta) -> Vec<String> {
    let mut problems = Vec::new();
    if meta.is_coded() && (meta.open || !meta.learners.is_empty() || meta.leaving.is_some()) {
        problems.push("is coded, and open or changing its members (I19)".to_owned());
    }
    let mut servers = BTreeSet::new();
    for Fragment { id, server, .. } in meta.layout.fragments() {
        if !servers.insert(server) {
            problems.push(format!("has two fragments on {server} (E2)"));
        }
        let is_taken = state.chunks.contains(id) || state.storage.reserved.contains_key(&id);
        // An adopted fragment is from a range that only the lost log of an earlier generation had reserved.
        let is_older = state.cluster.is_some_and(|cluster| id.generation() < cluster.generation);
        if !(state.knows_id(id) || is_older) || is_taken || state.chunks.chunk_of(id) != chunk {
            problems.push(format!("its fragment {id} has an id that is not its own (I1)"));
        }
        if state.tombstones.get(id).is_some() {
            problems.push(format!("its fragment {id} has a tombstone (I18)"));
        }
    }
    problems
}

/// Returns whether all tombstones were checked.
pub(super) fn tombstones(state: &State, book: &mut Book, at: &mut Cursor) -> bool {
    let tombstones = state.tombstones.iter_from(ChunkId(at.key)).map(|(chunk, it)| (chunk.0, it));
    at.walk(tombstones, |chunk, tombstone| {
        let (chunk, index, applied) = (ChunkId(chunk), tombstone.index, state.applied);
        book.looked.tombstones += 1;
        let mut find = |kind, what| book.find_chunk(kind, chunk, what);
        // Deleted unknown chunks can have ids that only the lost log of an earlier generation reserved.
        let is_older = state.cluster.is_some_and(|cluster| chunk.generation() < cluster.generation);
        if !state.knows_id(chunk) && !is_older {
            find(FindingKind::Id, "its tombstone's id was never allocated (I1)".to_owned());
        }
        if index > applied {
            let what = format!("its tombstone refers to record {index}, but the log ends at {applied}");
            find(FindingKind::Tombstone, what);
        }
        if tombstone.version == ChunkVersion(0) {
            find(FindingKind::Tombstone, "its tombstone has no version".to_owned());
        }
        for server in tombstone.servers.iter().filter(|server| state.servers.get(**server).is_none()) {
            find(FindingKind::Tombstone, format!("its tombstone names {server}, which never registered"));
        }
    })
}
