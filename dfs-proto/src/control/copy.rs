//! Requests with which a chunk server maintains a log mirror: a file-by-file copy of the master's snapshots and log.
//!
//! The master serves its files verbatim, and only the durable part of the log. The server pulls the data, so a slow
//! mirror delays nothing. The leader chooses the servers that keep a mirror, and tells them in heartbeat replies.

use serde::{Deserialize, Serialize};

use crate::checksum::{Crc, crc32c};
use crate::ids::{Generation, LogIndex, NodeId, Term};
use crate::meta::request;
use crate::units::ChunkSize;

/// Lists the master's snapshots and log segments. It is refused during a hold, because the log may be the wrong one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListLog {}
request!(ListLog => LogListing);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogListing {
    /// The cluster's current generation.
    pub generation: Generation,
    pub about: ClusterFacts,
    /// The verified snapshots, oldest first.
    pub snapshots: Vec<ListedSnapshot>,
    /// Oldest first, without gaps.
    pub segments: Vec<ListedSegment>,
    /// The last record in the durable part of the segments.
    pub durable: LogIndex,
    /// The owner of these files, if the master belongs to a group. Each member lays out its segments differently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<LogSource>,
}

/// The member of a group that lists its log. Its segments may end with records after `durable` that are not committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogSource {
    pub id: NodeId,
    /// The member's current term. No listed record has a higher one.
    pub term: Term,
    /// Up to here, the log may have a gap that only a checkpoint covers.
    #[serde(default)]
    pub gapless_after: LogIndex,
}

/// The most files of one kind in a listing. This allows for 1 TiB of log.
pub const LOG_FILES_MAX: usize = 16_384;

/// The cluster parameters in a master's data directory, other than the cluster ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterFacts {
    /// The generation in which the directory was created.
    pub made_in: Generation,
    pub chunk_size: ChunkSize,
    pub goal: u8,
    /// Seconds since 1970.
    pub created: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedSnapshot {
    pub index: LogIndex,
    pub len: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedSegment {
    /// The index of the segment's first record, which is also its name.
    pub first: u64,
    /// The segment's length in bytes that is synced to disk. Only the newest segment's file can have unsynced bytes beyond it.
    pub len: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
pub enum LogFile {
    Snapshot(LogIndex),
    Segment(u64),
}

/// Reads a range of a file. The reply's payload is the data, which is short at the end of the durable part.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadLog {
    /// The generation from the listing. The request is refused if the cluster's has changed.
    pub generation: Generation,
    pub file: LogFile,
    pub offset: u64,
    /// At most [`LOG_READ_MAX`].
    pub len: u32,
    /// The checksum of the mirror's last [`LOG_TAIL`] bytes before `offset`, or of all of them if there are fewer.
    pub before: Option<Crc>,
}
request!(ReadLog => LogBytes);

/// The most bytes in one [`ReadLog`].
pub const LOG_READ_MAX: u32 = 1 << 20;

/// The length of the tail that identifies a file. It spans several records, each with its index, time and checksum.
pub const LOG_TAIL: u64 = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogBytes {
    /// False if the master's file differs from the mirror's. The payload is then empty.
    pub same: bool,
    /// The checksum of the payload, which the frame's checksum does not cover.
    pub crc: Crc,
}

/// The state of a server's log mirror. It is part of every heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CopyReport {
    pub generation: Generation,
    /// The last durable record in the mirror.
    pub index: LogIndex,
    /// The time since the mirror was last up to date; `None` if it has not been since the server started.
    pub whole_ms: Option<u64>,
    /// Why the mirror makes no progress.
    pub trouble: Option<String>,
    /// What the mirror lacks, besides the newest records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap: Option<MirrorGap>,
    /// The [`mirror_list_digest`] of the addresses that the server knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listed: Option<Crc>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MirrorGap {
    /// The mirror is incomplete, and cannot replace a master's directory yet.
    Files,
    /// The mirror is complete, but the master has not written two checkpoints since the mirror began.
    Age,
}

/// What a server must do with its log mirror.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum MirrorOrder {
    /// Keep it up to date.
    #[default]
    Update,
    /// Leave it as it is, because not all chosen mirrors are complete.
    Keep,
    /// Delete it. A mirror of an earlier generation stays, so that a mistaken restore can be undone.
    Delete,
    /// Delete the mirrors of earlier generations too.
    DeleteAll,
}

/// The most servers that can be chosen as log mirrors.
pub const LOG_MIRRORS_MAX: usize = 32;

/// The file on each disk of a chunk server that lists the addresses of the chosen log mirrors, one per line.
pub const MIRROR_LIST_FILE: &str = "log-mirrors.txt";

/// Identifies a list of addresses of log mirrors.
#[must_use]
pub fn mirror_list_digest(addresses: &[String]) -> Crc {
    crc32c(addresses.join("\n").as_bytes())
}
