//! The life cycle of a credential: join, renewal, listing and revocation.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dfs_proto::admin::{OrderReport, Severity};
use dfs_proto::ids::PrincipalId;
use dfs_proto::planted;
use dfs_proto::request::{Op, Request};
use dfs_proto::security::{
    Authn, CREDENTIALS_MAX, CredentialList, CredentialReport, Entitlement, ExportReport, Fingerprint,
    Identity, ListCredentials, PrincipalRole, Revoke, TokenReport,
};
use dfs_proto::status::Status;
use dfs_proto::words::path_in_words;
use serde::{Deserialize, Serialize};

use super::tokens::check_name;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::{Caller, decode};
use crate::core::state::command::Command;
use crate::core::state::security::{Limits, SecurityCommand, Spent};
use crate::core::{Core, Effect};

/// Credentials in one part of a list.
const LIST_PART: usize = 1024;

/// The record for an admin's change, with notes on its consequences, or why the change is refused.
pub(super) type OrderPlan = Result<(SecurityCommand, Vec<String>), String>;

/// The driver's form of a join, once it has checked the key and hashed the secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Redeem {
    pub token: Fingerprint,
    /// The hash of the joiner's public key.
    pub key: Fingerprint,
    pub name: String,
}

/// The driver's form of a renewal by this identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reissue {
    pub identity: Identity,
}

/// The identity that the driver may certify, or why there is none.
pub type Redeemed = Result<Identity, String>;

impl Request for Redeem {
    const OP: Op = Op::Join;
    type Reply = Redeemed;
}

impl Request for Reissue {
    const OP: Op = Op::Renew;
    type Reply = Redeemed;
}

fn explain(spent: Spent) -> String {
    let again = "create a new one with `dfs token create`";
    match spent {
        Spent::Unknown => format!("the cluster does not know this token; {again}"),
        Spent::Used => format!(
            "this token was already used; {again} (--uses admits several machines). If you did not use it, find its \
             holder with `dfs credential list` and revoke it"
        ),
        Spent::Expired => format!("this token has expired; {again} (--for sets its lifetime)"),
        Spent::Revoked => format!("this token was revoked; {again}"),
        Spent::Full => format!(
            "the cluster has {CREDENTIALS_MAX} credentials; revoke unused ones with `dfs credential revoke`"
        ),
    }
}

impl Core {
    /// Serves a join (S2), and again after its record.
    pub(crate) fn redeem(&mut self, caller: Caller, body: &[u8]) -> Result<(), Status> {
        let Redeem { token, key, name } = decode(body)?;
        // The id depends only on the token and the key, so a retry finds its principal.
        let principal = PrincipalId(Fingerprint::of(&[token.0, key.0].concat()).short());
        let security = self.security();
        let reply: Redeemed = match security.principals.get(&principal) {
            Some(known) if known.revoked || known.generation > 1 => Err(explain(Spent::Used)),
            Some(known) => {
                Ok(Identity { cluster: self.config.cluster, role: known.role, principal, generation: 1 })
            }
            None => {
                let usable = security.usable_token(&token, self.now.wall.sec).map_err(explain);
                let usable = usable.and_then(|_| self.check_not_suspended(Authn::Joiner));
                match usable.and_then(|()| check_name(&name)).and_then(|()| self.check_manageable()) {
                    Ok(()) => {
                        let command = Command::Security(SecurityCommand::Join { token, principal, name });
                        let then = Then::Again(caller, Bytes::copy_from_slice(body));
                        return self.propose(None, command, then).map(drop);
                    }
                    Err(why) => Err(why),
                }
            }
        };
        self.reply_when_durable(caller, &reply);
        Ok(())
    }

    /// Allots the next key generation. Each is logged, so the holder of a stolen key cannot get one that stays valid
    /// beside the owner's.
    pub(crate) fn reissue(&mut self, caller: Caller, Reissue { identity }: Reissue) -> Result<(), Status> {
        let (peer, trust) = (Authn::Principal(identity), self.security().trust(Some(identity.role)));
        if let Err(why) = trust.check_new(peer).and_then(|()| self.check_not_suspended(peer)) {
            return self.respond(caller, &Redeemed::Err(why));
        }
        let certified =
            self.security().principals.get(&identity.principal).ok_or(Status::NotFound)?.certified;
        let generation = certified.max(identity.generation).checked_add(1).ok_or(Status::TooBig)?;
        let command = SecurityCommand::Certify { principal: identity.principal, generation };
        let then = Then::Certified(caller, Identity { generation, ..identity });
        self.propose(None, Command::Security(command), then).map(drop)
    }

    /// Subscribes a connection to the security settings, and tells its peer its export and the age of its key.
    pub(crate) fn watch_trust(&mut self, caller: Caller, limits: Limits, body: &[u8]) -> Result<(), Status> {
        let identity = self.authn(caller.conn).identity().ok_or(Status::WrongRole)?;
        let then = Then::Again(caller, Bytes::copy_from_slice(body));
        if self.key_used(identity).is_some_and(|command| self.propose(None, command, then).is_ok()) {
            return Ok(());
        }
        self.engine.watch_trust(caller.conn);
        self.send_trust([caller.conn]);
        let known = self.state.security.principals.get(&identity.principal);
        let known =
            known.filter(|known| known.generation >= identity.generation && !self.engine.hold().is_active());
        // A clock that went back also makes the key due, which resets its age.
        let age_s = known.map_or(0, |known| known.renewed_s.abs_diff(self.now.wall.sec));
        let renew_in_ms = self.config.renew_after_ms.saturating_sub(age_s.saturating_mul(1000));
        let export = self.export_of(limits);
        self.respond(caller, &Entitlement { export, renew_in_ms, squash_groups: limits.groups })
    }

    /// Returns the command that retires a principal's older keys, if `identity` is newer than the log knows.
    fn key_used(&self, Identity { principal, generation, .. }: Identity) -> Option<Command> {
        let known = self.state.security.principals.get(&principal)?;
        (generation > known.generation)
            .then_some(Command::Security(SecurityCommand::KeyUsed { principal, generation }))
    }

    /// Logs the new keys of masters, which certify their own.
    pub(super) fn note_keys_in_use(&mut self) {
        let peers = self.engine.links().filter_map(|(_, link)| link.peer.authn.identity());
        let commands: Vec<_> =
            peers.chain(self.guard.own).filter_map(|identity| self.key_used(identity)).collect();
        for command in commands {
            self.propose_own(command);
        }
    }

    pub(crate) fn list_credentials(&self, request: ListCredentials) -> CredentialList {
        let security = self.security();
        let mut connections: BTreeMap<PrincipalId, u32> = BTreeMap::new();
        for principal in self.engine.links().filter_map(|(_, link)| link.peer.authn.principal()) {
            *connections.entry(principal).or_default() += 1;
        }
        let mut principals = security.principals.range(request.from.unwrap_or_default()..);
        let credentials = principals.by_ref().take(LIST_PART).map(|(id, it)| CredentialReport {
            id: *id,
            role: it.role,
            name: it.name.clone(),
            export: self.export_report(it.role, it.limits),
            created_unix_s: it.created_s,
            renewed_unix_s: it.renewed_s,
            generation: it.generation,
            revoked: it.revoked,
            connections: connections.get(id).copied().unwrap_or(0),
        });
        let credentials = credentials.collect();
        let tokens = security.tokens.iter().filter(|_| request.from.is_none());
        let usable = tokens.filter(|(_, it)| it.check(self.now.wall.sec).is_ok());
        let tokens = usable.map(|(hash, it)| TokenReport {
            id: PrincipalId(hash.short()),
            role: it.role,
            name: it.name.clone(),
            export: self.export_report(it.role, it.limits),
            uses_left: it.uses_left,
            expires_unix_s: it.expires_s,
        });
        CredentialList { credentials, tokens: tokens.collect(), next: principals.next().map(|(id, _)| *id) }
    }

    fn export_report(&self, role: PrincipalRole, limits: Limits) -> Option<ExportReport> {
        (role == PrincipalRole::Client).then(|| ExportReport {
            path: self.state.ns.path_of(self.export_of(limits).root).map(|path| path_in_words(&path)),
            read_only: limits.read_only,
            squash: limits.squash,
            squash_groups: limits.groups,
        })
    }

    pub(crate) fn revoke(&mut self, caller: Caller, request: Revoke) -> Result<(), Status> {
        match request {
            Revoke::Credential(id) => {
                self.order(caller, &format!("credential revoke {id}"), self.plan_revocation(caller, id))
            }
            Revoke::Token(id) => {
                let hash = self.state.security.tokens.keys().find(|hash| hash.short() == id.0);
                let plan = hash.map(|hash| (SecurityCommand::RevokeToken(*hash), Vec::new()));
                let plan = plan.ok_or_else(|| format!("there is no token {id}; see `dfs token list`"));
                self.order(caller, &format!("token revoke {id}"), plan)
            }
        }
    }

    fn plan_revocation(&self, caller: Caller, id: PrincipalId) -> OrderPlan {
        let security = self.security();
        let unknown = || format!("there is no credential {id}; see `dfs credential list`");
        let principal = security.principals.get(&id).ok_or_else(unknown)?;
        if self.authn(caller.conn).principal() == Some(id) {
            return Err("this command is using that credential; join with a new admin token, and revoke it from there".to_owned());
        }
        if self.guard.own.is_some_and(|own| own.principal == id) {
            return Err("that is the leader's credential; hand over and remove this master first".to_owned());
        }
        let note = match principal.role {
            PrincipalRole::Master => {
                "a master holds the CA's key; if it was compromised, replace the CA with `dfs secure reset`"
            }
            PrincipalRole::Admin => {
                "an admin can create credentials and copy the CA's key; if it was compromised, replace the CA with `dfs secure reset`"
            }
            PrincipalRole::ChunkServer => {
                "its chunk servers are now down, and their replicas are rebuilt elsewhere unless they join again"
            }
            PrincipalRole::Client => "its open files and locks are released when its sessions' leases end",
            PrincipalRole::Monitor => "its status page logins and bearer tokens are no longer valid",
        };
        Ok((SecurityCommand::Revoke(id), vec![note.to_owned()]))
    }

    /// Logs an admin's change, or refuses it.
    pub(super) fn order(&mut self, caller: Caller, description: &str, plan: OrderPlan) -> Result<(), Status> {
        match self.check_manageable().and(plan) {
            Ok((command, notes)) => {
                self.log_bootstrap()?;
                self.propose(None, Command::Security(command), Then::Ordered(caller, notes))?;
                self.record_order(caller, Severity::Info, description);
            }
            Err(why) => {
                self.record_order(caller, Severity::Warning, &format!("{description}: refused: {why}"));
                self.reply(caller, &OrderReport { refused: Some(why), notes: Vec::new() });
            }
        }
        Ok(())
    }

    /// Ends the connections of peers that the log no longer admits, and evicts their sessions (S5).
    pub(super) fn expel(&mut self) {
        let is_out = |conn| self.admit_peer(conn).is_err() && !planted!(RevokedStaysConnected);
        let links = self.engine.links().filter(|(conn, link)| link.served && is_out(*conn));
        let (conns, sessions): (Vec<_>, BTreeSet<_>) = links.map(|(conn, link)| (conn, link.session)).unzip();
        for session in sessions.into_iter().flatten() {
            self.coherence.evict(session);
        }
        conns.into_iter().for_each(|conn| self.engine.emit(Effect::CloseConn { conn }));
    }
}
