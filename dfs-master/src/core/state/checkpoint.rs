//! A frozen copy of the state, which is encoded as a checkpoint's blocks while the core continues, and
//! decoded at startup.
//!
//! Each table has a section with its own version. Equal states give equal blocks, which [`State::hash`]
//! relies on.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use dfs_disk::Disk;
use dfs_proto::checksum::crc32c;
use dfs_proto::ids::{ChunkId, Ino, LogIndex, ServerNum, SessionId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::chunks::{ChunkMeta, ChunkSlot, Chunks, MEMBERS_MAX, Members};
use super::command::Origin;
use super::durability::Entry;
use super::group::Group;
use super::namespace::{LoadError, NamespaceReader};
use super::storage::StorageReader;
use super::{Cluster, State, contents};
use crate::core::policy::Thresholds;
use crate::wal::checkpoint::{CheckpointError, CheckpointReader, Section};
use crate::wal::entry::{ConfState, EntryId};

const HEAD: u16 = 1;
const NAMESPACE: u16 = 2;
const CHUNKS: u16 = 3;
const TOMBSTONES: u16 = 4;
const SESSIONS: u16 = 5;
const SERVERS: u16 = 6;
const RUNNING_HASH: u16 = 7;
/// The replication thresholds. Absent from older checkpoints, and empty while the thresholds are the defaults.
const POLICY: u16 = 8;
/// Servers in maintenance. Absent from older checkpoints. Section 9 is reserved.
const MAINTENANCE: u16 = 10;
/// Hot chunks. Absent from older checkpoints.
const HOT_CHUNKS: u16 = 11;
/// The additional references of shared chunks. Absent from older checkpoints.
const SHARED: u16 = 12;
/// The first entry of each term. Absent from older checkpoints. It describes the log, so the state hash excludes it.
const TERMS: u16 = 13;
/// The event log. Absent from release 0.2.0.
const EVENTS: u16 = 14;
/// Removed servers. Absent from release 0.2.0.
const REMOVED: u16 = 15;
/// The masters, and the sessions' claims. These sections are declared only if the cluster has had a group, because an older
/// build refuses any section that it does not know. Later sections must follow the same rule.
const GROUP: u16 = 16;
const CLAIMS: u16 = 17;
/// Principals, tokens and exported subtrees. Declared only if the cluster has a CA.
const SECURITY: u16 = 18;
/// Quotas, the trash and snapshots. Declared only once a record of format 7 was applied.
const PROTECTION: u16 = 19;
/// Directory grants and pending sizes. Declared only once a record of format 9 was applied.
const DIR_GRANTS: u16 = 20;
/// Settings, stripes and reserved fragments. Declared only while there are any.
const STORAGE: u16 = 21;
/// Says that inodes can have data versions. Declared only then.
const DATA_VERSIONS: u16 = 22;
/// The chosen log mirrors. Declared only while there are any.
const LOG_MIRRORS: u16 = 23;
/// The comparison of replicas, and its conflicts. Declared only once it has begun.
const COMPARISON: u16 = 24;
/// Unsynced growth, reported losses, and what servers have kept. Declared only once their tracking has begun.
const DURABILITY: u16 = 25;
/// The quotas of staged inodes. Declared only once an inode was staged by a record of format 15.
const RESERVATIONS: u16 = 26;
/// The salt of content IDs, and the chunks whose content epoch is older than their write epoch. Declared only once content epochs are kept.
const CONTENT_EPOCHS: u16 = 27;
/// The rate limits. Declared only once a record of format 17 was applied.
const USERS: u16 = 28;
/// The maximum number of claims in one entry.
const CLAIMS_PER_ENTRY: usize = 4096;
/// The version of every section that this build writes.
const VERSION: u16 = 1;
/// The sections that every checkpoint has.
const REQUIRED: [u16; 7] = [HEAD, NAMESPACE, CHUNKS, TOMBSTONES, SESSIONS, SERVERS, RUNNING_HASH];
/// The sections that this build always declares, but older checkpoints may lack.
const OPTIONAL: [u16; 7] = [POLICY, MAINTENANCE, HOT_CHUNKS, SHARED, EVENTS, REMOVED, TERMS];
/// A section that is declared only once its feature is in use, and the test for that.
type Feature = (u16, fn(&State) -> bool);
const FEATURES: [Feature; 13] = [
    (GROUP, |state| state.group != Group::default()),
    (CLAIMS, |state| state.group != Group::default()),
    (SECURITY, |state| state.security_entries().next().is_some()),
    (PROTECTION, |state| state.ns.uses_protection),
    (DIR_GRANTS, |state| state.dir_grants.is_used()),
    (STORAGE, State::uses_storage),
    (DATA_VERSIONS, |state| state.ns.keeps_data_versions),
    (LOG_MIRRORS, |state| !state.servers.log_mirrors().is_empty()),
    (COMPARISON, |state| state.comparison.has_begun),
    (DURABILITY, |state| state.durability.has_begun),
    (RESERVATIONS, |state| state.ns.reservations.is_used),
    (CONTENT_EPOCHS, |state| state.keeps_content_epochs),
    (USERS, |state| state.users.has_begun),
];

/// A block is closed at this size. It is far enough below the block limit to leave space for the largest entry.
const BLOCK_BYTES: usize = 128 << 10;

/// The maximum number of chunks with accepted data loss in one head. A head must fit a block, and a chunk with 16
/// servers takes 59 bytes. Older builds expect a single head, and would keep only the last of several.
const LOSSES_PER_HEAD: usize = 1 << 20;

/// The minimum log between two checkpoints: this many bytes per inode and chunk, and one record per [`OBJECTS_PER_RECORD`] of
/// them. This keeps checkpoint I/O proportional to the changes, and lets servers finish mirroring a checkpoint before
/// the master prunes it. Below 3 million files, the default limits are higher.
const LOG_BYTES_PER_OBJECT: u64 = 10;
const OBJECTS_PER_RECORD: u64 = 16;

/// The state and the group's members at one index. It is cheap to take, because the tables are copy-on-write.
#[derive(Clone, Debug)]
pub struct StateCheckpoint {
    state: Box<State>,
    conf: ConfState,
    /// The first entry of each recent term up to that index, in order.
    terms: Vec<EntryId>,
}

/// The state's scalar values and small tables. If `accepted_losses` does not fit in one head, further heads carry the rest of
/// it.
#[derive(Serialize, Deserialize)]
struct Head {
    applied: LogIndex,
    cluster: Option<Cluster>,
    last_session: SessionId,
    servers_epoch: u64,
    truncations: Vec<(Ino, Origin)>,
    accepted_losses: Vec<(ChunkId, Vec<ServerNum>)>,
}

/// Why a checkpoint's blocks cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointDecodeError {
    #[error("section {id} has version {version}, which this build does not support")]
    Newer { id: u16, version: u16 },
    #[error("cannot decode a block of section {0}: {1}")]
    Block(u16, super::command::BadEncoding),
    #[error("chunk {0} is listed twice, or has too many replicas")]
    Chunk(ChunkId),
    #[error("section {0} has an invalid entry")]
    Invalid(u16),
    #[error("section {0} is missing")]
    Missing(u16),
    #[error(transparent)]
    Namespace(#[from] LoadError),
}

/// Why a checkpoint file cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file is unreadable or corrupt; another copy may be good.
    #[error(transparent)]
    File(#[from] CheckpointError),
    #[error(transparent)]
    Decode(#[from] CheckpointDecodeError),
}

impl StateCheckpoint {
    /// Reads and verifies all blocks of a checkpoint file, and calls `progress` after each.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read<D: Disk>(
        mut file: CheckpointReader<D>,
        mut progress: impl FnMut(),
    ) -> Result<StateCheckpoint, ReadError> {
        let mut decoder = CheckpointDecoder::new(&file.meta().sections)?;
        while let Some(block) = file.next_block()? {
            decoder.block(block.section, &block.bytes)?;
            progress();
        }
        Ok(decoder.finish()?)
    }

    /// Wraps a state and the members at its index.
    #[must_use]
    pub fn new(state: State, conf: ConfState) -> StateCheckpoint {
        StateCheckpoint { state: Box::new(state), conf, terms: Vec::new() }
    }

    pub(crate) fn with_terms(self, terms: Vec<EntryId>) -> StateCheckpoint {
        StateCheckpoint { terms, ..self }
    }

    pub(crate) fn terms(&self) -> &[EntryId] {
        &self.terms
    }

    /// Returns the group's members.
    #[must_use]
    pub fn conf(&self) -> ConfState {
        self.conf.clone()
    }

    /// Returns the sections that [`StateCheckpoint::write`] produces.
    #[must_use]
    pub fn sections(&self) -> Vec<Section> {
        let in_use = FEATURES.into_iter().filter(|(_, is_used)| is_used(&self.state)).map(|(id, _)| id);
        let ids = REQUIRED.into_iter().chain(OPTIONAL).chain(in_use);
        ids.map(|id| Section { id, version: VERSION }).collect()
    }

    /// Passes every block to `sink`, section by section.
    ///
    /// # Errors
    /// The sink's first error.
    pub fn write<E>(&self, sink: &mut impl FnMut(u16, &[u8]) -> Result<(), E>) -> Result<(), E> {
        self.state.write(sink)?;
        write_section(sink, TERMS, &self.terms)
    }

    #[must_use]
    pub fn into_state(self) -> State {
        *self.state
    }
}

/// Gathers a section's entries into blocks. Without entries there is no block.
fn write_section<E>(
    sink: &mut impl FnMut(u16, &[u8]) -> Result<(), E>,
    section: u16,
    entries: impl IntoIterator<Item: Serialize>,
) -> Result<(), E> {
    let mut bytes = Vec::new();
    for entry in entries {
        // Serialising into memory fails only for types without a length, of which a state has none.
        postcard::to_extend(&entry, &mut bytes).expect("an entry serialises");
        if bytes.len() >= BLOCK_BYTES {
            sink(section, &bytes)?;
            bytes.clear();
        }
    }
    if bytes.is_empty() { Ok(()) } else { sink(section, &bytes) }
}

impl State {
    fn write<E>(&self, sink: &mut impl FnMut(u16, &[u8]) -> Result<(), E>) -> Result<(), E> {
        self.write_heads(sink)?;
        let mut failed = Ok(());
        self.ns.write_sections(&mut |block| {
            if failed.is_ok() {
                failed = sink(NAMESPACE, block);
            }
        });
        failed?;
        // Collecting these with the chunk map saves a second pass over it.
        let mut unwritten_epochs = Vec::new();
        let chunks = self.chunks.iter_from(ChunkId(0)).map(|(id, meta)| {
            if meta.unwritten_epochs > 0 {
                unwritten_epochs.push(contents::Entry::Unwritten(id, meta.unwritten_epochs));
            }
            (id, ChunkEntry::from(&meta))
        });
        write_section(sink, CHUNKS, chunks)?;
        write_section(sink, TOMBSTONES, self.tombstones.iter_from(ChunkId(0)))?;
        write_section(sink, SESSIONS, self.sessions.iter())?;
        write_section(sink, SERVERS, self.servers.iter())?;
        write_section(sink, RUNNING_HASH, [&self.running_hash])?;
        write_section(sink, POLICY, (self.policy != Thresholds::default()).then_some(&self.policy))?;
        write_section(sink, MAINTENANCE, &self.servers.maintained)?;
        write_section(sink, HOT_CHUNKS, self.hot_chunks.iter())?;
        let refs = |ChunkMeta { others, made_for, .. }| SharedRefs { others, made_for };
        write_section(sink, SHARED, self.chunks.shared().map(|(id, meta)| (id, refs(meta))))?;
        write_section(sink, EVENTS, self.events.iter())?;
        write_section(sink, REMOVED, &self.servers.removed)?;
        write_section(sink, GROUP, (self.group != Group::default()).then_some(&self.group))?;
        write_section(sink, CLAIMS, self.claims.sessions().flat_map(|session| self.claim_entries(session)))?;
        write_section(sink, SECURITY, self.security_entries())?;
        write_section(sink, PROTECTION, self.ns.protection_entries())?;
        write_section(sink, DIR_GRANTS, self.dir_grants.entries())?;
        write_section(sink, STORAGE, self.storage_entries())?;
        write_section(sink, DATA_VERSIONS, self.ns.keeps_data_versions.then_some(true))?;
        write_section(sink, LOG_MIRRORS, Some(self.servers.log_mirrors()).filter(|all| !all.is_empty()))?;
        write_section(sink, COMPARISON, self.comparison.entries())?;
        // Earlier releases cannot load these entries. Only a group records the format that its masters have reached.
        let may_store = self.durability.has_begun && self.group.record_version >= 18;
        let unreconciled = self.servers.iter().filter(|it| may_store && !it.reconciled).map(|it| it.num);
        let kept = unreconciled.filter(|num| self.servers.same_kernel.contains(num));
        write_section(sink, DURABILITY, self.durability.entries().chain(kept.map(Entry::SameKernel)))?;
        write_section(sink, RESERVATIONS, self.ns.reservations.iter())?;
        let salt = self.keeps_content_epochs.then_some(contents::Entry::Salt(self.content_salt));
        write_section(sink, CONTENT_EPOCHS, salt.iter().chain(&unwritten_epochs))?;
        write_section(sink, USERS, self.users.limits.iter())
    }

    fn claim_entries(&self, session: SessionId) -> Vec<(SessionId, Vec<Ino>)> {
        let inos: Vec<Ino> = self.claims.of(session).collect();
        // A tracked session without claims needs an entry too.
        let parts = inos.chunks(CLAIMS_PER_ENTRY).chain(inos.is_empty().then_some(&[][..]));
        parts.map(|part| (session, part.to_vec())).collect()
    }

    fn write_heads<E>(&self, sink: &mut impl FnMut(u16, &[u8]) -> Result<(), E>) -> Result<(), E> {
        let mut accepted_losses =
            self.accepted_losses.iter().map(|(chunk, servers)| (*chunk, servers.clone())).peekable();
        let mut truncations: Vec<(Ino, Origin)> =
            self.truncations.iter().map(|(ino, origin)| (*ino, *origin)).collect();
        loop {
            let head = Head {
                applied: self.applied,
                cluster: self.cluster,
                last_session: self.sessions.last(),
                servers_epoch: self.servers.epoch(),
                truncations: std::mem::take(&mut truncations),
                accepted_losses: accepted_losses.by_ref().take(LOSSES_PER_HEAD).collect(),
            };
            write_section(sink, HEAD, [head])?;
            if accepted_losses.peek().is_none() {
                return Ok(());
            }
        }
    }

    /// Returns how many bytes and records to log before the next checkpoint: the configured amounts, or more for a
    /// large state.
    #[must_use]
    pub fn log_between_checkpoints(&self, bytes: u64, records: u64) -> (u64, u64) {
        let entries = self.ns.counts().inodes + self.chunks.len();
        (bytes.max(entries * LOG_BYTES_PER_OBJECT), records.max(entries / OBJECTS_PER_RECORD))
    }

    /// Returns a hash of the entire state.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        let Ok(()) = self.write::<std::convert::Infallible>(&mut |section, block| {
            for word in [u64::from(section), u64::from(crc32c(block).0), block.len() as u64] {
                hash = (hash ^ word).wrapping_mul(0x0100_0000_01b3);
            }
            Ok(())
        });
        hash
    }
}

/// A chunk's entry as a checkpoint stores it. Fields are only ever appended, under a new version.
#[derive(Serialize, Deserialize)]
struct ChunkEntry {
    version: dfs_proto::ids::ChunkVersion,
    config: dfs_proto::ids::ConfigNum,
    open_num: dfs_proto::ids::OpenNum,
    state: super::chunks::ChunkState,
    members: Vec<ServerNum>,
    learners: Vec<ServerNum>,
    open: bool,
    synced: bool,
    written: bool,
    /// Unused and always 1. It remains for format compatibility.
    refs: u8,
    ino: Ino,
    index: dfs_proto::units::ChunkIndex,
    lossy: dfs_proto::ids::ChunkVersion,
    digest: u128,
    leaving: Option<ServerNum>,
}

impl From<&ChunkMeta> for ChunkEntry {
    fn from(meta: &ChunkMeta) -> ChunkEntry {
        ChunkEntry {
            version: meta.version,
            config: meta.config,
            open_num: meta.open_num,
            state: meta.state,
            members: meta.layout.replicas().iter().collect(),
            learners: meta.learners.clone(),
            open: meta.open,
            synced: meta.synced,
            written: meta.written,
            refs: 1,
            ino: meta.ino,
            index: meta.index,
            lossy: meta.lossy,
            digest: meta.digest,
            leaving: meta.leaving,
        }
    }
}

impl From<ChunkEntry> for ChunkMeta {
    fn from(entry: ChunkEntry) -> ChunkMeta {
        ChunkMeta {
            version: entry.version,
            config: entry.config,
            open_num: entry.open_num,
            state: entry.state,
            learners: entry.learners,
            leaving: entry.leaving,
            open: entry.open,
            synced: entry.synced,
            written: entry.written,
            lossy: entry.lossy,
            digest: entry.digest,
            ..ChunkMeta::new(entry.ino, entry.index, Members::of(&entry.members))
        }
    }
}

/// The stored references of a chunk that is or was shared.
#[derive(Serialize, Deserialize)]
struct SharedRefs {
    others: Vec<ChunkSlot>,
    made_for: Option<ChunkSlot>,
}

/// Decodes a checkpoint from its blocks, which must arrive in order.
#[derive(Debug, Default)]
pub struct CheckpointDecoder {
    state: State,
    namespace: NamespaceReader,
    /// The blocks of the protection section, which are decoded once the namespace is complete.
    protection: Vec<Vec<u8>>,
    storage: StorageReader,
    terms: Vec<EntryId>,
    has_head: bool,
}

impl CheckpointDecoder {
    /// Creates a reader for a checkpoint with these sections.
    ///
    /// # Errors
    /// If a section is from a newer build, or a required one is missing.
    pub fn new(sections: &[Section]) -> Result<CheckpointDecoder, CheckpointDecodeError> {
        let known = || REQUIRED.into_iter().chain(OPTIONAL).chain(FEATURES.map(|(id, _)| id));
        for &Section { id, version } in sections {
            if version != VERSION || !known().any(|known| known == id) {
                return Err(CheckpointDecodeError::Newer { id, version });
            }
        }
        let has = |id| sections.iter().any(|section| section.id == id);
        if let Some(missing) = REQUIRED.into_iter().find(|id| !has(*id)) {
            return Err(CheckpointDecodeError::Missing(missing));
        }
        let mut decoder = CheckpointDecoder::default();
        decoder.state.ns.reservations.is_used = has(RESERVATIONS);
        decoder.state.keeps_content_epochs = has(CONTENT_EPOCHS);
        decoder.state.users.has_begun = has(USERS);
        Ok(decoder)
    }

    /// Decodes the next block.
    ///
    /// # Errors
    /// If the block is not valid output of [`StateCheckpoint::write`].
    pub fn block(&mut self, section: u16, bytes: &[u8]) -> Result<(), CheckpointDecodeError> {
        let state = &mut self.state;
        match section {
            HEAD => {
                self.has_head = true;
                each(section, bytes, |head: Head| {
                    state.applied = head.applied;
                    state.cluster = head.cluster;
                    state.sessions.restore_last(head.last_session);
                    state.servers.restore_epoch(head.servers_epoch);
                    Arc::make_mut(&mut state.truncations).extend(head.truncations);
                    Arc::make_mut(&mut state.accepted_losses).extend(head.accepted_losses);
                })
            }
            NAMESPACE => Ok(self.namespace.block(bytes)?),
            CHUNKS => restore_chunks(&mut state.chunks, bytes),
            TOMBSTONES => each(section, bytes, |(id, tombstone)| state.tombstones.insert(id, tombstone)),
            SESSIONS => each(section, bytes, |(id, session)| state.sessions.restore(id, session)),
            SERVERS => each(section, bytes, |server| state.servers.restore(server)),
            RUNNING_HASH => each(section, bytes, |running_hash| state.running_hash = running_hash),
            POLICY => each(section, bytes, |policy| state.policy = policy),
            MAINTENANCE => each(section, bytes, |(num, plan)| _ = state.servers.maintained.insert(num, plan)),
            HOT_CHUNKS => each(section, bytes, |id| _ = Arc::make_mut(&mut state.hot_chunks).insert(id)),
            SHARED => each(section, bytes, |(id, SharedRefs { others, made_for })| {
                // A missing chunk leaves dangling references in its files, which `dfs fsck` reports.
                if state.chunks.contains(id) {
                    state.chunks.update(id, |meta| (meta.others, meta.made_for) = (others, made_for));
                }
            }),
            EVENTS => each(section, bytes, |event| state.add_event(event)),
            GROUP => each(section, bytes, |group: Group| state.group = group),
            CLAIMS => each(section, bytes, |(id, inos): (_, Vec<Ino>)| state.claims.track(id, &inos)),
            REMOVED => each(section, bytes, |(num, drained)| _ = state.servers.removed.insert(num, drained)),
            SECURITY => each(section, bytes, |entry| state.restore_security(entry)),
            PROTECTION => {
                self.protection.push(bytes.to_vec());
                Ok(())
            }
            DIR_GRANTS => each(section, bytes, |entry| state.dir_grants.restore(entry)),
            STORAGE => each_valid(section, bytes, |entry| self.storage.restore(state, entry)),
            DATA_VERSIONS => each(section, bytes, |keeps| state.ns.keeps_data_versions = keeps),
            LOG_MIRRORS => each(section, bytes, |servers| state.servers.set_log_mirrors(servers)),
            COMPARISON => each(section, bytes, |entry| state.comparison.restore(entry)),
            DURABILITY => each(section, bytes, |entry| match entry {
                Entry::SameKernel(num) => _ = state.servers.same_kernel.insert(num),
                entry => state.durability.restore(entry),
            }),
            RESERVATIONS => each(section, bytes, |(ino, quotas)| state.ns.reservations.insert(ino, quotas)),
            CONTENT_EPOCHS => each(section, bytes, |entry| state.restore_contents(entry)),
            USERS => each(section, bytes, |(subject, rate)| {
                _ = Arc::make_mut(&mut state.users.limits).insert(subject, rate)
            }),
            TERMS => each(section, bytes, |first: EntryId| self.terms.push(first)),
            id => Err(CheckpointDecodeError::Newer { id, version: VERSION }),
        }
    }

    /// Returns the result after the last block. It lacks the group's members, which are in the checkpoint file's
    /// header.
    ///
    /// # Errors
    /// When blocks are missing.
    pub fn finish(self) -> Result<StateCheckpoint, CheckpointDecodeError> {
        if !self.has_head {
            return Err(CheckpointDecodeError::Missing(HEAD));
        }
        let mut state = self.state;
        let subtrees = std::mem::take(&mut state.ns.subtrees);
        let (keeps_data_versions, reservations) = (state.ns.keeps_data_versions, state.ns.reservations);
        state.ns = self.namespace.finish_uncounted()?;
        (state.ns.keeps_data_versions, state.ns.reservations) = (keeps_data_versions, reservations);
        (state.ns.subtrees, state.ns.settings) = (subtrees, self.storage.settings);
        for block in self.protection {
            each_valid(PROTECTION, &block, |entry| state.ns.restore_protection(entry))?;
        }
        state.ns.collect_saved_names();
        state.ns.recount();
        Ok(StateCheckpoint::new(state, ConfState::default()).with_terms(self.terms))
    }
}

fn restore_chunks(chunks: &mut Chunks, bytes: &[u8]) -> Result<(), CheckpointDecodeError> {
    let mut invalid = None;
    each(CHUNKS, bytes, |(id, entry): (ChunkId, ChunkEntry)| {
        if chunks.contains(id) || entry.members.len() > MEMBERS_MAX {
            invalid = Some(id);
        } else {
            chunks.insert(id, &ChunkMeta::from(entry));
        }
    })?;
    invalid.map_or(Ok(()), |id| Err(CheckpointDecodeError::Chunk(id)))
}

/// Like [`each`], and fails afterwards if `take` has returned `None` for an entry.
fn each_valid<T: DeserializeOwned>(
    section: u16,
    bytes: &[u8],
    mut take: impl FnMut(T) -> Option<()>,
) -> Result<(), CheckpointDecodeError> {
    let mut is_valid = true;
    each(section, bytes, |entry| is_valid &= take(entry).is_some())?;
    is_valid.ok_or(CheckpointDecodeError::Invalid(section))
}

/// Reads the entries of a block.
fn each<T: DeserializeOwned>(
    section: u16,
    bytes: &[u8],
    mut take: impl FnMut(T),
) -> Result<(), CheckpointDecodeError> {
    let mut rest = bytes;
    while !rest.is_empty() {
        let (entry, after) =
            postcard::take_from_bytes(rest).map_err(|error| CheckpointDecodeError::Block(section, error))?;
        take(entry);
        rest = after;
    }
    Ok(())
}
