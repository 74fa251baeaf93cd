//! Encodes outgoing messages: replies with their header words, calls and notifications.

use bytes::Bytes;
use dfs_proto::header::{Flags, Words};
use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::Attr;
use dfs_proto::planted;
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use serde::Serialize;

use super::request::Caller;
use crate::core::Core;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::io::{After, CallNum, ConnId, Effect};

/// The status for an attempt that its retry has replaced. The client has abandoned the attempt, but without a reply it
/// would count as in flight until the connection closes.
pub(crate) const SUPERSEDED: Status = Status::Deadline;

/// Encodes a message for the wire.
fn encode<T: Serialize>(message: &T) -> Bytes {
    // Encoding fails only for sequences of unknown length and unsupported map keys. Messages have neither.
    Bytes::from(rmp_serde::to_vec_named(message).expect("a message serialises"))
}

impl Core {
    /// Returns the condition for sending a reply that depends on record `index` and must survive a power cut.
    pub(crate) fn after_durable(&self, index: LogIndex) -> After {
        if index <= self.engine.log.durable || planted!(ReplyBeforeDurable) {
            After::Now
        } else {
            After::Durable(index)
        }
    }

    fn words(&self, index: LogIndex, after: After) -> Words {
        let lag = match after {
            After::Now => index.0.saturating_sub(self.engine.log.durable.0),
            After::Durable(_) => 0,
        };
        Words {
            word0: index.0,
            word1: self.clock().0,
            word2: low_half(self.term().0),
            word3: u32::try_from(lag).unwrap_or(u32::MAX),
        }
    }

    /// Replies to a read of the applied state.
    pub(crate) fn reply<T: Serialize>(&mut self, to: Caller, message: &T) {
        self.reply_at(to, message, self.state.applied, After::Now);
    }

    /// Sends a reply that depends on record `index`.
    pub(crate) fn reply_at<T: Serialize>(&mut self, to: Caller, message: &T, index: LogIndex, after: After) {
        self.reply_ok(to, message, index, after, Flags::NONE);
    }

    /// Sends a successful reply. `flags` name the metadata lease that it grants.
    pub(crate) fn reply_ok<T: Serialize>(
        &mut self,
        to: Caller,
        message: &T,
        index: LogIndex,
        after: After,
        flags: Flags,
    ) {
        let words = self.words(index, after);
        let Caller { conn, req, op, .. } = to;
        let (status, detail, body, dirs) = (Status::Ok, String::new(), encode(message), self.dirs_of(to));
        self.send_reply(to, Effect::Reply { conn, req, op, status, detail, body, dirs, words, flags, after });
    }

    /// Sends a reply, or holds it while its callbacks are unacknowledged.
    fn send_reply(&mut self, to: Caller, reply: Effect) {
        let request_key = if self.engine.replies.holds_any() { self.request_key_of(&to) } else { None };
        let reply = match request_key {
            Some(request_key) => self.engine.replies.hold(request_key, reply),
            None => Some(reply),
        };
        self.engine.effects.extend(reply);
    }

    fn dirs_of(&self, to: Caller) -> Bytes {
        if to.dirs == [Ino(0); 2] {
            return Bytes::new();
        }
        let attrs: Vec<Attr> = to.dirs.iter().filter_map(|dir| self.state.ns.getattr(*dir).ok()).collect();
        encode(&attrs)
    }

    /// Replies with an error status.
    pub(crate) fn fail(&mut self, to: Caller, status: Status) {
        self.fail_with(to, status, status.text().to_owned());
    }

    /// Replies with an error status and a human-readable detail.
    pub(crate) fn fail_with(&mut self, to: Caller, status: Status, detail: String) {
        let after = After::Now;
        let words = self.words(self.state.applied, after);
        let Caller { conn, req, op, .. } = to;
        let (body, dirs, flags) = (Bytes::new(), Bytes::new(), Flags::NONE);
        self.send_reply(to, Effect::Reply { conn, req, op, status, detail, body, dirs, words, flags, after });
    }

    pub(crate) fn notify<R: Request>(&mut self, conn: ConnId, request: &R) {
        let (op, body, after) = (R::OP, encode(request), After::Now);
        self.engine.effects.push(Effect::Notify { conn, op, body, after });
    }

    /// Sends a request once the log is durable up to `index`. The dispatcher resumes `pending_call` with the result.
    pub(crate) fn call_on<R: Request>(
        &mut self,
        conn: ConnId,
        request: &R,
        pending_call: PendingCall,
        deadline_ms: u32,
        index: LogIndex,
    ) {
        self.engine.last_call = CallNum(self.engine.last_call.0 + 1);
        let call = self.engine.last_call;
        self.engine.calls.insert(call, pending_call);
        let (op, body, after) = (R::OP, encode(request), self.after_durable(index));
        self.engine.effects.push(Effect::Call { conn, call, op, body, deadline_ms, after });
    }
}

/// Returns the low 32 bits.
pub(crate) fn low_half(value: u64) -> u32 {
    u32::try_from(value & u64::from(u32::MAX)).unwrap_or(0)
}
