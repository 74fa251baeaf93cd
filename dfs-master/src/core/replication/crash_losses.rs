//! Reports the files in which a crash may have left zeros or torn blocks. `state/durability.rs` decides which those are.

use std::collections::BTreeSet;

use dfs_proto::admin::Severity;
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::units::Micros;

use super::Replication;
use crate::core::Core;
use crate::core::state::State;

/// The files of this interval share one event, so that a power cut does not flood the event log.
const EVENT_INTERVAL_MS: u64 = 2_000;

#[derive(Clone, Debug, Default)]
pub(super) struct CrashLosses {
    /// The chunks that no event has covered yet.
    unannounced: BTreeSet<ChunkId>,
    next_event: Micros,
}

impl CrashLosses {
    /// Returns the files of the next event, if one is due.
    fn take_due(&mut self, state: &State, now: Micros) -> BTreeSet<Ino> {
        if self.unannounced.is_empty() || now < self.next_event {
            return BTreeSet::new();
        }
        self.next_event = now.plus_ms(EVENT_INTERVAL_MS);
        let file_of = |chunk| Some(state.visible_slot(chunk, &state.chunks.get(chunk)?).ino);
        std::mem::take(&mut self.unannounced).into_iter().filter_map(file_of).collect()
    }
}

impl Replication {
    /// Queues an event if the applied record has left the chunk with a report.
    pub(crate) fn announce_crash_loss(&mut self, state: &State, chunk: ChunkId) {
        if state.durability.loss(chunk).is_some() {
            self.crash_losses.unannounced.insert(chunk);
        }
    }
}

impl Core {
    pub(crate) fn crash_losses_tick(&mut self) {
        let files = self.replication.crash_losses.take_due(&self.state, self.now.mono);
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
