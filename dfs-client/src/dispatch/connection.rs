//! The connection task: opens the session, keeps it alive, resumes it on a new link, and replaces it when the master
//! ends it.
//!
//! This task owns the link, and requests wait for it. When a session ends, all its inodes die, and their buffered
//! writes are lost and reported. The `file` folder moves their handles to the next session.
//!
//! If the master refuses the credential, requests fail with `Access` instead of waiting. The task keeps dialling, and opens
//! a new session once `dfs join` has replaced the credential. A peer that cannot be authenticated counts as an outage,
//! because anybody could have taken the master's address.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::frame::Outgoing;
use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{
    CloseSession, GetServers, Grant, KeepAlive, OpenSession, ResumePart, ResumeSession, Servers,
    SessionOpened, SessionResumed,
};
use dfs_proto::status::Status;
use dfs_proto::words::printable;

use crate::error::Result;
use crate::net::{LinkId, Net, NetError, Peer};
use crate::rpc::{Backoff, Reply};
use crate::session::View;
use crate::shared::Shared;

/// How long a probe may take before the link counts as dead: far above a loaded master's latency, and well below the
/// session's lease.
const PROBE: Duration = Duration::from_secs(3);

/// The delay after a refused probe. This end of the link can refuse at once, and without a delay the thread's other
/// tasks would starve.
const PROBE_AGAIN: Duration = Duration::from_millis(100);

impl<N: Net> Shared<N> {
    /// Dials the master and opens the first session.
    pub(crate) async fn first_session(self: &Arc<Self>) -> Result<(), NetError> {
        let link = self.env.net.dial_master(self.notices()).await?;
        let opened = self.open_session(link).await;
        if opened.is_err() {
            self.env.net.hang_up(link);
        }
        opened
    }

    /// Keeps the session alive with keepalives and reconnections to the master, until the client is shut down.
    pub(crate) async fn keep_session(self: Arc<Self>) {
        loop {
            let View { link, closed, frozen, .. } = self.session.view();
            if closed {
                return;
            }
            if frozen {
                self.session.woken().await;
                continue;
            }
            let Some(link) = link else {
                self.new_link().await;
                continue;
            };
            let suspected = self.session.take_suspected();
            // Open files keep their cache lease, so that long operations on them need not pause to renew it.
            let renewal = self.cache_renewal().min(self.keepalive());
            let keepalive = if self.inodes.is_empty() { self.keepalive() } else { renewal };
            if suspected || self.session.idle_for(self.env.now()) >= keepalive {
                self.probe(link).await;
                continue;
            }
            let idle = keepalive.saturating_sub(self.session.idle_for(self.env.now())).min(renewal);
            tokio::select! {
                biased;
                () = self.session.woken() => {}
                () = tokio::time::sleep(idle) => {}
            }
        }
    }

    /// Returns the idle time after which a keepalive is sent. The lease survives the loss of two.
    fn keepalive(&self) -> Duration {
        let lease = Duration::from_millis(self.session.facts().lease_ms);
        self.env.config.keepalive.min(lease / 3)
    }

    fn cache_renewal(&self) -> Duration {
        match self.session.facts().cache_ms {
            0 => Duration::MAX,
            cache_ms => Duration::from_millis(cache_ms) / 3,
        }
    }

    async fn probe(&self, link: LinkId) {
        let servers_epoch = self.rpc.servers_epoch();
        // Sent on this link only. A request that waited for the next link would deadlock, because this task dials it.
        let timeout = PROBE.min(self.keepalive());
        let probed = async {
            let alive = self.rpc.apply_on(link, &KeepAlive { servers_epoch }, timeout, |it| it.body).await?;
            if alive.servers_changed {
                let (rpc, request) = (Arc::clone(&self.rpc), GetServers { known: self.rpc.servers_digest() });
                self.rpc.apply_on(link, &request, timeout, move |it| rpc.replace_servers(it.body)).await?;
            }
            Ok(())
        };
        match probed.await {
            Ok(()) => {}
            Err(NetError::Status(Status::Overloaded | Status::Recovering, _)) => {
                tokio::time::sleep(PROBE_AGAIN).await;
            }
            Err(error) => {
                log::info!("disconnected from the master: {error}");
                self.rpc.drop_link(link);
            }
        }
    }

    /// Dials until a master has resumed the session or opened a new one.
    async fn new_link(self: &Arc<Self>) {
        let mut backoff = Backoff::default();
        let (mut logged, mut denial) = (None, None);
        self.env.activity.hurry(None);
        self.files.register_all();
        while !self.session.view().closed {
            self.early.lock().clear();
            let (error, reached) = match self.env.net.dial_master(self.notices()).await {
                Ok(link) => match self.resume_session(link).await {
                    Ok(()) => return,
                    Err(error) => {
                        self.env.net.hang_up(link);
                        (error, true)
                    }
                },
                Err(error) => (error, false),
            };
            match &error {
                NetError::Status(Status::Access, why) => {
                    if denial.replace(why.clone()).as_ref() != Some(why) {
                        log::error!(
                            "the master refuses this client, so calls fail with EACCES: {}",
                            printable(why)
                        );
                    }
                    self.deny();
                }
                _ if reached => log::info!("cannot resume the session: {error}"),
                // The refusal lasts until an operator acts.
                NetError::Status(status, _) if logged.replace(*status) != Some(*status) => {
                    log::error!("cannot reconnect to the master: {error}");
                }
                _ => log::debug!("cannot reconnect to the master: {error}"),
            }
            let wait = backoff.next(&mut self.env.rng.lock());
            tokio::time::sleep(wait).await;
        }
    }

    /// Makes requests fail until a new session is open, and invalidates the kernel's caches.
    fn deny(&self) {
        if !self.session.view().denied {
            self.session.deny();
            self.cache.invalidate_all();
        }
    }

    async fn open_session(self: &Arc<Self>, link: LinkId) -> Result<(), NetError> {
        self.cache.invalidate_all_and_wait().await;
        let crate::Config { name, os_boot, recover, .. } = &self.env.config;
        let (seen_term, seen_index, durable) = self.session.last_seen();
        let request = OpenSession {
            name: name.clone(),
            os_boot: *os_boot,
            recover: *recover,
            promises: true,
            previous: Default::default(),
            seen_term,
            seen_index,
        };
        let shared = Arc::clone(self);
        let step = move |Reply { body: opened, sent, .. }: Reply<SessionOpened>| {
            let _changing = shared.session_change.lock();
            // The previous session may have been lost with the master's log tail.
            shared.lose_changes_after(if opened.tail_kept { seen_index } else { durable });
            shared.session.opened(&opened, sent);
            shared.env.upcalls.session_opened(opened.session);
            shared.publish(link, opened.servers, true);
        };
        self.rpc.apply_on(link, &request, self.env.config.master_deadline, step).await
    }

    /// Makes the link of a resumed or new session available to requests.
    fn publish(self: &Arc<Self>, link: LinkId, servers: Servers, is_new: bool) {
        self.leases.lock().hold_for(self.session.facts().metadata_lease_ms());
        self.rpc.replace_servers(servers);
        self.session.publish(link, is_new);
        self.env.activity.refetch_limits();
        let early = std::mem::take(&mut *self.early.lock());
        early.into_iter().for_each(|(link, frame)| self.receive(link, frame));
    }

    async fn resume_session(self: &Arc<Self>, link: LinkId) -> Result<(), NetError> {
        self.cache.invalidate_all_and_wait().await;
        if let Some(crashed) = self.session.crashed() {
            // Its grants and locks would block this client's own applications.
            match Box::pin(self.end_dead_session(crashed)).await {
                Err(NetError::Status(status, _)) if !status.passes() && status != Status::NotLeader => {
                    log::warn!("cannot end the crashed client's session: {status}; it will expire");
                }
                ended => ended?,
            }
            // Any changes that are left could not be sent.
            self.namespace.drop_session();
            self.session.crashed_has_ended();
        }
        let Some(session) = self.session.resumable() else { return self.open_session(link).await };
        if self.session.view().denied {
            // Releases, unlocks and grant returns have failed meanwhile, and nothing repeats them.
            return self.replace_session(link).await;
        }
        let (seen_term, seen_index, durable) = self.session.last_seen();
        let (opens, locks) = self.files.claims();
        let crate::Config { name, os_boot, recover, .. } = &self.env.config;
        let mut request = ResumeSession {
            session,
            seen_term,
            seen_index,
            opens,
            locks,
            known_servers: self.rpc.servers_digest(),
            recover: *recover,
            promises: true,
            previous: Default::default(),
            name: name.clone(),
            os_boot: *os_boot,
            part: ResumePart::default(),
        };
        let shared = Arc::clone(self);
        let step = move |mut grants: Vec<_>, Reply { body: mut resumed, sent, .. }: Reply<SessionResumed>| {
            resumed.grants.append(&mut grants);
            let _changing = shared.session_change.lock();
            if resumed.tail_lost {
                log::error!("the master lost the tail of its log; unsynced changes may be lost");
                shared.lose_changes_after(durable);
            }
            shared.session.resumed(&resumed, sent);
            shared.files.apply_resume(&resumed, durable, resumed.term != seen_term);
            shared.session.confirm_caches(resumed.cache_ms, sent);
            shared.publish(link, resumed.servers, false);
        };
        let resumed = async {
            let grants = self.send_earlier_parts(link, &mut request).await?;
            let deadline = self.env.config.master_deadline;
            self.rpc.apply_on(link, &request, deadline, move |reply| step(grants, reply)).await
        };
        match resumed.await {
            // `Access`: the session belongs to the previous credential.
            Err(NetError::Status(Status::NoSession | Status::Access, _)) => self.replace_session(link).await,
            resumed => resumed,
        }
    }

    /// Sends claims until the rest fit one request, and leaves those in `request`. Returns the grants for the other inodes.
    ///
    /// The replies bypass the session, which must not note the new leader's term and log before the resume is complete.
    async fn send_earlier_parts(
        &self,
        link: LinkId,
        request: &mut ResumeSession,
    ) -> Result<Vec<(Ino, Grant)>, NetError> {
        let crate::Config { items_per_request: most, master_deadline, .. } = self.env.config;
        let (mut opens, locks) = (std::mem::take(&mut request.opens), std::mem::take(&mut request.locks));
        opens.sort_by_key(|open| (open.ino, open.handle));
        let (mut opens, mut locks, mut grants) = (opens.chunks(most), locks.chunks(most), Vec::new());
        loop {
            request.opens = opens.next().unwrap_or_default().to_vec();
            request.locks = locks.next().unwrap_or_default().to_vec();
            request.part.has_next = opens.len() + locks.len() > 0;
            // If an inode is in several parts, the last reply decides.
            grants.pop_if(|(ino, _)| request.opens.first().is_some_and(|open| open.ino == *ino));
            if !request.part.has_next {
                return Ok(grants);
            }
            let out = Outgoing::request(request).map_err(|_| NetError::Malformed)?;
            let reply = self.env.net.call(&Peer::Master(link), out, master_deadline).await?;
            let resumed: SessionResumed = reply.decode().map_err(|_| NetError::Malformed)?;
            if !resumed.takes_releases {
                log::error!(
                    "the master is too old for this many open files, and has dropped some; upgrade the masters first"
                );
                return Err(NetError::Status(Status::NoSession, String::new()));
            }
            grants.extend(resumed.grants);
            request.part.has_previous = true;
        }
    }

    async fn replace_session(self: &Arc<Self>, link: LinkId) -> Result<(), NetError> {
        log::warn!(
            "the master ended the session: unflushed writes and locks are lost, open files are reopened"
        );
        {
            let _changing = self.session_change.lock();
            self.session.ended();
            self.namespace.drop_session();
            self.files.drop_session();
        }
        // The reopens must wait for the new session.
        self.session.admit();
        self.env.spawn(Arc::clone(&self.files).reopen_suspended());
        self.open_session(link).await
    }

    /// Marks the changes after `kept` to directories and evicted files as lost.
    fn lose_changes_after(&self, kept: LogIndex) {
        self.namespace.tail_lost(kept);
        self.io.tail_lost(kept);
    }

    /// Closes the session, so that the master need not wait for its lease. `settled` says that all buffered data was
    /// written.
    pub(crate) async fn close_session(&self, settled: bool, deadline: Duration) {
        let settled =
            settled && self.inodes.all().iter().all(|inode| inode.lock().ops.unreported().is_none());
        let link = self.session.view().link;
        self.session.close();
        if let Some(link) = link {
            if let Err(error) = self.rpc.apply_on(link, &CloseSession { settled }, deadline, drop).await {
                log::info!("cannot close the session: {error}");
            }
            self.env.net.hang_up(link);
        }
    }
}
