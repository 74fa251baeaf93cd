//! Passes a file's Write grant among its appenders. Each asks for its *turn* with an open, which is parked until the grant is free.
//! The opens are served in the order of their arrival, and those of one session together.
//!
//! Turns alternate with appends under the lock, so that neither makes the other's clients give up.

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::locks::Range;
use dfs_proto::meta::{Create, Open, SetLock};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::engine::request::{Client, Deferred, decode};
use crate::core::engine::waiting::{Reason, Wait, Waiter};

fn turn_of(waiter: &Waiter) -> Option<(Ino, SessionId)> {
    if let Wait::AppendTurn { ino, session } = waiter.wait { Some((ino, session)) } else { None }
}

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
                && self.coherence.blocks_appender(ino, session, self.now.mono)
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
        let (ino, session) = (request.ino, client.session);
        if request.range == Range::APPEND
            && self.coherence.grants().is_open(ino, session, true)
            && !self.is_in_grace(ino)
        {
            if request.kind.is_some() {
                self.await_trim(ino)?;
                let is_turn_due = self.parked_turns().any(|(of, _)| of == ino);
                self.await_append_lock(ino, session, is_turn_due)?;
            } else {
                self.coherence.note_append_lock(ino, self.now.mono);
            }
        }
        self.set_lock(client, request)
    }

    fn parked_turns(&mut self) -> impl Iterator<Item = (Ino, SessionId)> + '_ {
        self.engine.waiting().of(Reason::AppendTurn).filter_map(turn_of)
    }

    /// Serves the opens whose turn has come, and recalls the grants for which the others wait.
    pub(crate) fn serve_append_turns(&mut self) {
        for (ino, session) in self.parked_turns().collect::<Vec<_>>() {
            if !self.coherence.blocks_appender(ino, session, self.now.mono) {
                let is_due = |waiter: &mut Waiter| turn_of(waiter) == Some((ino, session));
                let due: Vec<_> = self.engine.waiting().take_for(Reason::AppendTurn, ino.0, is_due).collect();
                due.iter().for_each(|waiter| self.route(&waiter.request));
            }
        }
        let turns: Vec<_> = self.parked_turns().collect();
        turns.into_iter().for_each(|(ino, session)| self.recall_for_turn(ino, session));
    }

    pub(crate) fn append_turns_tick(&mut self) {
        self.serve_append_turns();
        self.refuse_overdue(Reason::AppendTurn);
    }
}
