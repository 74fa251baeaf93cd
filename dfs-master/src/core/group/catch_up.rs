//! Brings lagging members up to date, and bounds the entries kept in memory.
//!
//! A member that lags behind the entries in memory is offered a checkpoint. It fetches and loads the file, and only then
//! passes the offer to Raft. The leader keeps the later entries meanwhile.

use dfs_proto::ids::{LogIndex, NodeId};

use super::peers::majority;
use crate::core::Core;
use crate::core::io::Effect;
use crate::core::raft::RaftMessage;
use crate::core::state::checkpoint::StateCheckpoint;
use crate::wal::entry::EntryId;

/// The most entries kept for a member that is catching up: about 400 MiB of creates.
const ENTRIES_HELD_MAX: u64 = 2_000_000;
/// The most data in the entries that are kept in any case, and in those for a member that is catching up. One record can have
/// an extended attribute of 64 KiB, so the counts alone would allow gigabytes.
const BYTES_KEPT: usize = 16 << 20;
const BYTES_HELD_MAX: usize = 256 << 20;
/// An offer is repeated if the member is not fetching this long after it.
const OFFER_AGAIN_MS: u64 = 500;

impl Core {
    /// Returns whether Raft would replace the log with the offered checkpoint.
    pub(super) fn lacks_checkpoint(&self, message: &RaftMessage) -> bool {
        let raft = self.engine.raft();
        message.term >= raft.term()
            && message.checkpoint.as_ref().is_some_and(|offer| !raft.contains(offer.id))
    }

    pub(super) fn fetch_checkpoint(&mut self, message: RaftMessage) {
        let address = self.master_address(message.from).map(str::to_owned);
        let (Some(address), Some(offer)) = (address, &message.checkpoint) else { return };
        if self.group.fetching.is_none() {
            log::info!("fetching the checkpoint at record {} from {address}", offer.id.index);
            self.engine.emit(Effect::FetchCheckpoint { address, id: offer.id });
            self.group.fetching = Some(message);
        }
    }

    /// Ends a fetch. Returns the state to continue from, if Raft still wants it.
    pub(crate) fn checkpoint_fetched(
        &mut self,
        result: Result<StateCheckpoint, String>,
    ) -> Option<(EntryId, StateCheckpoint)> {
        let message = self.group.fetching.take()?;
        let id = message.checkpoint.as_ref()?.id;
        let image = result
            .map_err(|why| log::warn!("cannot fetch the checkpoint at record {}: {why}", id.index))
            .ok()?;
        let is_installed = self.step_raft(message) && self.engine.raft().is_installing(id);
        is_installed.then_some((id, image))
    }

    pub(super) fn catch_up_tick(&mut self) {
        if self.engine.raft().is_alone() {
            return;
        }
        let applied = self.state.applied.0;
        // The index up to which to compact, so that at most these entries and bytes remain.
        let leaving =
            |entries, bytes| applied.saturating_sub(entries).max(self.engine.raft().index_leaving(bytes).0);
        let mut upto = leaving(self.config.entries_kept, BYTES_KEPT);
        let least = leaving(ENTRIES_HELD_MAX, BYTES_HELD_MAX);
        if self.engine.raft().leads() {
            for id in self.master_ids() {
                if id != self.config.node && self.is_master_up(id) {
                    upto = upto.min(self.engine.raft().matched(id).0);
                    self.repeat_lost_offer(id);
                }
            }
            if self.engine.raft_mut().take_checkpoint_wanted() && !self.engine.is_checkpointing() {
                self.engine.request_urgent_checkpoint();
            }
        } else if let Some(status) =
            self.engine.raft().leader().and_then(|leader| self.group.peers.status(leader))
        {
            let needed = status.checkpoint_needed;
            if self.engine.log().checkpoint < needed && needed.0 <= applied && !self.engine.is_checkpointing()
            {
                self.engine.request_urgent_checkpoint();
            }
        }
        self.engine.raft_mut().compact(LogIndex(upto.max(least).min(applied)));
    }

    fn repeat_lost_offer(&mut self, id: NodeId) {
        let Some(peer) = self.group.peers.get(id) else { return };
        let has_passed = peer.echo >= (self.term(), peer.offered.plus_ms(OFFER_AGAIN_MS));
        if has_passed && peer.status.as_ref().is_some_and(|status| !status.fetching) {
            self.engine.raft_mut().checkpoint_sent(id, false);
        }
    }

    /// Returns the last record that the checkpoints of a majority include (D2).
    pub(crate) fn majority_checkpoint(&self) -> LogIndex {
        let own = self.engine.log().checkpoint;
        let of = |id| match self.group.peers.status(id) {
            _ if id == self.config.node => own,
            status => status.map_or(LogIndex(0), |status| status.checkpoint),
        };
        majority(self.engine.raft().members(), of)
    }

    /// Asks all members for a checkpoint that includes everything applied so far.
    pub(crate) fn request_majority_checkpoint(&mut self) {
        if self.majority_checkpoint() >= self.group.term.checkpoint_needed {
            self.group.term.checkpoint_needed = self.state.applied;
        }
        // A second new checkpoint would delete the file that a member is fetching.
        let is_fetching = |id: NodeId| {
            self.is_master_up(id) && self.group.peers.status(id).is_some_and(|status| status.fetching)
        };
        if self.engine.log().checkpoint < self.group.term.checkpoint_needed
            && !self.state.group.masters.keys().copied().any(is_fetching)
        {
            self.engine.request_checkpoint();
        }
    }
}
