//! Tracks each server's usual service time, so that background copies can yield to applications.

use dfs_proto::ids::ServerNum;

use super::Cluster;
use crate::core::Core;
use crate::core::policy::{Baseline, is_disturbed};

/// Service times up to this are not noticeable.
const NOTICEABLE_US: u32 = 10_000;

impl Cluster {
    /// Returns the median of the server's recent p99 service times, or 0 if none is known.
    pub(crate) fn usual_p99_us(&self, server: ServerNum) -> u32 {
        self.latency.get(&server).map_or(0, Baseline::median)
    }

    /// Returns whether the server responds to applications markedly slower than usual.
    pub(crate) fn is_slower_than_usual(&self, server: ServerNum) -> bool {
        let now_us = self.servers.get(server).map_or(0, |live| live.load.service_p99_us);
        let usual_us = self.usual_p99_us(server);
        usual_us > 0 && now_us > NOTICEABLE_US && is_disturbed(now_us, usual_us)
    }
}

impl Core {
    /// Samples each server's p99 service time.
    pub(crate) fn sample_service_times(&mut self) {
        let now = self.now.mono;
        for (server, live) in self.cluster.servers.iter() {
            let usual = self.cluster.latency.entry(server).or_default();
            *usual = std::mem::take(usual).observe(live.load.service_p99_us, now);
        }
    }
}
