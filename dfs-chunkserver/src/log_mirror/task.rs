//! The mirroring task: requests a listing from its source every second, then the missing pieces, one at a time.
//!
//! When the mirror is up to date, the task verifies a stored piece if one is due. Disk work runs on blocking threads,
//! so a hung disk stops only the mirroring.

use std::sync::Arc;
use std::time::Duration;

use dfs_disk::Disk;
use dfs_proto::checksum::crc32c;
use dfs_proto::conn::{CallError, Conn};
use dfs_proto::control::{ListLog, LogListing, MirrorOrder};
use dfs_proto::ids::{Generation, Term};
use dfs_proto::status::Status;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::mirror_set::{MirrorError, MirrorSet, Next};
use super::source::Sources;
use super::verify::Pass;
use super::{MirrorHost, MirrorStatus, StatusFields};
use crate::clock;

/// The pause between two listings while nothing is missing. This is the lag of a healthy mirror.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a mirror error. It is longer, because disks seldom recover within a second.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The pause after a failed deletion.
const DELETE_PAUSE: Duration = Duration::from_secs(600);
const CALL_LIMIT: Duration = Duration::from_secs(10);
/// The most pieces fetched for one listing. The log grows meanwhile, and takes priority over checkpoints.
const PIECES: usize = 16;

type Shared<D> = Arc<Mutex<MirrorSet<D>>>;

/// Why a round ended early.
#[derive(Debug, thiserror::Error)]
enum Stopped {
    #[error("request to the master failed: {0}")]
    Call(#[from] CallError),
    #[error("{0}")]
    Mirror(#[from] MirrorError),
}

/// Follows the leader's orders for the mirror, using each registered connection to the master in turn.
pub(crate) async fn run_mirroring<D: Disk, A: MirrorHost>(
    mirrors: MirrorSet<D>,
    mut master: watch::Receiver<Option<Conn>>,
    mut sources: Sources,
    mirror_status: MirrorStatus,
    host: Arc<A>,
) {
    let mirrors = Arc::new(Mutex::new(mirrors));
    let mut pass = Pass::new(host.scrub_period_ms(), clock::now());
    let mut orders = mirror_status.order.subscribe();
    loop {
        let order = *orders.borrow_and_update();
        if !matches!(order, Some((MirrorOrder::Update, _))) {
            sources.leader_lost();
            if let Some((order, generation)) = order {
                sources.disconnect();
                mirror_status.with(|fields| *fields = StatusFields::default());
                if let Err(error) = retire(&mirrors, order, generation).await {
                    log::warn!("cannot remove the metadata log mirror: {error}");
                    _ = tokio::time::timeout(DELETE_PAUSE, orders.changed()).await;
                    continue;
                }
            }
            _ = orders.changed().await;
            continue;
        }
        if master.borrow().is_none() {
            sources.leader_lost();
        }
        // The task ends when the server shuts down.
        let Ok(conn) = master.wait_for(Option::is_some).await.map(|conn| conn.clone()) else { return };
        let Some(conn) = conn else { continue };
        let done = match conn.call(&ListLog {}, CALL_LIMIT).await {
            Ok(led) => {
                let done =
                    update(&mirrors, (&conn, led.body), &mut sources, &mirror_status, &host, &mut pass).await;
                if matches!(&done, Err(Stopped::Call(error)) if !is_routine(error)) {
                    sources.failed();
                }
                done
            }
            Err(error) => {
                if !is_routine(&error) {
                    sources.leader_lost();
                }
                Err(error.into())
            }
        };
        let pause = match done {
            Ok(pause) => pause,
            Err(stopped) => handle_error(&mirrors, &mirror_status, &stopped).await,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Carries out the order for a server that is not chosen, from a leader of `generation`.
async fn retire<D: Disk>(
    mirrors: &Shared<D>,
    order: MirrorOrder,
    generation: Generation,
) -> std::io::Result<()> {
    let generations = match order {
        MirrorOrder::Update | MirrorOrder::Keep => return Ok(()),
        MirrorOrder::Delete => generation..=generation,
        MirrorOrder::DeleteAll => Generation(0)..=generation,
    };
    let mirrors = Arc::clone(mirrors);
    let delete = move || mirrors.lock().delete(&generations);
    tokio::task::spawn_blocking(delete).await?
}

/// Runs one round with the mirror's source, given the leader's listing. Returns the pause before the next round.
async fn update<D: Disk, A: MirrorHost>(
    mirrors: &Shared<D>,
    (leader, led): (&Conn, LogListing),
    sources: &mut Sources,
    mirror_status: &MirrorStatus,
    host: &Arc<A>,
    pass: &mut Pass,
) -> Result<Duration, Stopped> {
    let pinned = mirrors.lock().source(&led);
    let (conn, listing) = sources.select((leader, &led), pinned).await?;
    let listing = Arc::new(listing);
    let pause = match round(mirrors, &conn, &listing, mirror_status, host).await? {
        Round::Done => {
            verify(mirrors, &conn, mirror_status, host, pass, &listing).await.map(|()| POLL_INTERVAL)?
        }
        Round::MoreToCome => Duration::ZERO,
    };
    sources.served(listing.durable, led.durable);
    Ok(pause)
}

enum Round {
    Done,
    MoreToCome,
}

async fn round<D: Disk, A: MirrorHost>(
    mirrors: &Shared<D>,
    conn: &Conn,
    listing: &Arc<LogListing>,
    mirror_status: &MirrorStatus,
    host: &Arc<A>,
) -> Result<Round, Stopped> {
    let started = clock::now();
    for _ in 0..PIECES {
        let host = Arc::clone(host);
        let plan_next = move |mirrors: &mut MirrorSet<D>, listing: &LogListing| {
            let (has_log, next) = mirrors.next(listing)?;
            if let (true, Some(disk_index)) = (has_log, mirrors.current_disk()) {
                let term = listing.source.map_or(Term(0), |source| source.term);
                host.record_durable(disk_index, listing.generation, term, listing.durable);
            }
            Ok((has_log, next, mirrors.gap()))
        };
        let (has_log, next, gap) = on_disk(mirrors, listing, plan_next).await?;
        mirror_status.with(|fields| fields.gap = gap);
        if has_log {
            mirror_status.caught_up(listing.generation, listing.durable, started);
        }
        let Next::Read(read) = next else { return Ok(Round::Done) };
        let reply = conn.call(&read, CALL_LIMIT).await?;
        on_disk(mirrors, listing, move |mirrors, listing| mirrors.take(listing, reply.body, &reply.payload))
            .await?;
        // A first copy can take minutes, and must not count as failing while it makes progress.
        mirror_status.with(|fields| fields.trouble.take_if(|_| fields.caught_up_at.is_none()));
    }
    Ok(Round::MoreToCome)
}

/// Verifies one piece of the mirror, if one is due and the disk is idle.
async fn verify<D: Disk, A: MirrorHost>(
    mirrors: &Shared<D>,
    conn: &Conn,
    mirror_status: &MirrorStatus,
    host: &Arc<A>,
    pass: &mut Pass,
    listing: &Arc<LogListing>,
) -> Result<(), Stopped> {
    let now = clock::now();
    let (disk_index, (piece, pieces)) = {
        let mirrors = mirrors.lock();
        (mirrors.current_disk(), mirrors.next_to_verify(pass, listing))
    };
    if !pass.is_due(now) || !disk_index.is_some_and(|disk_index| host.is_idle(disk_index)) {
        return Ok(());
    }
    let Some(piece) = piece else {
        log::debug!("verified the metadata log mirror ({pieces} ranges)");
        pass.restart(now);
        return Ok(());
    };
    let reply = conn.call(&piece, CALL_LIMIT).await?;
    let is_intact = reply.payload.len() == piece.len as usize && crc32c(&reply.payload) == reply.body.crc;
    if !reply.body.same || !is_intact {
        return Err(MirrorError::Transit.into());
    }
    let replaced =
        on_disk(mirrors, listing, move |mirrors, listing| mirrors.verify(&piece, &reply.payload, listing))
            .await?;
    if replaced {
        mirror_status.trouble("the mirror was corrupt on disk and is being rebuilt");
        pass.restart(now);
    } else {
        pass.mark_verified(&piece, pieces, now);
    }
    Ok(())
}

async fn on_disk<D: Disk, T: Send + 'static>(
    mirrors: &Shared<D>,
    listing: &Arc<LogListing>,
    work: impl FnOnce(&mut MirrorSet<D>, &LogListing) -> Result<T, MirrorError> + Send + 'static,
) -> Result<T, MirrorError> {
    let (mirrors, listing) = (Arc::clone(mirrors), Arc::clone(listing));
    let done = tokio::task::spawn_blocking(move || work(&mut mirrors.lock(), &listing));
    done.await.unwrap_or(Err(MirrorError::NoDisk))
}

/// Handles the error that ended a round. Returns the pause before the next round.
async fn handle_error<D: Disk>(
    mirrors: &Shared<D>,
    mirror_status: &MirrorStatus,
    stopped: &Stopped,
) -> Duration {
    match stopped {
        Stopped::Call(CallError::Status(Status::Hold, why)) => {
            mirror_status.trouble(&format!("the master is on hold: {why}"));
            POLL_INTERVAL
        }
        Stopped::Call(error @ CallError::Status(status, why))
            if !is_routine(error) && *status != Status::NotLeader =>
        {
            mirror_status.trouble(&format!("{status}: {why}"));
            POLL_INTERVAL
        }
        Stopped::Call(error) => {
            log::debug!("metadata log mirroring is paused: {error}");
            POLL_INTERVAL
        }
        Stopped::Mirror(error) => {
            mirror_status.trouble(&error.to_string());
            let failed = match error {
                MirrorError::Io { disk_index, source, .. } if !is_transient(source) => Some(*disk_index),
                MirrorError::Io { .. }
                | MirrorError::Full(_)
                | MirrorError::NoDisk
                | MirrorError::ReadBack { .. }
                | MirrorError::Transit => None,
            };
            let mirrors = Arc::clone(mirrors);
            let reopened = tokio::task::spawn_blocking(move || {
                let mut mirrors = mirrors.lock();
                match failed {
                    Some(disk_index) => mirrors.abandon_disk(disk_index),
                    None => mirrors.reopen(),
                }
            });
            drop(reopened.await);
            RETRY_PAUSE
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
