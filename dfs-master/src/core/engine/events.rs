//! The event log: a bounded history of server failures, repairs and administrative commands.
//!
//! An event goes to the process log at once and to the metadata log with the next tick. A command's event is proposed at
//! once, so that it is replicated together with the change, and reaches the audit log. During a hold the metadata log must
//! not change, so events stay in memory until the hold ends. No decision depends on an event.

use std::collections::VecDeque;

use dfs_proto::admin::{ClusterEvent, EventList, Events, Severity};
use dfs_proto::words::printable;

use super::Engine;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::state::audit::Requester;
use crate::core::state::command::Command;
use crate::core::state::comparison::wall_ms;
use crate::core::state::events::{audit_op, push_bounded};

/// Most events in one log record.
const BATCH: usize = 32;
/// Longer messages and callers are shortened to about this many bytes.
const TEXT_MAX: usize = 600;

/// Events that are not logged yet.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    /// Proposed and not applied.
    in_flight: VecDeque<ClusterEvent>,
    queued: VecDeque<ClusterEvent>,
}

impl Engine {
    /// Handles an applied `LogEvents` record.
    pub(crate) fn events_logged(&mut self, count: usize) {
        self.events.in_flight.drain(..count.min(self.events.in_flight.len()));
    }
}

/// Escapes the text and shortens it in the middle, because a command's outcome is at the end.
fn sanitize(text: &str) -> String {
    let text = printable(text);
    if text.len() <= TEXT_MAX {
        return text.into_owned();
    }
    let (head, tail) =
        (text.ceil_char_boundary(TEXT_MAX / 2), text.ceil_char_boundary(text.len() - TEXT_MAX / 2));
    format!("{}...{}", &text[..head], &text[tail..])
}

impl Core {
    /// Records an event that the master observed.
    pub(crate) fn event(&mut self, severity: Severity, kind: &str, message: &str) {
        self.record_event(severity, kind, message, None, None);
    }

    pub(crate) fn record_event(
        &mut self,
        severity: Severity,
        kind: &str,
        message: &str,
        caller: Option<&str>,
        requester: Option<Requester>,
    ) {
        assert!(dfs_proto::admin::EVENT_KINDS.contains(&kind), "the event kind {kind} is not listed");
        let (message, caller) = (sanitize(message), caller.map(sanitize));
        let level = match severity {
            Severity::Info => log::Level::Info,
            Severity::Warning => log::Level::Warn,
            Severity::Error => log::Level::Error,
        };
        match &caller {
            Some(caller) => log::log!(level, event = kind, caller = caller.as_str(); "{message}"),
            None => log::log!(level, event = kind; "{message}"),
        }
        let time_ms = wall_ms(self.now.wall);
        let event = ClusterEvent { time_ms, severity, kind: kind.to_owned(), message, caller };
        if kind == "command" || audit_op(&event).is_some() {
            self.flush_events();
            if self.engine.events.queued.is_empty() && self.propose_events(vec![event.clone()], requester) {
                return;
            }
        }
        push_bounded(&mut self.engine.events.queued, event);
    }

    /// Proposes the queued events, as far as the log accepts them.
    pub(crate) fn flush_events(&mut self) {
        while let count @ 1.. = self.engine.events.queued.len().min(BATCH)
            && self.propose_events(self.engine.events.queued.range(..count).cloned().collect(), None)
        {
            self.engine.events.queued.drain(..count);
        }
    }

    fn propose_events(&mut self, events: Vec<ClusterEvent>, requester: Option<Requester>) -> bool {
        let command = Command::LogEvents { events: events.clone() };
        let proposed = self.propose_for(None, requester, command, Then::Nothing);
        proposed.map(|_| self.engine.events.in_flight.extend(events)).is_ok()
    }

    /// Returns whether an event has this message, even if it is not logged yet.
    pub(crate) fn has_event(&self, message: &str) -> bool {
        let (message, Recorder { in_flight, queued }) = (sanitize(message), &self.engine.events);
        self.state.events.iter().chain(in_flight).chain(queued).any(|event| event.message == message)
    }

    pub(crate) fn list_events(&self, request: Events) -> EventList {
        let (mut events, Recorder { in_flight, queued }) =
            (VecDeque::clone(&self.state.events), &self.engine.events);
        in_flight.iter().chain(queued).for_each(|event| push_bounded(&mut events, event.clone()));
        EventList { events: events.split_off(events.len().saturating_sub(request.most as usize)).into() }
    }
}
