//! Refuses changes that add metadata beyond a user's limits, or near the master's memory limit. Reads, overwrites and
//! removals are never refused here.
//!
//! The leader checks before it proposes. Applying a record never depends on these limits, so stored data stays valid.

use std::collections::BTreeMap;

use dfs_proto::admin::Severity;
use dfs_proto::ids::Ino;
use dfs_proto::protect::{MemoryPressure, Subject};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::Memory;
use crate::core::state::command::Command;
use crate::core::state::dir_grants::DirCommand;
use crate::core::state::namespace::{Caller as User, INODE_BYTES, ROW_BYTES};
use crate::core::state::ops::NsCommand;
use crate::core::state::uploads::UploadCommand;

/// The percentages of the memory limit at which each pressure begins. The rest is for checkpoints and requests.
const THRESHOLDS: [(u64, MemoryPressure); 3] =
    [(90, MemoryPressure::Everyone), (80, MemoryPressure::AllUsers), (70, MemoryPressure::LargeUsers)];
/// A pressure ends this many percentage points below its threshold.
const HYSTERESIS: u64 = 2;
/// Each kind of a user's metadata may take this fraction of the memory limit.
const USER_SHARE: u64 = 8;
/// A user with more than this fraction of the memory limit is large.
const LARGE_SHARE: u64 = 32;
/// The least time between two events about one subject's limit.
const EVENT_EVERY_MS: u64 = 600_000;

#[derive(Debug, Default)]
pub(crate) struct Growth {
    memory: Memory,
    pressure: MemoryPressure,
    /// When the recent events about limits were recorded.
    reported: BTreeMap<Subject, Micros>,
}

impl Growth {
    pub(crate) fn memory(&self) -> Memory {
        self.memory
    }

    pub(crate) fn pressure(&self) -> MemoryPressure {
        self.pressure
    }

    /// Returns the most bytes of each kind of metadata that a user other than root may have.
    pub(crate) fn user_share(&self) -> u64 {
        if self.memory.limit == 0 { u64::MAX } else { self.memory.limit / USER_SHARE }
    }

    /// Returns the bytes of metadata above which a user is large.
    pub(crate) fn large_share(&self) -> u64 {
        self.memory.limit / LARGE_SHARE
    }
}

impl Core {
    pub(crate) fn memory_measured(&mut self, memory: Memory) {
        let (growth, percent) =
            (&mut self.engine.growth, memory.used.saturating_mul(100).checked_div(memory.limit));
        let before = growth.pressure;
        let is_reached = |(threshold, level): &(u64, MemoryPressure)| {
            percent.unwrap_or(0) >= if *level <= before { threshold - HYSTERESIS } else { *threshold }
        };
        let pressure = THRESHOLDS.into_iter().find(is_reached).map(|(_, level)| level).unwrap_or_default();
        (growth.memory, growth.pressure) = (memory, pressure);
        if pressure != before {
            let severity = if pressure == MemoryPressure::None { Severity::Info } else { Severity::Error };
            let (used, limit) = (memory.used >> 20, memory.limit >> 20);
            let message = format!("the master uses {used} of {limit} MiB of memory; {}", pressure.text());
            if self.is_leading() {
                self.event(severity, "memory-pressure", &message);
            } else {
                log::warn!("{message} if it becomes the leader");
            }
        }
    }

    /// Fails with `NoSpace` if the master lacks the memory or the disk space for more of this user's metadata.
    pub(crate) fn check_memory(&self, uid: u32) -> Result<(), Status> {
        if self.is_log_full() { Err(Status::NoSpace) } else { self.check_pressure(uid) }
    }

    fn check_pressure(&self, uid: u32) -> Result<(), Status> {
        let (growth, ns, user) = (&self.engine.growth, &self.state.ns, Subject::User(uid));
        let is_refused = match growth.pressure {
            MemoryPressure::None => false,
            MemoryPressure::LargeUsers => {
                let (footprint, inodes) = (ns.footprint(user), ns.used_by(user).inodes);
                uid != 0
                    && inodes * INODE_BYTES + footprint.attributes + footprint.trash > growth.large_share()
            }
            MemoryPressure::AllUsers => uid != 0,
            MemoryPressure::Everyone => true,
        };
        if is_refused { Err(Status::NoSpace) } else { Ok(()) }
    }

    /// Checks a command that is about to be proposed. Snapshots and copies are checked when they are requested.
    pub(super) fn check_growth(&mut self, command: &Command) -> Result<(), Status> {
        match command {
            Command::Ns(command) => self.check_ns_growth(command),
            Command::Create { create, .. } => self.check_memory(create.by.uid),
            Command::Stage { stage, .. }
            | Command::Dirs(DirCommand::Stage { stage, .. } | DirCommand::StageBatch { stage, .. })
            | Command::Upload(UploadCommand::Join { stage, .. }) => self.check_pressure(stage.by.uid),
            Command::Publish { publish, .. } => match &publish.xattr {
                Some((_, value)) if value.len() as u64 > INODE_BYTES => {
                    self.check_attributes(publish.parent, Some(publish.ino), &publish.by, value.len() as u64)
                }
                _ => Ok(()),
            },
            // Writers have been told that their data was accepted, so new chunks are refused last. A spare replaces one.
            Command::Allocate { index, .. } if !index.is_spare() => self.check_pressure(0),
            _ => Ok(()),
        }
    }

    fn check_ns_growth(&mut self, command: &NsCommand) -> Result<(), Status> {
        let ns = &self.state.ns;
        ns.check_depth(command)?;
        let dir_of = |ino| ns.inode(ino).map(|inode| ns.charged_dir(ino, &inode));
        match command {
            NsCommand::Mkdir(op) => self.check_memory(op.by.uid),
            NsCommand::Mknod(op) => self.check_memory(op.by.uid),
            NsCommand::CreateUnnamed(op) => self.check_memory(op.by.uid),
            NsCommand::Share(_) => self.check_memory(0),
            NsCommand::Symlink(op) => {
                let more = (op.target.len() as u64).saturating_sub(INODE_BYTES);
                self.check_attributes(op.parent, None, &op.by, more)
            }
            NsCommand::Link(op) => self.check_attributes(dir_of(op.ino)?, Some(op.ino), &op.by, ROW_BYTES),
            NsCommand::Setxattr(op) => {
                let old = ns.xattrs_of(op.ino).and_then(|all| all.get(op.name.as_slice()));
                let old = old.map_or(0, |value| ROW_BYTES + value.len() as u64);
                match (ROW_BYTES + op.value.len() as u64).saturating_sub(old) {
                    0 => Ok(()),
                    more => self.check_attributes(dir_of(op.ino)?, Some(op.ino), &op.by, more),
                }
            }
            _ => Ok(()),
        }
    }

    /// Checks that an inode in `dir`, or else a new one of the user's, may get more attributes.
    fn check_attributes(&mut self, dir: Ino, ino: Option<Ino>, by: &User, more: u64) -> Result<(), Status> {
        self.check_memory(by.uid)?;
        let inode = ino.map(|ino| self.state.ns.inode(ino)).transpose()?;
        let owners = inode.map_or((by.uid, by.gid), |inode| (inode.uid, inode.gid));
        self.check_metadata_room(dir, owners, by.uid, more)
    }

    /// Fails with `Quota` unless `more` bytes of attributes fit into `dir` and the limits of these owners.
    pub(crate) fn check_metadata_room(
        &mut self,
        dir: Ino,
        (uid, gid): (u32, u32),
        by: u32,
        more: u64,
    ) -> Result<(), Status> {
        let ns = &self.state.ns;
        let quotas = ns.quotas_above(dir).chain([Subject::User(uid), Subject::Group(gid)]);
        let share = (uid != 0 && by != 0).then(|| (Subject::User(uid), self.engine.growth.user_share()));
        let mut limits =
            quotas.filter_map(|subject| Some((subject, ns.metadata_limit(subject)?))).chain(share);
        let full =
            limits.find(|(subject, limit)| more > 0 && ns.footprint(*subject).attributes + more > *limit);
        drop(limits);
        let Some((subject, limit)) = full else { return self.check_trash_backlog(dir, uid, more) };
        let (now, reported) = (self.now.mono, &mut self.engine.growth.reported);
        reported.retain(|_, at| now.ms_since(*at) < EVENT_EVERY_MS);
        if let std::collections::btree_map::Entry::Vacant(entry) = reported.entry(subject) {
            entry.insert(now);
            let label = match subject {
                Subject::Directory(dir) => format!("directory inode {dir}"),
                Subject::User(uid) => format!("user {uid}"),
                Subject::Group(gid) => format!("group {gid}"),
            };
            let message = format!(
                "the extended attributes, symlinks and hard links of {label} have reached their limit of {} MiB",
                limit >> 20
            );
            self.event(Severity::Warning, "metadata-limit", &message);
        }
        Err(Status::Quota)
    }

    /// Delays large attributes while the purge of an oversized trash lags far behind.
    fn check_trash_backlog(&self, dir: Ino, uid: u32, more: u64) -> Result<(), Status> {
        let ns = &self.state.ns;
        let is_behind =
            |subject| ns.metadata_limit(subject).is_some_and(|limit| ns.footprint(subject).trash / 2 > limit);
        let mut subjects = ns.quotas_above(dir).chain([Subject::User(uid)]);
        if more > INODE_BYTES && subjects.any(is_behind) { Err(Status::Overloaded) } else { Ok(()) }
    }
}
