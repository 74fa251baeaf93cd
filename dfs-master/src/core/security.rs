//! Secure clusters: admits authenticated peers, confines clients to their exports, and manages tokens and credentials.
//!
//! The core sees verified identities and hashes, never keys. The table of operations by role is in
//! [`dfs_proto::security::allows`], and the connection has applied it.
//!
//! May use `coherence` and the folders below it.

mod admission;
mod credentials;
mod exports;
mod mode;
mod paths;
mod revocations;
mod tokens;

use std::borrow::Cow;
use std::collections::BTreeMap;

use dfs_proto::ids::PrincipalId;
use dfs_proto::security::{Bootstrap, Fingerprint, Identity};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

pub use self::credentials::{Redeem, Redeemed, Reissue};
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::state::command::Command;
use crate::core::state::security::{Security, SecurityCommand};

/// The interval of the checks that read all principals.
const SWEEP_MS: u64 = 5_000;

/// Batches of a subtree that are marked per tick: 16,384 entries, or about 300,000 per second.
const MARK_BATCHES: usize = 8;

/// A refusal with an explanation.
pub(crate) type Denial = (Status, String);

fn unexplained(status: Status) -> Denial {
    (status, status.text().to_owned())
}

/// This process's state. It is kept through changes of the leader.
#[derive(Debug, Default)]
pub(crate) struct Guard {
    /// The record in this master's directory, which counts here before it is logged.
    bootstrap: Option<Bootstrap>,
    own: Option<Identity>,
    swept: Micros,
    /// A hash of the CA's key.
    revocation_key: Option<Fingerprint>,
    /// The chunk servers that have reported their revocations.
    reporters: std::collections::BTreeSet<dfs_proto::ids::ServerNum>,
    /// The reported revocations that the log lacks, and how many there have been.
    unlogged: BTreeMap<PrincipalId, u32>,
    learned: u64,
}

impl Guard {
    pub(crate) fn set_bootstrap(&mut self, bootstrap: Bootstrap) {
        self.bootstrap = Some(bootstrap);
    }

    pub(crate) fn set_revocation_key(&mut self, key: Fingerprint) {
        self.revocation_key = Some(key);
    }

    pub(crate) fn set_own(&mut self, identity: Identity) {
        self.own = Some(identity);
    }
}

impl Core {
    fn pending_bootstrap(&self) -> Option<&Bootstrap> {
        self.guard.bootstrap.as_ref().filter(|bootstrap| self.state.security.accepts(bootstrap))
    }

    /// Returns whether this master's CA is about to replace the logged one.
    pub(crate) fn is_replacing_authority(&self) -> bool {
        self.pending_bootstrap().is_some_and(|bootstrap| bootstrap.replace)
    }

    /// Returns the logged facts, with the revocations and the bootstrap record that are not logged yet. The latter lets an
    /// admin end a hold.
    #[must_use]
    pub fn security(&self) -> Cow<'_, Security> {
        let mut security = Cow::Borrowed(&*self.state.security);
        if let Some(bootstrap) = self.pending_bootstrap() {
            security.to_mut().bootstrap(bootstrap, self.now.wall.sec);
        }
        for (id, generation) in &self.guard.unlogged {
            if let Some(command) = security.missing_revocation(*id, *generation) {
                security.to_mut().apply(&command, self.now.wall.sec);
            }
        }
        security
    }

    /// Returns a value that changes whenever [`Security::trust`] of [`Core::security`] does.
    #[must_use]
    pub fn trust_version(&self) -> (u64, Option<u64>) {
        let master = self.pending_bootstrap().map(|bootstrap| bootstrap.master.0);
        (self.state.security.settings.epoch + self.guard.learned, master)
    }

    pub(crate) fn security_tick(&mut self) {
        if self.log_revocations()
            && !self.awaits_revocations()
            && let Some(bootstrap) = self.pending_bootstrap().cloned()
        {
            self.propose_once(SecurityCommand::Bootstrap(bootstrap));
        }
        self.continue_marking();
        if self.state.security.settings.authority.is_none()
            || self.now.mono.ms_since(self.guard.swept) < SWEEP_MS
        {
            return;
        }
        self.guard.swept = self.now.mono;
        if !self.state.unused_subtrees(self.now.wall.sec).is_empty() {
            self.propose_once(SecurityCommand::DissolveSubtrees);
        }
        self.note_keys_in_use();
    }

    /// Proposes the next batches of a subtree that is being marked. They take a few milliseconds in all.
    fn continue_marking(&mut self) {
        if self.state.ns.subtrees().marking().is_some() && self.propose_once(SecurityCommand::MarkSubtree) {
            for _ in 1..MARK_BATCHES {
                self.propose_own(Command::Security(SecurityCommand::MarkSubtree));
            }
        }
    }

    /// Proposes background work, unless some is in flight. After a failure, the next tick tries again.
    fn propose_once(&mut self, command: SecurityCommand) -> bool {
        !self.engine.continuations().any(|then| matches!(then, Then::SecurityWork))
            && self.propose(None, Command::Security(command), Then::SecurityWork).is_ok()
    }
}
