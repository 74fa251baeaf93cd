//! Accumulates a check's counts and findings, and formats the object names in findings.

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};

use dfs_proto::admin::{Finding, FindingKind, GOAL_MAX, Looked};
use dfs_proto::ids::{ChunkId, Ino, ServerNum};

use crate::core::state::namespace::{Namespace, Totals};
use crate::core::state::table::CowTable;

/// The maximum number of buffered findings. Further ones are only counted.
const FOUND_MAX: usize = 10_000;
/// The maximum number of findings that include a path. Resolving a path searches every directory on it.
const PATHS_MAX: u32 = 32;
/// The maximum depth to which a path is resolved.
const DEPTH_MAX: usize = 64;

/// Whether a directory is known to be reachable from the root.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Reached {
    #[default]
    Unknown,
    /// On the path that is being followed.
    OnPath,
    Yes,
    No,
}

/// Facts about an inode that the check has collected.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Seen {
    /// The number of entries that refer to it.
    pub(super) names: u32,
    /// The number of its subdirectories.
    pub(super) subdirs: u32,
    pub(super) is_dir: bool,
    pub(super) reached: Reached,
}

/// The counts of a check.
#[derive(Debug, Default)]
pub(super) struct Book {
    pub(super) seen: CowTable<Seen>,
    /// The number of references to each chunk.
    pub(super) ref_counts: CowTable<u32>,
    /// The number of replicas on each server.
    pub(super) replicas: BTreeMap<ServerNum, u64>,
    pub(super) directories: u64,
    /// The number of inodes with each explicit goal. Index 0 counts entries that set no goal.
    pub(super) goals: [u64; GOAL_MAX as usize + 1],
    pub(super) totals: Totals,
    pub(super) versions: u64,
    pub(super) looked: Looked,
    /// The directories that the check of reachability is following upwards.
    pub(super) path: Vec<Ino>,
    /// The next ancestor on that path, or `None` between two paths.
    pub(super) up: Option<Ino>,
    found: Vec<Finding>,
    more: u64,
    paths: u32,
}

impl Book {
    pub(super) fn seen_mut(&mut self, ino: Ino) -> &mut Seen {
        self.seen.get_or_default(ino.0)
    }

    pub(super) fn seen(&self, ino: Ino) -> Seen {
        self.seen.get(ino.0).copied().unwrap_or_default()
    }

    pub(super) fn count_reference(&mut self, chunk: ChunkId) {
        let ref_count = self.ref_counts.get(chunk.0).copied().unwrap_or(0);
        self.ref_counts.insert(chunk.0, ref_count.saturating_add(1));
    }

    pub(super) fn find(&mut self, kind: FindingKind, object: impl Display, what: impl Display) {
        if self.found.len() < FOUND_MAX {
            self.found.push(Finding { kind, object: object.to_string(), what: what.to_string() });
        } else {
            self.more += 1;
        }
    }

    /// Records a finding if a stored counter differs from the recount.
    pub(super) fn compare<T: PartialEq + Debug>(&mut self, object: impl Display, stored: T, counted: T) {
        if stored != counted {
            self.find(FindingKind::Counter, object, format!("counter {stored:?}, counted {counted:?}"));
        }
    }

    /// Records a finding about an inode.
    pub(super) fn find_ino(&mut self, ns: &Namespace, kind: FindingKind, ino: Ino, what: impl Display) {
        let object = self.name_of(ns, ino);
        self.find(kind, object, what);
    }

    /// Records a finding about a chunk.
    pub(super) fn find_chunk(&mut self, kind: FindingKind, chunk: ChunkId, what: impl Display) {
        self.find(kind, format!("chunk {chunk}"), what);
    }

    pub(super) fn take(&mut self, most: usize) -> (Vec<Finding>, u64) {
        let rest = self.found.split_off(most.min(self.found.len()));
        (std::mem::replace(&mut self.found, rest), std::mem::take(&mut self.more))
    }

    pub(super) fn has_findings(&self) -> bool {
        !self.found.is_empty()
    }

    fn name_of(&mut self, ns: &Namespace, ino: Ino) -> String {
        self.paths += 1;
        let path = if self.paths <= PATHS_MAX { short_path(ns, ino) } else { None };
        match path {
            Some(path) => format!("inode {ino} ({path})"),
            None => format!("inode {ino}"),
        }
    }
}

/// Returns the inode's path. The depth is bounded, because a corrupt tree may have cycles.
fn short_path(ns: &Namespace, ino: Ino) -> Option<String> {
    if ino.is_in_snapshot() {
        return ns.path_of(ino).map(|path| String::from_utf8_lossy(&path).into_owned());
    }
    let mut path = String::new();
    let mut at = ino;
    for _ in 0..DEPTH_MAX {
        if at == Ino::ROOT {
            return Some(if path.is_empty() { "/".to_owned() } else { path });
        }
        let parent = ns.inode(at).ok()?.parent;
        let entry = ns.directories.get(parent.0)?.from(0).find(|entry| entry.ino == at)?;
        path = format!("/{}{path}", String::from_utf8_lossy(entry.name));
        at = parent;
    }
    None
}
