//! Asks the holder of a Write grant for a file's size on each stat by another client. Only the holder knows
//! the size and time of its buffered writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{AskSize, Attr, Done, TellSize};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::lease;
use crate::core::engine::request::Client;

/// The interval at which a query is repeated.
const RESEND_EVERY_MS: u64 = 1_000;

/// A stat that waits for the writer to report the file's size.
#[derive(Debug)]
struct SizeQuery {
    client: Client,
    body: Bytes,
    ino: Ino,
    writer: SessionId,
    since: Micros,
    last_sent: Micros,
}

/// The size queries in flight, by number.
#[derive(Debug, Default)]
pub(crate) struct SizeQueries {
    last: u64,
    queries: BTreeMap<u64, SizeQuery>,
}

/// The result of a size query.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WriterSize {
    NotQueried,
    Reported(Ino, u64),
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
        let writer = self.coherence.grants().buffering_writer(attr.ino, client.session);
        let Some(writer) = writer.filter(|writer| self.coherence.leases().is_listening(*writer)) else {
            return Some(attr);
        };
        match size {
            WriterSize::Reported(ino, size) if ino == attr.ino => {
                attr.size = attr.size.max(size);
                Some(attr)
            }
            WriterSize::Unavailable(ino) if ino == attr.ino => Some(attr),
            WriterSize::NotQueried | WriterSize::Reported(..) | WriterSize::Unavailable(_) => {
                let (ino, now) = (attr.ino, self.now.mono);
                let body = Bytes::copy_from_slice(body);
                self.fs.size_queries.last += 1;
                let number = self.fs.size_queries.last;
                let query = SizeQuery { client: *client, body, ino, writer, since: now, last_sent: now };
                self.fs.size_queries.queries.insert(number, query);
                self.notify_session(writer, &AskSize { ino, number });
                None
            }
        }
    }

    pub(crate) fn size_reported(&mut self, client: &Client, report: TellSize) -> Result<(), Status> {
        let TellSize { ino, number, size } = report;
        self.reply(client.caller, &Done {});
        let queries = &mut self.fs.size_queries.queries;
        if queries.get(&number).is_some_and(|query| query.writer == client.session) {
            self.finish_size_query(number, WriterSize::Reported(ino, size));
        }
        Ok(())
    }

    fn finish_size_query(&mut self, number: u64, size: WriterSize) {
        let Some(query) = self.fs.size_queries.queries.remove(&number) else { return };
        if let Err(status) = self.name_read(&query.client, &query.body, size) {
            self.fail(query.client.caller, status);
        }
    }

    /// Repeats size queries, which can be lost, and ends those whose writer is gone or unresponsive.
    pub(crate) fn size_queries_tick(&mut self) {
        let now = self.now.mono;
        let numbers: Vec<u64> = self.fs.size_queries.queries.keys().copied().collect();
        for number in numbers {
            let Some(query) = self.fs.size_queries.queries.get_mut(&number) else { continue };
            let (ino, writer) = (query.ino, query.writer);
            let timed_out = now >= lease::expiry_bound(query.since, self.config.metadata_lease_ms);
            if timed_out
                || self.coherence.grants().buffering_writer(ino, query.client.session) != Some(writer)
            {
                self.finish_size_query(number, WriterSize::Unavailable(ino));
            } else if now.ms_since(query.last_sent) >= RESEND_EVERY_MS {
                query.last_sent = now;
                self.notify_session(writer, &AskSize { ino, number });
            }
        }
    }
}
