//! The checkpoint section of storage classes and erasure coding.

use std::collections::BTreeSet;
use std::sync::Arc;

use dfs_proto::admin::{Setting, Settings};
use dfs_proto::ids::{ChunkId, ServerNum};
use serde::{Deserialize, Serialize};

use super::share;
use crate::core::state::State;
use crate::core::state::chunks::{Layout, Stripe};
use crate::core::state::table::CowTable;

/// Variants and fields are append-only.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Entry {
    HotClass(String),
    Reserved(ChunkId, ServerNum),
    Stripe(ChunkId, Arc<Stripe>),
    /// The settings of the inodes that follow.
    Settings(Vec<Setting>),
    Inode(u64),
}

impl State {
    pub(crate) fn storage_entries(&self) -> impl Iterator<Item = Entry> + '_ {
        let reserved = self.storage.reserved.iter().map(|(id, server)| Entry::Reserved(*id, *server));
        let stripes = self.chunks.has_stripes().then(|| self.chunks.stripes()).into_iter().flatten();
        let mut previous = None;
        let settings = self.ns.settings.iter_from(0).flat_map(move |(ino, settings)| {
            let is_new = previous.replace(settings) != Some(settings);
            is_new.then(|| Entry::Settings(settings.as_changes())).into_iter().chain([Entry::Inode(ino)])
        });
        let stripes = stripes.map(|(id, stripe)| Entry::Stripe(id, stripe));
        let hot_class = self.storage.hot_class.clone().map(Entry::HotClass);
        hot_class.into_iter().chain(reserved).chain(stripes).chain(settings)
    }

    /// Returns whether the state has anything that a master without storage classes would lose.
    #[must_use]
    pub fn uses_storage(&self) -> bool {
        self.has_fragments() || self.storage.hot_class.is_some() || !self.ns.settings.is_empty()
    }
}

/// Reads the section. It collects the inodes' settings, because the namespace is not complete yet.
#[derive(Debug, Default)]
pub(crate) struct StorageReader {
    pub(crate) settings: CowTable<Arc<Settings>>,
    current: Option<Arc<Settings>>,
    shared: BTreeSet<Arc<Settings>>,
}

impl StorageReader {
    /// Returns `None` if the entry is invalid.
    pub(crate) fn restore(&mut self, state: &mut State, entry: Entry) -> Option<()> {
        match entry {
            Entry::HotClass(class) => state.storage.hot_class = Some(class),
            Entry::Reserved(id, server) => _ = Arc::make_mut(&mut state.storage.reserved).insert(id, server),
            Entry::Stripe(id, stripe) => {
                let meta = state.chunks.get(id).filter(|meta| !meta.open && stripe.is_sound())?;
                let layout = Layout::new(*meta.layout.replicas(), Some(stripe));
                state.chunks.update(id, |meta| meta.layout = layout);
            }
            Entry::Settings(changes) => {
                let settings = Settings::default().changed_by(&changes);
                settings.cold.as_ref().map_or(Ok(()), |cold| cold.code.check()).ok()?;
                self.current = Some(share(&mut self.shared, settings));
            }
            Entry::Inode(ino) => _ = self.settings.insert(ino, self.current.clone()?),
        }
        Some(())
    }
}
