//! Separates the decisions of this folder from their effects.
//!
//! A decision is a method of [`Fs`] or of one of its parts, or a plain function if it keeps no state. It reads the folders
//! below through a [`Context`], and cannot change them, propose or send. [`Core::fs_decide`] performs the actions that it
//! returns.

use dfs_proto::ids::{ChunkId, SessionId};
use dfs_proto::meta::RecallDirs;
use dfs_proto::protect::QuotaNotice;
use dfs_proto::units::Micros;

use super::Fs;
use crate::core::Core;
use crate::core::cluster::Cluster;
use crate::core::coherence::Coherence;
use crate::core::config::CoreConfig;
use crate::core::engine::Engine;
use crate::core::io::Now;
use crate::core::replication::Replication;
use crate::core::state::State;
use crate::core::state::command::Command;

/// The inputs of a decision, and the actions that it has chosen.
pub(crate) struct Context<'a> {
    pub(super) state: &'a State,
    pub(super) replication: &'a Replication,
    pub(super) coherence: &'a Coherence,
    pub(super) cluster: &'a Cluster,
    pub(super) engine: &'a Engine,
    pub(super) config: &'a CoreConfig,
    pub(super) started: Micros,
    pub(super) now: Now,
    actions: Vec<Action>,
}

pub(super) enum Action {
    RecallDirs(SessionId, RecallDirs),
    Notify(SessionId, QuotaNotice),
    Finalize(Vec<ChunkId>),
    /// A record for which no request waits. A refusal is ignored.
    Propose(Box<Command>),
}

impl Context<'_> {
    pub(super) fn push(&mut self, action: Action) {
        self.actions.push(action);
    }
}

/// Builds a context from single fields of the core, so that its `fs` can still be borrowed mutably.
macro_rules! context {
    ($core:ident) => {
        Context {
            state: &$core.state,
            replication: &$core.replication,
            coherence: &$core.coherence,
            cluster: &$core.cluster,
            engine: &$core.engine,
            config: &$core.config,
            started: $core.started,
            now: $core.now,
            actions: Vec::new(),
        }
    };
}

impl Core {
    /// Returns the context for a decision that changes nothing.
    pub(crate) fn fs_context(&self) -> Context<'_> {
        context!(self)
    }

    /// Runs a decision, and performs its actions in order, even if it returns an error.
    pub(crate) fn fs_decide<T>(&mut self, decision: impl FnOnce(&mut Fs, &mut Context<'_>) -> T) -> T {
        let mut cx = context!(self);
        let result = decision(&mut self.fs, &mut cx);
        for action in cx.actions {
            match action {
                Action::RecallDirs(session, recall) => self.notify_session(session, &recall),
                Action::Notify(session, notice) => self.notify_session(session, &notice),
                Action::Finalize(chunks) => self.finalize_now(chunks),
                Action::Propose(command) => _ = self.propose_own(*command),
            }
        }
        result
    }
}
