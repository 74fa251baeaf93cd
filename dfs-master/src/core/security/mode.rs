//! The cluster's security mode: its report, its changes, and their distribution to subscribers.

use dfs_proto::admin::Severity;
use dfs_proto::security::{
    Authn, DataPath, Mode, PrincipalRole, Revocations, SecurityReport, SetSecurity, Trust, TrustChanged,
};
use dfs_proto::status::Status;

use super::credentials::OrderPlan;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Caller;
use crate::core::group::is_loopback;
use crate::core::io::ConnId;
use crate::core::state::audit::Requester;
use crate::core::state::command::Command;
use crate::core::state::events::AS_UID;
use crate::core::state::security::SecurityCommand;

/// Plaintext peers that a report names.
const PEERS_LISTED_MAX: usize = 100;

impl Core {
    pub(crate) fn security_report(&self) -> SecurityReport {
        let security = self.security();
        let settings = security.settings;
        let mut servers = self.state.servers.iter().filter(|server| !self.replicas().is_gone(server.num));
        SecurityReport {
            mode: settings.mode,
            data_path: settings.data_path,
            beyond_loopback: self.config.beyond_loopback
                || servers.any(|server| !is_loopback(&server.info.tcp)),
            authority: settings.authority.map(|fingerprint| fingerprint.to_string()),
            credentials: u32::try_from(security.valid().count()).unwrap_or(u32::MAX),
            plaintext_peers: if settings.mode == Mode::Mixed { self.plaintext_peers() } else { Vec::new() },
        }
    }

    /// Returns how many members of the group lack a credential.
    pub(super) fn masters_to_join(&self) -> usize {
        let joined = self.security().valid().filter(|(_, it)| it.role == PrincipalRole::Master).count();
        self.state.group.masters.len().saturating_sub(joined)
    }

    /// Names the members that lack a credential, as far as they have reported it.
    pub(super) fn describe_masters_to_join(&self) -> String {
        let masters = &self.state.group.masters;
        let unjoined = masters.keys().filter(|id| self.is_unjoined(**id));
        let names: Vec<String> = unjoined.map(|id| self.master_label(*id)).collect();
        let names = if names.is_empty() { String::new() } else { format!(" [{}]", names.join(", ")) };
        format!("{} of {} masters{names}", self.masters_to_join(), masters.len())
    }

    fn plaintext_peers(&self) -> Vec<String> {
        let (state, missing) = (&self.state, self.masters_to_join());
        let masters = (missing > 0).then(|| self.describe_masters_to_join());
        let servers = state.servers.iter().filter(|it| !self.replicas().is_gone(it.num));
        let servers = servers.filter(|it| state.security.owner_of(it.info.id).is_none());
        let clients = state.sessions.iter().filter(|(id, _)| !state.session_owners.contains_key(id));
        let mut all = (masters.into_iter())
            .chain(servers.map(|server| format!("chunk server {}", self.server_label(server.num))))
            .chain(clients.map(|(id, session)| format!("client {} (session {id})", session.name)));
        let mut listed: Vec<String> = all.by_ref().take(PEERS_LISTED_MAX).collect();
        listed.extend(Some(all.count()).filter(|more| *more > 0).map(|more| format!("{more} more")));
        listed
    }

    pub(crate) fn set_security(&mut self, caller: Caller, request: SetSecurity) -> Result<(), Status> {
        match request {
            SetSecurity::DataPath(data_path) => {
                let name = if data_path == DataPath::Encrypt { "encrypt" } else { "authenticate-only" };
                let plan = Ok((SecurityCommand::SetDataPath(data_path), Vec::new()));
                self.order(caller, &format!("secure data-path {name}"), plan)
            }
            SetSecurity::Finish { force } => {
                let description = if force { "secure finish --force" } else { "secure finish" };
                self.order(caller, description, self.plan_finish(force))
            }
        }
    }

    fn plan_finish(&self, force: bool) -> OrderPlan {
        let peers = self.security_report().plaintext_peers;
        if peers.is_empty() {
            return Ok((SecurityCommand::Finish, Vec::new()));
        }
        let peers = peers.join(", ");
        if self.masters_to_join() > 0 {
            Err(format!(
                "these have not joined: {peers}; run `dfs join` on the masters, or remove them with `dfs master remove`"
            ))
        } else if force {
            Ok((SecurityCommand::Finish, vec![format!("cut off until they join: {peers}")]))
        } else {
            Err(format!(
                "these have not joined: {peers}; run `dfs join` on their machines, or cut them off with --force"
            ))
        }
    }

    /// Returns why credentials cannot be managed now.
    pub(super) fn check_manageable(&self) -> Result<(), String> {
        if self.security().settings.authority.is_none() {
            Err("this cluster is open; secure it with `dfs secure begin`".to_owned())
        } else if self.engine.hold().is_active() {
            Err("the master is on hold; run `dfs recover` first".to_owned())
        } else {
            Ok(())
        }
    }

    /// Proposes this master's bootstrap record, if the log lacks it, ahead of a record that depends on it.
    pub(super) fn log_bootstrap(&mut self) -> Result<(), Status> {
        let Some(bootstrap) = self.pending_bootstrap().cloned() else { return Ok(()) };
        self.propose(None, Command::Security(SecurityCommand::Bootstrap(bootstrap)), Then::Nothing).map(drop)
    }

    /// Acts on an applied record as the leader. `before` is the previous [`Core::trust_version`].
    pub(crate) fn security_applied(&mut self, command: &SecurityCommand, before: (u64, Option<u64>)) {
        let has_changed = before != self.trust_version();
        let principals = &self.state.security.principals;
        let describe = |id| principals.get(id).map(|it| format!("{} credential {id} ({})", it.role, it.name));
        let event = match command {
            SecurityCommand::Join { principal, .. } => {
                describe(principal).map(|it| ("credential-joined", format!("{it} joined")))
            }
            SecurityCommand::Revoke(principal) => {
                describe(principal).map(|it| ("credential-revoked", format!("{it} was revoked")))
            }
            SecurityCommand::Bootstrap(_) | SecurityCommand::Finish if has_changed => {
                let text = match self.state.security.settings.mode {
                    Mode::Secure => "only authenticated peers are served",
                    Mode::Open | Mode::Mixed => "plaintext peers are served until `dfs secure finish`",
                };
                Some(("security-mode", text.to_owned()))
            }
            _ => None,
        };
        if let Some((kind, message)) = event {
            self.event(Severity::Info, kind, &message);
        }
        if has_changed {
            self.expel();
            // Clients check only the keys of chunk servers and masters.
            let concerns_clients = match command {
                SecurityCommand::KeyUsed { principal, .. } | SecurityCommand::Revoke(principal) => {
                    let role = self.state.security.principals.get(principal).map(|it| it.role);
                    matches!(role, Some(PrincipalRole::ChunkServer | PrincipalRole::Master))
                }
                _ => true,
            };
            self.send_trust_to_all(concerns_clients);
        } else if let SecurityCommand::RevokeToken(token) | SecurityCommand::Join { token, .. } = command
            && self.state.security.usable_token(token, self.now.wall.sec).is_err()
        {
            self.send_trust_to_all(false);
        }
    }

    /// Sends the settings to their subscribers.
    pub(super) fn send_trust_to_all(&mut self, concerns_clients: bool) {
        let links = self.engine.links().filter(|(_, link)| link.watches_trust);
        let links = links.filter(|(_, link)| concerns_clients || checks_all(link.peer.authn));
        self.send_trust(links.map(|(conn, _)| conn).collect::<Vec<_>>());
    }

    pub(super) fn send_trust(&mut self, conns: impl IntoIterator<Item = ConnId>) {
        let mut messages = [None, None];
        for conn in conns {
            let is_full = checks_all(self.authn(conn));
            let only = (!is_full).then_some(PrincipalRole::ChunkServer);
            let message = messages[usize::from(is_full)].get_or_insert_with(|| {
                let revocations = if is_full { self.revocations() } else { Revocations::default() };
                TrustChanged { trust: Trust { revocations, ..self.security().trust(only) } }
            });
            self.notify(conn, message);
        }
    }

    /// Records a tool's command in the event log, and unless it was refused in the audit log.
    pub(crate) fn record_order(&mut self, caller: Caller, severity: Severity, message: &str) {
        let requester = self.requester_of(caller);
        let name = self.engine.link(caller.conn).zip(requester.as_ref()).map(|(link, by)| {
            let is_limited =
                matches!(link.peer.authn.role(), Some(PrincipalRole::Client | PrincipalRole::Monitor));
            let is_user = is_limited || link.peer.relayed.is_some() || by.uid != 0;
            let via = by.via.name().map(|via| format!(" with {via}")).unwrap_or_default();
            if is_user { format!("{}{AS_UID}{}{via}", by.client, by.uid) } else { by.client.to_string() }
        });
        self.record_event(severity, "command", message, name.as_deref(), requester);
    }

    pub(crate) fn requester_of(&self, caller: Caller) -> Option<Requester> {
        let peer = &self.engine.link(caller.conn)?.peer;
        let uid = self.tool_user(caller, self.admit_peer(caller.conn).ok()?).uid;
        let (client, credential) = (peer.name.as_str().into(), peer.authn.principal());
        Some(Requester { uid, client, credential, via: caller.via })
    }
}

/// Returns whether the peer accepts connections of all roles.
fn checks_all(peer: Authn) -> bool {
    matches!(peer.role(), Some(PrincipalRole::ChunkServer | PrincipalRole::Master))
}
