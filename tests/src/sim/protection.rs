//! Snapshots, trash and quotas in a simulated run: the settings that the seed draws, and the records that the oracles need.
//!
//! `operator` gives the orders, `inspect` reads snapshots and clones, and `finish` judges them and checks for leaks.
//! [`degraded`] crosses these features with a lasting fault.

pub(super) mod tree;
pub(super) mod inspect;
pub(super) mod operator;
pub(super) mod finish;
pub mod degraded;

use std::collections::BTreeMap;
use std::ops::Range;

use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::protect::{SnapshotCreated, TRASH_KEEP_DEFAULT_S, TrashEntry};
use dfs_sim_disk::Rng;

use self::tree::Tree;
use super::geometry::Geometry;
use super::{Options, World};
use crate::model::cut::{Contents, Track};
use crate::model::{FileNum, Tick};

/// The directory in the root that holds one directory per journal.
pub(super) const JOURNALS: &str = "journals";
/// The file number in every journal record.
pub(super) const JOURNAL_FILE: FileNum = FileNum(1_000);
/// With larger chunks, reading whole trees is too slow.
const CHUNK_BYTES_MAX: u32 = 8 << 20;
/// The master's state is checked after this many records.
const CHECK_EVERY: u64 = 40;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Quotas {
    None,
    /// Limits on everything that are never reached. Writers need allowances, and no call may fail with EDQUOT.
    Generous,
    /// Limits on the journals that are reached often.
    Tight,
}

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Programs write journals, and an operator takes snapshots, clones them and restores from the trash.
    pub snapshots: bool,
    pub trash_keep_s: u64,
    pub quotas: Quotas,
    /// The run ends with the [`degraded`] phase.
    pub degraded: bool,
}

impl Settings {
    pub(super) fn draw(seed: u64, geometry: Geometry, options: &Options) -> Settings {
        let mut rng = Rng::new(seed.rotate_left(32));
        let is_wanted = options.snapshots || seed % 23 % 3 == 2;
        let snapshots = is_wanted && geometry.chunk_size.bytes() <= CHUNK_BYTES_MAX;
        let trash_keep_s = match rng.below(3) {
            0 => 0,
            1 => 1 + rng.below(4),
            _ => TRASH_KEEP_DEFAULT_S,
        };
        let quotas = match rng.below(4) {
            0 => Quotas::Generous,
            1 if snapshots => Quotas::Tight,
            _ => Quotas::None,
        };
        let degraded = options.degraded.unwrap_or(options.faults && rng.below(4) == 0);
        Settings { snapshots, trash_keep_s, quotas, degraded }
    }
}

/// How much the oracles judged. A test uses it to see that they are not idle.
#[derive(Clone, Copy, Debug, Default)]
pub struct Judged {
    pub snapshots: u64,
    /// Trees made by a clone or a restore from a snapshot.
    pub clones: u64,
    /// Files restored from the trash.
    pub restores: u64,
    /// Changes that ended during a lasting fault.
    pub degraded_changes: u64,
}

impl std::ops::AddAssign for Judged {
    fn add_assign(&mut self, other: Judged) {
        self.snapshots += other.snapshots;
        self.clones += other.clones;
        self.restores += other.restores;
        self.degraded_changes += other.degraded_changes;
    }
}

/// One directory of a journal program.
#[derive(Debug)]
pub(super) struct Journal {
    pub(super) client: u16,
    dir: Ino,
    pub(super) track: Track,
    /// A file for other clients to open.
    pub(super) last_written: Option<Ino>,
    /// The last contents of files that were unlinked or replaced.
    pub(super) removed: BTreeMap<Ino, Contents>,
    /// The contents that files had before a truncation to zero.
    pub(super) truncated: Vec<Contents>,
    /// A truncation to zero may have discarded buffered writes, so the versions in the trash are unknown.
    pub(super) truncates_unflushed: bool,
}

impl Journal {
    pub(super) fn new(client: u16, dir: Ino) -> Journal {
        let (track, removed, truncated) = Default::default();
        Journal { client, dir, track, last_written: None, removed, truncated, truncates_unflushed: false }
    }
}

#[derive(Debug)]
struct Snapshot {
    /// The root or the journals' directory.
    root: Ino,
    /// From the first request to the reply.
    during: Range<Tick>,
    created: SnapshotCreated,
    /// The result of the first complete read.
    tree: Option<Tree>,
    reads: u32,
    /// Its deletion was requested.
    is_deleted: bool,
}

/// A directory in the root into which the operator copies the journals of a snapshot.
#[derive(Debug)]
struct Cloned {
    name: String,
    /// An index into [`Protection::snapshots`]. `None` while a copy is in progress, or after it failed.
    source: Option<usize>,
    /// The number of copies into it that have begun.
    copies: u32,
    /// It was read since the last of them.
    is_read: bool,
}

#[derive(Debug, Default)]
pub(super) struct Protection {
    pub(super) journals_dir: Option<Ino>,
    pub(super) journals: BTreeMap<String, Journal>,
    snapshots: Vec<Snapshot>,
    clones: Vec<Cloned>,
    restored: Vec<TrashEntry>,
    checked: LogIndex,
    pub(super) judged: Judged,
}

impl World {
    /// Runs the master's consistency check now and then. It recounts usage and the references to chunks.
    pub(super) fn check_state(&mut self) -> Option<(&'static str, String)> {
        let state = self.masters.state()?;
        if state.applied.0.abs_diff(self.protection.checked.0) < CHECK_EVERY {
            return None;
        }
        self.protection.checked = state.applied;
        let findings = state.check().err()?;
        Some(("state", format!("at {}: {findings:?}", state.applied)))
    }
}
