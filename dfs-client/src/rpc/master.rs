//! Sends a request to the master and retries it until there is a reply.
//!
//! A mutation keeps its request id while its outcome is unknown, so that it takes effect once. After a definite refusal
//! it takes a new id, so that a long wait does not pin the master's reply cache. That cache ends with the session, so
//! an outcome that is unknown then becomes an error.

use std::sync::Arc;

use dfs_proto::actor::Sender;
use dfs_proto::frame::Outgoing;
use dfs_proto::header::Words;
use dfs_proto::ids::RequestId;
use dfs_proto::meta::Creds;
use dfs_proto::request::{Op, Request};
use parking_lot::Mutex;

use crate::config::Caller;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::net::{LinkId, Net, NetError};
use crate::rpc::retry::{Backoff, MasterNext, after_master};
use crate::rpc::step::{RawStep, decoding};
use crate::rpc::{Reply, Rpc};

/// How long a user's requests carry its groups after the master has needed them.
const GROUPED_MS: u64 = 10_000;

/// The sessions in which a request is valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope {
    Any,
    /// Only in this incarnation.
    Session(u64),
}

/// The failure of a request to the master.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Refused {
    #[error("{0}")]
    Final(Error),
    #[error("the file was truncated concurrently")]
    OldEpoch,
    #[error("supplementary groups needed")]
    Groups,
    #[error("the session ended")]
    SessionLost,
    #[error("a recovery lost unsynced writes")]
    WritesLost,
}

impl From<Refused> for Error {
    fn from(refused: Refused) -> Error {
        match refused {
            Refused::Final(error) => error,
            Refused::Groups => Error::Access,
            Refused::OldEpoch | Refused::SessionLost | Refused::WritesLost => Error::Io,
        }
    }
}

impl From<Error> for Refused {
    fn from(error: Error) -> Refused {
        Refused::Final(error)
    }
}

impl<N: Net> Rpc<N> {
    /// Sends a request in any session, with the default deadline.
    pub(crate) async fn call<R: Request>(&self, request: &R) -> Result<R::Reply, Refused> {
        self.call_in(request, Scope::Any, self.env.default_deadline()).await
    }

    /// Works like [`Rpc::apply`] for a reply that changes no state.
    pub(crate) fn call_in<R: Request>(
        &self,
        request: &R,
        scope: Scope,
        until: Until,
    ) -> impl Future<Output = Result<R::Reply, Refused>> {
        self.apply(request, scope, until, |reply| reply.body)
    }

    /// Sends a request and retries until there is a reply, the deadline passes, or the session of `scope` ends. Returns the result of `step`.
    pub(crate) async fn apply<R: Request, T: Send + 'static>(
        &self,
        request: &R,
        scope: Scope,
        until: Until,
        step: impl FnOnce(Reply<R::Reply>) -> T + Send + 'static,
    ) -> Result<T, Refused> {
        let out = Outgoing::request(request).map_err(|_| Error::Invalid)?;
        let (step, mut result) = decoding::<R, T>(step);
        self.send((out, R::MUTATION), scope, (until, true), step).await?;
        Ok(result.try_recv().map_err(|_| Error::Io)?)
    }

    /// Works like [`Rpc::apply`], but returns `None` after a retryable failure. Each call takes a new request id, so the request must
    /// be safe to apply twice.
    pub(crate) async fn apply_once<R: Request, T: Send + 'static>(
        &self,
        request: &R,
        scope: Scope,
        until: Until,
        step: impl FnOnce(Reply<R::Reply>) -> T + Send + 'static,
    ) -> Result<Option<T>, Refused> {
        let out = Outgoing::request(request).map_err(|_| Error::Invalid)?;
        let (step, mut result) = decoding::<R, T>(step);
        let has_reply = self.send((out, R::MUTATION), scope, (until, false), step).await?;
        Ok(has_reply.then(|| result.try_recv()).transpose().map_err(|_| Error::Io)?)
    }

    /// Returns whether there was a reply, which is always so if it `retries`.
    async fn send(
        &self,
        (out, is_mutation): (Outgoing, bool),
        scope: Scope,
        (until, retries): (Until, bool),
        step: RawStep,
    ) -> Result<bool, Refused> {
        let is_for_data = out.op == Op::Getattr && scope != Scope::Any;
        let mut fence = self.dirs.order(out.op, &out.meta, is_for_data, until).await?;
        let step: RawStep = Box::new(move |reply| {
            fence.end(reply.dirs.as_deref().unwrap_or_default());
            step(reply);
        });
        let (step, mut backoff) = (Arc::new(Mutex::new(Some(step))), Backoff::default());
        let mut ticket = None;
        // The incarnation in which an attempt may have taken effect.
        let mut unknown_in = None;
        // A mutation that is dropped or fails while its outcome is unknown is reported.
        let mut is_unanswered = scopeguard::guard(false, |is_unanswered| {
            if is_unanswered {
                self.events.on_outcome_unknown();
            }
        });
        loop {
            let (link, incarnation) = self.link(until).await?;
            if matches!(scope, Scope::Session(bound) if bound != incarnation) {
                return Err(Refused::SessionLost);
            }
            self.dirs.check_sendable(out.op)?;
            if is_mutation && unknown_in.is_some_and(|before| before != incarnation) {
                return Err(Refused::Final(Error::Io));
            }
            if is_mutation && ticket.is_none() {
                ticket = Some(until.bound(self.session.take_request_id()).await?);
            }
            let sender = match out.op {
                Op::ApplyChanges => {
                    self.dirs.save_request(ticket.as_ref().map(|ticket| ticket.id));
                    self.dirs.batch_sender()
                }
                _ if is_for_data => Sender { is_urgent: true, ..Sender::current() },
                _ => Sender::current(),
            };
            let frame = out.clone().with_words(self.words(ticket.as_ref().map(|ticket| ticket.id), sender));
            let Err(error) =
                self.attempt(link, frame, until.cap(self.env.config.master_deadline), &step).await
            else {
                *is_unanswered = false;
                return Ok(true);
            };
            log::debug!("{:?} request failed: {error}", out.op);
            match &error {
                // An earlier attempt may still be in flight.
                NetError::Status(..) | NetError::Unreachable { .. } if unknown_in.is_some() => {}
                NetError::Status(..) | NetError::Unreachable { .. } => {
                    if out.op == Op::ApplyChanges {
                        self.dirs.save_request(None);
                    }
                    ticket = None;
                }
                NetError::Deadline | NetError::Closed | NetError::Malformed => unknown_in = Some(incarnation),
            }
            *is_unanswered = retries && is_mutation && unknown_in.is_some();
            match after_master(&error) {
                MasterNext::Again if error == NetError::Deadline => self.session.suspect_link(),
                MasterNext::Again => {}
                MasterNext::NewLink => self.drop_link(link),
                MasterNext::Fail(refused) => return Err(refused),
            }
            if !retries {
                return Ok(false);
            }
            self.pause(&mut backoff, until).await?;
        }
    }

    fn words(&self, id: Option<RequestId>, sender: Sender) -> Words {
        Words {
            word0: id.map_or(0, |id| id.0),
            word1: id.map_or(0, |_| self.session.lowest_unanswered().0),
            ..sender.to_words()
        }
    }

    /// Logs the failure of a background request, unless the client was shut down meanwhile, which ends the need for it.
    pub(crate) fn warn_unless_closed(&self, message: std::fmt::Arguments<'_>) {
        if !self.session.view().closed {
            log::warn!("{message}");
        }
    }

    /// Waits for the link. Fails with `Access` while the master refuses this client's credential.
    pub(crate) async fn link(&self, until: Until) -> Result<(LinkId, u64)> {
        let found = self.session.wait_for(|view| match view.link {
            _ if view.closed => Some(Err(Error::Io)),
            Some(link) => Some(Ok((link, view.incarnation))),
            None => view.denied.then_some(Err(Error::Access)),
        });
        until.bound(found).await?
    }

    /// Renews the lease and the bounds on the master's clock with a keepalive.
    pub(crate) async fn renew(&self, until: Until) -> Result<()> {
        let servers_epoch = self.servers_epoch();
        let request = dfs_proto::meta::KeepAlive { servers_epoch };
        self.call_in(&request, Scope::Any, until).await?;
        Ok(())
    }

    /// Works like [`Rpc::apply`] as the caller. Repeats the request with the caller's groups if the master needs them, or if it refused
    /// a call that a kernel has authorized. The master ignores a kernel's authorization if it maps users.
    ///
    /// A user who works through a supplementary group would need two attempts for every request, so its next ones start with the second.
    pub(crate) async fn apply_as<R: Request, T: Send + 'static>(
        &self,
        caller: Caller,
        scope: Scope,
        until: Until,
        make: impl Fn(Creds) -> R + Send,
        step: impl FnOnce(Reply<R::Reply>) -> T + Clone + Send + 'static,
    ) -> Result<T> {
        let creds = caller.creds();
        let checked = self.env.is_kernel_checked();
        let now = self.env.now();
        if self.grouped.lock().get(&caller.uid).is_none_or(|since| now.ms_since(*since) >= GROUPED_MS) {
            // Dropped before the second request. Otherwise the future of every request would need space for both.
            let request = make(creds.clone());
            let reply = self.apply(&request, scope, until, step.clone()).await;
            match reply {
                Err(Refused::Groups) => {
                    let mut grouped = self.grouped.lock();
                    grouped.retain(|_, since| now.ms_since(*since) < GROUPED_MS);
                    grouped.insert(caller.uid, now);
                }
                Err(Refused::Final(Error::Access | Error::NotPermitted)) if checked => {}
                reply => return Ok(reply?),
            }
        }
        let mut groups = self.env.upcalls.groups(caller.pid).unwrap_or_default();
        groups.retain(|group| *group != Creds::KERNEL_CHECKED);
        groups.extend(checked.then_some(Creds::KERNEL_CHECKED));
        let request = make(Creds { groups: Some(groups), ..creds });
        Ok(self.apply(&request, scope, until, step).await?)
    }
}
