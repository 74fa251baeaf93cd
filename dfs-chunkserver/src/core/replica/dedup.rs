//! A chunk's op table (I23): the applied writes of each session, so that a retry is answered without being applied
//! again.
//!
//! A recovery transfers the whole table, and a copy-on-write clone inherits it. Writes in flight are not in it; the
//! primary's state has them.

use std::collections::BTreeMap;

use dfs_proto::control::OpRecord;
use dfs_proto::ids::{OpId, Seq, SessionId, SizeEpoch};

/// How far a write's id may exceed `done`. This bounds the table per session.
pub(crate) const OPS_MAX: u64 = 64;

#[derive(Clone, Debug, Default)]
pub(crate) struct OpTable {
    sessions: BTreeMap<SessionId, SessionOps>,
}

#[derive(Clone, Debug, Default)]
struct SessionOps {
    /// The client has received the replies to all operations below this id.
    done: OpId,
    /// Ordered by id. Holds at most [`OPS_MAX`] entries, plus those that arrived before `done` rose.
    applied: Vec<(OpId, Done)>,
}

/// A write's sequence number and size epoch. A truncation with a higher epoch came after it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Done {
    pub(crate) seq: Seq,
    pub(crate) size_epoch: SizeEpoch,
}

/// The result of looking up a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OpSeen {
    New,
    Applied(Done),
    /// Completed long ago, or too far above the session's oldest outstanding operation.
    Refused,
}

impl OpTable {
    pub(crate) fn from_records(records: &[OpRecord]) -> OpTable {
        let mut table = OpTable::default();
        for record in records {
            let done = Done { seq: record.seq, size_epoch: record.size_epoch };
            table.insert(record.session, record.op, OpId(0), done);
        }
        table
    }

    pub(crate) fn records(&self) -> Vec<OpRecord> {
        let mut records = Vec::new();
        for (&session, ops) in &self.sessions {
            let record = |&(op, Done { seq, size_epoch })| OpRecord { session, op, seq, size_epoch };
            records.extend(ops.applied.iter().map(record));
        }
        records
    }

    /// Returns the table of a clone that replaces this chunk in its slot, so that a retry is not applied to both.
    ///
    /// `size_epoch` is this replica's. `start` is the clone's first sequence number and its size epoch, which can be
    /// higher without a truncation of the chunk.
    pub(crate) fn for_clone(&self, size_epoch: SizeEpoch, start: Done) -> OpTable {
        let mut table = self.clone();
        table.sessions.retain(|_, ops| !ops.applied.is_empty());
        for (_, done) in table.sessions.values_mut().flat_map(|ops| &mut ops.applied) {
            let was_truncated = done.size_epoch < size_epoch;
            *done = if was_truncated { Done { seq: start.seq, ..*done } } else { start };
        }
        table
    }

    /// Looks up `op`, whose request carried `done`.
    pub(crate) fn lookup(&self, session: SessionId, op: OpId, done: OpId) -> OpSeen {
        let known = self.sessions.get(&session);
        let done = known.map_or(done, |ops| ops.done.max(done));
        if op < done || op.0 > done.0.saturating_add(OPS_MAX) {
            return OpSeen::Refused;
        }
        let Some(SessionOps { applied, .. }) = known else { return OpSeen::New };
        let found = applied.binary_search_by_key(&op, |&(id, _)| id);
        found.map_or(OpSeen::New, |at| OpSeen::Applied(applied[at].1))
    }

    /// Records an applied write, and evicts those below `done`. Returns whether the session is new to this table.
    pub(crate) fn insert(&mut self, session: SessionId, op: OpId, done: OpId, what: Done) -> bool {
        let fresh = !self.sessions.contains_key(&session);
        let ops = self.sessions.entry(session).or_default();
        if done > ops.done {
            ops.done = done;
            ops.applied.retain(|&(id, _)| id >= done);
        }
        if op >= ops.done
            && let Err(at) = ops.applied.binary_search_by_key(&op, |&(id, _)| id)
        {
            ops.applied.insert(at, (op, what));
        }
        fresh
    }

    /// Returns each session with its `done` and its applied writes, for packing.
    pub(super) fn parts(&self) -> impl Iterator<Item = (SessionId, OpId, &[(OpId, Done)])> {
        self.sessions.iter().map(|(session, ops)| (*session, ops.done, ops.applied.as_slice()))
    }

    /// Adds one of the [`OpTable::parts`] of another table.
    pub(super) fn restore(&mut self, session: SessionId, done: OpId, applied: Vec<(OpId, Done)>) {
        self.sessions.insert(session, SessionOps { done, applied });
    }

    pub(crate) fn remove(&mut self, session: SessionId) {
        self.sessions.remove(&session);
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.sessions.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: SessionId = SessionId(1);

    fn one(seq: u64) -> Done {
        Done { seq: Seq(seq), size_epoch: SizeEpoch(3) }
    }

    #[test]
    fn retry_is_recognized_until_done_passes_it() {
        let mut table = OpTable::default();
        assert!(table.insert(S, OpId(5), OpId(4), one(1)));
        assert_eq!(table.lookup(S, OpId(5), OpId(4)), OpSeen::Applied(one(1)));
        assert_eq!(table.lookup(S, OpId(6), OpId(4)), OpSeen::New);
        assert_eq!(table.lookup(S, OpId(3), OpId(3)), OpSeen::Refused, "done never falls");
        assert!(!table.insert(S, OpId(6), OpId(6), one(2)));
        assert_eq!(table.lookup(S, OpId(5), OpId(4)), OpSeen::Refused);
        assert_eq!(table.lookup(S, OpId(6 + OPS_MAX + 1), OpId(6)), OpSeen::Refused);
    }

    #[test]
    fn table_round_trips_through_records() {
        let mut table = OpTable::default();
        table.insert(S, OpId(5), OpId(4), one(1));
        table.insert(SessionId(2), OpId(1), OpId(1), one(2));
        let copy = OpTable::from_records(&table.records());
        assert_eq!(copy.lookup(S, OpId(5), OpId(4)), OpSeen::Applied(one(1)));
        assert_eq!(copy.lookup(SessionId(2), OpId(1), OpId(1)), OpSeen::Applied(one(2)));
        assert_eq!(copy.lookup(S, OpId(4), OpId(4)), OpSeen::New);
    }
}
