//! [`Handover`]: the state that a client leaves to its successor in another process.
//!
//! The successor may be a later release. A new field therefore needs a serde default, and no field may be renamed.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, ChunkVersion, Handle, Ino, LogIndex, RequestId, SessionId, SizeEpoch, Term};
use dfs_proto::meta::{Access, Grant, LockClaim, SetTime};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, ChunkSize, Timespec};
use serde::{Deserialize, Serialize};

/// The state of a client that has stopped. [`Client::hand_over`](crate::Client::hand_over) and [`Handover::after_crash`] create
/// it, and [`Client::inherit`](crate::Client::inherit) continues from it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Handover {
    pub(crate) session: SavedSession,
    pub(crate) inodes: Vec<SavedInode>,
    pub(crate) handles: Vec<SavedHandle>,
    pub(crate) unsynced: Vec<SavedUnsynced>,
    pub(crate) dirs: SavedDirs,
    #[serde(skip)]
    pub(crate) queue: SavedQueue,
}

/// A client's queue of changes, as [`Upcalls::change_queued`](crate::Upcalls::change_queued) and its companions have reported it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SavedQueue {
    /// The numbers of the last change that was resolved, sent and queued.
    pub resolved: u64,
    pub sent: u64,
    pub last: u64,
    pub request: RequestId,
    /// The last log record that the changes may depend on.
    pub seen: (Term, LogIndex),
    /// The encoded changes by number. A later one replaces an earlier one, and one that is missing counts as lost.
    pub changes: Vec<(u64, Vec<u8>)>,
}

/// An open file as a crashed client last recorded it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CrashedFile {
    pub ino: Ino,
    pub btime: Timespec,
    pub access: Access,
    pub executes: bool,
    pub appends: bool,
    pub cached: bool,
    pub at_risk: AtRisk,
}

/// The state of an open file that would be lost with its client.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AtRisk {
    /// Writes that have returned are still buffered or uncommitted.
    pub writes: bool,
    pub locks: bool,
}

/// A fact that a file's next `fsync` must check or report, even if another client serves it after a crash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SyncRisk {
    /// Writes that a chunk acknowledged in version `since` or later may not be on disk.
    Chunk { chunk: ChunkId, index: ChunkIndex, since: ChunkVersion },
    /// The record `index` changed the file. The leader of `term` had it, and had synced its log up to `durable`.
    Change { term: Term, index: LogIndex, durable: LogIndex },
    /// Writes were lost, and no call has reported that.
    Loss,
}

/// The calls that have yet to report a loss of queued changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QueueAtRisk {
    pub next_change: bool,
    pub next_directory_fsync: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum SavedSession {
    /// The successor resumes it.
    Live(LiveSession),
    /// The successor ends it, and opens another.
    Crashed(SessionId, LogPosition),
}

/// The part of the log that a crashed client's changes depend on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LogPosition {
    pub(crate) term: Term,
    pub(crate) seen: LogIndex,
    pub(crate) durable: LogIndex,
}

impl LogPosition {
    /// Returns the position that covers the changes of the latest term.
    fn covering(risks: &[(Ino, SyncRisk)]) -> LogPosition {
        risks.iter().fold(LogPosition::default(), |log, (_, risk)| match *risk {
            SyncRisk::Change { term, index, durable } if term > log.term => {
                LogPosition { term, seen: index, durable }
            }
            SyncRisk::Change { term, index, durable } if term == log.term => {
                LogPosition { term, seen: log.seen.max(index), durable: log.durable.max(durable) }
            }
            _ => log,
        })
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LiveSession {
    pub(crate) id: SessionId,
    pub(crate) term: Term,
    pub(crate) seen: LogIndex,
    pub(crate) durable: LogIndex,
    pub(crate) last_request: u64,
    pub(crate) last_handle: u64,
    pub(crate) op_floor: u64,
    pub(crate) chunk_size: ChunkSize,
    pub(crate) lease_ms: u64,
    pub(crate) server_lease_ms: u64,
    pub(crate) metadata_lease_ms: u64,
}

/// A flushed inode that is open in the live session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SavedInode {
    pub(crate) ino: Ino,
    pub(crate) grant: Grant,
    pub(crate) size: SavedSize,
    /// Whether the file is under a byte quota, and whether a user or group has one.
    pub(crate) quotas: (bool, bool),
    /// Abandoned writes may still take effect.
    pub(crate) abandoned: bool,
    pub(crate) locks: Vec<LockClaim>,
    /// The mtime that was set after the last write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mtime: Option<SetTime>,
}

/// The visible size, the committed size, the epoch, and whether the master's next epoch may be lower.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SavedSize(pub(crate) u64, pub(crate) u64, pub(crate) SizeEpoch, pub(crate) bool);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SavedHandle {
    pub(crate) ino: Ino,
    pub(crate) btime: Timespec,
    pub(crate) access: Access,
    pub(crate) first_id: Handle,
    pub(crate) cached: bool,
    pub(crate) phase: SavedPhase,
    /// An error that the handle has yet to report.
    pub(crate) error: Option<Status>,
    /// The owners that have locked through it, and the user who is charged for that.
    pub(crate) lockers: (Vec<u64>, Option<u32>),
    /// The master may count it as a follower.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) follows: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum SavedPhase {
    Open(Handle),
    Suspended,
    Failed,
}

/// An inode, its unsynced chunks, the log index of its last change, and whether a loss is unreported. There can be a hundred
/// thousand, so the fields have no names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SavedUnsynced(
    pub(crate) Ino,
    pub(crate) Vec<(ChunkId, ChunkIndex, ChunkVersion)>,
    pub(crate) LogIndex,
    pub(crate) bool,
);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedDirs {
    /// The last change of each directory, if it may not be durable.
    pub(crate) changed: Vec<(Ino, LogIndex)>,
    pub(crate) lost: Vec<Ino>,
    /// Whether a loss of queued changes is yet to be reported to a change, and to a directory's fsync.
    pub(crate) queue_lost: (bool, bool),
}

impl Handover {
    /// Describes a client that has crashed.
    ///
    /// - An open file with anything at risk fails permanently. The others are reopened.
    /// - `risks` are the last results of [`Client::sync_risks`](crate::Client::sync_risks), and a [`SyncRisk::Loss`] for each file that
    ///   was closed before its writes were flushed.
    /// - Every file that lost writes reports that once on its other handles, or on its next one.
    /// - `queue` is the last report of [`Upcalls::queue_at_risk`](crate::Upcalls::queue_at_risk).
    #[must_use]
    pub fn after_crash(
        session: SessionId,
        open: &[CrashedFile],
        risks: &[(Ino, SyncRisk)],
        queue: QueueAtRisk,
    ) -> Handover {
        let log = LogPosition::covering(risks);
        let buffered = open.iter().filter(|file| file.at_risk.writes).map(|file| (file.ino, SyncRisk::Loss));
        let mut unsynced = BTreeMap::new();
        for (ino, risk) in risks.iter().copied().chain(buffered) {
            let SavedUnsynced(_, chunks, last, lost) =
                unsynced.entry(ino).or_insert(SavedUnsynced(ino, Vec::new(), LogIndex(0), false));
            match risk {
                SyncRisk::Chunk { chunk, index, since } => chunks.push((chunk, index, since)),
                SyncRisk::Change { term, index, .. } if term == log.term => *last = index.max(*last),
                // A new session can ask about only one term.
                SyncRisk::Change { .. } | SyncRisk::Loss => *lost = true,
            }
        }
        let handle = |(number, file): (u64, &CrashedFile)| SavedHandle {
            ino: file.ino,
            btime: file.btime,
            access: file.access,
            first_id: match (file.executes, file.appends) {
                (true, _) => Handle(number).for_execute(),
                (false, true) => Handle(number).for_append(),
                (false, false) => Handle(number),
            },
            cached: file.cached,
            phase: if file.at_risk == AtRisk::default() { SavedPhase::Suspended } else { SavedPhase::Failed },
            error: unsynced.get(&file.ino).and_then(|SavedUnsynced(.., lost)| lost.then_some(Status::Io)),
            lockers: (Vec::new(), None),
            follows: false,
        };
        Handover {
            session: SavedSession::Crashed(session, log),
            inodes: Vec::new(),
            handles: (1..).zip(open).map(handle).collect(),
            unsynced: unsynced.into_values().collect(),
            dirs: SavedDirs {
                queue_lost: (queue.next_change, queue.next_directory_fsync),
                ..SavedDirs::default()
            },
            queue: SavedQueue::default(),
        }
    }

    /// Lets the successor send the changes that a crash has left in the queue, and continue their numbers.
    #[must_use]
    pub fn with_queue(self, queue: SavedQueue) -> Handover {
        Handover { queue, ..self }
    }

    /// Makes the next fsync of each of these files and directories fail. Give it the inodes that still had a reason from
    /// [`Upcalls::change_at_risk`](crate::Upcalls::change_at_risk) when the client crashed.
    #[must_use]
    pub fn with_lost_changes(mut self, inos: impl IntoIterator<Item = Ino>) -> Handover {
        self.dirs.lost.extend(inos);
        self
    }
}
