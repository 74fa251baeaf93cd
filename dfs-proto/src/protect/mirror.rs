//! The state of a snapshot mirror. `dfs mirror` keeps it on the target directory, and the master reads it for its metrics.

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, Ino};
use crate::units::Timespec;

/// The extended attribute that holds a [`MirrorState`] as JSON. Its name is also the prefix of the mirror's other attributes.
pub const MIRROR_XATTR: &str = "trusted.dfs.mirror";
/// The format of [`MirrorState`].
pub const MIRROR_VERSION: u32 = 1;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MirrorState {
    pub version: u32,
    /// The directory that has this state. On any other one, the attribute is only a copy and has no meaning.
    pub target: DirectoryId,
    pub source: MirrorSource,
    /// The source's snapshot that the current or last run copies.
    pub snapshot: SnapshotId,
    pub phase: MirrorPhase,
    /// The source's snapshot that the target was equal to when the run began. `None` if the run compares the whole trees.
    pub base: Option<SnapshotId>,
    /// The target's snapshot against which the run can detect other writers.
    pub baseline: Option<u64>,
    /// A random number that names the holding directory. It stays until a run is complete.
    pub token: u64,
    /// Part of each file's stamp. With a new one, no file counts as complete.
    pub salt: u64,
    pub is_repair: bool,
    /// The copy that the run produces.
    pub next: MirrorCopy,
    /// The last complete copy, or the snapshot of the target's contents when the mirror began.
    pub last: Option<MirrorCopy>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectoryId {
    pub cluster: ClusterId,
    pub ino: Ino,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MirrorSource {
    pub id: DirectoryId,
    /// `MASTERS:/PATH`, as of the last run.
    pub address: String,
    /// The credential file of the last run, on its machine.
    pub credential: Option<String>,
}

/// Identifies a snapshot. A cluster that is restored from a metadata backup can issue an id again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotId {
    pub id: u64,
    pub created: Timespec,
}

/// The steps of a run, in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MirrorPhase {
    /// Names are removed or moved to the holding directory. None is added.
    Removing,
    Copying,
    /// The run has found changes by another writer, and has stopped.
    Diverged,
    /// The tree is complete, and its snapshot has the name in [`MirrorState::next`].
    Copied,
    /// The snapshot of the completed tree exists.
    Done,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MirrorCopy {
    /// The name of its snapshot on the target.
    pub name: String,
    /// When its contents were current at the source.
    pub taken: Timespec,
}

/// A directory of this cluster that is the target of a mirror, and has a complete copy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MirrorReport {
    pub ino: Ino,
    pub source: String,
    /// The age of the last copy's contents.
    pub age_s: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored data: never change it.
    const VERSION_1: &str = concat!(
        r#"{"version":1,"target":{"cluster":"0000000000000000000000000000000b","ino":7},"#,
        r#""source":{"id":{"cluster":"0000000000000000000000000000000a","ino":5},"address":"m:/p","credential":"/c"},"#,
        r#""snapshot":{"id":9,"created":{"sec":200,"nsec":1}},"phase":"copied","base":{"id":8,"created":{"sec":100,"nsec":2}},"#,
        r#""baseline":3,"token":18446744073709551615,"salt":4,"is_repair":true,"#,
        r#""next":{"name":"two","taken":{"sec":200,"nsec":1}},"last":{"name":"one","taken":{"sec":100,"nsec":2}}}"#
    );

    #[test]
    fn state_of_version_1_is_read_and_written_unchanged() {
        let state: MirrorState = serde_json::from_str(VERSION_1).unwrap();
        assert_eq!((state.phase, state.source.id.cluster), (MirrorPhase::Copied, ClusterId(10)));
        assert_eq!(serde_json::to_string(&state).unwrap(), VERSION_1);
        let phases = [MirrorPhase::Removing, MirrorPhase::Copying, MirrorPhase::Diverged, MirrorPhase::Done];
        assert_eq!(serde_json::to_string(&phases).unwrap(), r#"["removing","copying","diverged","done"]"#);
    }
}
