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
use dfs_proto::ids::LogIndex;
use dfs_proto::meta::{CloseSession, GetServers, KeepAlive, OpenSession, ResumeSession};
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use dfs_proto::words::printable;

use crate::error::Result;
use crate::net::{LinkId, Net, NetError, Notices, Peer};
use crate::rpc::Backoff;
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
    pub(crate) async fn first_session(&self, notices: Notices) -> Result<(), NetError> {
        let link = self.env.net.dial_master(notices).await?;
        let opened = self.open_session(link).await;
        if opened.is_err() {
            self.env.net.hang_up(link);
        }
        opened
    }

    /// Keeps the session until the client is shut down.
    pub(crate) async fn keep_session(self: Arc<Self>, notices: Notices) {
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
                self.new_link(&notices).await;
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
        let probed = match self.call_on(link, &KeepAlive { servers_epoch }, timeout).await {
            Ok((alive, _sent)) if alive.servers_changed => {
                let servers =
                    self.call_on(link, &GetServers { known: self.rpc.servers_digest() }, timeout).await;
                servers.map(|(servers, _sent)| self.rpc.replace_servers(servers))
            }
            other => other.map(|_alive| ()),
        };
        match probed {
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
    async fn new_link(self: &Arc<Self>, notices: &Notices) {
        let mut backoff = Backoff::default();
        let (mut logged, mut denial) = (None, None);
        self.env.activity.hurry(None);
        self.files.register_all();
        while !self.session.view().closed {
            let (error, reached) = match self.env.net.dial_master(notices.clone()).await {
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

    /// Sends one request without retries, as a probe or on a link that is not published yet.
    async fn call_on<R: Request>(
        &self,
        link: LinkId,
        request: &R,
        deadline: Duration,
    ) -> Result<(R::Reply, Micros), NetError> {
        let out = Outgoing::request(request).map_err(|_| NetError::Malformed)?;
        let sent = self.env.now();
        let frame = self.env.net.call(&Peer::Master(link), out, deadline).await?;
        let reply = frame.decode().map_err(|_| NetError::Malformed)?;
        self.session.note_reply(&frame.header, sent, self.env.now());
        Ok((reply, sent))
    }

    async fn open_session(&self, link: LinkId) -> Result<(), NetError> {
        self.cache.invalidate_all_and_wait().await;
        let crate::Config { name, os_boot, recover, .. } = &self.env.config;
        let (seen_term, seen_index, durable) = self.session.last_seen();
        let request = OpenSession {
            name: name.clone(),
            os_boot: *os_boot,
            recover: *recover,
            promises: true,
            cache_lease: true,
            seen_term,
            seen_index,
        };
        let (opened, sent) = self.call_on(link, &request, self.env.config.master_deadline).await?;
        let _changing = self.session_change.lock();
        // The previous session may have been lost with the master's log tail.
        self.lose_changes_after(if opened.tail_kept { seen_index } else { durable });
        self.session.opened(&opened, sent);
        self.env.upcalls.session_opened(opened.session);
        self.leases.lock().hold_for(self.session.facts().metadata_lease_ms());
        self.rpc.replace_servers(opened.servers);
        self.session.publish_new(link);
        self.env.activity.refetch_limits();
        Ok(())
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
        let request = ResumeSession {
            session,
            seen_term,
            seen_index,
            opens,
            locks,
            known_servers: self.rpc.servers_digest(),
            recover: *recover,
            promises: true,
            cache_lease: true,
            name: name.clone(),
            os_boot: *os_boot,
        };
        match self.call_on(link, &request, self.env.config.master_deadline).await {
            Ok((resumed, sent)) => {
                let _changing = self.session_change.lock();
                if resumed.tail_lost {
                    log::error!("the master lost the tail of its log; unsynced changes may be lost");
                    self.lose_changes_after(durable);
                }
                self.session.resumed(&resumed, sent);
                self.files.apply_resume(&resumed, durable, resumed.term != seen_term);
                self.session.confirm_caches(resumed.cache_ms, sent);
                self.leases.lock().hold_for(self.session.facts().metadata_lease_ms());
                self.rpc.replace_servers(resumed.servers);
                self.session.publish(link);
                self.env.activity.refetch_limits();
                Ok(())
            }
            // `Access`: the session belongs to the previous credential.
            Err(NetError::Status(Status::NoSession | Status::Access, _)) => self.replace_session(link).await,
            Err(error) => Err(error),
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
            if let Err(error) = self.call_on(link, &CloseSession { settled }, deadline).await {
                log::info!("cannot close the session: {error}");
            }
            self.env.net.hang_up(link);
        }
    }
}
