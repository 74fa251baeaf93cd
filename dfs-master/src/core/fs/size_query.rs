//! Asks the holder of a Write grant for a file's size on each stat by another client. Only the holder knows
//! the size and time of its buffered writes. The same query makes it flush for the read of a follower.

use dfs_proto::ids::{Ino, RequestId, SessionId};
use dfs_proto::meta::{AskSize, Attr, Done, Follow, TellSize};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::engine::lease;
use crate::core::engine::request::{Client, Deferred};
use crate::core::engine::waiting::{Reason, SizeQuery, Wait, Waiter};

/// The interval at which a query is repeated.
const RESEND_EVERY_MS: u64 = 1_000;
/// The position of the term in a query's number.
const TERM_SHIFT: u32 = 40;

/// The result of a size query.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WriterSize {
    NotQueried,
    Reported(Ino, u64),
    /// The requested range is on the replicas and committed, up to this size.
    Flushed(Ino, u64),
    /// The writer did not reply, so the committed size is used.
    Unavailable(Ino),
}

impl Core {
    /// Returns the attributes with the size of another client's buffered writes. Returns `None` if it has to query the
    /// writer; the request is then served again with the result.
    pub(super) fn with_writer_size(
        &mut self,
        client: &Client,
        body: &[u8],
        mut attr: Attr,
        size: WriterSize,
    ) -> Option<Attr> {
        if self.awaits_appender(attr.ino) {
            self.fail(client.caller, Status::Recalling);
            return None;
        }
        let writer = self.coherence.grants().buffering_writer(attr.ino, client.session);
        let Some(writer) = writer.filter(|writer| self.coherence.leases().is_listening(*writer)) else {
            return Some(attr);
        };
        match size {
            // A follower's kernel also gets committed sizes by callback. It would take one after a larger size for a truncation.
            WriterSize::Reported(ino, size)
                if ino == attr.ino
                    && size > attr.size
                    && self.coherence.grants().follows(ino, client.session) =>
            {
                self.query_writer(client, body, (ino, writer), Some((0, size)));
                None
            }
            WriterSize::Reported(ino, size) if ino == attr.ino => {
                attr.size = attr.size.max(size);
                Some(attr)
            }
            WriterSize::Flushed(ino, _) | WriterSize::Unavailable(ino) if ino == attr.ino => Some(attr),
            _ => {
                self.query_writer(client, body, (attr.ino, writer), None);
                None
            }
        }
    }

    /// Returns the size up to which a reader finds every write that returned before its request. Returns `None` if it has to query
    /// the writer, as [`Core::with_writer_size`] does.
    pub(super) fn readable_size(
        &mut self,
        client: &Client,
        body: &[u8],
        attr: &Attr,
        follow: Option<Follow>,
        size: WriterSize,
    ) -> Result<Option<u64>, Status> {
        let follow = match size {
            // Later writes may be committed beyond others that are still in flight.
            WriterSize::Flushed(ino, size) if ino == attr.ino => return Ok(Some(attr.size.min(size))),
            WriterSize::NotQueried => follow,
            // The writer cannot flush.
            WriterSize::Flushed(..) | WriterSize::Reported(..) | WriterSize::Unavailable(_) => None,
        };
        match self.await_buffered_writes(attr.ino, client.session, follow.map(|follow| follow.handle))? {
            Some(writer) => {
                self.query_writer(client, body, (attr.ino, writer), follow.map(|follow| follow.range));
                Ok(None)
            }
            None => Ok(Some(attr.size)),
        }
    }

    fn query_writer(
        &mut self,
        client: &Client,
        body: &[u8],
        (ino, writer): (Ino, SessionId),
        flush: Option<(u64, u64)>,
    ) {
        assert_ne!(writer, client.session, "a session would wait for its own size of {ino}");
        assert!(
            self.coherence.grants().has_write_grant(ino, writer),
            "{writer} buffers {ino} without a grant"
        );
        self.fs.last_size_query += 1;
        // The count restarts with each leader, and a writer may still reply to a query of an earlier one.
        let (number, now) = ((self.term().0 << TERM_SHIFT) ^ self.fs.last_size_query, self.now.mono);
        let until = lease::expiry_bound(now, self.config.metadata_lease_ms.max(RESEND_EVERY_MS));
        let query = SizeQuery { number, client: *client, ino, writer, flush, last_sent: now, until };
        self.park(Deferred::new(client.caller, RequestId(0), body), Wait::WriterSize(query));
        self.notify_session(writer, &AskSize { ino, number, flush });
    }

    pub(crate) fn size_reported(&mut self, client: &Client, report: TellSize) -> Result<(), Status> {
        let TellSize { ino, number, size, is_flushed } = report;
        self.reply(client.caller, &Done {});
        let is_of_writer =
            |waiter: &mut Waiter| query_of(waiter).is_some_and(|it| it.writer == client.session);
        let size = if is_flushed { WriterSize::Flushed(ino, size) } else { WriterSize::Reported(ino, size) };
        self.finish_size_query(number, size, is_of_writer);
        Ok(())
    }

    /// Serves the request of a query again, if `is_finished` selects it.
    fn finish_size_query(
        &mut self,
        number: u64,
        size: WriterSize,
        is_finished: impl FnMut(&mut Waiter) -> bool,
    ) {
        let waiter = self.engine.waiting().take_for(Reason::WriterSize, number, is_finished).next();
        let Some(Waiter { request, wait: Wait::WriterSize(query), .. }) = waiter else { return };
        let size = match size {
            WriterSize::Reported(ino, _) if query.flush.is_some() => WriterSize::Unavailable(ino),
            size => size,
        };
        if let Err(status) = self.name_read(&query.client, &request.body, size) {
            self.fail(request.caller, status);
        }
    }

    /// Repeats size queries, which can be lost, and ends those whose writer is gone or unresponsive.
    pub(crate) fn size_queries_tick(&mut self) {
        let now = self.now.mono;
        let queries: Vec<_> = self.engine.waiting().of(Reason::WriterSize).filter_map(query_of).collect();
        for SizeQuery { number, client, ino, writer, flush, last_sent, until } in queries {
            if self.coherence.grants().buffering_writer(ino, client.session) != Some(writer) {
                self.finish_size_query(number, WriterSize::NotQueried, |_| true);
            } else if now >= until {
                self.finish_size_query(number, WriterSize::Unavailable(ino), |_| true);
            } else if now.ms_since(last_sent) >= RESEND_EVERY_MS {
                self.engine.waiting().note_query_sent(number, now);
                self.notify_session(writer, &AskSize { ino, number, flush });
            }
        }
    }
}

fn query_of(waiter: &Waiter) -> Option<SizeQuery> {
    if let Wait::WriterSize(query) = waiter.wait { Some(query) } else { None }
}
