//! The inherited settings of files and directories, apart from their goals. Inodes share the values that they inherit, so
//! one with settings takes 8 bytes.

use std::sync::Arc;

use dfs_proto::admin::Settings;
use dfs_proto::ids::Ino;

use super::Namespace;

impl Namespace {
    /// Returns an inode's settings, or `None` for the defaults. A freed file keeps them for as long as snapshots have it.
    #[must_use]
    pub fn settings_of(&self, ino: Ino) -> Option<&Arc<Settings>> {
        self.settings.get(ino.live().0)
    }

    pub(crate) fn set_settings(&mut self, ino: Ino, settings: Option<Arc<Settings>>) {
        self.settings.set(ino.0, settings.filter(|settings| **settings != Settings::default()));
    }

    /// Gives an inode the goal and the settings of another.
    pub(crate) fn inherit_settings(&mut self, ino: Ino, from: Ino) {
        let goal = self.goals.get(from);
        self.goals.set(ino, goal);
        if !self.settings.is_empty() {
            self.set_settings(ino, self.settings.get(from.0).cloned());
        }
    }

    /// Drops the settings of an inode that is freed and that no snapshot has.
    pub(crate) fn release_settings(&mut self, ino: Ino) {
        if !self.inodes.contains(ino) && self.versions(ino).is_empty() {
            self.settings.remove(ino.0);
        }
    }
}
