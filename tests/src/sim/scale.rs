//! The settings that make a few servers run the code for many: the threshold of a large cluster, and the number of log
//! mirrors.

use dfs_master::core::CoreConfig;
use dfs_sim_disk::Rng;

use super::Options;

/// The default is a cluster with the production thresholds, whose servers keep no mirrors.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scale {
    /// The number of servers above which the cluster counts as large, and the most uniform draws in a sample of them.
    pub large: Option<(usize, usize)>,
    pub log_mirrors: Option<usize>,
}

impl Scale {
    pub(super) fn draw(seed: u64, options: &Options) -> Scale {
        let mut rng = Rng::new(seed.rotate_left(40));
        let is_large = rng.coin();
        let mut pick = |choices: [usize; 4]| choices[usize::try_from(rng.below(4)).unwrap_or(0)];
        // Every run has at least three servers. With five mirrors, most runs log no choice.
        let (large, log_mirrors) = ((pick([0, 0, 1, 2]), pick([0, 1, 2, 4])), pick([1, 2, 2, 5]));
        Scale {
            large: options.large.unwrap_or(is_large).then_some(large),
            log_mirrors: options.log_mirrors.then_some(log_mirrors),
        }
    }

    pub(super) fn apply(self, config: CoreConfig) -> CoreConfig {
        let (large_above, sample_draws_max) =
            self.large.unwrap_or((config.large_above, config.sample_draws_max));
        CoreConfig {
            large_above,
            sample_draws_max,
            log_mirrors: self.log_mirrors.unwrap_or(config.log_mirrors),
            ..config
        }
    }
}
