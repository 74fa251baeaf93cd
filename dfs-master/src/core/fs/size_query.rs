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
const ASK_EVERY_MS: u64 = 1_000;

/// A stat that waits for the writer to report the file's size.
#[derive(Debug)]
struct Question {
    client: Client,
    body: Bytes,
    ino: Ino,
    writer: SessionId,
    since: Micros,
    asked: Micros,
}

/// The size queries in flight, by number.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    last: u64,
    questions: BTreeMap<u64, Question>,
}

/// The result of a size query.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Size {
    Unasked,
    Told(Ino, u64),
    /// The writer did not reply, so the committed size is used.
    Unsaid(Ino),
}

impl Core {
    /// Returns the attributes with the size of another client's buffered writes. Returns `None` if it has to query the
    /// writer; the request is then served again with the result.
    pub(super) fn as_written(
        &mut self,
        client: &Client,
        body: &[u8],
        mut attr: Attr,
        size: Size,
    ) -> Option<Attr> {
        let writer = self.coherence.grants().hidden_writer(attr.ino, client.session);
        let Some(writer) = writer.filter(|writer| self.coherence.leases().is_listening(*writer)) else {
            return Some(attr);
        };
        match size {
            Size::Told(ino, size) if ino == attr.ino => {
                attr.size = attr.size.max(size);
                Some(attr)
            }
            Size::Unsaid(ino) if ino == attr.ino => Some(attr),
            Size::Unasked | Size::Told(..) | Size::Unsaid(_) => {
                let (ino, now) = (attr.ino, self.now.mono);
                let body = Bytes::copy_from_slice(body);
                self.fs.size_queries.last += 1;
                let number = self.fs.size_queries.last;
                let question = Question { client: *client, body, ino, writer, since: now, asked: now };
                self.fs.size_queries.questions.insert(number, question);
                self.notify_session(writer, &AskSize { ino, number });
                None
            }
        }
    }

    pub(crate) fn size_told(&mut self, client: &Client, told: TellSize) -> Result<(), Status> {
        let TellSize { ino, number, size } = told;
        self.reply(client.caller, &Done {});
        let questions = &mut self.fs.size_queries.questions;
        if questions.get(&number).is_some_and(|question| question.writer == client.session) {
            self.look_again(number, Size::Told(ino, size));
        }
        Ok(())
    }

    fn look_again(&mut self, number: u64, size: Size) {
        let Some(question) = self.fs.size_queries.questions.remove(&number) else { return };
        if let Err(status) = self.name_read(&question.client, &question.body, size) {
            self.fail(question.client.caller, status);
        }
    }

    /// Repeats size queries, which can be lost, and ends those whose writer is gone or unresponsive.
    pub(crate) fn writers_tick(&mut self) {
        let now = self.now.mono;
        let numbers: Vec<u64> = self.fs.size_queries.questions.keys().copied().collect();
        for number in numbers {
            let Some(question) = self.fs.size_queries.questions.get_mut(&number) else { continue };
            let (ino, writer) = (question.ino, question.writer);
            let over = now >= lease::surely_over(question.since, self.config.promise_ms);
            if over || self.coherence.grants().hidden_writer(ino, question.client.session) != Some(writer) {
                self.look_again(number, Size::Unsaid(ino));
            } else if now.ms_since(question.asked) >= ASK_EVERY_MS {
                question.asked = now;
                self.notify_session(writer, &AskSize { ino, number });
            }
        }
    }
}
