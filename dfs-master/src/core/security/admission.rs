//! Checks each request's sender against the log, and ties sessions and chunk servers to their principals.

use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{Ino, PrincipalId, ServerId, ServerNum, SessionId};
use dfs_proto::meta::{SuspectReport, Suspicion};
use dfs_proto::planted;
use dfs_proto::security::{Authn, Mode, PrincipalRole, Squash};
use dfs_proto::status::Status;

use super::Denial;
use crate::core::Core;
use crate::core::io::ConnId;
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::command::Command;
use crate::core::state::security::{Limits, SecurityCommand};

impl Core {
    pub(super) fn authn(&self, conn: ConnId) -> Authn {
        self.engine.link(conn).map(|link| link.peer.authn).unwrap_or_default()
    }

    /// Returns the limits of the connection's peer, if it may make requests (S5).
    pub(crate) fn admit_peer(&self, conn: ConnId) -> Result<Limits, Denial> {
        let (authn, security) = (self.authn(conn), self.security());
        let refuse = || (Status::Access, security.trust(None).check_open(authn).err().unwrap_or_default());
        let identity = match authn {
            Authn::Plaintext if security.settings.mode == Mode::Secure => return Err(refuse()),
            Authn::Plaintext | Authn::Joiner | Authn::LocalAdmin => return Ok(Limits::default()),
            Authn::Principal(identity) => identity,
        };
        match security.principals.get(&identity.principal) {
            Some(principal) if principal.revoked && !planted!(RevokedStaysConnected) => Err(refuse()),
            Some(principal) => Ok(principal.limits),
            None => Err((
                Status::Access,
                format!(
                    "credential {} is not in the master's log, which was restored or rebuilt since it was issued; get a \
                     new token with `dfs token create` and run `dfs join --force`",
                    identity.principal
                ),
            )),
        }
    }

    /// Checks the sender of a request that the driver serves. A master needs only its certificate, because this one may
    /// be about to receive the log from it.
    ///
    /// # Errors
    /// The status and explanation of the refusal.
    pub fn admit_driver_request(&self, conn: ConnId) -> Result<(), (Status, String)> {
        if self.authn(conn).role() == Some(PrincipalRole::Master) {
            return Ok(());
        }
        self.admit_peer(conn)?;
        self.check_not_suspended(self.authn(conn)).map_err(|why| (Status::Recovering, why))
    }

    /// Checks a request for the sealing keys of `dir`, and returns whether every running gateway can read sealed records.
    ///
    /// # Errors
    /// Unless the caller could write any key or link into a state directory there anyway.
    pub fn admit_sealer(&self, conn: ConnId, dir: Ino) -> Result<bool, (Status, String)> {
        let limits = self.admit_peer(conn)?;
        if limits.read_only
            || limits.squash != Squash::None
            || !self.state.ns.is_in_subtree(limits.subtree, dir)
        {
            let why = "sealed secrets need a writable credential with --squash none for their directory";
            return Err((Status::Access, why.to_owned()));
        }
        let links = self.engine.links().filter_map(|(_, it)| Some((it.session?, it.peer.version.as_deref())));
        let mut sessions = links.chain(self.coherence.sessions().unresumed().map(|id| (id, None)));
        let has_old_gateway = sessions.any(|(id, version)| {
            self.state.sessions.get(id).is_some_and(|it| dfs_proto::previous::is_gateway(&it.name, version))
        });
        Ok(self.security().settings.mode == Mode::Secure && !has_old_gateway)
    }

    /// Returns whether a peer whose role may read the log is not a chunk server, or is a chosen log mirror (S7).
    #[must_use]
    pub fn may_read_log(&self, conn: ConnId) -> bool {
        let (registry, authn) = (&self.state.servers, self.authn(conn));
        if let Some(server) = self.engine.link(conn).and_then(|link| link.server) {
            return registry.is_log_mirror(server);
        }
        let mut chosen = registry.log_mirrors().iter().filter_map(|num| registry.get(*num));
        authn.role() != Some(PrincipalRole::ChunkServer)
            || registry.log_mirrors().is_empty()
            || chosen.any(|server| self.state.security.owner_of(server.info.id) == authn.principal())
    }

    /// Returns whether the peer may resume the session (S3). In the mixed mode, an unlimited client may take over a
    /// plaintext session, so that a mount can join without a restart.
    pub(crate) fn may_resume(&self, conn: ConnId, session: SessionId, limits: Limits) -> bool {
        let (owner, principal) =
            (self.state.session_owners.get(&session).copied(), self.authn(conn).principal());
        let is_mixed = self.security().settings.mode == Mode::Mixed;
        owner == principal
            || (owner.is_none() && is_mixed && limits == Limits::default())
            || planted!(ResumeForeignSession)
    }

    /// Logs the owner of a session that was opened in plaintext and is now resumed with a credential.
    pub(crate) fn adopt_session(&mut self, conn: ConnId, session: SessionId) {
        if let Some(principal) = self.authn(conn).principal()
            && !self.state.session_owners.contains_key(&session)
        {
            self.propose_own(Command::Security(SecurityCommand::AdoptSession { session, principal }));
        }
    }

    /// Refuses a peer that uses the id of another principal's chunk server. Binds an id that has no owner.
    pub(crate) fn admit_server(&mut self, conn: ConnId, server: ServerId) -> Result<(), Denial> {
        let principal: Option<PrincipalId> = self.authn(conn).principal();
        match (self.security().owner_of(server), principal) {
            (Some(owner), _) if Some(owner) != principal => Err((
                Status::Access,
                format!(
                    "this server's disks belong to credential {owner}; use that credential, or run \
                     `dfs credential revoke {owner}` so that another one can take them over"
                ),
            )),
            (None, Some(principal)) => {
                // On hold this fails, and a later heartbeat binds it.
                self.propose_own(Command::Security(SecurityCommand::BindServer { server, principal }));
                Ok(())
            }
            (Some(_) | None, _) => Ok(()),
        }
    }

    /// In a secure cluster, drops a client's reports about chunks outside its subtree, and those that only servers can
    /// make. Its proof of a server's death becomes a suspicion, because the proof would end a lease early.
    pub(crate) fn screen_client_reports(
        &self,
        conn: ConnId,
        limits: Limits,
        reports: &mut Vec<SuspectReport>,
    ) {
        if self.authn(conn) == Authn::Plaintext {
            return;
        }
        reports.retain_mut(|report| {
            match report.what {
                Suspicion::RefusedUnix => report.what = Suspicion::Silent,
                Suspicion::ReadOnly | Suspicion::Stranded => return false,
                Suspicion::Silent | Suspicion::Corrupt { .. } | Suspicion::Missing | Suspicion::Pending => {}
            }
            let is_inside = |at: ChunkSlot| self.state.ns.is_in_subtree(limits.subtree, at.ino);
            let meta = report.chunk.and_then(|chunk| Some((chunk, self.state.chunks.get(chunk)?)));
            meta.is_some_and(|(chunk, meta)| self.state.visible_slots(chunk, &meta).any(is_inside))
        });
    }

    /// In a secure cluster, accepts proof of a server's death only from a server under the same kernel.
    pub(crate) fn screen_server_reports(&self, conn: ConnId, by: ServerNum, trouble: &mut ReportTrouble) {
        let kernel = |server| self.state.servers.get(server).map(|server| server.info.os_boot);
        for report in trouble.reports.iter_mut().filter(|_| self.authn(conn) != Authn::Plaintext) {
            if report.what == Suspicion::RefusedUnix && kernel(report.server) != kernel(by) {
                report.what = Suspicion::Silent;
            }
        }
    }
}
