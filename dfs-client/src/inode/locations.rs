//! The cached locations of the file's chunks.
//!
//! Invariant: a location is stored under its own chunk index.
//!
//! Invariant (C3): a content ID is dropped when this client gets a write location for the chunk, or ends a truncation.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::{ChunkId, ContentId, SizeEpoch};
use dfs_proto::meta::ChunkPlace;
use dfs_proto::note::FileNote;
use dfs_proto::planted;
use dfs_proto::units::{ChunkIndex, MasterMs};

/// The content of one chunk slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Mapped {
    Place(Arc<ChunkPlace>),
    Hole,
}

impl Mapped {
    pub(crate) fn content(&self) -> Option<ContentId> {
        match self {
            Mapped::Place(place) => place.content,
            Mapped::Hole => None,
        }
    }

    /// Returns the chunk if it was allocated for this client and never written.
    fn unused(&self) -> Option<ChunkId> {
        match self {
            Mapped::Place(place) if place.new && place.capability.rights.write => Some(place.chunk()),
            Mapped::Place(_) | Mapped::Hole => None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Locations {
    places: BTreeMap<ChunkIndex, Mapped>,
    /// The slots' content IDs. They outlive the locations' capabilities.
    contents: BTreeMap<ChunkIndex, ContentId>,
}

impl Locations {
    pub(crate) fn get(&self, index: ChunkIndex) -> Option<&Mapped> {
        self.places.get(&index)
    }

    /// Caches one slot of a chunk map.
    pub(crate) fn cache(&mut self, index: ChunkIndex, mapped: Mapped) {
        if let Mapped::Place(place) = &mapped {
            assert_eq!(place.index, index, "a location was cached under another index");
        }
        self.places.insert(index, mapped);
    }

    pub(super) fn content(&self, index: ChunkIndex) -> Option<ContentId> {
        self.contents.get(&index).copied()
    }

    pub(crate) fn set_content(&mut self, index: ChunkIndex, content: Option<ContentId>) {
        match content {
            Some(content) => self.contents.insert(index, content),
            None => self.contents.remove(&index),
        };
    }

    pub(crate) fn clear_contents(&mut self) {
        self.contents.clear();
    }

    pub(super) fn assign(&mut self, place: &Arc<ChunkPlace>) {
        if !place.capability.rights.write {
            self.set_content(place.index, place.content);
        } else if !planted!(ContentIdSurvivesWrite) {
            self.contents.remove(&place.index);
        }
        self.places.insert(place.index, Mapped::Place(Arc::clone(place)));
    }

    /// Sets the back-reference that the first write passes to the replicas of the file's first chunk.
    pub(crate) fn set_note(&mut self, note: Option<FileNote>) {
        if let Some(Mapped::Place(place)) = self.places.get_mut(&ChunkIndex(0)) {
            Arc::make_mut(place).note = note;
        }
    }

    pub(crate) fn clear(&mut self) {
        self.places.clear();
        self.clear_contents();
    }

    pub(crate) fn remove(&mut self, index: ChunkIndex) {
        self.places.remove(&index);
        self.contents.remove(&index);
    }

    /// Drops `place`, unless a newer location has replaced it.
    pub(super) fn invalidate(&mut self, place: &ChunkPlace) {
        if matches!(self.get(place.index), Some(Mapped::Place(known)) if known.capability == place.capability)
        {
            self.places.remove(&place.index);
        }
    }

    /// Drops the location at `index` if it names another chunk than `chunk`.
    pub(crate) fn invalidate_unless(&mut self, index: ChunkIndex, chunk: ChunkId) {
        if matches!(self.get(index), Some(Mapped::Place(place)) if place.chunk() != chunk) {
            self.remove(index);
        }
    }

    /// Drops the locations of chunks that have moved. That of an unwritten chunk only expires, so that the chunk can still
    /// be returned as unused.
    pub(crate) fn invalidate_moved(&mut self, chunks: &[ChunkId]) {
        self.places.retain(|_, mapped| match mapped {
            Mapped::Place(place) if chunks.contains(&place.chunk()) => {
                Arc::make_mut(place).capability.expires = MasterMs(0);
                place.new
            }
            Mapped::Place(_) | Mapped::Hole => true,
        });
    }

    /// Drops all holes, and the locations from before a truncation: their chunks may have left the file.
    pub(super) fn invalidate_before(&mut self, epoch: SizeEpoch) {
        self.clear_contents();
        self.places.retain(|_, mapped| match mapped {
            Mapped::Place(place) => place.capability.size_epoch >= epoch,
            Mapped::Hole => false,
        });
    }

    /// Returns whether this client uses later chunks, but has not written the one that the file got when it was opened.
    pub(crate) fn skips_first(&self) -> bool {
        self.get(ChunkIndex(0)).is_some_and(|first| first.unused().is_some())
            && self.places.values().skip(1).any(|mapped| matches!(mapped, Mapped::Place(_)))
    }

    /// Removes and returns the chunks that were allocated for this client and never written.
    pub(crate) fn take_unused(&mut self) -> Vec<(ChunkIndex, ChunkId)> {
        let removed = self.places.extract_if(.., |_, mapped| mapped.unused().is_some());
        removed.filter_map(|(index, mapped)| Some((index, mapped.unused()?))).collect()
    }

    /// Records an acknowledged write: the replicas exist, so later writes need not name the members.
    pub(super) fn note_written(&mut self, place: &ChunkPlace) {
        if let Some(Mapped::Place(known)) = self.places.get_mut(&place.index)
            && place.new
            && known.new
            && known.chunk() == place.chunk()
        {
            Arc::make_mut(known).new = false;
        }
    }
}
