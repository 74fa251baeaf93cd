//! Holds the reply to a mutation until other clients have acknowledged its cache invalidations, or their
//! leases have expired.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dfs_proto::header::Flags;
use dfs_proto::ids::SessionId;
use dfs_proto::units::Micros;

use super::Engine;
use super::reply::SUPERSEDED;
use super::request::RequestKey;
use crate::core::io::Effect;

/// A reply that waits for callbacks.
#[derive(Debug)]
struct Held {
    calls: BTreeSet<(SessionId, u64)>,
    until: Micros,
    reply: Option<Effect>,
}

/// Turns a reply into a refusal with [`SUPERSEDED`].
pub(crate) fn superseded(mut reply: Effect) -> Effect {
    if let Effect::Reply { status, detail, body, dirs, flags, .. } = &mut reply {
        (*status, *detail) = (SUPERSEDED, SUPERSEDED.text().to_owned());
        (*body, *dirs, *flags) = (Bytes::new(), Bytes::new(), Flags::NONE);
    }
    reply
}

/// Held replies and the callbacks that they wait for.
#[derive(Debug, Default)]
pub(crate) struct HeldReplies {
    /// Unacknowledged callbacks, with the waiting requests and the time of sending.
    calls: BTreeMap<(SessionId, u64), (Vec<RequestKey>, Micros)>,
    held: BTreeMap<RequestKey, Held>,
}

impl HeldReplies {
    /// Removes a callback, and returns the replies that waited only for it.
    fn acknowledge(&mut self, session: SessionId, number: u64) -> Vec<Effect> {
        // The acknowledgement is stale if it is repeated or overdue, or if no reply has waited for it.
        let Some((waiting, _)) = self.calls.remove(&(session, number)) else { return Vec::new() };
        let release = |request_key| {
            let held = self.held.get_mut(&request_key).expect("a reply is held until its last callback");
            let was_awaited = held.calls.remove(&(session, number));
            assert!(was_awaited, "{request_key:?} does not wait for callback {number} of session {session}");
            if held.calls.is_empty() { self.held.remove(&request_key)?.reply } else { None }
        };
        waiting.into_iter().filter_map(release).collect()
    }

    /// Holds a reply if it has to wait, and otherwise returns it. A retry replaces the earlier reply, which is
    /// returned as superseded.
    pub(crate) fn hold(&mut self, request_key: RequestKey, reply: Effect) -> Option<Effect> {
        match self.held.get_mut(&request_key) {
            Some(held) => held.reply.replace(reply).map(superseded),
            None => Some(reply),
        }
    }

    /// Returns whether a reply waits for this callback.
    pub(crate) fn awaits(&self, session: SessionId, number: u64) -> bool {
        self.calls.contains_key(&(session, number))
    }

    pub(crate) fn is_held(&self, request_key: RequestKey) -> bool {
        self.held.contains_key(&request_key)
    }

    pub(super) fn holds_any(&self) -> bool {
        !self.held.is_empty()
    }
}

impl Engine {
    /// Holds the reply to `request` until the session acknowledges callback `number`, at most until `until`.
    pub(crate) fn hold_reply(
        &mut self,
        request: RequestKey,
        (session, number): (SessionId, u64),
        now: Micros,
        until: Micros,
    ) {
        let held =
            self.replies.held.entry(request).or_insert(Held { calls: BTreeSet::new(), until, reply: None });
        held.until = until;
        if held.calls.insert((session, number)) {
            self.replies.calls.entry((session, number)).or_insert((Vec::new(), now)).0.push(request);
        }
    }

    /// Sends the replies that waited only for this callback.
    pub(crate) fn callback_acknowledged(&mut self, session: SessionId, number: u64) {
        self.effects.extend(self.replies.acknowledge(session, number));
    }

    /// Stops waiting for all callbacks of a session that has dropped its cache.
    pub(crate) fn cancel_callbacks(&mut self, session: SessionId) {
        let calls = self.replies.calls.range((session, 0)..=(session, u64::MAX));
        for number in Vec::from_iter(calls.map(|((_, number), _)| *number)) {
            self.callback_acknowledged(session, number);
        }
    }

    /// Sends the replies whose time limit has passed. Returns the session and time of sending of each unacknowledged callback.
    pub(crate) fn release_overdue_replies(&mut self, now: Micros) -> Vec<(SessionId, Micros)> {
        let HeldReplies { calls, held } = &mut self.replies;
        let mut timed_out = Vec::new();
        for (request, held) in held.extract_if(.., |_, held| now >= held.until) {
            assert!(!held.calls.is_empty(), "{request:?} was held beyond its last callback");
            for call in &held.calls {
                log::info!("session {}: cache invalidation {} timed out", call.0, call.1);
                let (mut waiting, sent) = calls.remove(call).expect("an awaited callback is listed");
                waiting.retain(|other| *other != request);
                if !waiting.is_empty() {
                    calls.insert(*call, (waiting, sent));
                }
                timed_out.push((call.0, sent));
            }
            self.effects.extend(held.reply);
        }
        timed_out
    }
}
