//! The log commands of storage classes and erasure coding, and the layout that a chunk's files ask for.
//!
//! A command that has raced with a change of its chunk fails and changes nothing. The leader then discards its fragments.

mod checkpoint;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::admin::{Cold, Goal, SetStorage, Setting, Settings};
use dfs_proto::coding::Shape;
use dfs_proto::control::FRAGMENT_VERSION;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, OpenNum, ServerNum};
use dfs_proto::status::Status;
use serde::{Deserialize, Serialize};

pub(super) use self::checkpoint::StorageReader;
use super::apply::At;
use super::chunks::{ChunkMeta, ChunkState, Fragment, Layout, MEMBERS_MAX, Members, Stripe};
use super::namespace::has_goal;
use super::{State, ops};

#[derive(Clone, Debug, Default)]
pub struct Storage {
    /// The class of the servers that load-driven replicas prefer.
    pub hot_class: Option<String>,
    /// The fragments that are being built, with their servers. They belong to no stripe yet.
    pub reserved: Arc<BTreeMap<ChunkId, ServerNum>>,
}

/// The logged state of a finalized chunk that a conversion started from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Basis {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub digest: u128,
}

impl Basis {
    #[must_use]
    pub fn of(chunk: ChunkId, meta: &ChunkMeta) -> Basis {
        let ChunkMeta { version, config, open_num, digest, .. } = *meta;
        Basis { chunk, version, config, open_num, digest }
    }

    /// Returns whether the chunk is as it was, with no change of its members in progress.
    #[must_use]
    pub fn is_current(&self, meta: &ChunkMeta) -> bool {
        let is_quiet = !meta.open && meta.is_active() && meta.learners.is_empty() && meta.leaving.is_none();
        is_quiet && Basis::of(self.chunk, meta) == *self
    }
}

/// Variants and fields are append-only.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum StorageCommand {
    /// Changes the settings of files and directories, and their goal if one is given.
    Set {
        inos: Vec<Ino>,
        goal: Option<Goal>,
        changes: Vec<Setting>,
    },
    SetHotClass(Option<String>),
    /// Allocates fragments before they are built, so that no server has one that the log does not know.
    Reserve {
        fragments: Vec<(ChunkId, ServerNum)>,
    },
    /// Creates tombstones for reserved fragments.
    Discard {
        fragments: Vec<ChunkId>,
    },
    /// Makes reserved and verified fragments, by number and with their digests, the chunk's only pieces.
    Encode {
        basis: Basis,
        shape: Shape,
        fragments: Vec<(ChunkId, u128)>,
    },
    /// Puts a reserved fragment in the place of a stripe's.
    Replace {
        basis: Basis,
        number: u8,
        fragment: ChunkId,
        digest: u128,
    },
    /// Sets the replicas beside a stripe.
    SetReplicas {
        basis: Basis,
        members: Vec<ServerNum>,
    },
    /// Drops the stripe of a chunk that has replicas.
    Decode {
        basis: Basis,
    },
    /// Makes fragments that this log has not known, and any of its own, the only pieces of a damaged chunk. `version` is its fence.
    Adopt {
        chunk: ChunkId,
        version: ChunkVersion,
        config: ConfigNum,
        open_num: OpenNum,
        digest: u128,
        stripe: Stripe,
    },
}

impl StorageCommand {
    /// Returns the chunk whose layout the command changes.
    #[must_use]
    pub fn basis(&self) -> Option<&Basis> {
        match self {
            StorageCommand::Encode { basis, .. }
            | StorageCommand::Replace { basis, .. }
            | StorageCommand::SetReplicas { basis, .. }
            | StorageCommand::Decode { basis } => Some(basis),
            StorageCommand::Set { .. }
            | StorageCommand::SetHotClass(_)
            | StorageCommand::Reserve { .. }
            | StorageCommand::Adopt { .. }
            | StorageCommand::Discard { .. } => None,
        }
    }
}

impl State {
    /// Returns the fragments that have received tombstones.
    pub(super) fn apply_storage(&mut self, at: At, command: &StorageCommand) -> Result<Vec<ChunkId>, Status> {
        let mut dropped = Dropped::new();
        match command {
            StorageCommand::Set { inos, goal, changes } => self.change_settings(inos, *goal, changes)?,
            StorageCommand::SetHotClass(class) => self.storage.hot_class.clone_from(class),
            StorageCommand::Reserve { fragments } => {
                for (id, server) in fragments {
                    let is_new = self.knows_id(*id) && self.is_unused_id(*id);
                    assert!(is_new, "I1: {id} is not free for a fragment");
                    Arc::make_mut(&mut self.storage.reserved).insert(*id, *server);
                }
            }
            StorageCommand::Discard { fragments } => {
                let reserved = Arc::make_mut(&mut self.storage.reserved);
                dropped.extend(fragments.iter().filter_map(|id| reserved.remove_entry(id)));
            }
            StorageCommand::Encode { basis, shape, fragments } => {
                dropped = self.encode(basis, *shape, fragments)?
            }
            StorageCommand::Replace { basis, number, fragment, digest } => {
                dropped = self.replace_fragment(basis, *number, (*fragment, *digest))?;
            }
            StorageCommand::SetReplicas { basis, members } => {
                let (_, stripe) = self.coded_at(basis)?;
                (members.len() <= MEMBERS_MAX).ok_or(Status::Invalid)?;
                dropped = self.change_layout(basis.chunk, Members::of(members), Some(stripe));
            }
            StorageCommand::Adopt { chunk, version, config, open_num, digest, stripe } => {
                dropped = self.adopt(*chunk, (*version, *config), (*open_num, *digest), stripe)?;
            }
            StorageCommand::Decode { basis } => {
                let (members, _) = self.coded_at(basis)?;
                assert!(!members.is_empty(), "E1: {} is left without a replica", basis.chunk);
                dropped = self.change_layout(basis.chunk, members, None);
            }
        }
        dropped.iter().for_each(|(id, server)| self.bury(at, *id, FRAGMENT_VERSION, [*server].into()));
        Ok(dropped.into_iter().map(|(id, _)| id).collect())
    }

    /// Returns whether the ID is neither allocated nor that of a tombstone.
    pub(super) fn is_unused_id(&self, id: ChunkId) -> bool {
        !self.is_allocated(id) && self.tombstones.get(id).is_none()
    }

    /// Returns whether the ID is that of a chunk, or of a fragment in a stripe or reserved for one.
    #[must_use]
    pub fn is_allocated(&self, id: ChunkId) -> bool {
        self.chunks.contains(self.chunks.chunk_of(id)) || self.storage.reserved.contains_key(&id)
    }

    /// Returns whether any server has or is getting a fragment.
    #[must_use]
    pub fn has_fragments(&self) -> bool {
        self.chunks.has_stripes() || !self.storage.reserved.is_empty()
    }

    fn change_settings(
        &mut self,
        inos: &[Ino],
        goal: Option<Goal>,
        changes: &[Setting],
    ) -> Result<(), Status> {
        if Settings::default().changed_by(changes).cold.is_some_and(|cold| cold.code.check().is_err()) {
            return Err(Status::Invalid);
        }
        if let Some(goal) = goal {
            ops::SetGoal { inos: inos.to_vec(), goal }.apply(&mut self.ns)?;
        }
        let mut shared = BTreeSet::new();
        for ino in inos {
            if self.ns.inodes.get(*ino).is_some_and(|inode| has_goal(inode.kind)) {
                let settings = share(&mut shared, self.settings_at(*ino).changed_by(changes));
                self.ns.set_settings(*ino, Some(settings));
            }
        }
        Ok(())
    }

    /// Returns the chunk, unless it has changed since the conversion started.
    fn unchanged(&self, basis: &Basis) -> Result<ChunkMeta, Status> {
        self.chunks.get(basis.chunk).filter(|meta| basis.is_current(meta)).ok_or(Status::WrongChunkVersion)
    }

    fn coded_at(&self, basis: &Basis) -> Result<(Members, Arc<Stripe>), Status> {
        let layout = self.unchanged(basis)?.layout;
        Ok((*layout.replicas(), layout.stripe().cloned().ok_or(Status::WrongChunkVersion)?))
    }

    fn reserved_fragment(&self, (id, digest): Built) -> Result<Fragment, Status> {
        let server = *self.storage.reserved.get(&id).ok_or(Status::NoChunk)?;
        Ok(Fragment { id, server, digest })
    }

    fn encode(&mut self, basis: &Basis, shape: Shape, fragments: &[Built]) -> Result<Dropped, Status> {
        self.unchanged(basis)?;
        let fragments = fragments.iter().map(|built| self.reserved_fragment(*built).map(Some));
        let stripe = Stripe { shape, fragments: fragments.collect::<Result<_, _>>()? };
        if !stripe.is_sound() {
            return Err(Status::Invalid);
        }
        self.unmark_hot(basis.chunk);
        Ok(self.change_layout(basis.chunk, Members::default(), Some(Arc::new(stripe))))
    }

    fn replace_fragment(&mut self, basis: &Basis, number: u8, built: Built) -> Result<Dropped, Status> {
        let ((members, mut stripe), new) = (self.coded_at(basis)?, self.reserved_fragment(built)?);
        let old = Arc::make_mut(&mut stripe).fragments.get_mut(usize::from(number)).ok_or(Status::Invalid)?;
        if old.is_some_and(|old| old.digest != new.digest) {
            return Err(Status::Corrupt);
        }
        *old = Some(new);
        Ok(self.change_layout(basis.chunk, members, Some(stripe)))
    }

    fn adopt(
        &mut self,
        chunk: ChunkId,
        of: (ChunkVersion, ConfigNum),
        (open_num, digest): (OpenNum, u128),
        stripe: &Stripe,
    ) -> Result<Dropped, Status> {
        let meta = self.chunks.get(chunk).filter(|meta| (meta.fence(), meta.config) == of);
        let meta = meta.ok_or(Status::WrongChunkVersion)?;
        let is_usable = |(_, fragment): (u8, Fragment)| {
            self.is_unused_id(fragment.id) || meta.layout.fragments().any(|own| own == fragment)
        };
        if !stripe.is_sound() || !stripe.numbered().all(is_usable) {
            return Err(Status::Invalid);
        }
        self.unmark_hot(chunk);
        self.durability.note_synced(chunk);
        self.chunks.update(chunk, |meta| {
            (meta.version, meta.state, meta.leaving) = (meta.fence(), ChunkState::Active, None);
            meta.learners.clear();
            (meta.open, meta.open_num, meta.digest) = (false, meta.open_num.max(open_num), digest);
            meta.unwritten_epochs = 0;
            (meta.synced, meta.written) = (true, true);
        });
        Ok(self.change_layout(chunk, Members::default(), Some(Arc::new(stripe.clone()))))
    }

    /// Gives the chunk its next configuration. Returns the fragments that it has lost.
    fn change_layout(&mut self, chunk: ChunkId, members: Members, stripe: Option<Arc<Stripe>>) -> Dropped {
        let (layout, mut dropped) = (Layout::new(members, stripe), Vec::new());
        for fragment in layout.fragments() {
            Arc::make_mut(&mut self.storage.reserved).remove(&fragment.id);
        }
        self.chunks.update(chunk, |meta| {
            let gone = meta.layout.fragments().filter(|old| layout.fragments().all(|new| new != *old));
            dropped = gone.map(|fragment| (fragment.id, fragment.server)).collect();
            (meta.layout, meta.config) = (layout, ConfigNum(meta.config.0 + 1));
        });
        dropped
    }

    /// Returns a file's or directory's settings.
    #[must_use]
    pub fn settings_at(&self, ino: Ino) -> &Settings {
        static DEFAULTS: Settings = Settings { class: None, cold: None };
        self.ns.settings_of(ino).map_or(&DEFAULTS, Arc::as_ref)
    }

    /// Returns whether a request would change an inode's goal or settings.
    #[must_use]
    pub fn is_changed_by(&self, ino: Ino, request: &SetStorage) -> bool {
        let settings = self.settings_at(ino);
        request.goal.is_some_and(|goal| goal != self.ns.goals.get(ino))
            || settings.changed_by(&request.changes) != *settings
    }

    /// Returns the settings of the chunk's files. Deleted files count only if there is no other.
    fn settings_of<'a>(&'a self, meta: &ChunkMeta) -> impl Iterator<Item = &'a Settings> {
        let is_deleted = |ino| self.ns.is_trashed(ino) || self.ns.is_orphan(ino);
        let has_live = !meta.others.is_empty() && meta.slots().any(|slot| !is_deleted(slot.ino));
        meta.slots()
            .filter(move |slot| !has_live || !is_deleted(slot.ino))
            .map(|slot| self.settings_at(slot.ino))
    }

    /// Returns the class that the chunk's replicas prefer: that of the first of its files to have one.
    #[must_use]
    pub fn class_of(&self, meta: &ChunkMeta) -> Option<&str> {
        if self.ns.settings.is_empty() {
            return None;
        }
        self.settings_of(meta).find_map(|settings| settings.class.as_deref())
    }

    /// Returns the class that the chunk's fragments prefer.
    #[must_use]
    pub fn cold_class_of(&self, meta: &ChunkMeta) -> Option<&str> {
        self.settings_of(meta).find_map(Settings::cold_class)
    }

    /// Returns the cold layout with the most parity among the chunk's files, and whether all of them have one.
    #[must_use]
    pub fn cold_of(&self, meta: &ChunkMeta) -> Option<(&Cold, bool)> {
        if self.ns.settings.is_empty() {
            return None;
        }
        let colds = self.settings_of(meta).filter_map(|settings| settings.cold.as_ref());
        let cold = colds.max_by_key(|cold| (cold.code.parity, cold.code.data, cold.after_s))?;
        Some((cold, self.settings_of(meta).all(|settings| settings.cold.is_some())))
    }
}

/// A reserved fragment that was built, with its digest.
type Built = (ChunkId, u128);

/// The fragments that a command drops, with their servers.
type Dropped = Vec<(ChunkId, ServerNum)>;

/// Returns the allocation of equal settings in `shared`, after adding one if there is none.
fn share(shared: &mut BTreeSet<Arc<Settings>>, settings: Settings) -> Arc<Settings> {
    shared.get(&settings).cloned().unwrap_or_else(|| {
        let settings = Arc::new(settings);
        shared.insert(Arc::clone(&settings));
        settings
    })
}
