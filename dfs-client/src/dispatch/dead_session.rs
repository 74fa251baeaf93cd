//! Ends the session of a dead client, so that other clients need not wait for its lease. A successor first sends the changes that the
//! client had queued.

use dfs_proto::frame::Outgoing;
use dfs_proto::header::Words;
use dfs_proto::ids::{Handle, SessionId};
use dfs_proto::meta::{ChangesApplied, CloseSession, ResumeSession, SessionResumed};
use dfs_proto::status::Status;

use crate::file::claim_without_grant;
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

    /// Resumes the session, sends any inherited changes and closes it, as its own client would.
    async fn end_on(&self, link: LinkId, session: SessionId) -> Result<(), NetError> {
        let (net, deadline) = (&self.env.net, self.env.config.master_deadline);
        let (seen_term, seen_index) = self.dirs.inherited_seen();
        // Only a new leader needs these claims.
        let claim = |(number, ino)| claim_without_grant(ino, Handle(number), true);
        let resume = ResumeSession {
            session,
            seen_term,
            seen_index,
            opens: (1..).zip(self.dirs.inherited_opens()).map(claim).collect(),
            locks: Vec::new(),
            recover: false,
            promises: false,
            previous: Default::default(),
            name: self.env.config.name.clone(),
            os_boot: self.env.config.os_boot,
            known_servers: None,
            part: Default::default(),
        };
        let out = Outgoing::request(&resume).map_err(|_| NetError::Malformed)?;
        let reply = net.call(&Peer::Master(link), out, deadline).await?;
        if reply.decode::<SessionResumed>().map_err(|_| NetError::Malformed)?.tail_lost {
            // A queued removal must not take effect if the creation of the file's replacement is lost.
            self.namespace.drop_session();
        }
        self.send_inherited(link).await?;
        let out = Outgoing::request(&CloseSession { settled: false }).map_err(|_| NetError::Malformed)?;
        net.call(&Peer::Master(link), out, deadline).await?;
        Ok(())
    }

    /// Sends the crashed client's queue. After an error, the next call continues with the same request.
    async fn send_inherited(&self, link: LinkId) -> Result<(), NetError> {
        while let Some((batch, request)) = self.dirs.inherited_batch() {
            let mut refused = None;
            if !batch.entries.is_empty() {
                let out = Outgoing::request(&batch.request()).map_err(|_| NetError::Malformed)?;
                let words =
                    Words { word0: request.0, word1: request.0, ..self.dirs.batch_sender().to_words() };
                let (net, deadline) = (&self.env.net, self.env.config.master_deadline);
                refused = match net.call(&Peer::Master(link), out.with_words(words), deadline).await {
                    Ok(reply) => reply.decode::<ChangesApplied>().map_err(|_| NetError::Malformed)?.refused,
                    Err(NetError::Status(status, _)) if !status.passes() && status != Status::NotLeader => {
                        Some((0, status))
                    }
                    Err(error) => return Err(error),
                };
            }
            self.namespace.end_inherited(&batch, refused);
        }
        Ok(())
    }
}
