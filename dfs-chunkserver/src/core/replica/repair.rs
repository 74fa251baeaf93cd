//! The state machine of one block repair at the primary: its locked blocks and its choice of source.

use std::collections::BTreeSet;

use dfs_proto::chunk::{Member, Range};
use dfs_proto::ids::{Seq, ServerNum};

use crate::core::replica::blocks::Blocks;

/// A repair in progress. Its blocks are locked.
#[derive(Debug)]
pub(crate) struct BlockRepair {
    blocks: Blocks,
    range: Range,
    /// The last write that the repair data may include.
    seq: Seq,
    target: Target,
}

/// The replica that is being repaired.
#[derive(Debug)]
enum Target {
    Primary(Source),
    Secondary(Member),
}

/// The search for an intact copy of the primary's blocks.
#[derive(Debug)]
struct Source {
    from: Member,
    tried: BTreeSet<ServerNum>,
    /// A member whose intact block has a different checksum than the primary's.
    differs: Option<Member>,
    /// All members were tried, so that member's block is accepted.
    insist: bool,
    /// A member did not reply.
    has_unresponsive: bool,
}

/// The result of [`BlockRepair::next_source`].
pub(crate) enum NextSource {
    /// Fetch from [`BlockRepair::source`].
    Fetch,
    Repaired,
    /// A member that may have the blocks did not reply.
    Postponed,
    /// No member has the blocks.
    Unrecoverable,
}

impl BlockRepair {
    /// Creates a repair of the primary's blocks, with `from` as its first source.
    pub(crate) fn of_primary(range: Range, seq: Seq, from: Member) -> BlockRepair {
        let source =
            Source { from, tried: BTreeSet::new(), differs: None, insist: false, has_unresponsive: false };
        BlockRepair { blocks: Blocks::of(&[range]), range, seq, target: Target::Primary(source) }
    }

    /// Creates a repair of a secondary's blocks from the primary's.
    pub(crate) fn of_secondary(range: Range, seq: Seq, member: Member) -> BlockRepair {
        BlockRepair { blocks: Blocks::of(&[range]), range, seq, target: Target::Secondary(member) }
    }

    pub(crate) fn blocks(&self) -> &Blocks {
        &self.blocks
    }

    pub(crate) fn range(&self) -> Range {
        self.range
    }

    /// Returns the member that the primary fetches from, if its own blocks are being repaired.
    pub(crate) fn source(&self) -> Option<Member> {
        if let Target::Primary(source) = &self.target { Some(source.from) } else { None }
    }

    /// Returns the secondary that is being repaired, and the last write that the repair data may include.
    pub(crate) fn secondary(&self) -> Option<(Member, Seq)> {
        if let Target::Secondary(member) = self.target { Some((member, self.seq)) } else { None }
    }

    /// Returns whether the source's blocks are accepted even if their checksums differ from the primary's.
    pub(crate) fn insists(&self) -> bool {
        matches!(&self.target, Target::Primary(source) if source.insist)
    }

    /// Records whether the source's checksums differed from the primary's. `None` means that the attempt failed.
    pub(crate) fn record_attempt(&mut self, differs: Option<bool>) {
        let Target::Primary(source) = &mut self.target else { return };
        match differs {
            Some(true) => source.differs = Some(source.from),
            Some(false) => {}
            None => source.has_unresponsive = true,
        }
    }

    /// Moves on to the next of `others`, and after the last to one whose checksums differed. Returns `None` for the
    /// repair of a secondary.
    pub(crate) fn next_source(&mut self, others: &[Member], is_repaired: bool) -> Option<NextSource> {
        let Target::Primary(source) = &mut self.target else { return None };
        source.tried.insert(source.from.server);
        if is_repaired {
            return Some(NextSource::Repaired);
        }
        if !source.insist {
            let untried = others.iter().copied().find(|member| !source.tried.contains(&member.server));
            if let Some(next) = untried.or(source.differs) {
                (source.from, source.insist) = (next, untried.is_none());
                return Some(NextSource::Fetch);
            }
        }
        Some(if source.has_unresponsive { NextSource::Postponed } else { NextSource::Unrecoverable })
    }
}
