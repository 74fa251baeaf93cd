//! Decides when to take a checkpoint, and holds it until the log is durable up to its record.

use dfs_proto::ids::{LogIndex, Term};
use dfs_proto::planted;

use super::Engine;
use crate::core::Core;
use crate::core::config::CoreConfig;
use crate::core::io::Effect;
use crate::core::state::State;
use crate::core::state::checkpoint::StateCheckpoint;
use crate::wal::entry::EntryId;

/// An early checkpoint, which frees space, waits one millisecond after the last for this many inodes. Every log mirror
/// copies every checkpoint.
const INODES_PER_MS: u64 = 100;
/// Divides the pause before an early checkpoint while a writer needs the space.
const URGENT_SPEEDUP: u64 = 10;

impl Engine {
    /// Asks for a checkpoint before the log size requires one.
    pub(crate) fn request_checkpoint(&mut self) {
        self.log.checkpoint_wanted = true;
    }

    /// Asks for a checkpoint that another master waits for.
    pub(crate) fn request_urgent_checkpoint(&mut self) {
        (self.log.checkpoint_wanted, self.log.checkpoint_urgent) = (true, true);
    }

    pub(crate) fn is_checkpointing(&self) -> bool {
        self.log.checkpointing
    }

    /// Returns the minimum time between a checkpoint and an early one that deletions need.
    pub(crate) fn checkpoint_pause_ms(state: &State) -> u64 {
        state.ns.counts().inodes / INODES_PER_MS
    }
}

impl Core {
    /// Takes a checkpoint if enough was logged since the last one, or on request. `is_urgent`: a writer waits for deletions
    /// that need it.
    pub(crate) fn checkpoint_tick(&mut self, is_urgent: bool) {
        let CoreConfig { checkpoint_bytes, checkpoint_records, .. } = self.config;
        let (bytes, records) = self.state.log_between_checkpoints(checkpoint_bytes, checkpoint_records);
        let speedup = if is_urgent || self.engine.log.checkpoint_urgent { URGENT_SPEEDUP } else { 1 };
        let pause_ms = Engine::checkpoint_pause_ms(&self.state) / speedup;
        let rested = self.now.mono.ms_since(self.engine.log.checkpoint_at) >= pause_ms;
        let due = self.engine.log.bytes >= bytes
            || self.engine.log.records >= records
            || (self.engine.log.checkpoint_wanted && rested);
        if !due || self.engine.log.checkpointing || self.state.applied <= self.engine.log.checkpoint {
            return;
        }
        // G5: the checkpoint is at the last command, which membership changes may have followed.
        let members = match planted!(SnapshotWithLaterConf) {
            true => self.engine.raft.members().clone(),
            false => self.engine.raft.members_at(self.state.applied).clone(),
        };
        let log = &mut self.engine.log;
        (log.checkpointing, log.checkpoint_wanted, log.checkpoint_urgent) = (true, false, false);
        (log.checkpoint_members, log.checkpoint_at) = (members.clone(), self.now.mono);
        (log.bytes, log.records) = (0, 0);
        let terms = log.terms_up_to(self.state.applied);
        let image = StateCheckpoint::new(self.state.clone(), members).with_terms(terms);
        let earlier = log.held.replace((self.state.applied, log.applied_term, image));
        assert!(earlier.is_none(), "a checkpoint replaces one that waits for the log");
        self.release_checkpoint();
    }

    /// Emits what waited for the log to be durable. The audit log must get a checkpoint's changes before that is written.
    pub(crate) fn release_checkpoint(&mut self) {
        let durable = self.engine.log.durable;
        self.engine.release_audited(durable);
        if let Some((index, term, image)) = self.engine.log.held.take_if(|(index, ..)| *index <= durable) {
            self.engine.effects.push(Effect::Checkpoint { index, term, image });
        }
    }

    pub(crate) fn checkpoint_done(&mut self, index: LogIndex, term: Term) {
        self.engine.log.checkpointing = false;
        self.engine.log.checkpoint = self.engine.log.checkpoint.max(index);
        let members = match planted!(SnapshotWithLaterConf) {
            true => self.engine.raft.members().clone(),
            false => std::mem::take(&mut self.engine.log.checkpoint_members),
        };
        self.engine.raft.checkpoint_done(EntryId { index, term }, members);
    }

    pub(crate) fn checkpoint_failed(&mut self, index: LogIndex) {
        log::warn!("the checkpoint at record {index} failed; retrying");
        self.engine.log.checkpointing = false;
        self.engine.log.checkpoint_wanted = true;
    }
}
