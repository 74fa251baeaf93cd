//! Chooses a recovery's base replica, and finds the replicas that equal it. Pure functions.
//!
//! Replicas are ranked first by class:
//! 1. Intact: the server process held it throughout, so it has every acknowledged write.
//! 2. Restarted under the same kernel: the same, except for writes that were in flight.
//! 3. Rebooted: it has only synced data.
//!
//! They are then ranked by how much data they have. Data that one intact replica has beyond the others was never
//! acknowledged. Among intact replicas the most common contents therefore win, which keeps more replicas.

use std::cmp::Reverse;

use dfs_proto::control::{ReplicaClass, ReplicaState};
use dfs_proto::planted;

/// The chosen base replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Base {
    /// Its position among the holders.
    pub(super) at: usize,
    /// It has torn blocks, as do all replicas of its class. They must be resolved before it is copied.
    pub(super) torn: bool,
}

/// Ranks a replica among `holders`. Greater is better.
fn rank(
    state: &ReplicaState,
    holders: &[&ReplicaState],
) -> (ReplicaClass, bool, u32, usize, u64, u32, usize) {
    let class = if planted!(BaseIgnoresClass) { ReplicaClass::Rebooted } else { state.class };
    let (identical, amount) = match class {
        ReplicaClass::Intact => (identical(state, holders), state.applied.0),
        ReplicaClass::Restarted | ReplicaClass::Rebooted => (0, state.synced.0),
    };
    // Nothing else shows that one disk has lost a synced overwrite of an open chunk.
    let alike = holders.iter().filter(|other| other.digest == state.digest).count();
    (class, state.bad_blocks == 0, state.version.0, identical, amount, state.good_blocks, alike)
}

/// Counts the intact replicas that are probably equal to `state`.
fn identical(state: &ReplicaState, holders: &[&ReplicaState]) -> usize {
    let intact = holders.iter().filter(|other| other.class == ReplicaClass::Intact);
    intact.filter(|other| (other.digest, other.applied) == (state.digest, state.applied)).count()
}

/// Returns the size of the largest group of identical intact replicas.
pub(super) fn most_identical(holders: &[&ReplicaState]) -> usize {
    holders.iter().map(|state| identical(state, holders)).max().unwrap_or(0)
}

/// Chooses the best holder, and the earliest among equals. Returns `None` if there are no holders.
pub(super) fn choose(holders: &[&ReplicaState]) -> Option<Base> {
    let best = holders.iter().enumerate().max_by_key(|(at, state)| (rank(state, holders), Reverse(*at)));
    best.map(|(at, state)| {
        // A bad block under a process that never stopped is corrupt, not torn, so it must not be accepted unchanged.
        let torn = state.class != ReplicaClass::Intact && state.bad_blocks > 0;
        Base { at, torn }
    })
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::{ChunkVersion, Seq};

    use super::*;

    fn state(class: ReplicaClass, applied: u64, synced: u64, good: u32, bad: u32) -> ReplicaState {
        ReplicaState {
            class,
            version: ChunkVersion(1),
            applied: Seq(applied),
            synced: Seq(synced),
            good_blocks: good,
            bad_blocks: bad,
            digest: 0,
            ops: Vec::new(),
            proof: Default::default(),
        }
    }

    fn best(holders: &[ReplicaState]) -> Option<(usize, bool)> {
        choose(&holders.iter().collect::<Vec<_>>()).map(|base| (base.at, base.torn))
    }

    #[test]
    fn base_is_ranked_by_class_then_data() {
        use ReplicaClass::{Intact, Rebooted, Restarted};
        assert_eq!(best(&[]), None);
        // The class outranks everything else.
        let table = [
            (
                vec![state(Rebooted, 9, 9, 9, 0), state(Restarted, 1, 1, 1, 0), state(Intact, 0, 0, 0, 0)],
                (2, false),
            ),
            (vec![state(Rebooted, 9, 9, 9, 0), state(Restarted, 1, 1, 1, 0)], (1, false)),
            // Among intact replicas, the applied sequence number decides.
            (vec![state(Intact, 4, 9, 9, 0), state(Intact, 5, 0, 1, 0)], (1, false)),
            // Among the others, the synced sequence number decides, then the number of good blocks.
            (vec![state(Rebooted, 9, 3, 1, 0), state(Rebooted, 0, 4, 1, 0)], (1, false)),
            (vec![state(Rebooted, 9, 3, 1, 0), state(Rebooted, 0, 3, 2, 0)], (1, false)),
            // Among equals the earliest wins, which is the old primary if it is present.
            (vec![state(Intact, 4, 0, 1, 0), state(Intact, 4, 0, 1, 0)], (0, false)),
            // A torn block is resolved only if all replicas of the class have one.
            (vec![state(Rebooted, 0, 9, 9, 1), state(Rebooted, 0, 3, 3, 0)], (1, false)),
            (vec![state(Rebooted, 0, 9, 9, 1), state(Rebooted, 0, 3, 3, 2)], (0, true)),
            (vec![state(Restarted, 0, 0, 9, 1), state(Rebooted, 0, 3, 3, 0)], (0, true)),
            // Corruption does not count as torn.
            (vec![state(Intact, 7, 0, 9, 1), state(Rebooted, 0, 3, 3, 0)], (0, false)),
        ];
        for (holders, expected) in table {
            assert_eq!(best(&holders), Some(expected), "{holders:?}");
        }
    }

    #[test]
    fn majority_breaks_a_tie_after_a_restart_of_all_members() {
        for class in [ReplicaClass::Restarted, ReplicaClass::Rebooted] {
            let holders = [1, 2, 2].map(|digest| ReplicaState { digest, ..state(class, 7, 7, 1, 0) });
            assert_eq!(best(&holders), Some((1, false)));
        }
    }

    #[test]
    fn most_common_state_wins_among_intact_replicas() {
        use ReplicaClass::{Intact, Rebooted};
        let state = |class, applied, digest| ReplicaState { digest, ..state(class, applied, applied, 1, 0) };
        let [alone, first, second] = [state(Intact, 9, 1), state(Intact, 7, 2), state(Intact, 8, 2)];
        assert_eq!(best(&[alone.clone(), first.clone(), first.clone()]), Some((1, false)));
        // The later write may have changed the data and kept the digest.
        assert_eq!(best(&[alone.clone(), first.clone(), second]), Some((0, false)));
        assert_eq!(best(&[first, alone]), Some((1, false)));
        assert_eq!(
            best(&[state(Rebooted, 7, 2), state(Rebooted, 7, 2), state(Rebooted, 9, 1)]),
            Some((2, false))
        );
    }
}
