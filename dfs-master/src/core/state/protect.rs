//! The log commands for quotas, the trash and snapshots, and the references that those hold on chunks.

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::{FileKind, Name};
use dfs_proto::planted;
use dfs_proto::protect::{Limit, Schedule, SnapshotKind, Subject, Undelete, Usage};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, Timespec};
use serde::{Deserialize, Serialize};

use super::State;
use super::chunks::{ChunkMeta, ChunkSlot};
use super::namespace::{Authority, Caller, Guarded, Setting, Snapshot, assign, check_name};
use super::ops::CopyStep;

/// The most chunk slots that clones and restores give one chunk.
pub const CLONES_MAX: usize = 4096;

/// Variants and fields are append-only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ProtectCommand {
    SetQuota {
        subject: Subject,
        limit: Limit,
    },
    SetRetention {
        dir: Ino,
        keep_s: Option<u64>,
    },
    /// Advances the trash's clock.
    AgeTrash {
        now_s: u64,
    },
    Purge {
        ids: Vec<u64>,
    },
    /// Skips the entries that cannot be restored.
    Undelete {
        entries: Vec<Undelete>,
        by: Caller,
    },
    CreateSnapshot(NewSnapshot),
    DeleteSnapshots {
        ids: Vec<u64>,
    },
    /// Drops the next batch of history that no snapshot needs.
    Sweep,
    SetSchedule {
        dir: Ino,
        #[serde(with = "super::namespace::without_monthly")]
        schedule: Schedule,
    },
    /// Stops at the first step that fails. Unlike in any other command, the steps before it stay in effect.
    Copy {
        steps: Vec<CopyStep>,
        uid: u32,
    },
    /// [`ProtectCommand::CreateSnapshot`], charged to a user.
    CreateUserSnapshot(NewSnapshot, u32),
    /// [`ProtectCommand::SetSchedule`] with snapshots that are charged to a user.
    SetUserSchedule {
        dir: Ino,
        #[serde(with = "super::namespace::without_monthly")]
        schedule: Schedule,
        uid: u32,
    },
    LimitUserSnapshots {
        per_user: u32,
    },
    /// From this record on, a file keeps its data version when its mtime is set.
    KeepDataVersions,
    TrackFile {
        key: u64,
        ino: Option<Ino>,
    },
    /// Changes a setting, unless a higher authority protects it. A schedule's snapshots are charged to `uid`.
    Set {
        setting: Setting,
        uid: u32,
        by: Authority,
    },
    /// [`ProtectCommand::CreateSnapshot`] by [`Authority::Admin`].
    CreateAdminSnapshot(NewSnapshot),
}

impl ProtectCommand {
    /// Returns the snapshot that the command creates.
    pub(crate) fn new_snapshot(&self) -> Option<&NewSnapshot> {
        match self {
            ProtectCommand::CreateSnapshot(new)
            | ProtectCommand::CreateUserSnapshot(new, _)
            | ProtectCommand::CreateAdminSnapshot(new) => Some(new),
            _ => None,
        }
    }

    /// Returns the command of an earlier format that has the same effect, but stores no authority.
    pub(crate) fn without_authority(self) -> ProtectCommand {
        match self {
            ProtectCommand::Set { setting, uid, .. } => match setting {
                Setting::Schedule(dir, schedule) | Setting::MonthlySchedule(dir, schedule) => {
                    ProtectCommand::SetUserSchedule { dir, schedule, uid }
                }
                Setting::Retention(dir, keep_s) => ProtectCommand::SetRetention { dir, keep_s },
                Setting::DefaultRetention(keep_s) => {
                    ProtectCommand::SetRetention { dir: Ino::ROOT, keep_s: Some(keep_s) }
                }
                Setting::Quota(subject, limit) => ProtectCommand::SetQuota { subject, limit },
                Setting::SnapshotLimit(per_user) => ProtectCommand::LimitUserSnapshots { per_user },
            },
            ProtectCommand::CreateAdminSnapshot(new) => ProtectCommand::CreateSnapshot(new),
            command => command,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewSnapshot {
    pub root: Ino,
    /// Empty for a temporary snapshot.
    pub name: Name,
    pub kind: SnapshotKind,
    pub token: u64,
    /// Chunks beyond the end of their files that clients can still write. The command fails with `Recovering` if a
    /// commit has reached one meanwhile (P2).
    pub writable: Vec<ChunkId>,
    /// The clients whose buffered writes it may lack.
    pub unresponsive: Vec<String>,
    /// The user to charge, while the leader prepares the snapshot. The log has it in
    /// [`ProtectCommand::CreateUserSnapshot`].
    #[serde(skip)]
    pub creator: u32,
}

impl State {
    /// Returns the chunks that have lost a reference.
    pub(super) fn apply_protect(
        &mut self,
        command: &ProtectCommand,
        now: Timespec,
    ) -> Result<Vec<ChunkId>, Status> {
        self.ns.uses_protection = true;
        match *command {
            ProtectCommand::SetQuota { subject, limit } => {
                if let Subject::Directory(dir) = subject {
                    self.ns.live_dir(dir)?;
                }
                self.ns.set_quota(subject, limit);
            }
            ProtectCommand::SetRetention { dir, keep_s } => {
                self.ns.live_dir(dir)?;
                self.ns.trash.set_retention(dir, keep_s);
            }
            ProtectCommand::AgeTrash { now_s } => self.ns.trash.advance(now_s),
            ProtectCommand::Purge { ref ids } => ids.iter().for_each(|id| self.ns.purge(*id)),
            ProtectCommand::Undelete { ref entries, ref by } => {
                for entry in entries {
                    // The leader derives each entry's result from the state.
                    let _skipped = self.ns.undelete(entry, by, now);
                }
            }
            ProtectCommand::CreateSnapshot(ref new) => self.create_snapshot(new, 0, now)?,
            ProtectCommand::CreateUserSnapshot(ref new, uid) => self.create_snapshot(new, uid, now)?,
            ProtectCommand::CreateAdminSnapshot(ref new) => {
                self.create_snapshot(new, 0, now)?;
                if let Some(id) = self.ns.snapshots.with_token(new.root, new.token).map(|it| it.id) {
                    self.ns.set_authority(Guarded::Snapshot(id), Some(Authority::Admin));
                }
            }
            ProtectCommand::Set { setting, by, .. } => {
                // A higher authority's record may have been in flight when the leader checked this one.
                self.ns.check_setting(setting, by).map_err(|_| Status::NotPermitted)?;
                let (what, authority) = self.ns.authority_after(setting, by);
                self.apply_protect(&command.clone().without_authority(), now)?;
                self.ns.set_authority(what, authority);
                if let (Guarded::Schedule(dir), Some(Authority::Admin)) = (what, authority) {
                    self.adopt_scheduled(dir);
                }
            }
            ProtectCommand::DeleteSnapshots { ref ids } => {
                for id in ids {
                    self.ns.audit(|ns| ns.describe_snapshot("snapshot-delete", *id));
                    self.ns.delete_snapshot(*id);
                }
            }
            ProtectCommand::Sweep => return Ok(self.ns.sweep()),
            ProtectCommand::SetSchedule { dir, schedule } => self.set_schedule(dir, schedule, 0)?,
            ProtectCommand::SetUserSchedule { dir, schedule, uid } => {
                self.set_schedule(dir, schedule, uid)?
            }
            ProtectCommand::LimitUserSnapshots { per_user } => self.ns.creators.limit = Some(per_user),
            ProtectCommand::TrackFile { key, ino } => self.ns.tracked_files.set(key, ino),
            ProtectCommand::KeepDataVersions => self.ns.keeps_data_versions = true,
            ProtectCommand::Copy { ref steps, uid } => {
                steps.iter().try_for_each(|step| self.copy(step, uid, now))?
            }
        }
        Ok(Vec::new())
    }

    fn set_schedule(&mut self, dir: Ino, schedule: Schedule, uid: u32) -> Result<(), Status> {
        self.ns.live_dir(dir)?;
        self.ns.snapshots.set_schedule(dir, schedule);
        assign(&mut self.ns.creators.schedules, dir, if schedule == Schedule::default() { 0 } else { uid });
        Ok(())
    }

    /// Gives the administrator the snapshots of root's earlier schedule, which may be the same one before an upgrade.
    fn adopt_scheduled(&mut self, dir: Ino) {
        let scheduled = self.ns.snapshots.listed(dir).filter(|it| it.kind != SnapshotKind::Manual);
        for what in Vec::from_iter(scheduled.map(|it| Guarded::Snapshot(it.id))) {
            if self.ns.authority_of(what) == Authority::Root {
                self.ns.set_authority(what, Some(Authority::Admin));
            }
        }
    }

    /// Checks the conditions of a new snapshot that do not depend on writers.
    pub(crate) fn check_snapshot(&self, new: &NewSnapshot) -> Result<(), Status> {
        if new.root.is_in_snapshot() {
            return Err(Status::ReadOnly);
        }
        if new.kind != SnapshotKind::Temporary {
            check_name(&new.name)?;
            self.ns.live_dir(new.root)?;
        } else if self.ns.inode(new.root)?.nlink == 0 {
            return Err(Status::NotFound);
        }
        self.ns.snapshots.check_new(new.root, &new.name)
    }

    fn create_snapshot(&mut self, new: &NewSnapshot, uid: u32, created: Timespec) -> Result<(), Status> {
        let NewSnapshot { root, kind, token, .. } = *new;
        if self.ns.snapshots.with_token(root, token).is_some() {
            return Ok(());
        }
        self.check_snapshot(new)?;
        let is_committed =
            |chunk: &ChunkId| self.chunks.get(*chunk).is_some_and(|meta| self.is_committed(*chunk, &meta));
        if new.writable.iter().any(is_committed)
            || self.ns.intents().any(|(ino, _)| self.ns.is_below(root, ino))
        {
            return Err(Status::Recovering);
        }
        let usage =
            Usage { trash_inodes: 0, trash_bytes: 0, ..self.ns.without_uploads(root, self.ns.usage(root)?) };
        let (id, name, next_ino) = (self.ns.snapshots.take_id(), new.name.clone(), self.ns.next_ino);
        let unresponsive = new.unresponsive.clone();
        assign(&mut self.ns.creators.snapshots, (root, id), uid);
        let snapshot = Snapshot { id, root, name, kind, created, next_ino, token, usage, unresponsive };
        self.ns.snapshots.insert(snapshot);
        self.ns.audit(|ns| ns.describe_snapshot("snapshot-create", id));
        Ok(())
    }

    fn copy(&mut self, step: &CopyStep, uid: u32, now: Timespec) -> Result<(), Status> {
        if self.ns.subtrees().marking().is_some() {
            return Err(Status::Recovering);
        }
        if let CopyStep::Create { from, .. } | CopyStep::Restore { from, .. } = *step
            && self.ns.inode(from)?.kind == FileKind::File
        {
            for (_, chunk) in self.ns.chunks(from, ChunkIndex(0), u64::MAX)? {
                if self.chunks.get(chunk).ok_or(Status::NoChunk)?.others.len() >= CLONES_MAX {
                    return Err(Status::TooManyLinks);
                }
            }
        }
        step.apply(&mut self.ns, uid, now)?.into_iter().for_each(|ino| self.reference_chunks(ino));
        self.ns.audit(|ns| ns.describe_copy(step, uid));
        if let CopyStep::Remove { ino, .. } = *step {
            self.dir_grants.remove(ino);
        }
        Ok(())
    }

    /// Adds a new file, which was stored with the chunks of another, to their references.
    pub(super) fn reference_chunks(&mut self, ino: Ino) {
        for (index, chunk) in self.ns.chunks(ino, ChunkIndex(0), u64::MAX).unwrap_or_default() {
            self.chunks.update(chunk, |meta| meta.others.push(ChunkSlot { ino, index }));
        }
    }

    /// Returns whether the chunk starts below the size of its first file, or is in a saved version of it.
    pub(crate) fn is_committed(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let size = self.ns.getattr(meta.ino).map_or(0, |attr| attr.size);
        meta.index.0 < self.ns.chunk_size().chunks_for(size)
            || self.ns.is_saved_chunk(meta.ino, meta.index, chunk)
    }

    /// Returns whether the chunk must not be written in place, because it is shared (I19) or a snapshot holds it (P3).
    #[must_use]
    pub fn is_immutable(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        meta.is_shared()
            || meta.is_coded()
            || (!planted!(WriteToHeldChunk) && self.ns.is_held(meta.ino, meta.index, chunk))
    }

    /// Returns whether the live file or one of its saved versions has the chunk in this slot.
    pub(super) fn is_referenced(&self, chunk: ChunkId, slot: ChunkSlot) -> bool {
        self.ns.chunk_at(slot.ino, slot.index) == Ok(Some(chunk))
            || (!planted!(TombstoneForHeldChunk) && self.ns.is_saved_chunk(slot.ino, slot.index, chunk))
    }

    /// Returns the inodes through which clients may read the chunk: the files that reference it, and their numbers in snapshots.
    pub(crate) fn inos_showing<'a>(
        &'a self,
        chunk: ChunkId,
        meta: &'a ChunkMeta,
    ) -> impl Iterator<Item = Ino> + 'a {
        let in_snapshots =
            meta.slots().flat_map(move |slot| self.ns.numbers_holding(slot.ino, slot.index, chunk));
        meta.slots().map(|slot| slot.ino).chain(in_snapshots)
    }

    /// Returns, for each reference to the chunk, an inode that shows it: the live file, or else one in a snapshot.
    pub(crate) fn visible_slots<'a>(
        &'a self,
        chunk: ChunkId,
        meta: &'a ChunkMeta,
    ) -> impl Iterator<Item = ChunkSlot> + 'a {
        meta.slots().filter_map(move |slot| {
            if self.ns.chunk_at(slot.ino, slot.index) == Ok(Some(chunk)) {
                return Some(slot);
            }
            Some(ChunkSlot { ino: self.ns.numbers_holding(slot.ino, slot.index, chunk).pop()?, ..slot })
        })
    }
}
