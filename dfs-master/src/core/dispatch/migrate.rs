//! Proposes the records of the migration, before a leader serves. `state/migrate.rs` lists them.

use dfs_proto::ids::Ino;

use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::state::command::Command;
use crate::core::state::protect::ProtectCommand;

impl Core {
    /// Returns whether requests must wait for the migration. A leader on hold can log nothing, and serves without it: the operator
    /// must be able to end the hold, or to go back to the release that wrote the log.
    pub(super) fn awaits_migration(&self) -> bool {
        (!self.state.is_migrated() || self.default_trash().is_some()) && !self.engine.hold().is_active()
    }

    /// Returns the record that turns the trash on, unless the root has a retention. An operator's "off" is a retention of 0.
    fn default_trash(&self) -> Option<Command> {
        let (dir, keep_s) = (Ino::ROOT, self.config.trash_keep_s);
        let is_due = keep_s > 0 && !self.state.ns.trash().retention.contains_key(&dir);
        is_due.then(|| Command::Protect(ProtectCommand::SetRetention { dir, keep_s: Some(keep_s) }))
    }

    /// Proposes the missing records, unless some are in flight. A group refuses the newer ones until its record version is raised,
    /// so they follow in a later call.
    pub(super) fn migrate(&mut self) {
        if !self.awaits_migration() || self.state.applied < self.dispatcher.migration_proposed {
            return;
        }
        for command in Vec::from_iter(self.state.missing_migrations().chain(self.default_trash())) {
            let Ok(index) = self.propose(None, command, Then::Nothing) else { return };
            self.dispatcher.migration_proposed = index;
        }
    }
}
