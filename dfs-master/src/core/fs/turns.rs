//! Passes a file's Write grant among its appenders. Each asks for its *turn* with an open, which is parked until the grant is free.
//! The opens are served in the order of their arrival, and those of one session together.

use dfs_proto::locks::Range;
use dfs_proto::meta::{Create, Open, SetLock};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::engine::request::{Client, Deferred, decode};
use crate::core::engine::waiting::{Reason, Wait, Waiter};

/// How long an open waits for the other sessions to stop using the append lock. It then succeeds without a grant.
const LOCK_WAIT_MS: u64 = 100;

impl Core {
    /// Serves an [`Open`] or a [`Create`], or parks it until its turn.
    pub(crate) fn open_in_turn(&mut self, client: &Client, body: &[u8]) -> Result<(), Status> {
        let (result, appended) = if client.caller.op == Op::Create {
            let request: Create = decode(body)?;
            let found = request.handle.appends().then(|| self.state.ns.child(request.parent, &request.name));
            (self.create(client, &request), found.flatten().map(|(ino, _)| ino))
        } else {
            let request: Open = decode(body)?;
            (self.open(client, &request), request.handle.appends().then_some(request.ino))
        };
        let session = client.session;
        let waits = |ino| {
            self.coherence.grants().waiting_appenders(ino).any(|waiter| waiter == session)
                && self.coherence.blocks_appender(ino, session, true)
        };
        let Some(ino) = appended.filter(|ino| result == Err(Status::Recalling) && waits(*ino)) else {
            return result;
        };
        let done = client.origin.map(|origin| origin.done).unwrap_or_default();
        self.park(Deferred::new(client.caller, done, body), Wait::AppendTurn { ino, session });
        Ok(())
    }

    /// Serves a [`SetLock`]. The append lock lets an appender write without a turn, so it waits for a dead holder's writes as a turn does.
    pub(crate) fn lock_after_trim(&mut self, client: &Client, request: &SetLock) -> Result<(), Status> {
        if request.range == Range::APPEND
            && request.kind.is_some()
            && self.coherence.grants().is_open(request.ino, client.session, true)
            && !self.is_in_grace(request.ino)
        {
            self.await_trim(request.ino)?;
        }
        self.set_lock(client, request)
    }

    /// Serves the opens whose turn has come, and recalls the grants for which the others wait.
    pub(crate) fn serve_append_turns(&mut self) {
        let turn_of = |waiter: &Waiter| {
            if let Wait::AppendTurn { ino, session } = waiter.wait { Some((ino, session)) } else { None }
        };
        let with_time = |waiter: &Waiter| Some((turn_of(waiter)?, waiter.since));
        let parked: Vec<_> = self.engine.waiting().of(Reason::AppendTurn).filter_map(with_time).collect();
        for ((ino, session), since) in parked {
            let (coherence, now) = (&self.coherence, self.now.mono);
            let is_free =
                |since| !coherence.blocks_appender(ino, session, now.ms_since(since) < LOCK_WAIT_MS);
            let is_due =
                |waiter: &mut Waiter| turn_of(waiter) == Some((ino, session)) && is_free(waiter.since);
            if is_free(since) {
                let due: Vec<_> = self.engine.waiting().take_for(Reason::AppendTurn, ino.0, is_due).collect();
                due.into_iter().for_each(|Waiter { request, .. }| {
                    self.request(request.caller, request.rid, request.done, &request.body)
                });
            }
        }
        let turns: Vec<_> = self.engine.waiting().of(Reason::AppendTurn).filter_map(turn_of).collect();
        turns.into_iter().for_each(|(ino, session)| self.recall_for_turn(ino, session));
    }

    pub(crate) fn append_turns_tick(&mut self) {
        self.serve_append_turns();
        self.refuse_overdue(Reason::AppendTurn);
    }
}
