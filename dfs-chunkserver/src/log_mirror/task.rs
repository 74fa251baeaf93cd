//! The mirroring task: requests a listing from its source every second, then the missing pieces, one at a time.
//!
//! When the mirror is up to date, the task verifies a stored piece if one is due. Disk work runs on blocking threads,
//! so a hung disk stops only the mirroring.

use std::sync::Arc;
use std::time::Duration;

use dfs_disk::Disk;
use dfs_proto::checksum::crc32c;
use dfs_proto::conn::CallError;
use dfs_proto::control::{ListLog, LogListing, MirrorOrder};
use dfs_proto::ids::{ClusterId, Generation, Term};
use dfs_proto::status::Status;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::mirror_set::{MirrorError, MirrorSet, Next};
use super::source::Sources;
use super::verify::Pass;
use super::{MirrorHost, MirrorStatus, StatusFields};
use crate::store::Mhwm;

/// The pause between two listings while nothing is missing. This is the lag of a healthy mirror.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a mirror error. It is longer, because disks seldom recover within a second.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The pause after a failed deletion.
const DELETE_PAUSE: Duration = Duration::from_secs(600);
const CALL_LIMIT: Duration = Duration::from_secs(10);
/// The most pieces fetched for one listing. The log grows meanwhile, and takes priority over checkpoints.
const PIECES: usize = 16;

/// Why a round ended early.
#[derive(Debug, thiserror::Error)]
enum Stopped {
    #[error("request to the master failed: {0}")]
    Call(#[from] CallError),
    #[error("{0}")]
    Mirror(#[from] MirrorError),
}

enum Round {
    Done,
    MoreToCome,
}

struct Task<D: Disk, H: MirrorHost> {
    mirrors: Arc<Mutex<MirrorSet<D>>>,
    sources: Sources<H>,
    status: MirrorStatus,
    host: Arc<H>,
    pass: Pass,
}

/// Opens the mirrors on a server's disks. Returns the task that follows the leader's orders for them, using each
/// registered connection to the master in turn.
pub fn mirroring<D: Disk, H: MirrorHost>(
    disks: Vec<D>,
    cluster: ClusterId,
    master: watch::Receiver<Option<H::Conn>>,
    status: MirrorStatus,
    host: Arc<H>,
) -> impl Future<Output = ()> + Send {
    mirroring_on(Arc::new(Mutex::new(MirrorSet::open(disks, cluster))), master, status, host)
}

/// Like [`mirroring`], for a caller that adds and removes disks meanwhile.
pub(crate) fn mirroring_on<D: Disk, H: MirrorHost>(
    mirrors: Arc<Mutex<MirrorSet<D>>>,
    master: watch::Receiver<Option<H::Conn>>,
    status: MirrorStatus,
    host: Arc<H>,
) -> impl Future<Output = ()> + Send {
    let pass = Pass::new(host.scrub_period_ms(), host.now());
    Task { mirrors, sources: Sources::new(Arc::clone(&host)), status, host, pass }.run(master)
}

impl<D: Disk, H: MirrorHost> Task<D, H> {
    async fn run(mut self, mut master: watch::Receiver<Option<H::Conn>>) {
        let mut orders = self.status.order.subscribe();
        loop {
            let order = *orders.borrow_and_update();
            if !matches!(order, Some((MirrorOrder::Update, _))) {
                self.sources.leader_lost();
                if let Some((order, generation)) = order
                    && let Err(error) = self.retire(order, generation).await
                {
                    log::warn!("cannot remove the metadata log mirror: {error}");
                    tokio::select! {
                        biased;
                        _ = orders.changed() => {}
                        () = self.host.sleep(DELETE_PAUSE) => {}
                    }
                    continue;
                }
                _ = orders.changed().await;
                continue;
            }
            if master.borrow().is_none() {
                self.sources.leader_lost();
            }
            // The task ends when the server shuts down.
            let Ok(conn) = master.wait_for(Option::is_some).await.map(|conn| conn.clone()) else { return };
            let Some(conn) = conn else { continue };
            let done = match self.host.call(&conn, &ListLog {}, CALL_LIMIT).await {
                Ok(led) => {
                    let done = self.update(&conn, led.body).await;
                    if matches!(&done, Err(Stopped::Call(error)) if !is_routine(error)) {
                        self.sources.failed();
                    }
                    done
                }
                Err(error) => {
                    if !is_routine(&error) {
                        self.sources.leader_lost();
                    }
                    Err(error.into())
                }
            };
            let pause = match done {
                Ok(pause) => pause,
                Err(stopped) => self.handle_error(&stopped).await,
            };
            self.host.sleep(pause).await;
        }
    }

    /// Carries out the order for a server that is not chosen, from a leader of `generation`.
    async fn retire(&mut self, order: MirrorOrder, generation: Generation) -> std::io::Result<()> {
        self.sources.disconnect();
        self.status.with(|fields| *fields = StatusFields::default());
        let generations = match order {
            MirrorOrder::Update | MirrorOrder::Keep => return Ok(()),
            MirrorOrder::Delete => generation..=generation,
            MirrorOrder::DeleteAll => Generation(0)..=generation,
        };
        let mirrors = Arc::clone(&self.mirrors);
        self.host.blocking(move || mirrors.lock().delete(&generations)).await?
    }

    /// Runs one round with the mirror's source, given the leader's listing. Returns the pause before the next round.
    async fn update(&mut self, leader: &H::Conn, led: LogListing) -> Result<Duration, Stopped> {
        let pinned = self.mirrors.lock().source(&led);
        let (conn, listing) = self.sources.select((leader, &led), pinned).await?;
        let listing = Arc::new(listing);
        let pause = match self.round(&conn, &listing).await? {
            Round::Done => self.verify(&conn, &listing).await.map(|()| POLL_INTERVAL)?,
            Round::MoreToCome => Duration::ZERO,
        };
        self.sources.served(listing.durable, led.durable);
        Ok(pause)
    }

    async fn round(&self, conn: &H::Conn, listing: &Arc<LogListing>) -> Result<Round, Stopped> {
        let started = self.host.now();
        for _ in 0..PIECES {
            let host = Arc::clone(&self.host);
            let plan_next = move |mirrors: &mut MirrorSet<D>, listing: &LogListing| {
                let (has_log, next) = mirrors.next(listing)?;
                if let (true, Some(disk_index)) = (has_log, mirrors.current_disk()) {
                    let LogListing { generation, durable: max_meta_index, source, .. } = *listing;
                    let max_term = source.map_or(Term(0), |source| source.term);
                    host.record_durable(disk_index, Mhwm { generation, max_term, max_meta_index });
                }
                Ok((has_log, next, mirrors.gap()))
            };
            let (has_log, next, gap) = self.on_disk(listing, plan_next).await?;
            self.status.with(|fields| fields.gap = gap);
            if has_log {
                self.status.caught_up(listing.generation, listing.durable, started);
            }
            let Next::Read(read) = next else { return Ok(Round::Done) };
            let reply = self.host.call(conn, &read, CALL_LIMIT).await?;
            self.on_disk(listing, move |mirrors, listing| mirrors.take(listing, reply.body, &reply.payload))
                .await?;
            // A first copy can take minutes, and must not count as failing while it makes progress.
            self.status.with(|fields| fields.trouble.take_if(|_| fields.caught_up_at.is_none()));
        }
        Ok(Round::MoreToCome)
    }

    /// Verifies one piece of the mirror, if one is due and the disk is idle.
    async fn verify(&mut self, conn: &H::Conn, listing: &Arc<LogListing>) -> Result<(), Stopped> {
        let now = self.host.now();
        let (disk_index, (piece, pieces)) = {
            let mirrors = self.mirrors.lock();
            (mirrors.current_disk(), mirrors.next_to_verify(&self.pass, listing))
        };
        if !self.pass.is_due(now) || !disk_index.is_some_and(|disk_index| self.host.is_idle(disk_index)) {
            return Ok(());
        }
        let Some(piece) = piece else {
            log::debug!("verified the metadata log mirror ({pieces} ranges)");
            self.pass.restart(now);
            return Ok(());
        };
        let reply = self.host.call(conn, &piece, CALL_LIMIT).await?;
        let is_intact = reply.payload.len() == piece.len as usize && crc32c(&reply.payload) == reply.body.crc;
        if !reply.body.same || !is_intact {
            return Err(MirrorError::Transit.into());
        }
        let verified =
            self.on_disk(listing, move |mirrors, listing| mirrors.verify(&piece, &reply.payload, listing));
        if verified.await? {
            self.status.trouble("the mirror was corrupt on disk and is being rebuilt");
            self.pass.restart(now);
        } else {
            self.pass.mark_verified(&piece, pieces, now);
        }
        Ok(())
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        listing: &Arc<LogListing>,
        work: impl FnOnce(&mut MirrorSet<D>, &LogListing) -> Result<T, MirrorError> + Send + 'static,
    ) -> Result<T, MirrorError> {
        let (mirrors, listing) = (Arc::clone(&self.mirrors), Arc::clone(listing));
        self.host
            .blocking(move || work(&mut mirrors.lock(), &listing))
            .await
            .unwrap_or(Err(MirrorError::NoDisk))
    }

    /// Handles the error that ended a round. Returns the pause before the next round.
    async fn handle_error(&self, stopped: &Stopped) -> Duration {
        match stopped {
            Stopped::Call(CallError::Status(Status::Hold, why)) => {
                self.status.trouble(&format!("the master is on hold: {why}"));
                POLL_INTERVAL
            }
            Stopped::Call(error @ CallError::Status(status, why))
                if !is_routine(error) && *status != Status::NotLeader =>
            {
                self.status.trouble(&format!("{status}: {why}"));
                POLL_INTERVAL
            }
            Stopped::Call(error) => {
                log::debug!("metadata log mirroring is paused: {error}");
                POLL_INTERVAL
            }
            Stopped::Mirror(error) => {
                self.status.trouble(&error.to_string());
                let failed = match error {
                    MirrorError::Io { disk_index, source, .. } if !is_transient(source) => Some(*disk_index),
                    _ => None,
                };
                let mirrors = Arc::clone(&self.mirrors);
                let reopened = self.host.blocking(move || match failed {
                    Some(disk_index) => mirrors.lock().abandon_disk(disk_index),
                    None => mirrors.lock().reopen(),
                });
                drop(reopened.await);
                RETRY_PAUSE
            }
        }
    }
}

/// Returns whether a healthy master causes this: it pruned a file, serves other mirrors, or began a new generation.
fn is_routine(error: &CallError) -> bool {
    matches!(error, CallError::Status(Status::NotFound | Status::Overloaded | Status::Invalid, _))
}

/// Returns whether the error is a full disk or a missing file, neither of which means that the disk is failing.
fn is_transient(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded | std::io::ErrorKind::NotFound
    )
}
