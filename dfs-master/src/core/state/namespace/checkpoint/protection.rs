//! The entries of a checkpoint's protection section: quotas, the trash, snapshots with their history, and uploads.
//!
//! A version's chunk list is stored as its difference from the next newer one. Loading applies it to a copy, so the
//! versions share their memory again.

use std::sync::Arc;

use dfs_proto::admin::Goal;
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::Name;
use dfs_proto::protect::{Limit, Remover, Schedule, Subject};
use dfs_proto::units::ChunkIndex;
use serde::{Deserialize, Serialize};

use super::super::block_counts::FileBlocks;
use super::super::history::{OldEntry, Past, Span, Version};
use super::super::node::Node;
use super::super::sweep::Sweep;
use super::super::uploads::Upload;
use super::super::{
    Authority, Guarded, INO_END, Inode, Namespace, Payload, Snapshot, TrashClock, Trashed, assign, check_name,
};
use crate::core::state::table::CowTable;

/// Snapshot and trash ids stay below this, so arithmetic on them cannot overflow.
const ID_END: u64 = 1 << 62;
/// Changes of a chunk list, or trash ids, in one entry, so that a list of any size streams.
const CHANGES_MAX: usize = 4096;

/// One entry of the section.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Entry(Kind);

/// Variants and fields are append-only.
#[derive(Debug, Serialize, Deserialize)]
enum Kind {
    Head {
        trash: TrashClock,
        last_snapshot: u64,
        sweep: Option<Sweep>,
    },
    /// The order of a hard-linked inode's directories, if it is not ascending.
    Links(Ino, Vec<Ino>),
    Quota(Subject, Limit),
    Retention(Ino, u64),
    Trashed(u64, Trashed),
    Snapshot(Snapshot),
    Schedule(Ino, #[serde(with = "super::super::without_monthly")] Schedule),
    Since(Ino, u64),
    /// The versions of an inode come newest first.
    Version(Ino, StoredVersion),
    /// Changes to the chunk list and the block counts of the preceding version.
    Chunks(Ino, Vec<(u64, Option<ChunkId>)>),
    Blocks(Ino, Vec<(u64, Option<u32>)>),
    OldEntry(Ino, (u64, u64), Option<OldEntry>),
    /// This variant and those below arrived in format 8.
    Remover(u64, Remover),
    SnapshotCreator(u64, u32),
    ScheduleCreator(Ino, u32),
    UserSnapshotLimit(u32),
    /// This variant and the next arrived in format 11.
    Upload(Ino, Upload),
    /// A draft and its upload.
    Draft(Ino, Ino),
    /// A client and some of its trash entries. It arrived in format 17.
    Client(Arc<str>, Vec<u64>),
    /// A share link's key and its file. It arrived in format 18.
    TrackedFile(u64, Ino),
    /// This variant and those below arrived in format 18.
    Authority(Guarded, Authority),
    TrashAuthority(u64, Authority),
    MonthlySchedule(Ino, Schedule),
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredVersion {
    spans: Vec<Span>,
    record: Name,
    target: Option<Name>,
    xattrs: Vec<(Name, Name)>,
    goal: Goal,
}

impl StoredVersion {
    fn of(Version { spans, node }: &Version) -> StoredVersion {
        let mut record = Vec::new();
        node.inode.encode(&mut record);
        let xattrs = node.xattrs.iter().flat_map(|all| all.iter());
        StoredVersion {
            spans: spans.to_vec(),
            record: Name::from(record),
            target: node.target.as_deref().map(Name::from),
            xattrs: xattrs.map(|(name, value)| (Name::from(&name[..]), Name::from(&value[..]))).collect(),
            goal: node.goal,
        }
    }
}

/// Returns the changes that turn `from` into `to`.
fn changes<T: Copy + PartialEq>(
    from: Option<&CowTable<T>>,
    to: Option<&CowTable<T>>,
) -> Vec<(u64, Option<T>)> {
    let get = |table: Option<&CowTable<T>>, key| table?.get(key).copied();
    let removed = from.into_iter().flat_map(CowTable::iter).filter(|(key, _)| get(to, *key).is_none());
    let set = to.into_iter().flat_map(CowTable::iter).filter(|(key, value)| get(from, *key) != Some(**value));
    removed.map(|(key, _)| (key, None)).chain(set.map(|(key, value)| (key, Some(*value)))).collect()
}

impl Namespace {
    pub(crate) fn protection_entries(&self) -> impl Iterator<Item = Entry> {
        let (trash, snapshots) = (&self.trash, &self.snapshots);
        let head =
            Kind::Head { trash: trash.clock, last_snapshot: snapshots.last_id, sweep: self.history.sweep };
        let unsorted = self.links.iter().filter(|(_, list)| !list.is_sorted());
        (self.uses_protection.then_some(head).into_iter())
            .chain(unsorted.map(|(ino, list)| Kind::Links(Ino(ino), list.to_vec())))
            .chain(self.quotas().map(|(subject, limit)| Kind::Quota(subject, limit)))
            .chain(trash.retention.iter().map(|(dir, keep_s)| Kind::Retention(*dir, *keep_s)))
            .chain(trash.iter_from(0).map(|(id, entry)| Kind::Trashed(id, entry.clone())))
            .chain(snapshots.iter_from(0).map(|snapshot| Kind::Snapshot(snapshot.clone())))
            .chain(snapshots.schedules().map(|(dir, schedule)| match schedule.monthly {
                0 => Kind::Schedule(dir, schedule),
                _ => Kind::MonthlySchedule(dir, schedule),
            }))
            .chain(self.history.pasts.iter().flat_map(|(ino, past)| self.past_entries(Ino(ino), past)))
            .chain(trash.iter_from(0).filter_map(|(id, entry)| Some(Kind::Remover(id, entry.remover?))))
            .chain(self.creators.snapshots.iter().map(|((_, id), uid)| Kind::SnapshotCreator(*id, *uid)))
            .chain(self.creators.schedules.iter().map(|(dir, uid)| Kind::ScheduleCreator(*dir, *uid)))
            .chain(self.creators.limit.map(Kind::UserSnapshotLimit))
            .chain(self.uploads.iter().map(|(dir, upload)| Kind::Upload(dir, upload)))
            .chain(self.uploads.drafts.iter().map(|(draft, dir)| Kind::Draft(Ino(draft), *dir)))
            .chain(trash.ids_by_client().into_iter().flat_map(|(client, ids)| {
                Vec::from_iter(
                    ids.chunks(CHANGES_MAX).map(|ids| Kind::Client(Arc::clone(client), ids.to_vec())),
                )
            }))
            .chain(self.tracked_files.by_key.iter().map(|(key, ino)| Kind::TrackedFile(*key, *ino)))
            .chain(self.creators.authorities.iter().map(|(what, by)| Kind::Authority(*what, *by)))
            .chain(
                trash.iter_from(0).filter_map(|(id, entry)| Some(Kind::TrashAuthority(id, entry.authority?))),
            )
            .map(Entry)
    }

    fn past_entries<'a>(&'a self, ino: Ino, past: &'a Past) -> impl Iterator<Item = Kind> {
        let mut newer = (self.chunk_lists.get(ino.0), self.block_counts.of(ino).map(FileBlocks::table));
        let versions = past.versions.iter().rev().flat_map(move |version| {
            let own = (version.node.list.as_ref(), version.node.block_counts.as_ref().map(FileBlocks::table));
            let (chunks, blocks) = (changes(newer.0, own.0), changes(newer.1, own.1));
            let mut entries = vec![Kind::Version(ino, StoredVersion::of(version))];
            entries.extend(chunks.chunks(CHANGES_MAX).map(|part| Kind::Chunks(ino, part.to_vec())));
            entries.extend(blocks.chunks(CHANGES_MAX).map(|part| Kind::Blocks(ino, part.to_vec())));
            newer = own;
            entries
        });
        let entries = past.entries.iter().map(move |(key, old)| Kind::OldEntry(ino, *key, old.clone()));
        std::iter::once(Kind::Since(ino, past.since)).chain(versions).chain(entries)
    }

    /// Loads one entry into a namespace whose own section is complete. Returns `None` if the entry is invalid.
    pub(crate) fn restore_protection(&mut self, Entry(entry): Entry) -> Option<()> {
        let require = |condition: bool| condition.then_some(());
        match entry {
            Kind::Head { trash, last_snapshot, sweep } => {
                require(
                    trash.stamped_below <= trash.next_id && trash.next_id < ID_END && last_snapshot < ID_END,
                )?;
                (self.uses_protection, self.trash.clock) = (true, trash);
                (self.snapshots.last_id, self.history.sweep) = (last_snapshot, sweep);
            }
            Kind::Links(ino, list) => {
                let mut sorted = list.clone();
                sorted.sort_unstable();
                *self.links.get_mut(ino.0).filter(|found| ***found == sorted)? = Arc::new(list);
            }
            Kind::Quota(subject, limit) => self.set_quota(subject, limit),
            Kind::Retention(dir, keep_s) => self.trash.set_retention(dir, Some(keep_s)),
            Kind::Trashed(id, entry) => {
                require(id < self.trash.clock.next_id && self.trash.iter_from(id).next().is_none())?;
                require(self.inodes.contains(entry.ino))?;
                self.orphans.remove(entry.ino.0);
                self.trash.insert(id, entry);
            }
            Kind::Snapshot(snapshot) => {
                require(snapshot.id <= self.snapshots.last_id && snapshot.root.0 < INO_END)?;
                require(self.snapshots.of_inode(snapshot.ino()).is_none())?;
                self.snapshots.insert(snapshot);
            }
            Kind::Schedule(dir, schedule) | Kind::MonthlySchedule(dir, schedule) => {
                self.snapshots.set_schedule(dir, schedule);
            }
            Kind::Since(ino, since) => {
                require(ino.0 < INO_END && since <= self.snapshots.last_id)?;
                self.past_mut(ino).since = since;
            }
            Kind::Version(ino, stored) => self.restore_version(ino, stored)?,
            Kind::Chunks(ino, changes) => self.restore_list(ino, changes)?,
            Kind::Blocks(ino, changes) => self.restore_blocks(ino, changes)?,
            Kind::OldEntry(dir, key, old) => {
                require(old.as_ref().is_none_or(|old| check_name(&old.name).is_ok()))?;
                self.loaded_past(dir)?.entries.insert(key, old);
            }
            Kind::Remover(id, remover) => self.trash.set_remover(id, remover)?,
            Kind::Client(client, ids) => ids.iter().try_for_each(|id| self.trash.set_client(*id, &client))?,
            Kind::SnapshotCreator(id, uid) => {
                assign(&mut self.creators.snapshots, (self.snapshots.get(id)?.root, id), uid)
            }
            Kind::ScheduleCreator(dir, uid) => assign(&mut self.creators.schedules, dir, uid),
            Kind::Authority(what, by) => self.set_authority(what, Some(by)),
            Kind::TrashAuthority(id, by) => self.trash.entries.get_mut(id)?.authority = Some(by),
            Kind::UserSnapshotLimit(per_user) => self.creators.limit = Some(per_user),
            Kind::Upload(dir, upload) => {
                let mut dirs = upload.payer.map(|payer| payer.dir).into_iter().chain([dir]);
                require(dirs.all(|dir| self.live_dir(dir).is_ok()))?;
                self.uploads.set(dir, Some(upload));
            }
            Kind::TrackedFile(key, ino) => self.tracked_files.set(key, Some(ino)),
            Kind::Draft(draft, dir) => {
                require(self.inodes.contains(draft))?;
                self.uploads.drafts.insert(draft.0, dir);
            }
        }
        Some(())
    }

    fn loaded_past(&mut self, ino: Ino) -> Option<&mut Past> {
        self.history.pasts.get_mut(ino.0).map(Arc::make_mut)
    }

    fn restore_version(&mut self, ino: Ino, stored: StoredVersion) -> Option<()> {
        let inode = Inode::decode(&stored.record)?;
        let is_valid = |span: &Span| span.first <= span.last && span.last <= self.snapshots.last_id;
        if !stored.spans.iter().all(is_valid) || !(stored.goal.is_empty() || stored.goal.is_sound()) {
            return None;
        }
        let (list, allocated) = match self.versions(ino).first() {
            Some(newer) => (newer.node.list.clone(), newer.node.block_counts.clone()),
            None => (self.chunk_lists.get(ino.0).cloned(), self.block_counts.of(ino).cloned()),
        };
        let pairs = stored.xattrs.iter().map(|(name, value)| (Arc::from(&name[..]), Arc::from(&value[..])));
        let xattrs = (!stored.xattrs.is_empty()).then(|| self.xattr_cache.share(Arc::new(pairs.collect())));
        let target = stored.target.map(|target| Arc::from(&target[..]));
        let node =
            Node { inode, list, block_counts: allocated, target, xattrs, goal: stored.goal, settings: None };
        let versions = &mut self.loaded_past(ino)?.versions;
        versions.reserve_exact(1);
        versions.insert(0, Version { spans: stored.spans.into(), node });
        self.history.versions += 1;
        Some(())
    }

    fn restore_list(&mut self, ino: Ino, changes: Vec<(u64, Option<ChunkId>)>) -> Option<()> {
        let node = &mut self.loaded_past(ino)?.versions.first_mut()?.node;
        let mut list = node.list.take().unwrap_or_default();
        for (index, chunk) in changes {
            if chunk.is_some() && node.inode.payload != Payload::List {
                return None;
            }
            list.set(index, chunk);
        }
        node.list = Some(list).filter(|list| !list.is_empty());
        Some(())
    }

    fn restore_blocks(&mut self, ino: Ino, changes: Vec<(u64, Option<u32>)>) -> Option<()> {
        let most = self.chunk_size.blocks();
        let node = &mut self.loaded_past(ino)?.versions.first_mut()?.node;
        let mut allocated = node.block_counts.take().unwrap_or_default();
        for (index, blocks) in changes {
            if blocks.is_some_and(|blocks| blocks > most) {
                return None;
            }
            allocated.set(ChunkIndex(index), blocks);
        }
        node.block_counts = Some(allocated).filter(|allocated| !allocated.table().is_empty());
        Some(())
    }
}
