//! Reports the files in which a crash may have left zeros or torn blocks. `state/durability.rs` decides which those are.

use std::collections::BTreeSet;

use dfs_proto::admin::Severity;
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::state::command::{Command, DURABILITY_VERSION};
use crate::core::state::durability::DurabilityCommand;

/// The files of this interval share one event, so that a power cut does not flood the event log.
const EVENT_INTERVAL_MS: u64 = 2_000;

#[derive(Clone, Debug, Default)]
pub(super) struct CrashLosses {
    is_beginning: bool,
    /// The chunks that no event has covered yet.
    unannounced: BTreeSet<ChunkId>,
    next_event: Micros,
}

impl Core {
    /// Queues an event if the applied record has left the chunk with a report.
    pub(crate) fn announce_crash_loss(&mut self, chunk: ChunkId) {
        if self.state.durability.loss(chunk).is_some() {
            self.replication.crash_losses.unannounced.insert(chunk);
        }
    }

    pub(crate) fn crash_losses_tick(&mut self) {
        let needs_begin = !self.state.durability.has_begun() && !self.replication.crash_losses.is_beginning;
        if needs_begin && self.supports_version(DURABILITY_VERSION) {
            self.replication.crash_losses.is_beginning =
                self.propose_own(Command::Durability(DurabilityCommand::Begin));
        }
        let (losses, now) = (&mut self.replication.crash_losses, self.now.mono);
        if losses.unannounced.is_empty() || now < losses.next_event {
            return;
        }
        losses.next_event = now.plus_ms(EVENT_INTERVAL_MS);
        let chunks = std::mem::take(&mut losses.unannounced);
        let file_of = |chunk| Some(self.visible_slot(chunk, &self.state.chunks.get(chunk)?).ino);
        let files: BTreeSet<Ino> = chunks.into_iter().filter_map(file_of).collect();
        let Some(first) = files.first().map(|ino| self.path_label(*ino)) else { return };
        let others = match files.len() - 1 {
            0 => String::new(),
            1 => " and 1 other file".to_owned(),
            count => format!(" and {count} other files"),
        };
        let message = format!("a crash may have lost unsynced data of {first}{others}; see `dfs damaged`");
        self.event(Severity::Warning, "crash-loss", &message);
    }
}
