//! Proposes the records of the migration, before a leader serves. `state/migrate.rs` lists them.

use crate::core::Core;
use crate::core::dispatch::continuations::Then;

impl Core {
    /// Returns whether requests must wait for the migration. A leader on hold can log nothing, and serves without it: the operator
    /// must be able to end the hold, or to go back to the release that wrote the log.
    pub(super) fn awaits_migration(&self) -> bool {
        !self.state.is_migrated() && !self.engine.hold().is_active()
    }

    /// Proposes the missing records, unless some are in flight. A group refuses the newer ones until its record version is raised,
    /// so they follow in a later call.
    pub(super) fn migrate(&mut self) {
        if !self.awaits_migration() || self.state.applied < self.dispatcher.migration_proposed {
            return;
        }
        for command in Vec::from_iter(self.state.missing_migrations()) {
            let Ok(index) = self.propose(None, command, Then::Nothing) else { return };
            self.dispatcher.migration_proposed = index;
        }
    }
}
