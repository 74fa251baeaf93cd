//! Ends the session of a dead client, so that other clients need not wait for its lease.

use dfs_proto::frame::Outgoing;
use dfs_proto::ids::{LogIndex, SessionId, Term};
use dfs_proto::meta::{CloseSession, ResumeSession};
use dfs_proto::status::Status;
use tokio::sync::mpsc;

use crate::client::Client;
use crate::error::Result;
use crate::net::{LinkId, NOTICES_MAX, Net, NetError, Peer};

impl<N: Net> Client<N> {
    /// Returns the id of the current session.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.shared.session.id()
    }

    /// Ends the session of a client that is known to be dead. Its opens and grants end at once, and the servers reject
    /// its writes in flight. Do not use this for a client that is merely unresponsive.
    ///
    /// # Errors
    /// If no master accepts the request. The session then ends with its lease.
    pub async fn end_session_of_dead(&self, session: SessionId) -> Result<(), NetError> {
        let net = &self.shared.env.net;
        // A session that holds nothing gets no notices.
        let (notices, _unused) = mpsc::channel(NOTICES_MAX);
        let link = net.dial_master(notices).await?;
        let ended = self.end_on(link, session).await;
        net.hang_up(link);
        match ended {
            // It has ended already.
            Err(NetError::Status(Status::NoSession, _)) => Ok(()),
            ended => ended,
        }
    }

    /// Resumes the session without any claims and closes it, as its own client would.
    async fn end_on(&self, link: LinkId, session: SessionId) -> Result<(), NetError> {
        let (net, deadline) = (&self.shared.env.net, self.shared.env.config.master_deadline);
        let (seen_term, seen_index) = (Term(0), LogIndex(0));
        let resume = ResumeSession {
            session,
            seen_term,
            seen_index,
            opens: Vec::new(),
            locks: Vec::new(),
            recover: false,
            promises: false,
            cache_lease: false,
            name: self.shared.env.config.name.clone(),
            os_boot: self.shared.env.config.os_boot,
        };
        let out = Outgoing::request(&resume).map_err(|_| NetError::Malformed)?;
        net.call(&Peer::Master(link), out, deadline).await?;
        let out = Outgoing::request(&CloseSession { settled: false }).map_err(|_| NetError::Malformed)?;
        net.call(&Peer::Master(link), out, deadline).await?;
        Ok(())
    }
}
