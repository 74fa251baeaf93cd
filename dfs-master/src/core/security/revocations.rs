//! Keeps a restore from reviving revoked credentials, retired keys and spent tokens (S8).
//!
//! The chunk servers store the leaders' revocations, and report them when they register. Those that the log lacks count
//! at once, also during a hold, and are logged when that is possible.

use dfs_proto::admin::Recover;
use dfs_proto::ids::{PrincipalId, ServerId};
use dfs_proto::request::Op;
use dfs_proto::security::{Authn, Fingerprint, PrincipalRole, Revocations};
use dfs_proto::status::Status;

use super::Denial;
use crate::core::Core;
use crate::core::engine::request::{Caller, decode};
use crate::core::state::command::Command;

/// Reported revocations that are proposed per tick.
const LOG_BATCH: usize = 64;

/// Authenticates a revocation, so that a server cannot forge one. The input has a fixed length, so a keyed hash is a MAC.
fn mac(key: Fingerprint, id: PrincipalId, generation: u32) -> u64 {
    Fingerprint::of(&[&key.0[..], &id.0.to_le_bytes(), &generation.to_le_bytes()].concat()).short()
}

impl Core {
    /// Returns the revocations for the chunk servers. Their MACs keep a compromised server from revoking others.
    pub(super) fn revocations(&self) -> Revocations {
        let Some(key) = self.guard.revocation_key else { return Revocations::default() };
        let sign = |(id, generation)| (id, (generation, mac(key, id, generation)));
        Revocations(self.security().revocations(self.now.wall.sec).take(Revocations::MAX).map(sign).collect())
    }

    /// Takes the report of a chunk server.
    pub(crate) fn learn_revocations(&mut self, server: ServerId, report: &Revocations) {
        let Some(key) = self.guard.revocation_key else { return };
        let before = self.guard.learned;
        for (&id, &(generation, given)) in &report.0 {
            if self.state.security.missing_revocation(id, generation).is_some()
                && self.guard.unlogged.get(&id) < Some(&generation)
                && given == mac(key, id, generation)
            {
                self.guard.unlogged.insert(id, generation);
                self.guard.learned += 1;
            }
        }
        self.guard.reporters.extend(self.state.servers.by_id(server).map(|server| server.num));
        if self.guard.learned > before {
            let count = self.guard.learned - before;
            log::warn!(
                "a chunk server has reported {count} revocations that the log lacks; they apply again"
            );
            self.expel();
            self.send_trust_to_all(true);
        }
    }

    /// Proposes some reported revocations. Returns whether the log has all of them.
    pub(super) fn log_revocations(&mut self) -> bool {
        let security = &self.state.security;
        let missing = |(id, generation): (&PrincipalId, &u32)| security.missing_revocation(*id, *generation);
        self.guard.unlogged.retain(|id, generation| missing((id, generation)).is_some());
        let commands: Vec<_> = self.guard.unlogged.iter().take(LOG_BATCH).filter_map(missing).collect();
        let mut commands = commands.into_iter();
        if commands.next().is_some_and(|first| self.propose_once(first)) {
            commands.for_each(|command| _ = self.propose_own(Command::Security(command)));
        }
        self.guard.unlogged.is_empty()
    }

    /// Returns whether this master was restored, and has not heard of most chunk servers since. Any one may have missed a revocation.
    ///
    /// A restore leaves a bootstrap record for the logged CA, which stays unlogged meanwhile. An order of that record's admin
    /// logs it, and so ends the wait.
    pub(super) fn awaits_revocations(&self) -> bool {
        let logged = self.state.security.settings.authority;
        self.pending_bootstrap().is_some_and(|bootstrap| Some(bootstrap.authority) == logged) && {
            let count = self.state.servers.iter().filter(|it| !self.state.servers.is_removed(it.num)).count();
            count > 0 && self.guard.reporters.len() <= count / 2
        }
    }

    /// Suspends the tokens and credentials of a restored log until its revocations are known.
    pub(super) fn check_not_suspended(&self, peer: Authn) -> Result<(), String> {
        let is_suspect = || match peer {
            Authn::Plaintext | Authn::LocalAdmin => false,
            Authn::Joiner => true,
            Authn::Principal(identity) => {
                !matches!(identity.role, PrincipalRole::Master | PrincipalRole::ChunkServer)
                    && self.state.security.principals.contains_key(&identity.principal)
            }
        };
        if !self.awaits_revocations() || !is_suspect() {
            return Ok(());
        }
        Err("the metadata was restored, and most chunk servers have not reported the later revocations yet; start them, or use \
             security/admin.credential in the master's directory"
            .to_owned())
    }

    /// Defers the request of a suspended credential, unless it only watches the recovery.
    pub(crate) fn admit_after_restore(&self, caller: Caller, body: &[u8]) -> Result<(), Denial> {
        match caller.op {
            Op::WatchTrust | Op::ClusterStatus | Op::ServerList => Ok(()),
            Op::Recover if decode(body).is_ok_and(|it: Recover| it.accept.is_none()) => Ok(()),
            _ => self.check_not_suspended(self.authn(caller.conn)).map_err(|why| (Status::Recovering, why)),
        }
    }
}
