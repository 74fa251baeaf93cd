//! Sends calls and queued events to chunk servers.

use dfs_proto::control::{Applied, Apply};
use dfs_proto::ids::{LogIndex, ServerNum};
use dfs_proto::request::Request;
use dfs_proto::status::Status;

use super::liveness::Incarnation;
use crate::core::Core;
use crate::core::dispatch::continuations::PendingCall;

/// The deadline for commands that read or write much data.
pub(crate) const COMMAND_DEADLINE_MS: u32 = 10_000;
/// The deadline for all other calls.
pub(crate) const CALL_DEADLINE_MS: u32 = 5_000;

impl Core {
    /// Calls a server once the log is durable up to `index`. Returns false if the server is unreachable.
    pub(crate) fn call<R: Request>(
        &mut self,
        server: ServerNum,
        request: &R,
        pending_call: PendingCall,
        deadline_ms: u32,
        index: LogIndex,
    ) -> bool {
        let conn =
            self.cluster.servers.get(server).filter(|live| live.is_reachable()).and_then(|live| live.conn);
        let Some(conn) = conn else { return false };
        self.call_on(conn, request, pending_call, deadline_ms, index);
        true
    }

    /// Pushes events that servers have not been sent yet.
    pub(crate) fn push_events(&mut self) {
        let term = self.term();
        let mut batches = Vec::new();
        for server in self.cluster.servers.take_unpushed() {
            let live =
                self.cluster.servers.get_mut(server).filter(|live| !live.pushing && live.is_reachable());
            let Some(live) = live else { continue };
            if let Some(batch) = live.events.next_push() {
                live.pushing = true;
                batches.push((server, live.incarnation, batch));
            }
        }
        for (server, incarnation, batch) in batches {
            let apply = Apply { term, events: batch.events };
            let pending_call = PendingCall::Apply { server, incarnation };
            self.call(server, &apply, pending_call, CALL_DEADLINE_MS, batch.index);
        }
    }

    pub(crate) fn events_applied(
        &mut self,
        server: ServerNum,
        incarnation: Incarnation,
        result: Result<Applied, Status>,
    ) {
        let Some(live) = self.cluster.servers.get_mut(server) else { return };
        if live.incarnation != incarnation {
            // The server has registered again, which restarts its event numbers at 1.
            return;
        }
        live.pushing = false;
        // Events that were not applied are resent with the next heartbeat reply.
        if let Ok(reply) = result {
            live.events.applied(reply.applied);
            self.cluster.servers.push_soon(server);
        }
    }
}
