//! Raft group membership: validates member sets, and defines this crate's encoding of membership changes.

use serde::{Deserialize, Serialize};

use crate::wal::entry::{ConfState, NodeId};

/// One change of the member set; several together go through joint consensus.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MemberChange {
    AddVoter(NodeId),
    AddLearner(NodeId),
    Remove(NodeId),
}

/// An upper bound on any group's size. It limits the memory that a peer's message can make this node allocate.
const MEMBERS_MAX: usize = 64;

/// Why a member set is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadConf {
    #[error("it has no voter")]
    Empty,
    #[error("it has too many members")]
    TooMany,
    #[error("member id 0 is invalid")]
    ZeroId,
    #[error("member {0:?} has two roles")]
    Twice(NodeId),
    #[error("its joint configuration is incomplete")]
    HalfJoint,
}

/// Checks the conditions that raft-rs assumes. It panics if they do not hold.
pub(super) fn check_conf(conf: &ConfState) -> Result<(), BadConf> {
    let ConfState { voters, learners, voters_outgoing, learners_next, auto_leave } = conf;
    let sets = [voters, learners, voters_outgoing, learners_next];
    if voters.is_empty() {
        return Err(BadConf::Empty);
    }
    if sets.iter().map(|set| set.len()).sum::<usize>() > MEMBERS_MAX {
        return Err(BadConf::TooMany);
    }
    for set in sets {
        let mut sorted = set.clone();
        sorted.sort_unstable();
        if sorted.first() == Some(&NodeId(0)) {
            return Err(BadConf::ZeroId);
        }
        if let Some(pair) = sorted.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(BadConf::Twice(pair[0]));
        }
    }
    let both = |a: &[NodeId], b: &[NodeId]| a.iter().find(|id| b.contains(id)).copied();
    let twice = both(learners, voters)
        .or_else(|| both(learners, voters_outgoing))
        .or_else(|| both(learners_next, voters))
        .or_else(|| both(learners_next, learners));
    if let Some(id) = twice {
        return Err(BadConf::Twice(id));
    }
    let leaving = learners_next.iter().all(|id| voters_outgoing.contains(id));
    if !leaving || (*auto_leave && voters_outgoing.is_empty()) {
        return Err(BadConf::HalfJoint);
    }
    Ok(())
}

/// Encodes changes as an entry's data. An empty list leaves the joint configuration.
pub(super) fn encode_changes(changes: &[MemberChange]) -> Vec<u8> {
    postcard::to_vec(changes).expect("changes serialise")
}

/// Decodes the changes in an entry's data.
pub(super) fn decode_changes(data: &[u8]) -> Option<Vec<MemberChange>> {
    postcard::from_bytes(data).ok().filter(|changes: &Vec<MemberChange>| changes.len() <= MEMBERS_MAX)
}
