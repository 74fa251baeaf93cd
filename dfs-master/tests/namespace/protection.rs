//! Random sequences of log records with quotas, the trash and snapshots. After every record:
//!
//! - all usage totals equal a recount, and quotas refuse exactly the changes that would exceed them;
//! - every snapshot equals a deep copy made when it was taken;
//! - the chunk map has exactly the chunks that a file, the trash or a snapshot needs;
//! - a state that was loaded from a checkpoint gives the same results.
//!
//! Diffs of snapshots must agree with the deep copies.
//!
//! `PROTECTION_SEEDS` sets the number of sequences. A failure prints the seed and the records.

mod changes;
mod diff;
mod machine;
mod tree;
mod usage;

use machine::Machine;

const STEPS: usize = 150;
/// The steps between two snapshots that are compared.
const ROUND: usize = 15;

#[test]
fn usage_quotas_trash_and_snapshots_agree_with_their_models() {
    let seeds = std::env::var("PROTECTION_SEEDS").map_or(24, |seeds| seeds.parse().unwrap());
    for seed in 1..=seeds {
        let mut machine = Machine::new(seed);
        (0..STEPS / ROUND).for_each(|_| machine.step_and_diff(ROUND));
        machine.delete_everything();
    }
}
