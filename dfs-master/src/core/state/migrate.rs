//! Lists the records that bring the state of an earlier release to the newest shape.
//!
//! Some records change how later ones are applied. A log must replay to the same state hash in every release, so those rules
//! begin at a record, and not when a checkpoint is loaded. A new cluster logs the same records after its first.
//!
//! Invariant: a leader serves only a migrated state, unless it is on hold and changes nothing. Outside `state`, no code needs to
//! ask which of these records were applied.

use super::State;
use super::command::Command;
use super::comparison::ComparisonCommand;
use super::durability::DurabilityCommand;
use super::group::GroupCommand;
use super::protect::ProtectCommand;
use super::users::UsersCommand;

/// The record version of a migrated group. Every master that passes the handshake supports it, so the leader need not hear from a
/// member that is down.
const MIGRATED_VERSION: u8 = 17;

/// A record of the migration, and the test for its effect.
type Step = (fn() -> Command, fn(&State) -> bool);

const STEPS: [Step; 6] = [
    (
        || Command::Group(GroupCommand::SetRecordVersion(MIGRATED_VERSION)),
        |state| state.group.accepts(MIGRATED_VERSION),
    ),
    (|| Command::Protect(ProtectCommand::KeepDataVersions), |state| state.ns.keeps_data_versions),
    // The chunks that exist at this record await their first comparison.
    (|| Command::Comparison(ComparisonCommand::Begin), |state| state.comparison.has_begun),
    (|| Command::Durability(DurabilityCommand::Begin), |state| state.durability.has_begun),
    (|| Command::KeepContentEpochs, |state| state.keeps_content_epochs),
    (|| Command::Users(UsersCommand::Begin), |state| state.users.has_begun),
];

impl State {
    /// Returns the records of the migration that this state lacks, in the order in which they must be proposed.
    pub fn missing_migrations(&self) -> impl Iterator<Item = Command> {
        STEPS.into_iter().filter(|(_, is_applied)| !is_applied(self)).map(|(command, _)| command())
    }

    #[must_use]
    pub fn is_migrated(&self) -> bool {
        STEPS.iter().all(|(_, is_applied)| is_applied(self))
    }
}
