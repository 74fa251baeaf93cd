//! Applies the master's replies in the order of their arrival.
//!
//! A request carries a *step*: a function that the link's reader runs on the reply. Steps and notices exclude each other and the loss of the
//! link, and a reply on a lost link counts as lost. The caller gets the step's result; if it was cancelled, the step runs all the same.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::conn::Step;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::LogIndex;
use dfs_proto::meta::{Attr, BUSY, PROMISED, changed_dirs};
use dfs_proto::request::{Op, Request};
use dfs_proto::units::Micros;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::lease::LeaseStamp;
use crate::net::{LinkId, Net, NetError};
use crate::rpc::Rpc;

/// A reply, as its step sees it.
#[derive(Clone, Debug)]
pub(crate) struct Reply<T> {
    pub(crate) body: T,
    /// The log index that it reflects. The master can hold the reply to a change, which then follows replies with a higher index.
    pub(crate) index: LogIndex,
    pub(crate) link: LinkId,
    /// When the request was sent.
    pub(crate) sent: Micros,
    /// The attributes of the directories that the request changed, or that are busy.
    pub(crate) dirs: Option<Vec<Attr>>,
    /// The lease on the reply's metadata.
    pub(crate) told: LeaseStamp,
}

impl<T> Reply<T> {
    pub(crate) fn with_body<U>(&self, body: U) -> Reply<U> {
        let Reply { index, link, sent, told, .. } = *self;
        Reply { body, index, link, sent, dirs: self.dirs.clone(), told }
    }
}

pub(super) type RawStep = Box<dyn FnOnce(Reply<Frame>) + Send>;

/// The step of a request, which its attempts share. The first reply takes it.
pub(super) type SharedStep = Arc<Mutex<Option<RawStep>>>;

/// Returns a step that decodes the reply first, and the receiver of its result. That stays empty if the reply is malformed.
pub(super) fn decoding<R: Request, T: Send + 'static>(
    step: impl FnOnce(Reply<R::Reply>) -> T + Send + 'static,
) -> (RawStep, oneshot::Receiver<T>) {
    let (done, result) = oneshot::channel();
    (Box::new(|reply| _ = reply.body.decode().map(|body| done.send(step(reply.with_body(body))))), result)
}

impl<N: Net> Rpc<N> {
    /// Makes one attempt at a request. The step has run if, and only if, this succeeds.
    pub(super) async fn attempt(
        &self,
        link: LinkId,
        out: Outgoing,
        deadline: Duration,
        step: &SharedStep,
    ) -> Result<(), NetError> {
        let (env, session, leases) =
            (Arc::clone(&self.env), Arc::clone(&self.session), Arc::clone(&self.leases));
        let (sent, count, pending) = (env.now(), leases.lock().count(), Arc::clone(step));
        let starts_link = matches!(out.op, Op::OpenSession | Op::ResumeSession);
        let apply = move |frame: Frame| {
            let _step = session.begin_step();
            if !starts_link && session.view().link != Some(link) {
                return;
            }
            let Some(step) = pending.lock().take() else {
                unreachable!("a request was repeated after its reply")
            };
            session.note_reply(&frame.header, sent, env.now());
            let is_busy = frame.header.flags.contains(BUSY);
            let (index, dirs) = (LogIndex(frame.header.words.word0), changed_dirs(&frame.payload));
            let is_leased = frame.header.flags.contains(PROMISED) || (is_busy && dirs.is_some());
            let told = leases.lock().stamp(count, sent, is_leased);
            for dir in dirs.iter().flatten().filter(|_| is_busy) {
                leases.lock().note_busy(*dir, told, env.now());
            }
            step(Reply { body: frame, index, link, sent, dirs, told });
        };
        let result = self.env.net.exchange(link, out, deadline, Step(Box::new(apply))).await;
        if step.lock().is_none() { Ok(()) } else { result.and(Err(NetError::Closed)) }
    }

    /// Sends one request without retries, as a probe or on a link that is not published yet.
    pub(crate) async fn apply_on<R: Request, T: Send + 'static>(
        &self,
        link: LinkId,
        request: &R,
        deadline: Duration,
        step: impl FnOnce(Reply<R::Reply>) -> T + Send + 'static,
    ) -> Result<T, NetError> {
        let out = Outgoing::request(request).map_err(|_| NetError::Malformed)?;
        let (step, mut result) = decoding::<R, T>(step);
        self.attempt(link, out, deadline, &Arc::new(Mutex::new(Some(step)))).await?;
        result.try_recv().map_err(|_| NetError::Malformed)
    }

    /// Closes a link that has failed.
    pub(crate) fn drop_link(&self, link: LinkId) {
        let step = self.session.begin_step();
        if self.session.view().link.is_none_or(|current| current == link) {
            self.session.link_down();
            self.events.on_link_lost();
        }
        drop(step);
        self.env.net.hang_up(link);
    }
}
