//! Summarises which members of a chunk serve, and whether the others call for a recovery.

use dfs_proto::ids::{ChunkId, ServerNum};

use crate::core::Core;
use crate::core::replication::recovery::MemberState;
use crate::core::state::chunks::{ChunkMeta, Members};

/// An uncompared chunk waits this many repair delays for an absent server: 10 minutes by default, which is enough for a reboot.
const UNCOMPARED_DELAYS: u64 = 24;

#[derive(Debug, Default)]
pub(super) struct Attendance {
    pub(super) serving: Members,
    /// Members that may serve, or whose process runs, and that are not confirmed.
    pub(super) unconfirmed: Members,
    pub(super) gone: usize,
    /// A member is up, and will serve once it has reported the replica.
    pub(super) is_unreported: bool,
    pub(super) needs_recovery: bool,
}

impl Core {
    pub(super) fn attendance(&self, chunk: ChunkId, meta: &ChunkMeta) -> Attendance {
        let mut found = Attendance { needs_recovery: !meta.is_active(), ..Attendance::default() };
        let mut in_maintenance = false;
        for (at, server) in meta.layout.replicas().iter().enumerate() {
            match self.replicas().member_state(chunk, meta, at, server) {
                MemberState::Serving(_) => found.serving.push(server),
                MemberState::Waiting => {
                    found.unconfirmed.push(server);
                    found.is_unreported |= self.is_up(server);
                }
                MemberState::Unconfirmed => {
                    found.unconfirmed.push(server);
                    found.needs_recovery = true;
                }
                MemberState::Gone => {
                    found.gone += 1;
                    if self.state.is_in_maintenance(server) {
                        in_maintenance |= self.is_past_repair_delay(server);
                    } else {
                        found.needs_recovery |= self.is_past_repair_delay(server)
                            && !self.is_awaited_for_comparison(chunk, meta, server);
                    }
                }
            }
        }
        // A server in maintenance is awaited as long as enough replicas are elsewhere.
        found.needs_recovery |=
            in_maintenance && meta.layout.replicas().len() - found.gone < self.state.min_write(meta);
        found
    }

    /// Returns whether an absent member of an uncompared chunk gets more time, because it may have the only current data.
    fn is_awaited_for_comparison(&self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) -> bool {
        let delay_ms = self.config.repair_delay_ms.saturating_mul(UNCOMPARED_DELAYS);
        !meta.open
            && self.state.is_uncompared(chunk, meta)
            && !self.state.servers.is_draining(server)
            && !self.cluster.servers().is_absent_for(server, delay_ms, self.now.mono)
    }
}
