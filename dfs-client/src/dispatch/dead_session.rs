//! Ends the session of a dead client, so that other clients need not wait for its lease.

use dfs_proto::frame::Outgoing;
use dfs_proto::ids::{LogIndex, SessionId, Term};
use dfs_proto::meta::{CloseSession, ResumeSession};
use dfs_proto::status::Status;

use crate::net::{LinkId, Net, NetError, Peer};
use crate::shared::Shared;

impl<N: Net> Shared<N> {
    /// Ends the session over a link of its own.
    pub(crate) async fn end_dead_session(&self, session: SessionId) -> Result<(), NetError> {
        let net = &self.env.net;
        // A session that holds nothing gets no notices.
        let link = net.dial_master(std::sync::Arc::new(drop)).await?;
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
        let (net, deadline) = (&self.env.net, self.env.config.master_deadline);
        let (seen_term, seen_index) = (Term(0), LogIndex(0));
        let resume = ResumeSession {
            session,
            seen_term,
            seen_index,
            opens: Vec::new(),
            locks: Vec::new(),
            recover: false,
            promises: false,
            previous: Default::default(),
            name: self.env.config.name.clone(),
            os_boot: self.env.config.os_boot,
            known_servers: None,
        };
        let out = Outgoing::request(&resume).map_err(|_| NetError::Malformed)?;
        net.call(&Peer::Master(link), out, deadline).await?;
        let out = Outgoing::request(&CloseSession { settled: false }).map_err(|_| NetError::Malformed)?;
        net.call(&Peer::Master(link), out, deadline).await?;
        Ok(())
    }
}
