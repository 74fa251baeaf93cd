//! Passes the requests of users through their rate limits and the fair queue, on their way to the router.

use dfs_proto::actor::Sender;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::request::Deferred;
use crate::core::engine::waiting::{Wait, Waiter};
use crate::core::users::Arrival;

impl Core {
    /// Serves a request that has just arrived, now or in its turn.
    pub(super) fn schedule(&mut self, request: Deferred, sender: Sender) {
        let Some(work) = self.work_of(request.caller, sender) else { return self.route(&request) };
        if let Some(arrival) = self.await_limits(Arrival { request, work, since: self.now.mono })
            && let Some(arrival) = self.await_turn(arrival)
        {
            self.serve_charged(&arrival, Core::route);
        }
    }

    /// Serves the requests whose time or turn has come. Returns whether there were any.
    pub(super) fn serve_scheduled(&mut self) -> bool {
        let mut has_served = false;
        while let Some(Waiter { request, wait, since }) =
            self.engine.waiting().take_within_limit(self.now.mono)
        {
            has_served = true;
            match wait {
                Wait::RateLimit { sender: Some(sender), .. } => self.schedule_earned(request, sender, since),
                _ => self.fail(request.caller, Status::Recovering),
            }
        }
        // A request can end a hold.
        while !self.awaits_migration()
            && let Some(arrival) = self.next_in_turn()
        {
            has_served = true;
            self.serve_charged(&arrival, Core::route);
        }
        has_served
    }

    fn schedule_earned(&mut self, request: Deferred, sender: Sender, since: Micros) {
        let Some(work) = self.work_of(request.caller, sender) else { return self.route(&request) };
        if let Some(arrival) = self.await_turn(Arrival { request, work, since }) {
            self.serve_charged(&arrival, Core::route);
        }
    }

    /// Serves a request that has passed the limits and the queue.
    pub(crate) fn route(&mut self, request: &Deferred) {
        self.request(request.caller, request.rid, request.done, &request.body);
    }
}
