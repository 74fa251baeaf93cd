//! Per-replica state, and the table of all replicas.
//!
//! [`Replica`] is the record that the folders above share: its configuration, role, and applied and pending writes. The
//! table and the state machines of backfill and repair have private fields. The table keeps idle replicas
//! packed ([`map`]). May use `node` and the layers below it.
//!
//! A replica's version and configuration never decrease (I2). Only a replica in [`MemberState::Active`] serves.

pub(super) mod table;
pub(super) mod primary_state;
pub(super) mod backfill;
pub(super) mod pull;
pub(super) mod repair;

pub(super) mod blocks;
pub(super) mod dedup;
pub(super) mod seq_window;
mod recently_removed;
pub(super) mod map;
mod packed;
mod pages;
mod interner;

use dfs_proto::chunk::{ForwardKind, ForwardMeta, ForwardSyncChunk, Given, Member, Range};
use dfs_proto::control::{ActiveConfig, OpRecord, ReplicaClass};
use dfs_proto::ids::{
    BootId, ChunkId, ChunkVersion, ConfigNum, Ino, OpId, OpenNum, Seq, ServerNum, SessionId, SizeEpoch, Term,
};
use dfs_proto::note::FileNote;
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex};

use crate::core::io::{CallToken, DiskIx, FencedReplica, FoundReplica, ReplicaHeader};
use crate::core::replica::blocks::{Begun, Blocks};
use crate::core::replica::dedup::OpTable;
use crate::core::replica::primary_state::PrimaryState;
use crate::core::replica::pull::LearnerState;
use crate::core::replica::seq_window::SeqWindow;

#[derive(Debug, Default)]
pub(crate) struct Replica {
    pub(crate) chunk: ChunkId,
    /// The disk that has the file, or will have it after the first write.
    pub(crate) disk: DiskIx,
    /// The file exists.
    pub(crate) has_file: bool,
    pub(crate) version: ChunkVersion,
    pub(crate) config: ConfigNum,
    pub(crate) open_num: OpenNum,
    /// Write epoch `open_num` accepts no more writes.
    pub(crate) finalized: bool,
    /// The term of the master that finalized it.
    pub(crate) finalized_in: Term,
    /// The digest from the finalization of `open_num`. The header on disk has it too.
    pub(crate) digest: Option<u128>,
    /// The header on disk has an earlier write epoch, so the next write must replace it.
    pub(crate) header_due: bool,
    /// The last version whose recovery may have lost unsynced writes.
    pub(crate) lossy: ChunkVersion,
    pub(crate) size_epoch: SizeEpoch,
    /// The previous `size_epoch`, while a truncation has not been applied locally yet.
    pub(crate) epoch_before_truncation: Option<SizeEpoch>,
    pub(crate) ino: Ino,
    pub(crate) index: ChunkIndex,
    /// The back-reference to store when the file is created.
    pub(crate) note: Option<Box<FileNote>>,
    /// The configuration's members, primary first. Empty until a configuration is known.
    pub(crate) members: Vec<Member>,
    pub(crate) origin: Origin,
    pub(crate) state: MemberState,
    /// The configuration for which it withdrew from `version`. Confirmations of earlier ones are ignored.
    pub(crate) withdrawn: ConfigNum,
    /// Its backfill is incomplete, so it does not count as a member's replica, whatever it holds.
    pub(crate) learner: bool,
    /// A backfill reached the digest comparison or failed to compare. If it ended unpromoted, this file may be the cause.
    pub(crate) suspect_base: bool,
    /// The goal as of the last configuration; 0 if unknown.
    pub(crate) goal: u8,
    /// See [`ActiveConfig::coded`].
    pub(crate) is_coded: bool,
    pub(crate) applied: SeqWindow,
    /// Every write up to here is on all members.
    pub(crate) committed: Seq,
    pub(crate) ops: OpTable,
    /// Writes that are applied or in flight, but not known to be on all members. A primary uses its locks instead.
    pub(crate) pending: Vec<(Seq, Blocks)>,
    /// FORWARDs in flight on the disk.
    pub(crate) applying: Vec<Applying>,
    pub(crate) begun: Begun,
    /// Disk operations in flight.
    pub(crate) disk_ops: u32,
    pub(crate) primary: Option<Box<PrimaryState>>,
    /// A learner's work in progress.
    pub(crate) learner_state: Option<Box<LearnerState>>,
}

/// The history of a replica's data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Origin {
    /// This process has held it since it was created or joined its configuration.
    #[default]
    Held,
    /// It was on the disk when this process started.
    Found {
        same_kernel: bool,
        /// Its summary, once all its blocks have been verified against their checksums.
        verified: Option<FencedReplica>,
    },
}

/// A replica's membership state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum MemberState {
    /// Found on disk, and never confirmed for this incarnation.
    #[default]
    Unconfirmed,
    /// Confirmed for this incarnation, but under an earlier registration. It applies forwarded writes and serves no
    /// clients.
    Reconfirming,
    Active,
    /// Being backfilled by its primary.
    Learner,
    /// Refuses all requests below its fence's version until an `Active` event arrives.
    Fenced,
    /// The configuration excludes this server.
    Removed,
    /// A disk error took it out of service.
    Failed,
}

/// A FORWARD in flight on the disk. Its duplicates get the same reply.
#[derive(Debug)]
pub(crate) struct Applying {
    pub(crate) seq: Seq,
    pub(crate) calls: Vec<CallToken>,
    /// The reply waits for a sync.
    pub(crate) durable: bool,
}

impl Replica {
    pub(crate) fn found(found: &FoundReplica) -> Replica {
        Replica {
            has_file: true,
            version: found.version,
            config: found.config,
            open_num: found.open_num,
            finalized: found.finalized.is_some(),
            digest: found.finalized,
            size_epoch: found.size_epoch,
            ino: found.ino,
            index: found.index,
            origin: Origin::Found { same_kernel: found.same_kernel, verified: None },
            learner: found.learner,
            state: if found.failed { MemberState::Failed } else { MemberState::Unconfirmed },
            applied: SeqWindow::starting_at(found.synced),
            ..Replica::empty(found.chunk, found.disk)
        }
    }

    /// Creates a replica without a file or a configuration.
    pub(crate) fn empty(chunk: ChunkId, disk: DiskIx) -> Replica {
        Replica { chunk, disk, ..Replica::default() }
    }

    /// Creates a replica without a file, with the file slot and the epochs of a FORWARD.
    pub(crate) fn named_by(meta: &ForwardMeta) -> Replica {
        let ForwardMeta { chunk, version, config, open_num, size_epoch, ino, index, .. } = *meta;
        Replica { chunk, version, config, open_num, size_epoch, ino, index, ..Replica::default() }
    }

    pub(crate) fn header(&self) -> ReplicaHeader {
        ReplicaHeader {
            chunk: self.chunk,
            version: self.version,
            config: self.config,
            open_num: self.open_num,
            size_epoch: self.applied_size_epoch(),
            ino: self.ino,
            index: self.index,
            learner: self.learner,
            open: self.digest.is_none(),
            is_recovered: false,
            members: u8::try_from(self.members.len()).unwrap_or(u8::MAX),
            note: self.note.clone(),
        }
    }

    /// Returns a FORWARD with this replica's file slot and epochs, and without ranges or a client operation.
    pub(crate) fn forward_meta(&self, kind: ForwardKind, seq: Seq) -> ForwardMeta {
        ForwardMeta {
            kind,
            chunk: self.chunk,
            session: SessionId(0),
            ino: self.ino,
            index: self.index,
            op: OpId(0),
            done: OpId(0),
            seq,
            committed: Seq(0),
            to: BootId(0),
            version: self.version,
            config: self.config,
            open_num: self.open_num,
            size_epoch: self.size_epoch,
            ranges: Vec::new(),
            crcs: Vec::new(),
            create: Vec::new(),
            note: None,
            given: Given::default(),
        }
    }

    /// Returns the request that another server syncs all writes that were applied here.
    pub(crate) fn sync_request(&self, to: BootId) -> ForwardSyncChunk {
        let Replica { chunk, version, config, committed, .. } = *self;
        ForwardSyncChunk { chunk, version, config, seq: self.applied.highest(), committed, to }
    }

    /// Returns the size epoch of the last truncation that was applied locally.
    pub(crate) fn applied_size_epoch(&self) -> SizeEpoch {
        self.epoch_before_truncation.unwrap_or(self.size_epoch)
    }

    /// Records that a truncation was applied locally. Reads under the previous size are refused from now on. If this
    /// replica becomes the primary, it also refuses such writes, and knows that a retried write preceded the
    /// truncation.
    pub(crate) fn record_truncation(&mut self, to: SizeEpoch) {
        self.size_epoch = self.size_epoch.max(to);
        if to == self.size_epoch {
            self.epoch_before_truncation = None;
        }
    }

    /// Returns the header that the next write must store first, if any.
    pub(crate) fn due_header(&self) -> Option<ReplicaHeader> {
        (!self.has_file || self.header_due).then(|| self.header())
    }

    /// Records that a write has created the file or stored the header of a new write epoch.
    pub(crate) fn mark_on_disk(&mut self) {
        (self.has_file, self.header_due) = (true, false);
        self.note = None;
    }

    /// Starts write epoch `open_num`, if it is newer than the current one.
    pub(crate) fn reopen(&mut self, open_num: OpenNum) {
        if open_num > self.open_num {
            self.open_num = open_num;
            (self.finalized, self.digest) = (false, None);
            self.header_due = self.has_file;
        }
    }

    /// Returns whether that write epoch has ended.
    pub(crate) fn is_epoch_ended(&self, open_num: OpenNum) -> bool {
        open_num < self.open_num || (self.finalized && open_num == self.open_num)
    }

    pub(crate) fn class(&self) -> ReplicaClass {
        match self.origin {
            Origin::Held => ReplicaClass::Intact,
            Origin::Found { same_kernel: true, .. } => ReplicaClass::Restarted,
            Origin::Found { same_kernel: false, .. } => ReplicaClass::Rebooted,
        }
    }

    /// Returns whether the replica has all writes up to its highest applied one, and no later one.
    pub(crate) fn is_exact(&self) -> bool {
        match self.origin {
            // Each number up to `committed` is on all members, or was refused by all.
            Origin::Held => self.applied.is_gapless_after(self.committed),
            Origin::Found { .. } => self.digest.is_some(),
        }
    }

    /// Returns the last write epoch that can have been finalized on a replica that was found on the disk.
    pub(crate) fn finalized_upto(&self) -> Option<OpenNum> {
        let epoch = OpenNum(self.open_num.0.saturating_sub(self.digest.is_none().into()));
        // A learner may have been promoted without ever taking part in a finalization.
        (self.origin != Origin::Held && !self.learner).then_some(epoch)
    }

    /// Returns whether a fence must first verify the replica's blocks.
    pub(crate) fn is_unverified(&self) -> bool {
        self.state == MemberState::Fenced && matches!(self.origin, Origin::Found { verified: None, .. })
    }

    pub(crate) fn verified(&self) -> Option<FencedReplica> {
        if let Origin::Found { verified, .. } = self.origin { verified } else { None }
    }

    /// Caches the result of a verification. `None` clears it after the blocks have changed.
    pub(crate) fn set_verified(&mut self, held: Option<FencedReplica>) {
        if let Origin::Found { verified, .. } = &mut self.origin {
            *verified = held;
        }
    }

    pub(crate) fn is_primary(&self, me: ServerNum) -> bool {
        self.members.first().is_some_and(|first| first.server == me)
    }

    /// Returns whether the master has confirmed the replica as a member, under any registration of this process.
    pub(crate) fn is_member(&self) -> bool {
        matches!(self.state, MemberState::Active | MemberState::Reconfirming)
    }

    /// Returns whether the replica takes part in writes of `version`, which needs a confirmation in this process.
    pub(crate) fn takes_part(&self) -> bool {
        self.is_member() || self.state == MemberState::Learner
    }

    /// Returns the learner that must have every acknowledged or synced write, like a member.
    pub(crate) fn mandatory_learner(&self) -> Option<Member> {
        self.primary.as_ref()?.backfills.iter().find_map(|backfill| backfill.mandatory())
    }

    /// Records that every write up to `committed` is on all members, so its blocks are no longer pending.
    pub(crate) fn commit(&mut self, committed: Seq) {
        if committed > self.committed {
            self.committed = committed;
            self.pending.retain(|&(seq, _)| seq > committed);
        }
    }

    pub(crate) fn is_pending(&self, blocks: &Blocks) -> bool {
        self.pending.iter().any(|(_, pending)| pending.overlaps(blocks))
    }

    /// Returns to the configuration's number and epochs if the log that raised them is lost, and says whether it did. The replica
    /// would otherwise refuse every capability and finalization.
    ///
    /// Only a replica that awaits its confirmation can tell: it has applied nothing since the master read them.
    pub(crate) fn rewind_epochs(&mut self, config: &ActiveConfig) -> bool {
        let is_waiting =
            matches!(self.state, MemberState::Unconfirmed | MemberState::Reconfirming | MemberState::Fenced);
        let is_ahead = self.config > config.config
            || self.open_num > config.open_num
            || self.size_epoch > config.size_epoch;
        if !is_waiting || !is_ahead || self.epoch_before_truncation.is_some() {
            return false;
        }
        if self.open_num > config.open_num {
            (self.open_num, self.finalized, self.digest) = (config.open_num, false, None);
        }
        self.config = self.config.min(config.config);
        self.size_epoch = self.size_epoch.min(config.size_epoch);
        true
    }

    /// Adopts a configuration that the master has confirmed.
    ///
    /// An unclean change (a higher version) starts from the state of the recovery's base. A clean change keeps the
    /// local state. So does the confirmation of a finalized replica found on disk, which has every write up to its
    /// synced sequence number.
    pub(crate) fn adopt(&mut self, config: &ActiveConfig, term: Term) {
        let unclean = config.version > self.version
            || self.state == MemberState::Fenced
            || (self.state == MemberState::Unconfirmed && !config.closed);
        let (chunk, old, new) = (self.chunk, (self.version, self.config), (config.version, config.config));
        assert!(new >= old, "I2: {chunk} goes back from {old:?} to {new:?}");
        assert_ne!(self.state, MemberState::Failed, "I22: the failed replica of {chunk} is confirmed");
        assert!(
            !unclean || self.primary.is_none(),
            "I4: writes to {chunk} stay in flight through a recovery"
        );
        self.version = config.version;
        self.config = config.config;
        self.reopen(config.open_num);
        // The master that finalized the replica allows no more writes in that epoch, so a configuration that says
        // otherwise is late. Without its digest, the replica could not be cloned.
        let stays_finalized =
            !unclean && self.digest.is_some() && self.finalized && self.finalized_in == term;
        if config.open_num == self.open_num && !stays_finalized {
            self.finalized = config.closed;
        }
        if !self.finalized {
            self.digest = None;
        }
        self.lossy = self.lossy.max(config.lossy);
        if !self.has_file {
            // Once a replica has data, only an applied truncation raises its size epoch.
            self.size_epoch = config.size_epoch;
        }
        self.ino = config.ino;
        self.index = config.index;
        self.is_coded = config.coded;
        self.members.clone_from(&config.members);
        if unclean {
            let ops = if planted!(ForgetOps) { &[] } else { config.ops.as_slice() };
            self.ops = OpTable::from_records(ops);
            self.applied = SeqWindow::starting_at(config.seq);
            self.committed = config.seq;
            self.pending.clear();
        } else if self.state == MemberState::Unconfirmed {
            self.committed = self.applied.highest();
        }
        self.state = MemberState::Active;
        self.withdrawn = ConfigNum(0);
        self.learner = false;
        self.origin = Origin::Held;
    }
}

/// Checks that the replica serves clients at `version`.
pub(crate) fn check_serving(replica: &Replica, version: ChunkVersion) -> Result<(), Status> {
    match replica.state {
        MemberState::Active if replica.version == version => Ok(()),
        MemberState::Active if replica.version > version => Err(Status::WrongChunkVersion),
        // The master has a newer configuration, which is on its way.
        MemberState::Active => Err(Status::Recovering),
        MemberState::Fenced => Err(Status::Recovering),
        MemberState::Removed => Err(Status::WrongChunkVersion),
        MemberState::Unconfirmed | MemberState::Reconfirming | MemberState::Learner | MemberState::Failed => {
            Err(Status::NotServing)
        }
    }
}

/// Checks that the replica serves `version` as its primary, and has `config` or a newer configuration.
pub(crate) fn check_primary(
    replica: &Replica,
    me: ServerNum,
    version: ChunkVersion,
    config: ConfigNum,
) -> Result<(), Status> {
    check_serving(replica, version)?;
    if !replica.is_primary(me) {
        return Err(Status::Redirect);
    }
    if config > replica.config {
        // A change must reach the members of the newest configuration.
        return Err(Status::Recovering);
    }
    Ok(())
}

/// Returns the FORWARD that backfill and repair messages are built from. If `record` is set, the message carries that
/// entry of the op table, with its size epoch in `done`.
pub(crate) fn base_forward(replica: &Replica, record: Option<OpRecord>) -> ForwardMeta {
    let last = replica.primary.as_ref().map_or(replica.applied.highest(), |primary| primary.last);
    let (session, op, done, seq) = record.map_or((SessionId(0), OpId(0), OpId(0), last), |record| {
        (record.session, record.op, OpId(record.size_epoch.0.into()), record.seq)
    });
    let ranges = vec![Range { offset: 0, len: BLOCK_SIZE }];
    ForwardMeta { session, op, done, ranges, ..replica.forward_meta(ForwardKind::Zero, seq) }
}
