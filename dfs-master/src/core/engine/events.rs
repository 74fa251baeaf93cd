//! The event log: a bounded history of server failures, repairs and administrative commands.
//!
//! An event goes to the process log at once and to the metadata log with the next tick. During a hold the metadata log must
//! not change, so events stay in memory until the hold ends. No decision depends on an event.

use std::collections::VecDeque;

use dfs_proto::admin::{ClusterEvent, EVENTS_MAX, EventList, Events, Severity};
use dfs_proto::words::printable;

use crate::core::Core;
use crate::core::state::command::Command;
use crate::core::state::comparison::wall_ms;
use crate::core::state::events::push_bounded;

/// Most events in one log record.
const BATCH: usize = 32;
/// Longer messages and callers are shortened to about this many bytes.
const TEXT_MAX: usize = 600;

/// Events that are not logged yet.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    /// Proposed and not applied.
    in_flight: Vec<ClusterEvent>,
    queued: VecDeque<ClusterEvent>,
}

impl Recorder {
    pub(crate) fn applied(&mut self) {
        self.in_flight.clear();
    }
}

/// Escapes the text and shortens it in the middle, because a command's outcome is at the end.
fn sanitize(text: &str) -> String {
    let text = printable(text);
    if text.len() <= TEXT_MAX {
        return text.into_owned();
    }
    let boundary = |from| (from..text.len()).find(|at| text.is_char_boundary(*at)).unwrap_or(text.len());
    format!("{}...{}", &text[..boundary(TEXT_MAX / 2)], &text[boundary(text.len() - TEXT_MAX / 2)..])
}

impl Core {
    /// Records an event that the master observed.
    pub(crate) fn event(&mut self, severity: Severity, kind: &str, message: &str) {
        self.record_event(severity, kind, message, None);
    }

    pub(crate) fn record_event(
        &mut self,
        severity: Severity,
        kind: &str,
        message: &str,
        caller: Option<&str>,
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
        push_bounded(&mut self.engine.events.queued, event);
    }

    /// Proposes the queued events, one record at a time.
    pub(crate) fn flush_events(&mut self) {
        let Recorder { in_flight, queued, .. } = &self.engine.events;
        if queued.is_empty() || !in_flight.is_empty() || self.engine.hold.is_active() {
            return;
        }
        let events: Vec<_> = queued.iter().take(BATCH).cloned().collect();
        let count = events.len();
        if self.propose_own(Command::LogEvents { events }) {
            self.engine.events.in_flight = self.engine.events.queued.drain(..count).collect();
        }
    }

    pub(crate) fn list_events(&self, request: Events) -> EventList {
        let all =
            self.state.events.iter().chain(&self.engine.events.in_flight).chain(&self.engine.events.queued);
        let mut events: Vec<_> = all.rev().take(request.most.min(EVENTS_MAX) as usize).cloned().collect();
        events.reverse();
        EventList { events }
    }
}
