//! The mirroring task: requests a listing from its source every second, then the missing pieces, one at a time.
//!
//! When the mirror is up to date, the task verifies a stored piece if one is due. Disk work runs on blocking threads,
//! so a hung disk stops only the mirroring.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use dfs_disk::Disk;
use dfs_proto::checksum::crc32c;
use dfs_proto::conn::{CallError, Conn};
use dfs_proto::control::{ListLog, LogListing};
use dfs_proto::ids::Term;
use dfs_proto::status::Status;
use tokio::sync::watch;

use super::mirror_set::{CopyError, MirrorSet, Next};
use super::source::Sources;
use super::verify::Pass;
use super::{Around, Said};
use crate::clock;

/// The pause between two listings while nothing is missing. This is the lag of a healthy mirror.
const EVERY: Duration = Duration::from_secs(1);
/// The pause after a mirror error. It is longer, because disks seldom recover within a second.
const AGAIN: Duration = Duration::from_secs(10);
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
    Copy(#[from] CopyError),
}

/// Keeps the mirror up to date, using each registered connection to the master in turn.
pub(crate) async fn keep<D: Disk, A: Around>(
    mirrors: MirrorSet<D>,
    mut master: watch::Receiver<Option<Conn>>,
    mut sources: Sources,
    said: Said,
    around: Arc<A>,
) {
    let mirrors = Arc::new(Mutex::new(mirrors));
    let mut pass = Pass::new(around.scrub_period_ms(), clock::now());
    loop {
        if master.borrow().is_none() {
            sources.leader_lost();
        }
        // The task ends when the server shuts down.
        let Ok(conn) = master.wait_for(Option::is_some).await.map(|conn| conn.clone()) else { return };
        let Some(conn) = conn else { continue };
        let done = match conn.call(&ListLog {}, CALL_LIMIT).await {
            Ok(led) => {
                let done = update(&mirrors, (&conn, led.body), &mut sources, &said, &around, &mut pass).await;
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
            Err(stopped) => after(&mirrors, &said, &stopped).await,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Runs one round with the mirror's source, given the leader's listing. Returns the pause before the next round.
async fn update<D: Disk, A: Around>(
    mirrors: &Shared<D>,
    (leader, led): (&Conn, LogListing),
    sources: &mut Sources,
    said: &Said,
    around: &Arc<A>,
    pass: &mut Pass,
) -> Result<Duration, Stopped> {
    let pinned = mirrors.lock().unwrap_or_else(PoisonError::into_inner).source(&led);
    let (conn, listing) = sources.select((leader, &led), pinned).await?;
    let listing = Arc::new(listing);
    let pause = match round(mirrors, &conn, &listing, said, around).await? {
        Round::Done => verify(mirrors, &conn, said, around, pass, &listing).await.map(|()| EVERY)?,
        Round::MoreToCome => Duration::ZERO,
    };
    sources.served(listing.durable, led.durable);
    Ok(pause)
}

enum Round {
    Done,
    MoreToCome,
}

async fn round<D: Disk, A: Around>(
    mirrors: &Shared<D>,
    conn: &Conn,
    listing: &Arc<LogListing>,
    said: &Said,
    around: &Arc<A>,
) -> Result<Round, Stopped> {
    let asked = clock::now();
    for _ in 0..PIECES {
        let around = Arc::clone(around);
        let look = move |mirrors: &mut MirrorSet<D>, listing: &LogListing| {
            let (log_is_here, next) = mirrors.next(listing)?;
            if let (true, Some(on)) = (log_is_here, mirrors.current_disk()) {
                let term = listing.source.map_or(Term(0), |source| source.term);
                around.heard(on, listing.generation, term, listing.durable);
            }
            Ok((log_is_here, next))
        };
        let (log_is_here, next) = on_disk(mirrors, listing, look).await?;
        if log_is_here {
            said.whole(listing.generation, listing.durable, asked);
        }
        let Next::Read(read) = next else { return Ok(Round::Done) };
        let reply = conn.call(&read, CALL_LIMIT).await?;
        on_disk(mirrors, listing, move |mirrors, listing| mirrors.take(listing, reply.body, &reply.payload))
            .await?;
    }
    Ok(Round::MoreToCome)
}

/// Verifies one piece of the mirror, if one is due and the disk is idle.
async fn verify<D: Disk, A: Around>(
    mirrors: &Shared<D>,
    conn: &Conn,
    said: &Said,
    around: &Arc<A>,
    pass: &mut Pass,
    listing: &Arc<LogListing>,
) -> Result<(), Stopped> {
    let now = clock::now();
    let (on, (piece, pieces)) = {
        let mirrors = mirrors.lock().unwrap_or_else(PoisonError::into_inner);
        (mirrors.current_disk(), mirrors.next_to_verify(pass, listing))
    };
    if !pass.is_due(now) || !on.is_some_and(|on| around.is_idle(on)) {
        return Ok(());
    }
    let Some(piece) = piece else {
        log::debug!("verified the metadata log mirror ({pieces} ranges)");
        pass.begin_anew(now);
        return Ok(());
    };
    let reply = conn.call(&piece, CALL_LIMIT).await?;
    let whole = reply.payload.len() == piece.len as usize && crc32c(&reply.payload) == reply.body.crc;
    if !reply.body.same || !whole {
        return Err(CopyError::Transit.into());
    }
    let replaced =
        on_disk(mirrors, listing, move |mirrors, listing| mirrors.verify(&piece, &reply.payload, listing))
            .await?;
    if replaced {
        said.trouble("the mirror was corrupt on disk and is being rebuilt");
        pass.begin_anew(now);
    } else {
        pass.looked_at(&piece, pieces, now);
    }
    Ok(())
}

async fn on_disk<D: Disk, T: Send + 'static>(
    mirrors: &Shared<D>,
    listing: &Arc<LogListing>,
    work: impl FnOnce(&mut MirrorSet<D>, &LogListing) -> Result<T, CopyError> + Send + 'static,
) -> Result<T, CopyError> {
    let (mirrors, listing) = (Arc::clone(mirrors), Arc::clone(listing));
    let done = tokio::task::spawn_blocking(move || {
        work(&mut mirrors.lock().unwrap_or_else(PoisonError::into_inner), &listing)
    });
    done.await.unwrap_or(Err(CopyError::NoDisk))
}

/// Handles the error that ended a round. Returns the pause before the next round.
async fn after<D: Disk>(mirrors: &Shared<D>, said: &Said, stopped: &Stopped) -> Duration {
    match stopped {
        Stopped::Call(CallError::Status(Status::Hold, why)) => {
            said.trouble(&format!("the master is on hold: {why}"));
            EVERY
        }
        Stopped::Call(error @ CallError::Status(status, why))
            if !is_routine(error) && *status != Status::NotLeader =>
        {
            said.trouble(&format!("{status}: {why}"));
            EVERY
        }
        Stopped::Call(error) => {
            log::debug!("metadata log mirroring is paused: {error}");
            EVERY
        }
        Stopped::Copy(error) => {
            said.trouble(&error.to_string());
            let failed = match error {
                CopyError::Io { on, source, .. } if !is_of_the_moment(source) => Some(*on),
                CopyError::Io { .. }
                | CopyError::Full(_)
                | CopyError::NoDisk
                | CopyError::ReadBack { .. }
                | CopyError::Transit => None,
            };
            let mirrors = Arc::clone(mirrors);
            let reopened = tokio::task::spawn_blocking(move || {
                let mut mirrors = mirrors.lock().unwrap_or_else(PoisonError::into_inner);
                match failed {
                    Some(on) => mirrors.give_up_disk(on),
                    None => mirrors.reopen(),
                }
            });
            drop(reopened.await);
            AGAIN
        }
    }
}

/// Returns whether a healthy master causes this: it pruned a file, serves other mirrors, or began a new generation.
fn is_routine(error: &CallError) -> bool {
    matches!(error, CallError::Status(Status::NotFound | Status::Overloaded | Status::Invalid, _))
}

/// Returns whether the error is a full disk or a missing file, neither of which means that the disk is failing.
fn is_of_the_moment(error: &std::io::Error) -> bool {
    matches!(
        error.kind(),
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded | std::io::ErrorKind::NotFound
    )
}
