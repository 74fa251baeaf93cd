//! Oracles for a group of masters, checked after every step of a member: all apply the same entries (I25) and derive the
//! same members from them (G5).

use std::collections::BTreeMap;

use dfs_master::core::Core;
use dfs_master::wal::{ConfState, LogEntry};
use dfs_proto::ids::LogIndex;

/// The entries and members as the first master applied them. A master without other members is exempt, because it may
/// lose its tail.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    entries: BTreeMap<LogIndex, LogEntry>,
    members: BTreeMap<LogIndex, ConfState>,
    pub(super) broken: Option<(&'static str, String)>,
}

impl Ledger {
    /// Returns the newest entry that a member of a group has applied.
    pub(super) fn newest(&self) -> LogIndex {
        self.members.last_key_value().map_or(LogIndex(0), |(index, _)| *index)
    }

    /// Checks and removes the entries of `unapplied` that the core has applied by now. `installed` is the last
    /// checkpoint that it received, which Raft counts as applied only after a sync.
    pub(super) fn observe(
        &mut self,
        core: &Core,
        installed: LogIndex,
        unapplied: &mut BTreeMap<LogIndex, LogEntry>,
    ) {
        let (applied, members) = (core.members().0.max(installed), core.members().1);
        if core.state().applied > applied {
            // It has installed a checkpoint, and a cork still holds back the marker that sets `installed`.
            return;
        }
        let is_group = members.voters.len() + members.learners.len() > 1;
        while let Some(entry) = unapplied.first_entry().filter(|entry| *entry.key() <= applied) {
            let entry = entry.remove();
            match self.entries.get(&entry.index) {
                Some(first) if *first != entry => {
                    self.broken =
                        Some(("I25", format!("a master applies {entry:?}, another applied {first:?}")));
                }
                None if is_group => drop(self.entries.insert(entry.index, entry)),
                Some(_) | None => {}
            }
        }
        match self.members.get(&applied) {
            Some(first) if first != members => {
                self.broken =
                    Some(("G5", format!("the members at {applied} are both {first:?} and {members:?}")));
            }
            None if is_group => drop(self.members.insert(applied, members.clone())),
            Some(_) | None => {}
        }
        if let Some(index) = core.state().running_hash.mismatch().filter(|_| is_group) {
            self.broken = Some(("I25", format!("a master's state differs from the leader's since {index}")));
        }
    }
}
