//! Passes a session with its open files and locks to a client in another process, or ends that of a client that has died.
//!
//! The master sees an ordinary reconnection. A handover carries no buffered data and no queued change, so both are sent first.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{Ino, SessionId, Term};

use crate::client::Client;
use crate::config::{Config, Upcalls};
use crate::deadline::Until;
use crate::handover::{Handover, SavedDirs, SavedSession, SyncRisk};
use crate::inode::FileHandle;
use crate::net::{Net, NetError};
use crate::shared::Shared;

/// The interval at which [`Client::quiesce`] checks for background work that has no completion signal.
const RECHECK: Duration = Duration::from_millis(2);

/// A client that continues from a [`Handover`].
#[derive(Debug)]
pub struct Successor<N: Net> {
    pub client: Client<N>,
    /// The open files, in the order in which the predecessor listed them.
    pub files: Vec<FileHandle>,
}

impl<N: Net> Client<N> {
    /// Flushes all files, sends the queued changes and returns the directory grants. Calls may continue meanwhile, but what they
    /// add is not awaited. The files' handles report any failure.
    pub async fn flush_all(&self) {
        let shared = Arc::clone(&self.shared);
        // In its own task: the caller may stop waiting, and nothing would repeat a cancelled write or release.
        let flush = self.shared.env.spawn_joinable(async move {
            shared.files.register_all();
            shared.files.sweep_staged(true);
            shared.dirs.revoke_all();
            shared.io.flush_all(shared.inodes.all()).await;
            _ = shared.dirs.drain(Until::NEVER).await;
            shared.files.release_now().await;
        });
        _ = flush.await;
    }

    /// Waits until [`Client::handover_obstacle`] finds nothing. No call but a waiting lock request may be in progress.
    pub async fn quiesce(&self) {
        loop {
            self.flush_all().await;
            if self.handover_obstacle().is_none() {
                return;
            }
            tokio::time::sleep(RECHECK).await;
        }
    }

    /// Returns the reason why [`Client::hand_over`] would fail now.
    #[must_use]
    pub fn handover_obstacle(&self) -> Option<&'static str> {
        let is_linked = self.shared.session.view().link.is_some();
        if is_linked { self.shared.unsent() } else { Some("no master is reachable") }
    }

    /// Disconnects from the master and returns the state for a successor. `files` must be all open files. No call but a waiting
    /// lock request may be in progress, and the successor must repeat those.
    ///
    /// The client stays disconnected until [`Client::reconnect`], which must not be called once a successor has connected.
    ///
    /// # Errors
    /// The obstacle, if there is one. The client then continues.
    pub fn hand_over(&self, files: &[FileHandle]) -> Result<Handover, &'static str> {
        let shared = &self.shared;
        let link = shared.session.freeze().ok_or("no master is reachable")?;
        shared.rpc.drop_link(link);
        // Without a link, nothing that is saved below can change any more.
        if let Some(obstacle) = shared.unsent() {
            self.reconnect();
            return Err(obstacle);
        }
        let (inodes, handles) = shared.files.save(files);
        let (changed, lost) = shared.namespace.save_changes();
        Ok(Handover {
            session: SavedSession::Live(shared.session.save()),
            inodes,
            handles,
            unsynced: shared.io.save_unsynced(),
            dirs: SavedDirs { changed, lost, queue_lost: shared.dirs.unreported_loss() },
            queue: crate::SavedQueue::default(),
        })
    }

    /// Returns what a file's next `fsync` must check or report, sorted. It covers the writes that have been flushed.
    ///
    /// An outdated result is safe in [`Handover::after_crash`]. After [`Client::term`] has changed, it can cause a needless error.
    #[must_use]
    pub fn sync_risks(&self, ino: Ino) -> Vec<SyncRisk> {
        let _stable = self.shared.session_change.lock();
        self.shared.io.sync_risks(ino)
    }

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
        self.shared.end_dead_session(session).await
    }

    /// Returns the term of the last leader that has served this client.
    #[must_use]
    pub fn term(&self) -> Term {
        self.shared.session.last_seen().0
    }

    /// Creates the successor of a client, without contacting the cluster. Its calls wait until [`Client::reconnect`].
    ///
    /// `config` must have the predecessor's name and boot id, by which the master recognises the session's owner.
    #[must_use]
    pub fn inherit(config: Config, net: N, upcalls: Arc<dyn Upcalls>, handover: Handover) -> Successor<N> {
        let Handover { session, inodes, handles, unsynced, dirs, queue } = handover;
        let shared = Arc::new(Shared::new(config, net, upcalls));
        match session {
            SavedSession::Live(session) => shared.session.restore(&session),
            SavedSession::Crashed(session, log) => shared.session.succeed(session, log, handles.len() as u64),
        }
        shared.io.restore_all_unsynced(unsynced);
        shared.namespace.restore_changes(dirs.changed, dirs.lost);
        shared.dirs.restore_loss(dirs.queue_lost);
        shared.dirs.inherit_queue(&queue);
        let files = shared.files.restore(inodes, handles);
        shared.env.spawn(Arc::clone(&shared.files).reopen_suspended());
        Successor { client: Client::run(shared), files }
    }

    /// Lets the client connect after [`Client::hand_over`] or [`Client::inherit`]. A kernel must have dropped the names and
    /// attributes that a predecessor gave it, because their leases end now.
    pub fn reconnect(&self) {
        self.shared.session.thaw();
    }
}

impl<N: Net> Shared<N> {
    /// Names the state that the master lacks and a handover cannot carry.
    fn unsent(&self) -> Option<&'static str> {
        if !self.inodes.all().iter().all(|inode| inode.lock().is_flushed()) {
            Some("buffered writes have not reached the servers")
        } else if !self.dirs.is_idle() {
            Some("queued changes have not reached the master")
        } else if self.files.is_opening() {
            Some("files are being opened in the background")
        } else {
            None
        }
    }
}
