//! Computes the state of a stopped master from its checkpoint and log, without Raft.
//!
//! A member's log may end with entries that were not committed. They are applied too: had this member won the next
//! election, it would have committed them.

use dfs_proto::ids::{LogIndex, NodeId, Term};

use crate::core::config::{Recovered, StartError};
use crate::core::state::State;
use crate::core::state::audit::Audited;
use crate::core::state::checkpoint::StateCheckpoint;
use crate::core::state::command::Record;
use crate::wal::entry::{ConfState, EntryId, EntryKind, LogEntry};

/// A checkpoint keeps the first entries of this many terms. A peer that was offline for more terms is assumed to have
/// seen lost records.
pub(crate) const TERMS_KEPT: usize = 4096;

/// A state, and the part of the log that it covers.
#[derive(Debug)]
pub(crate) struct Replayed {
    pub(crate) state: State,
    /// The last entry, and the last one that is a command.
    pub(crate) last: EntryId,
    pub(crate) last_command: EntryId,
    /// The first entry of each known term.
    pub(crate) terms: Vec<EntryId>,
}

impl Replayed {
    /// Takes the checkpoint out of `recovered`, and checks that the entries continue it.
    pub(crate) fn from_checkpoint(recovered: &mut Recovered) -> Result<Replayed, StartError> {
        let (mut state, last, terms) = match recovered.checkpoint.take() {
            Some(checkpoint) => {
                let last = EntryId { index: checkpoint.index, term: checkpoint.term };
                let terms = checkpoint.image.terms().to_vec();
                (checkpoint.image.into_state(), last, terms)
            }
            None => (State::empty(), EntryId::default(), Vec::new()),
        };
        if let Some(first) = recovered.entries.first().filter(|first| first.index.0 != last.index.0 + 1) {
            return Err(StartError::Gap { first: first.index, checkpoint: last.index });
        }
        state.applied = last.index;
        let mut replayed = Replayed { state, last, last_command: last, terms };
        replayed.advance(last);
        Ok(replayed)
    }

    /// Applies an entry. Returns its changes if the state is being audited.
    pub(crate) fn apply(&mut self, entry: &LogEntry) -> Result<Option<Audited>, StartError> {
        self.advance(entry.id());
        if entry.kind != EntryKind::Command {
            return Ok(None);
        }
        let index = entry.index;
        let record = Record::decode(&entry.data).map_err(|why| StartError::BadCommand { index, why })?;
        self.state.apply(index, &record);
        self.last_command = entry.id();
        Ok(self.state.take_audited(&record, &entry.data))
    }

    fn advance(&mut self, id: EntryId) {
        self.last = id;
        if self.terms.last().is_none_or(|first| first.term < id.term) {
            self.terms.push(id);
        }
    }
}

fn replay_all(mut recovered: Recovered) -> Result<Replayed, StartError> {
    let mut replayed = Replayed::from_checkpoint(&mut recovered)?;
    recovered.entries.into_iter().try_for_each(|entry| replayed.apply(&entry).map(drop))?;
    Ok(replayed)
}

/// Returns the state after the last entry.
///
/// # Errors
/// If entries are missing or cannot be decoded.
pub fn replay(recovered: Recovered) -> Result<State, StartError> {
    Ok(replay_all(recovered)?.state)
}

/// Turns a group member's log into the checkpoint of a single master with id 1. Returns `None` if the log is not a
/// group's.
///
/// The checkpoint lies one entry beyond the log and `1 + term_skip` terms beyond the member's, so clients and servers
/// that have seen more of the old group notice the difference. A master that starts from it is on hold.
///
/// # Errors
/// As [`replay`].
pub fn detach(
    recovered: Recovered,
    term_skip: u64,
) -> Result<Option<(EntryId, StateCheckpoint)>, StartError> {
    let voted_in = recovered.hard_state.term;
    let mut replayed = replay_all(recovered)?;
    if !replayed.state.group.is_formed() {
        return Ok(None);
    }
    let term = Term(voted_in.max(replayed.last.term).0 + 1 + term_skip);
    let id = EntryId { index: LogIndex(replayed.last.index.0 + 1), term };
    replayed.advance(id);
    let Replayed { mut state, mut terms, .. } = replayed;
    state.group = state.group.detach();
    state.claims.clear();
    state.applied = id.index;
    terms.drain(..terms.len().saturating_sub(TERMS_KEPT));
    Ok(Some((id, StateCheckpoint::new(state, ConfState::of(&[NodeId(1)])).with_terms(terms))))
}
