//! Storage classes and erasure coding: the settings of files and directories, and the reports.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Goal, GoalSet, ReplicaReport, SetGoal};
use crate::coding::{Code, Shape};
use crate::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, OpenNum, ServerNum};
use crate::meta::{Done, request};
use crate::units::ChunkIndex;
use crate::words::duration_in_words;

/// The server label that names its storage class.
pub const CLASS_LABEL: &str = "class";
/// The longest name of a class that a file can have, in bytes.
pub const CLASS_MAX: usize = 255;

/// The layout of a file's cold chunks.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Cold {
    pub code: Code,
    /// The time since the file's last change after which its chunks are cold.
    pub after_s: u64,
    /// The class of the fragments; `None` uses the file's class.
    pub class: Option<String>,
}

impl Cold {
    /// The default of `after_s`.
    pub const DEFAULT_AFTER_S: u64 = 7 * 24 * 3600;
}

/// One inherited setting of a file or directory, where `None` clears it. The master's log and checkpoints store this
/// type, so a further setting is one more variant, at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Setting {
    Class(Option<String>),
    Cold(Option<Cold>),
}

impl Setting {
    /// Drops the changes that a later one overrides.
    #[must_use]
    fn last_of_each(changes: Vec<Setting>) -> Vec<Setting> {
        let mut kept: Vec<Setting> = Vec::new();
        for change in changes {
            kept.retain(|earlier| std::mem::discriminant(earlier) != std::mem::discriminant(&change));
            kept.push(change);
        }
        kept
    }
}

impl std::fmt::Display for Setting {
    /// Writes the options of `dfs goal set` that make this change.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Setting::Class(class) => write!(f, "--class {}", class.as_deref().unwrap_or("any")),
            Setting::Cold(None) => f.write_str("--cold off"),
            Setting::Cold(Some(Cold { code, after_s, class })) => {
                write!(f, "--cold {code} --cold-after {}", duration_in_words(Duration::from_secs(*after_s)))?;
                class.iter().try_for_each(|class| write!(f, " --cold-class {class}"))
            }
        }
    }
}

/// The inherited settings of a file or directory, apart from its goal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    /// The class of the servers that its replicas prefer.
    pub class: Option<String>,
    pub cold: Option<Cold>,
}

impl Settings {
    /// Returns the settings after these changes.
    #[must_use]
    pub fn changed_by(&self, changes: &[Setting]) -> Settings {
        let mut settings = self.clone();
        for change in changes {
            match change {
                Setting::Class(class) => settings.class.clone_from(class),
                Setting::Cold(cold) => settings.cold.clone_from(cold),
            }
        }
        settings
    }

    /// Returns the changes that lead here from the defaults.
    #[must_use]
    pub fn as_changes(&self) -> Vec<Setting> {
        let Settings { class, cold } = self.clone();
        let set =
            [class.is_some().then_some(Setting::Class(class)), cold.is_some().then_some(Setting::Cold(cold))];
        set.into_iter().flatten().collect()
    }

    /// Returns the class of the servers that its fragments prefer.
    #[must_use]
    pub fn cold_class(&self) -> Option<&str> {
        self.cold.as_ref().and_then(|cold| cold.class.as_deref()).or(self.class.as_deref())
    }
}

/// Like [`SetGoal`], for the goal and any other settings. It is idempotent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetStorage {
    pub ino: Ino,
    /// `None` keeps each inode's goal.
    pub goal: Option<Goal>,
    #[serde(deserialize_with = "bounded_changes")]
    pub changes: Vec<Setting>,
    pub below: Option<u64>,
}
request!(SetStorage => GoalSet);

/// Limits the changes, because the master applies all of them to each entry of a directory.
fn bounded_changes<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<Setting>, D::Error> {
    let changes = Setting::last_of_each(Vec::deserialize(from)?);
    let settings = Settings::default().changed_by(&changes);
    let mut classes = settings.class.as_deref().into_iter().chain(settings.cold_class());
    if classes.any(|class| class.len() > CLASS_MAX) {
        return Err(serde::de::Error::custom("the name of a class is too long"));
    }
    Ok(changes)
}

impl From<SetGoal> for SetStorage {
    fn from(SetGoal { ino, goal, below }: SetGoal) -> SetStorage {
        SetStorage { ino, goal: Some(goal), changes: Vec::new(), below }
    }
}

/// Makes unknown fragments the stripe of a damaged chunk. The fragments' headers give its epoch, digest and shape.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdoptStripe {
    pub chunk: ChunkId,
    pub open_num: OpenNum,
    pub digest: u128,
    pub shape: Shape,
    pub fragments: Vec<AdoptedFragment>,
    /// The operator accepts that the chunk may have been written since the fragments were built.
    pub allow_older: bool,
}
request!(AdoptStripe => Done);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdoptedFragment {
    pub number: u8,
    pub id: ChunkId,
    pub server: ServerNum,
    pub digest: u128,
}

/// Gives a damaged chunk's slot a copy that the log does not count: replicas of the chunk that are not members, or a chunk that
/// replaced it in records that a restore has lost.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdoptChunk {
    pub ino: Ino,
    pub index: ChunkIndex,
    /// The damaged chunk.
    pub chunk: ChunkId,
    pub copy: AdoptedCopy,
    /// The operator accepts that the copy may lack the chunk's last writes.
    pub allow_older: bool,
    /// Changes nothing, and succeeds if the copy is complete and lacks no logged write.
    pub is_trial: bool,
}
request!(AdoptChunk => Done);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AdoptedCopy {
    Replicas(AdoptedReplicas),
    Stripe(AdoptStripe),
}

impl AdoptedCopy {
    /// Returns the chunk that this is a copy of, and its write epoch. A later copy of one slot compares greater.
    #[must_use]
    pub fn age(&self) -> (ChunkId, OpenNum) {
        match self {
            AdoptedCopy::Replicas(replicas) => (replicas.chunk, replicas.open_num),
            AdoptedCopy::Stripe(stripe) => (stripe.chunk, stripe.open_num),
        }
    }
}

/// Replicas with the same writes, and the highest values in their headers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdoptedReplicas {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    /// Set if they were finalized in that write epoch.
    pub digest: Option<u128>,
    pub servers: Vec<ServerNum>,
}

/// The cluster's data by layout, as of the last chunk scan.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StorageReport {
    /// The replicated chunks, then those of each code in use.
    pub layouts: Vec<LayoutUsage>,
    /// The disk space that coded chunks would take in addition as replicas.
    pub saved_bytes: u64,
    /// The replicas that coded chunks had before, and that await deletion.
    pub former_replica_bytes: u64,
    /// The fewest further failures that any available chunk survives; `None` without data.
    pub lowest_redundancy: Option<u8>,
    /// Stripes with a fragment that is offline, missing or corrupt.
    pub degraded: u64,
    /// Chunks that wait for a conversion to another layout.
    pub converting: u64,
    /// Why conversions cannot start.
    pub blocked: Vec<String>,
    /// Chunks that wait for a move into their class.
    pub misplaced: u64,
    /// Chunks that stay partly outside their class, because it is full or has too few failure domains.
    pub spilled: Vec<Spill>,
}

impl StorageReport {
    #[must_use]
    pub fn has_coded_data(&self) -> bool {
        self.layouts.iter().any(|usage| usage.layout != LayoutUsage::REPLICAS)
    }
}

impl LayoutUsage {
    pub const REPLICAS: &str = "replicas";
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LayoutUsage {
    /// `replicas`, or a code such as `4+2`.
    pub layout: String,
    pub chunks: u64,
    /// File data, counting each chunk once.
    pub file_bytes: u64,
    /// File data in all replicas and fragments.
    pub disk_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Spill {
    pub class: String,
    pub chunks: u64,
}

/// The stripe of a coded chunk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StripeReport {
    pub code: Code,
    /// By number; `None` for a fragment that a namespace rebuild did not find.
    pub fragments: Vec<Option<FragmentReport>>,
    /// The further failures that it survives; `None` if it cannot be decoded now.
    pub redundancy: Option<u8>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FragmentReport {
    /// The ID under which its server stores it.
    pub id: ChunkId,
    pub holder: ReplicaReport,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_changes_are_bounded() {
        let received = |changes| {
            let request = SetStorage { ino: Ino::ROOT, goal: None, changes, below: None };
            crate::frame::decode_message::<SetStorage>(&rmp_serde::to_vec_named(&request).unwrap())
                .map(|it| it.changes)
                .ok()
        };
        let class = |len| Setting::Class(Some("c".repeat(len)));
        assert_eq!(
            received([vec![class(999); 999], vec![class(CLASS_MAX)]].concat()),
            Some(vec![class(CLASS_MAX)])
        );
        assert_eq!(received(vec![class(CLASS_MAX + 1)]), None);
    }
}
