//! Sends the queued changes to the master, and reports those that are lost.

use std::sync::Arc;

use dfs_proto::ids::LogIndex;
use dfs_proto::meta::{ApplyChanges, Change, ChangesApplied, FileKind};
use dfs_proto::status::Status;

use crate::deadline::Until;
use crate::dirs::{Batch, Entry};
use crate::error::Error;
use crate::namespace::Namespace;
use crate::net::Net;
use crate::rpc::{Reply, Scope};

impl<N: Net> Namespace<N> {
    /// Sends batches until the client is shut down.
    pub(crate) async fn send_changes(self: Arc<Self>) {
        while let Some(batch) = self.dirs.next_batch().await {
            let (batch, mut reason) = (Arc::new(batch), "an earlier write or change was lost".to_owned());
            if !batch.entries.is_empty() {
                let (namespace, sent) = (Arc::clone(&self), Arc::clone(&batch));
                let step = move |reply| namespace.take_outcome(&sent, &reply);
                let request = ApplyChanges { released: self.session.carry_releases(), ..batch.request() };
                match self.rpc.apply(&request, Scope::Session(batch.incarnation), Until::NEVER, step).await {
                    Ok(()) => {
                        self.session.note_released(&request.released);
                        continue;
                    }
                    Err(refused) => reason = refused.to_string(),
                }
            }
            self.lose(&self.dirs.end_batch(&batch, 0), &reason);
        }
    }

    fn take_outcome(&self, batch: &Batch, reply: &Reply<ChangesApplied>) {
        let ChangesApplied { refused, renewal } = reply.body;
        let applied = refused.map_or(usize::MAX, |(nth, _)| nth as usize).min(batch.entries.len());
        renewal.into_iter().for_each(|renewal| self.dirs.renewed(renewal, reply.sent));
        batch.entries[..applied].iter().for_each(|entry| self.note_applied(entry, reply.index));
        let reason = refused.map(|(_, status)| format!("the master refused one ({status})"));
        self.lose(&self.dirs.end_batch(batch, applied), &reason.unwrap_or_default());
    }

    /// Records the outcome of a batch of a crashed predecessor: how many changes took effect, and why the next one was refused.
    pub(crate) fn end_inherited(&self, batch: &Batch, refused: Option<(u32, Status)>) {
        let applied = refused.map_or(usize::MAX, |(nth, _)| nth as usize).min(batch.entries.len());
        let reason = refused
            .map_or("a crash has lost the data of a closed file".to_owned(), |(_, status)| {
                format!("the master refused one of the crashed client ({status})")
            });
        self.lose(&self.dirs.end_batch(batch, applied), &reason);
    }

    /// Loses the queued changes of a session that the master has ended.
    pub(crate) fn drop_session(&self) {
        self.lose(&self.dirs.drop_session(), "the session ended");
    }

    /// Records the log index of a change, on which later calls of fsync depend.
    fn note_applied(&self, entry: &Entry, index: LogIndex) {
        self.close_staged(entry);
        entry.inos.iter().for_each(|ino| self.io.note_applied(*ino, index));
        if let Change::Commit { ino, size_at_least: Some(size), .. } = entry.change.change
            && let Some(inode) = self.inodes.get(ino)
        {
            inode.lock().note_queued_size(size, index);
        }
        entry.dirs.iter().filter(|_| entry.is_visible).for_each(|dir| self.dir_was_changed(*dir, index));
    }

    fn close_staged(&self, entry: &Entry) {
        if let Change::Create { ino, kind: FileKind::Dir | FileKind::Symlink, .. } = entry.change.change {
            self.files.release_all_loose(ino);
        }
    }

    /// Makes the next fsync or close of everything that these changes concern fail, and wakes the tasks that wait for the queue.
    fn lose(&self, lost: &[Entry], reason: &str) {
        let visible = || lost.iter().filter(|entry| entry.is_visible);
        for entry in visible() {
            self.close_staged(entry);
            self.note_lost(entry.dirs.iter().copied());
            for ino in &entry.inos {
                match self.inodes.get(*ino) {
                    Some(inode) => inode.lock().errors.set(Error::Io),
                    None => self.io.note_loss(*ino),
                }
            }
        }
        if visible().next().is_some() {
            log::error!(changes = visible().count(); "queued changes are lost: {reason}; the next change and fsync fail with EIO");
            self.cache.invalidate_all();
        }
        self.dirs.publish_outcomes();
    }
}
