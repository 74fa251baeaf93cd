//! Checks the policy's properties under seeded loads of every shape. `LOAD_SEEDS` sets the number of seeds per shape, and
//! `--nocapture` prints the worst value of each property.

mod loads;

use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::model::Cluster;

/// The default number of seeds per shape.
const SEEDS: u64 = 4;

/// The results of one run.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
struct RunResult {
    /// Reversals within a cooldown of the chunk's previous reversal.
    early_turns: usize,
    /// The bytes of decided copies, relative to the available budget.
    budget: f64,
    /// Changes or surplus replicas that remain when the cluster should have converged.
    unsettled: usize,
    /// The gap between the busiest and the median server, relative to that with static replicas and random routing.
    spread: Option<f64>,
    /// The same with static replicas and load-aware routing, which isolates the policy's contribution.
    routed: Option<f64>,
    /// Changes that this load does not justify.
    unwanted: usize,
    changes: usize,
}

impl RunResult {
    fn of(cluster: &Cluster) -> RunResult {
        let cooldown_s = cluster.thresholds.cooldown_ms / 1000;
        let budget = cluster.decided as f64 / cluster.allowed.max(1.0);
        let early_turns = cluster.turns_within(cooldown_s);
        RunResult { early_turns, budget, changes: cluster.changes(), ..RunResult::default() }
    }

    /// Returns the worse value of each property.
    fn worse(self, other: RunResult) -> RunResult {
        let worse = |a: Option<f64>, b: Option<f64>| a.into_iter().chain(b).reduce(f64::max);
        RunResult {
            early_turns: self.early_turns.max(other.early_turns),
            budget: self.budget.max(other.budget),
            unsettled: self.unsettled.max(other.unsettled),
            spread: worse(self.spread, other.spread),
            routed: worse(self.routed, other.routed),
            unwanted: self.unwanted.max(other.unwanted),
            changes: self.changes.max(other.changes),
        }
    }

    fn satisfies_properties(&self) -> bool {
        self.early_turns == 0
            && self.budget <= 1.05
            && self.unsettled == 0
            && self.spread.is_none_or(|spread| spread <= 0.5)
            && self.unwanted == 0
    }
}

struct Shape {
    name: &'static str,
    run: fn(u64) -> RunResult,
}

const SHAPES: [Shape; 8] = [
    Shape { name: "zipf", run: loads::zipf },
    Shape { name: "diurnal", run: loads::diurnal },
    Shape { name: "flash crowd", run: loads::flash_crowd },
    Shape { name: "scan", run: loads::scan },
    Shape { name: "one-hit wonders", run: loads::one_hit_wonders },
    Shape { name: "flapping", run: loads::flapping },
    Shape { name: "unequal servers", run: loads::unequal_servers },
    Shape { name: "slow server", run: loads::slow_server },
];

/// Runs one shape's seeds. Returns the worst value of each property, and the seeds that violate one. The model asserts
/// the goal, the bound and the copy limits, and a failed assertion also fails the seed.
fn run(shape: &Shape, seeds: u64) -> (RunResult, Vec<u64>) {
    let next = AtomicU64::new(1);
    let result: Mutex<(RunResult, Vec<u64>)> = Mutex::default();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed > seeds {
                        return;
                    }
                    let one = catch_unwind(|| (shape.run)(seed));
                    let mut result = result.lock();
                    result.0 = result.0.worse(*one.as_ref().unwrap_or(&RunResult::default()));
                    if !one.is_ok_and(|one| one.satisfies_properties()) {
                        result.1.push(seed);
                    }
                }
            });
        }
    });
    result.into_inner()
}

#[test]
fn every_shape_keeps_the_properties() {
    let seeds =
        std::env::var("LOAD_SEEDS").map_or(SEEDS, |seeds| seeds.parse().expect("LOAD_SEEDS is a number"));
    println!(
        "{:<16}{:>6}{:>12}{:>9}{:>11}{:>8}{:>8}{:>10}{:>9}  violated by seeds",
        "SHAPE", "SEEDS", "EARLY TURNS", "BUDGET", "UNSETTLED", "SPREAD", "ROUTED", "UNWANTED", "CHANGES"
    );
    let mut broken = 0;
    for shape in &SHAPES {
        let (worst, mut violated) = run(shape, seeds);
        violated.sort_unstable();
        let percent =
            |part: Option<f64>| part.map_or_else(|| "-".to_owned(), |part| format!("{:.0} %", part * 100.0));
        let (spread, routed) = (percent(worst.spread), percent(worst.routed));
        let some: Vec<String> = violated.iter().take(8).map(u64::to_string).collect();
        println!(
            "{:<16}{seeds:>6}{:>12}{:>7.0} %{:>11}{spread:>8}{routed:>8}{:>10}{:>9}  {}",
            shape.name,
            worst.early_turns,
            worst.budget * 100.0,
            worst.unsettled,
            worst.unwanted,
            worst.changes,
            if some.is_empty() {
                "none".to_owned()
            } else {
                format!("{}: {}", violated.len(), some.join(" "))
            },
        );
        broken += violated.len();
    }
    assert_eq!(broken, 0, "runs that violated a property");
}
