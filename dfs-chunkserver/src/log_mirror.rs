//! Mirrors the master's last two verified checkpoints and the log since the older one, for recovery if the master's
//! directory is lost.
//!
//! Owns `master-copy/` and `log-mirrors.txt` on the disks. Uses only the store's space reserve and high-water mark, and a
//! [`MirrorHost`], which the simulator replaces. Serving does not depend on it: a full or failed disk stops only the
//! mirroring. On disk and in the protocol, a checkpoint is called a snapshot.
//!
//! Invariants:
//! - Data from different logs is never mixed, so a master that returns with the wrong log destroys no mirror.
//! - In a group of masters, a mirror holds the files of one member.
//! - A file is deleted only after the log and a later checkpoint were stored and read back, or on the leader's order.
//! - Reported progress is on disk.

mod task;
pub(crate) mod list;
mod source;
mod plan;
mod mirror_set;
mod slot;
mod verify;
#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use dfs_disk::Disk;
use dfs_proto::conn::{CallError, Reply};
use dfs_proto::control::{
    CopyReport, HeartbeatReply, LogListing, MirrorGap, MirrorOrder, mirror_list_digest,
};
use dfs_proto::group::MasterAddr;
use dfs_proto::ids::{Generation, LogIndex, NodeId, Term};
use dfs_proto::request::Request;
use dfs_proto::units::Micros;
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) use mirror_set::{MirrorSet, is_file, name};
pub use mirror_set::{files, survey};
pub use task::mirroring;
pub(crate) use task::mirroring_on;

use crate::store::{Mhwm, Store, StoreError};

/// The mirroring task's interface to its server: the clock, the masters and the disks' threads.
pub trait MirrorHost: Send + Sync + 'static {
    /// A connection to a master.
    type Conn: Clone + Debug + Send + Sync;

    fn now(&self) -> Micros;

    fn sleep(&self, pause: Duration) -> impl Future<Output = ()> + Send;

    /// Returns the members of the group, as a leader last listed them.
    fn masters(&self) -> Vec<MasterAddr>;

    /// Returns a number that differs between servers, which spreads their mirrors over the followers.
    fn spread(&self) -> usize;

    /// Connects to a follower.
    fn dial(&self, address: &str, limit: Duration)
    -> impl Future<Output = Result<Self::Conn, String>> + Send;

    fn close(&self, conn: &Self::Conn);

    fn call<R: Request>(
        &self,
        conn: &Self::Conn,
        request: &R,
        limit: Duration,
    ) -> impl Future<Output = Result<Reply<R::Reply>, CallError>> + Send;

    /// Runs `work` on a thread that may block on a disk.
    fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = io::Result<T>> + Send;

    /// Returns the scrub period.
    fn scrub_period_ms(&self) -> u64;

    /// Returns whether the disk is idle.
    fn is_idle(&self, disk_index: usize) -> bool;

    /// Passes the progress of the mirror on this disk to [`raise_mark`]. Called within [`MirrorHost::blocking`].
    fn record_durable(&self, disk_index: usize, mirrored: Mhwm);
}

/// Records that a disk's mirror holds the log up to a durable index. A master that returns with less has lost records.
/// No record has a term above `mirrored.max_term`, which is 0 for a single master. `seen` is the core's high-water mark.
///
/// # Errors
/// If the mark cannot be written.
pub fn raise_mark<D: Disk>(
    store: &Store<D>,
    seen: (Generation, Term, LogIndex),
    mirrored: Mhwm,
) -> Result<(), StoreError> {
    let (generation, max_term, _) = seen;
    // A follower can be in a later term than the one this server registered in. Recording its index with the earlier
    // term would look like a rolled-back log to the next leader.
    if store.suspect() || generation != mirrored.generation || mirrored.max_term > max_term {
        return Ok(());
    }
    store.set_mhwm(Mhwm { max_term, ..mirrored })
}

/// The directory on a disk.
const DIR: &str = "master-copy";

/// The id of a single master. It keeps the id and its files when it grows into a group, so its mirrors continue.
const FIRST_MASTER: NodeId = NodeId(1);

/// Returns the master whose files are listed.
fn source_of(listing: &LogListing) -> NodeId {
    listing.source.map_or(FIRST_MASTER, |source| source.id)
}

/// The mirror's status, which heartbeats report, and the leader's orders from their replies.
#[derive(Clone, Debug, Default)]
pub struct MirrorStatus {
    fields: Arc<Mutex<StatusFields>>,
    /// The order, and the generation of the leader that gave it. `None` before the first heartbeat of a registration.
    order: watch::Sender<Option<(MirrorOrder, Generation)>>,
    list: watch::Sender<Option<Vec<String>>>,
}

#[derive(Clone, Debug)]
struct StatusFields {
    generation: Generation,
    index: LogIndex,
    caught_up_at: Option<Micros>,
    trouble: Option<String>,
    gap: Option<MirrorGap>,
}

impl Default for StatusFields {
    fn default() -> StatusFields {
        let (generation, index) = Default::default();
        StatusFields { generation, index, caught_up_at: None, trouble: None, gap: Some(MirrorGap::Files) }
    }
}

impl MirrorStatus {
    #[must_use]
    pub fn report(&self, now: Micros) -> CopyReport {
        let StatusFields { generation, index, caught_up_at, trouble, gap } =
            self.with(|fields| fields.clone());
        let whole_ms = caught_up_at.map(|at| now.0.saturating_sub(at.0) / 1000);
        // After any other order than an update, the task may retire the mirror while this report is in flight.
        let is_retiring = self.order.borrow().is_some_and(|(order, _)| order != MirrorOrder::Update);
        let gap = if is_retiring { Some(MirrorGap::Files) } else { gap };
        let listed = self.list.borrow().as_deref().map(mirror_list_digest);
        CopyReport { generation, index, whole_ms, trouble, gap, listed }
    }

    /// Takes the orders out of a heartbeat's reply.
    pub fn obey(&self, reply: &mut HeartbeatReply, generation: Generation) {
        let order = reply.granted.then_some((reply.mirror, generation));
        self.order.send_if_modified(|known| std::mem::replace(known, order) != order);
        if let Some(list) = reply.mirror_list.take().filter(|_| reply.granted) {
            self.list.send_replace(Some(list));
        }
    }

    /// Drops the order of the previous registration.
    pub fn await_order(&self) {
        self.order.send_replace(None);
    }

    fn with<T>(&self, work: impl FnOnce(&mut StatusFields) -> T) -> T {
        work(&mut self.fields.lock())
    }

    /// Records that the mirror has caught up with the master.
    fn caught_up(&self, generation: Generation, index: LogIndex, now: Micros) {
        self.with(|fields| {
            *fields =
                StatusFields { generation, index, caught_up_at: Some(now), trouble: None, gap: fields.gap }
        });
    }

    /// Records why the mirror cannot be updated. Logs the reason only when it changes.
    fn trouble(&self, why: &str) {
        let changed = self.with(|fields| fields.trouble.replace(why.to_owned()).as_deref() != Some(why));
        if changed {
            log::warn!("cannot update the metadata log mirror: {why}");
        }
    }
}
