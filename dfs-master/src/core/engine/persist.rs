//! Turns Raft's output into log writes, and tracks their syncs.
//!
//! Invariant (I25): a master with other members syncs every write before Raft counts it. Only a master that is alone
//! may acknowledge records first and sync them later.

use dfs_proto::ids::LogIndex;
use dfs_proto::planted;
use dfs_proto::units::Micros;

use super::Engine;
use crate::core::Core;
use crate::core::config::MetadataSync;
use crate::core::io::Effect;
use crate::core::raft::ReadyOut;
use crate::wal::entry::HardState;
use crate::wal::record::{Marker, Record};

/// A write that waits for its sync.
#[derive(Clone, Copy, Debug)]
pub(super) struct Syncing {
    number: u64,
    pub(super) last: LogIndex,
    pub(super) since: Micros,
}

impl Engine {
    pub(super) fn update_durable(&mut self) {
        let committed = if planted!(MarkAboveCommit) { self.log.synced } else { self.raft.applied() };
        self.log.durable = self.log.synced.min(committed);
    }

    /// Records that the entries after `kept` are being replaced, if there are any.
    fn truncate_synced(&mut self, kept: LogIndex) {
        self.log.synced = self.log.synced.min(kept);
        for sync in self.log.syncing.iter_mut().rev().take_while(|sync| sync.last > kept) {
            sync.last = kept;
        }
    }
}

impl Core {
    /// Hands the driver everything that Raft needs persisted.
    pub(crate) fn persist_ready(&mut self) {
        while let Some(ready) = self.engine.raft.ready() {
            self.persist(ready);
        }
    }

    fn persist(&mut self, ready: ReadyOut) {
        let ReadyOut { number, hard_state, install, entries } = ready;
        let engine = &mut self.engine;
        let alone = match planted!(UnsyncedWithLearner) {
            true => engine.raft.members().is_sole_voter(self.config.node),
            false => engine.raft.is_alone() && !self.state.group.is_replicated(),
        };
        let (before, after) = (engine.log.written, hard_state.unwrap_or(engine.log.written));
        let voted = (after.term, after.vote) != (before.term, before.vote);
        let keeps_vote = after.term == before.term && (before.vote.is_none() || !voted);
        assert!(after.term > before.term || keeps_vote, "the term or vote of {before:?} becomes {after:?}");
        if let Some((first, last)) = entries.first().zip(entries.last()) {
            let end = first.index.0 + entries.len() as u64;
            assert_eq!(last.index.0 + 1, end, "I25: a gap in batch {number}");
            assert!(last.term <= after.term, "I25: entry {} is written before its term", last.index);
        }
        let is_newest = engine.log.syncing.back().is_none_or(|sync| sync.number < number);
        assert!(is_newest, "batch {number} is out of order");
        // Reporting a write also reports those before it, so none may overtake a sync.
        let must_sync = voted
            || !alone
            || !engine.log.syncing.is_empty()
            || self.config.metadata_sync == MetadataSync::Always;

        let installed = install.map(|install| install.id);
        let kept = installed.map(|id| id.index).or(entries.first().map(|first| LogIndex(first.index.0 - 1)));
        kept.into_iter().for_each(|kept| engine.truncate_synced(kept));
        if must_sync && let Some(last) = entries.last().map(|last| last.index).or(kept) {
            engine.log.syncing.push_back(Syncing { number, last, since: self.now.mono });
        }
        engine.space.spend(entries.iter().map(|entry| entry.data.len()));
        engine.log.records += entries.len() as u64;
        engine.log.bytes += entries.iter().map(|entry| entry.data.len() as u64).sum::<u64>();

        // A new term precedes its entries. A new commit index follows them, because after a torn write it must not cover
        // entries that they replace. A master that is alone needs no commit index.
        let mut records = Vec::with_capacity(entries.len() + 1);
        if voted {
            engine.log.written = HardState { commit: before.commit, ..after };
            records.push(Record::HardState(engine.log.written));
        }
        records.extend(installed.map(|id| Record::Marker(Marker::Installed(id))));
        records.extend(entries.into_iter().map(Record::Entry));
        if !alone && after.commit > before.commit {
            engine.log.written = after;
            records.push(Record::HardState(after));
        }
        engine.effects.push(Effect::Persist { number, records, must_sync });
    }

    pub(crate) fn persisted(&mut self, number: u64) {
        let log = &mut self.engine.log;
        while let Some(sync) = log.syncing.pop_front_if(|sync| sync.number <= number) {
            log.synced = log.synced.max(sync.last);
        }
        self.engine.raft.on_persisted(number);
    }

    pub(crate) fn durable(&mut self, index: LogIndex) {
        self.engine.log.synced = self.engine.log.synced.max(index);
    }
}
