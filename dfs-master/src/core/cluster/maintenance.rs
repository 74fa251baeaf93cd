//! Ends maintenance periods when they expire.
//!
//! The log records which servers are in maintenance and for how long, and the leader logs the end. A new
//! leader derives the remaining time from the wall clock, capped at the requested duration. A wrong clock
//! therefore ends a period early, or at worst restarts it.

use dfs_proto::admin::{Maintained, Severity};
use dfs_proto::ids::ServerNum;
use dfs_proto::units::{Micros, Timespec};

use crate::core::Core;
use crate::core::state::command::Command;
use crate::core::state::servers::Maintenance;

/// The end of a maintenance period, on this leader's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Until {
    of: Maintenance,
    end: Micros,
    /// The record that ends the maintenance is proposed.
    ending: bool,
}

impl Core {
    /// Handles the logged start or end of a maintenance period.
    pub(crate) fn maintenance_applied(&mut self) {
        let servers = &self.state.servers;
        self.cluster.maintenance.retain(|server, until| servers.maintenance(*server) == Some(until.of));

        self.refresh_candidates();
        self.cluster.request_scan();
    }

    /// Ends the maintenance periods that have expired.
    pub(crate) fn maintenance_tick(&mut self) {
        let (now, wall) = (self.now.mono, self.now.wall);
        let all: Vec<(ServerNum, Maintenance)> = self.state.servers.maintained().collect();
        for (server, of) in all {
            let new = || Until { of, end: now.plus_ms(left_ms(of, wall)), ending: false };
            let until = *self.cluster.maintenance.entry(server).or_insert_with(new);
            if until.ending || now < until.end {
                continue;
            }
            let ending = self.propose_own(Command::MaintainServer { server, for_ms: None });
            if ending {
                let message = format!("maintenance of server {} expired", self.server_label(server));
                self.event(Severity::Info, "maintenance-expired", &message);
            }
            if let Some(until) = self.cluster.maintenance.get_mut(&server) {
                until.ending = ending;
            }
        }
    }

    /// Returns the remaining time, if the server is in maintenance.
    pub(crate) fn maintenance_left_ms(&self, server: ServerNum) -> Option<u64> {
        let of = self.state.servers.maintenance(server)?;
        let until = self.cluster.maintenance.get(&server).filter(|until| until.of == of);
        Some(until.map_or(of.for_ms, |until| until.end.ms_since(self.now.mono)))
    }

    pub(crate) fn maintained_servers(&self) -> Vec<Maintained> {
        let of = |(server, _)| {
            Some(Maintained {
                server: self.server_name(server),
                up: self.is_up(server),
                left_ms: self.maintenance_left_ms(server)?,
            })
        };
        self.state.servers.maintained().filter_map(of).collect()
    }
}

/// Returns the remaining time of a period according to the wall clock.
fn left_ms(of: Maintenance, wall: Timespec) -> u64 {
    let passed_s = u64::try_from(wall.sec.saturating_sub(of.since.sec)).unwrap_or(0);
    of.for_ms.saturating_sub(passed_s.saturating_mul(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_time_never_exceeds_requested_duration() {
        let of = Maintenance { since: Timespec { sec: 1_000, nsec: 0 }, for_ms: 60_000 };
        let left = |sec| left_ms(of, Timespec { sec, nsec: 0 });
        assert_eq!((left(1_000), left(1_020), left(1_060), left(9_000)), (60_000, 40_000, 0, 0));
        assert_eq!(left(-5), 60_000, "the clock went back before the start");
    }
}
