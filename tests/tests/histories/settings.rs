//! The settings of a run, from the environment.

use std::time::Duration;

use dfs_sim_disk::Rng;
use dfs_tests::real::clock;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}")))
}

pub(crate) fn seed() -> u64 {
    number("DFS_HISTORY_SEED").unwrap_or(1)
}

/// Returns the time at which a long run that begins now ends, or `None` for the short run.
pub(crate) fn deadline() -> Option<Duration> {
    number("DFS_HISTORY_SECONDS").map(|seconds| clock::now() + Duration::from_secs(seconds))
}

pub(crate) fn is_selected(description: &str) -> bool {
    std::env::var("DFS_HISTORY_ONLY").map_or(true, |text| description.contains(&text))
}

pub(crate) fn below(rng: &mut Rng, bound: usize) -> usize {
    usize::try_from(rng.below(bound as u64)).expect("a number below a usize")
}

pub(crate) fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[below(rng, choices.len())]
}
