//! The header dump of a stopped chunk server's disks, one JSON object per line. `dfs-chunkserver headers` prints it,
//! and `dfs-master rebuild` reconstructs a namespace from it. Operators can also read it to inspect headers.
//!
//! Each disk's line is followed by its replicas in ID order, its files that are not valid replicas, and an end line.
//! The last line counts the disks, so its absence reveals a truncated dump. With `--copies`, the disk's log mirrors are
//! listed instead of its replicas, for `dfs-master restore`.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::checksum::Digest;
use crate::control::ClusterFacts;
use crate::ids::{
    ChunkId, ChunkVersion, ClusterId, ConfigNum, DiskId, Generation, Ino, LogIndex, OpenNum, Seq, ServerId,
    SizeEpoch, Term,
};
use crate::note::{FileNote, NotedGoals};
use crate::units::{ChunkIndex, ChunkSize, Timespec};

/// One line of a dump.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Line {
    Disk(ListedDisk),
    Replica(ListedReplica),
    Unfit(ListedUnfit),
    Copy(ListedCopy),
    End {
        /// The number of replicas listed for the disk.
        replicas: u64,
        /// The number of corrupt header slots. Those replicas were read from their other slots.
        damaged_slots: u32,
    },
    Done {
        /// The number of disks listed.
        disks: u64,
    },
}

/// A disk's label, and the high-water marks that its server recorded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedDisk {
    pub path: String,
    pub cluster: ClusterId,
    pub server: ServerId,
    pub disk: DiskId,
    /// The newest generation that the server has seen. `max_term` and `max_index` belong to it.
    pub generation: Generation,
    pub max_term: Term,
    pub max_index: LogIndex,
    pub starts: u64,
}

/// A replica, as described by the newer of its two header slots and by the disk's fence log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedReplica {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub size_epoch: SizeEpoch,
    pub seq_synced: Seq,
    pub ino: Ino,
    pub index: ChunkIndex,
    /// The offset after its last byte.
    pub extent: u32,
    /// The number of members in its configuration; 0 if unknown.
    pub members: u8,
    pub learner: bool,
    pub failed: bool,
    /// The digest of the data, present only if the replica is finalized.
    #[serde(with = "hex", default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<Digest>,
    /// The replica file's modification time, by its server's clock.
    pub modified: Timespec,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<ListedFile>,
}

/// A replica's back-reference; see [`FileNote`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedFile {
    pub path: Text,
    pub size: u64,
    pub epoch: SizeEpoch,
    pub chunk_size: ChunkSize,
    #[serde(default, skip_serializing_if = "NotedGoals::is_empty")]
    pub goals: NotedGoals,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fragment: Option<Box<crate::coding::FragmentOf>>,
}

impl From<FileNote> for ListedFile {
    fn from(note: FileNote) -> ListedFile {
        let FileNote { path, size, epoch, chunk_size, goals, fragment } = note;
        ListedFile { path: Text::of(path.into_vec()), size, epoch, chunk_size, goals, fragment }
    }
}

/// Bytes that are usually text. They are encoded as a string if they are UTF-8, and otherwise as an array of numbers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Text {
    Utf8(String),
    Bytes(Vec<u8>),
}

impl Text {
    #[must_use]
    pub fn of(bytes: Vec<u8>) -> Text {
        String::from_utf8(bytes).map_or_else(|not| Text::Bytes(not.into_bytes()), Text::Utf8)
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Text::Utf8(text) => text.as_bytes(),
            Text::Bytes(bytes) => bytes,
        }
    }
}

/// A log mirror: the master's snapshots and log, laid out like a master's directory but without its identity.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedCopy {
    pub path: String,
    #[serde(flatten)]
    pub about: CopyAbout,
    /// The time of the last write, in seconds since 1970 by the server's clock.
    pub written: i64,
}

/// A log mirror's description, stored in its `copy.json`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyAbout {
    pub cluster: ClusterId,
    /// The cluster's generation when the mirror was started. The mirror holds no other generation.
    pub generation: Generation,
    pub facts: ClusterFacts,
    /// Orders the mirrors on one server. The one that was started later has the higher number.
    pub serial: u64,
    /// The master's last durable record when the mirror was started.
    pub began: LogIndex,
    /// The mirror has been up to date at least once.
    pub whole: bool,
}

/// The manifest of a backup of the master's state, stored in [`BACKUP`]. The backup's other files are as in a master's
/// directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Backup {
    pub format: u32,
    /// The last record that the backup must contain.
    pub index: LogIndex,
    /// The creation time, in seconds since 1970 by the clock of the machine that made it.
    pub made: i64,
    pub copy: CopyAbout,
}

/// The file name of a [`Backup`] manifest. It is written last.
pub const BACKUP: &str = "backup.json";

/// A file in the chunk directories that is not a valid replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedUnfit {
    pub file: String,
    pub why: String,
}

/// Like [`hex`], for a digest that is always present.
pub(crate) mod hex_digest {
    use super::{Deserializer, Digest, Serializer};
    use serde::de::Error;

    pub(crate) fn serialize<S: Serializer>(digest: &u128, to: S) -> Result<S::Ok, S::Error> {
        super::hex::serialize(&Some(Digest(*digest)), to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u128, D::Error> {
        Ok(super::hex::deserialize(from)?.ok_or_else(|| D::Error::custom("the digest is missing"))?.0)
    }
}

/// Encodes digests as hex strings, because JSON readers parse 128-bit numbers as floating point.
mod hex {
    use super::{Deserialize, Deserializer, Digest, Serializer};
    use serde::de::Error;

    #[expect(clippy::ref_option, reason = "the form that serde calls")]
    pub(super) fn serialize<S: Serializer>(digest: &Option<Digest>, to: S) -> Result<S::Ok, S::Error> {
        match digest {
            Some(digest) => to.collect_str(digest),
            None => to.serialize_none(),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Digest>, D::Error> {
        let text = Option::<String>::deserialize(from)?;
        let parse = |text: String| u128::from_str_radix(&text, 16).map(Digest).map_err(D::Error::custom);
        text.map(parse).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_line_round_trips_with_any_path_bytes() {
        for path in [b"/a/b".to_vec(), b"/\xff\x00".to_vec(), Vec::new()] {
            let note = FileNote::new(&path, u64::MAX, SizeEpoch(3), ChunkSize::DEFAULT);
            let replica = ListedReplica {
                chunk: ChunkId(1 << 48 | 7),
                version: ChunkVersion(1),
                config: ConfigNum(2),
                open_num: OpenNum(3),
                size_epoch: SizeEpoch(3),
                seq_synced: Seq(4),
                ino: Ino(u64::MAX >> 4),
                index: ChunkIndex(5),
                extent: 6,
                members: 2,
                learner: false,
                failed: false,
                digest: Some(Digest(u128::MAX - 5)),
                modified: Timespec { sec: -1, nsec: 5 },
                file: Some(note.into()),
            };
            assert_eq!(replica.file.as_ref().unwrap().path.as_bytes(), path);
            for line in [
                Line::Replica(replica.clone()),
                Line::Replica(ListedReplica { digest: None, file: None, ..replica }),
            ] {
                let text = serde_json::to_string(&line).unwrap();
                assert!(!text.contains('\n'));
                assert_eq!(serde_json::from_str::<Line>(&text).unwrap(), line);
            }
        }
    }
}
