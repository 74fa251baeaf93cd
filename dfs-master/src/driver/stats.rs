//! The driver's latency statistics for replies, log syncs and checkpoints.

use std::sync::atomic::{AtomicU64, Ordering};

use dfs_admin::{Count, Histogram, OpTimes};
use dfs_master::core::Input;
use dfs_proto::request::Op;
use dfs_proto::units::Micros;

use super::clock;

/// Steps of this duration are logged at the debug level.
const LONG_STEP_US: u64 = 10_000;

/// The kind of input that a step handles.
#[derive(Clone, Copy)]
pub(super) enum StepCause {
    Request(Op),
    Other(&'static str),
}

impl StepCause {
    pub(super) fn of(input: &Input) -> StepCause {
        StepCause::Other(match input {
            Input::Request { op, .. } => return StepCause::Request(*op),
            Input::Tick => "background work",
            Input::NextTurn => "queued requests",
            Input::Peer { .. } | Input::Persisted { .. } | Input::Durable { .. } => "log records",
            Input::CallResult { .. } => "a reply",
            _ => "other input",
        })
    }
}

/// Statistics since startup.
#[derive(Debug, Default)]
pub(crate) struct Stats {
    /// The time from a request's arrival to its reply, including any wait for the disk.
    pub(crate) ops: OpTimes,
    pub(crate) log_syncs: Histogram,
    /// The time of each step of the core, for which all other requests wait.
    pub(crate) steps: Histogram,
    /// The time for which the driver's lock was held. No number of cores shortens it.
    pub(crate) busy_us: Count,
    /// Records that were appended to the log.
    pub(crate) records: Count,
    pub(crate) checkpoints: Histogram,
    /// When this process last completed a checkpoint, or else when it started.
    checkpoint_at: AtomicU64,
}

impl Stats {
    pub(super) fn new() -> Stats {
        Stats { checkpoint_at: AtomicU64::new(clock::mono().0), ..Stats::default() }
    }

    pub(super) fn stepped(&self, cause: StepCause, began: Micros) {
        let us = clock::mono().0.saturating_sub(began.0);
        self.steps.took_us(us);
        match cause {
            _ if us < LONG_STEP_US => {}
            StepCause::Request(op) => log::debug!("a step took {} ms for {op:?}", us / 1000),
            StepCause::Other(what) => log::debug!("a step took {} ms for {what}", us / 1000),
        }
    }

    pub(super) fn checkpoint_written(&self, began: Micros, now: Micros) {
        self.checkpoints.took_us(now.0.saturating_sub(began.0));
        self.checkpoint_at.store(now.0, Ordering::Relaxed);
    }

    /// Returns the time since the last checkpoint, or since startup if none was written.
    pub(crate) fn checkpoint_age_ms(&self) -> u64 {
        let at = Micros(self.checkpoint_at.load(Ordering::Relaxed));
        clock::mono().ms_since(at)
    }
}
