//! Selects a chunk's members from the headers of its replicas.
//!
//! The configuration number increases with every membership change, and every member of the newest configuration has
//! every acknowledged write. The members are therefore the replicas with the highest number and, for a finalized chunk,
//! any replica with the same write epoch and digest.
//!
//! Versions can differ within a configuration during a recovery, so they do not determine membership. The new state
//! uses the highest version of all.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use dfs_proto::checksum::Digest;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, OpenNum, ServerNum, SizeEpoch};
use dfs_proto::listing::{ListedFile, ListedReplica};
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex, Timespec};

use super::report::{RemarkKind, Remarks};
use crate::core::state::chunks::{MEMBERS_MAX, Stripe};

/// A replica and its location.
#[derive(Clone, Copy, Debug)]
pub(super) struct FoundReplica<'a> {
    pub(super) server: ServerNum,
    pub(super) disk: &'a str,
    pub(super) replica: &'a ListedReplica,
}

/// A chunk that has usable replicas.
#[derive(Clone, Debug)]
pub(super) struct Chunk<'a> {
    pub(super) id: ChunkId,
    pub(super) ino: Ino,
    pub(super) index: ChunkIndex,
    pub(super) version: ChunkVersion,
    pub(super) config: ConfigNum,
    pub(super) open_num: OpenNum,
    /// The members' common digest, if they were finalized together.
    pub(super) digest: Option<Digest>,
    /// The primary first.
    pub(super) members: Vec<ServerNum>,
    /// The number of members according to the headers, or 0 if they do not record it.
    pub(super) named: u8,
    pub(super) size_epoch: SizeEpoch,
    pub(super) extent: u32,
    pub(super) modified: Timespec,
    /// The members' back-references to the file, each with its modification time.
    pub(super) backrefs: Vec<(Timespec, &'a ListedFile)>,
    /// The fragments of a coded chunk, which has no members.
    pub(super) stripe: Option<Stripe>,
    /// Pieces of a later write epoch exist, but too few.
    pub(super) is_older: bool,
}

/// A chunk whose remaining replicas are all unusable.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lost {
    pub(super) id: ChunkId,
    pub(super) ino: Ino,
    pub(super) index: ChunkIndex,
}

impl Lost {
    pub(super) fn of(id: ChunkId, held: &FoundReplica<'_>) -> Lost {
        Lost { id, ino: held.replica.ino, index: held.replica.index }
    }
}

/// Reports a replica or fragment that is not used.
pub(super) fn aside(remarks: &mut Remarks, held: &FoundReplica<'_>, why: &str) {
    remarks.add(RemarkKind::Aside, format!("chunk {} on {}", held.replica.chunk, held.disk), why.to_owned());
}

#[derive(Clone, Debug, Default)]
pub(super) struct Chosen<'a> {
    /// Sorted by id.
    pub(super) chunks: Vec<Chunk<'a>>,
    pub(super) lost: Vec<Lost>,
}

pub(super) fn all<'a>(
    chunks: &BTreeMap<ChunkId, Vec<FoundReplica<'a>>>,
    remarks: &mut Remarks,
) -> Chosen<'a> {
    let mut chosen = Chosen::default();
    for (id, held) in chunks {
        match one(*id, held, remarks) {
            Some(chunk) => chosen.chunks.push(chunk),
            None => chosen.lost.extend(held.first().map(|held| Lost::of(*id, held))),
        }
    }
    chosen
}

fn one<'a>(id: ChunkId, held: &[FoundReplica<'a>], remarks: &mut Remarks) -> Option<Chunk<'a>> {
    // A server with replicas on several disks will serve the newest.
    let mut newest_first = held.to_vec();
    newest_first.sort_by_key(|held| Reverse((held.replica.version, held.replica.config)));
    let mut usable: Vec<FoundReplica<'a>> = Vec::with_capacity(held.len());
    for held in &newest_first {
        if held.replica.failed {
            aside(remarks, held, "it had a disk error");
        } else if held.replica.learner {
            aside(remarks, held, "its backfill was incomplete");
        } else if usable.iter().any(|other| other.server == held.server) {
            aside(remarks, held, "its server has a duplicate");
        } else {
            usable.push(*held);
        }
    }
    let best = usable.iter().max_by_key(|held| (held.replica.config, held.replica.version))?.replica;
    let is_member = |held: &FoundReplica<'_>| {
        let replica = held.replica;
        let equal =
            replica.digest.is_some() && (replica.digest, replica.open_num) == (best.digest, best.open_num);
        (replica.config == best.config || equal) && (replica.ino, replica.index) == (best.ino, best.index)
    };
    let (mut members, older): (Vec<_>, Vec<_>) = usable.into_iter().partition(is_member);
    for held in &older {
        aside(remarks, held, "a newer replica exists");
    }
    members.truncate(MEMBERS_MAX);
    let named = members.iter().filter(|held| held.replica.config == best.config);
    let named = named.map(|held| held.replica.members).max().unwrap_or(0);
    // Rotate the members to spread the primaries, which have more load, over the servers.
    let turn = usize::try_from(id.counter() % members.len() as u64).unwrap_or(0);
    members.rotate_left(turn);
    Some(chunk_of(id, held, &members, best, named))
}

fn chunk_of<'a>(
    id: ChunkId,
    all: &[FoundReplica<'a>],
    members: &[FoundReplica<'a>],
    best: &ListedReplica,
    named: u8,
) -> Chunk<'a> {
    // The new state must not be below any version or configuration that a replica has seen (I2).
    let version = all.iter().map(|held| held.replica.version).max().unwrap_or_default();
    let config = all.iter().map(|held| held.replica.config).max().unwrap_or_default();
    let newest = all.iter().map(|held| held.replica.open_num).max().unwrap_or_default();
    let together = members.iter().all(|held| {
        let replica = held.replica;
        replica.version == version && replica.open_num == newest && replica.digest == best.digest
    });
    let digest = best.digest.filter(|_| together);
    // Some members may have finalized a write epoch that others have not, so start a new one.
    let open_num = if digest.is_some() { newest } else { OpenNum(newest.0 + 1) };
    let backrefs =
        members.iter().filter_map(|held| Some((held.replica.modified, held.replica.file.as_ref()?)));
    Chunk {
        id,
        ino: best.ino,
        index: best.index,
        version: version.max(ChunkVersion(1)),
        config: config.max(ConfigNum(1)),
        open_num: open_num.max(OpenNum(1)),
        digest,
        members: members.iter().map(|held| held.server).collect(),
        named,
        size_epoch: members.iter().map(|held| held.replica.size_epoch).max().unwrap_or_default(),
        extent: extent(members),
        modified: members.iter().map(|held| held.replica.modified).max().unwrap_or_default(),
        backrefs: backrefs.collect(),
        stripe: None,
        is_older: false,
    }
}

/// Returns the end of the chunk's data. Prefers an exact value, because a backfilled member knows the end only to the
/// block.
fn extent(members: &[FoundReplica<'_>]) -> u32 {
    let extents = || members.iter().map(|held| held.replica.extent);
    let blocks = extents().map(|extent| extent.div_ceil(BLOCK_SIZE)).max().unwrap_or(0);
    extents().filter(|extent| extent.div_ceil(BLOCK_SIZE) == blocks).min().unwrap_or(0)
}
