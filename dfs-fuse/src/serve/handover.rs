//! Stops this client between two requests and leaves its state to a successor. Any failure lets it continue.
//!
//! 1. While it still serves requests, it empties the kernel's metadata caches and flushes.
//! 2. It parks the reader threads, waits for the calls in progress, and flushes again. Applications wait from here on.
//! 3. It disconnects from the master, writes the handover, and executes the successor or exits.
//!
//! A call in progress can depend on a request that is still in the kernel's queue, such as the read of a page that it
//! invalidates. Step 2 therefore lets the readers run again now and then.

use std::fs::Metadata;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::takeover::{CHECK_PASSED, mount_fds};
use super::{Live, watch};
use crate::adapter::Closed;
use crate::device::stop_notifications;
use crate::exec::{self, Role};

/// The time for the installed binary to start and to reach a master.
const CHECK_LIMIT: Duration = Duration::from_secs(15);
/// The time for each half of step 1. With submounts, cached names must expire, which takes a metadata lease.
const PREPARE_LIMIT: Duration = Duration::from_secs(15);
/// The time that `dfs` commands get to finish.
const RELAY_WAIT: Duration = Duration::from_secs(2);
/// The time for all rounds of step 2.
const QUIESCE_LIMIT: Duration = Duration::from_secs(5);
/// The time for its first round. Each further round gets twice as much.
const FIRST_ROUND: Duration = Duration::from_millis(50);
/// The time for which the readers run between two rounds.
const BETWEEN_ROUNDS: Duration = Duration::from_millis(5);
const RECHECK: Duration = Duration::from_millis(1);

/// Replaces this process with the installed binary. Returns only with the reason why it could not.
pub(super) async fn restart(live: &Live) -> anyhow::Error {
    let program = exec::program();
    let check = async {
        let (checked, callers) = live.shared.control.callers_during(check_successor(live)).await;
        let (pid, metadata) = checked?;
        // A successor that accesses this mount while it starts would hang, because no process serves the mount then.
        let why = "it, its libraries or one of its files is on this mount";
        ensure!(!callers.contains(&pid), "{} cannot take over: {why}", program.display());
        Ok(metadata)
    };
    let replace = |checked: &Metadata| {
        let identity = |file: &Metadata| (file.ino(), file.ctime_nsec());
        if !program.metadata().is_ok_and(|now| identity(&now) == identity(checked)) {
            return anyhow!("{} has changed during the restart; try again", program.display());
        }
        if live.shared.disk_cache.as_ref().is_some_and(|cache| cache.hangs()) {
            return anyhow!("the disk of its cache does not respond");
        }
        log::info!("handing over to {}", program.display());
        let channel = live.channel.as_ref().map(AsFd::as_fd);
        let mut fds = mount_fds(&live.device, &live.shared.saved, live.tripwire.as_deref());
        let (device, saved, tripwire) = exec::numbers_of(&fds);
        let role =
            Role::Client { device, saved, tripwire, channel: channel.map(|channel| channel.as_raw_fd()) };
        fds.extend(channel);
        anyhow!(exec::replace(role, &live.config, &fds))
            .context(format!("cannot execute {}", program.display()))
    };
    hand_over(live, live.can_resend, check, replace).await
}

/// Runs the installed binary's check. Returns its pid, and the metadata of the file that passed it.
async fn check_successor(live: &Live) -> anyhow::Result<(u32, Metadata)> {
    let program = exec::program();
    let cannot_run = || format!("cannot run {}", program.display());
    let mut config = live.config.clone();
    config.spec.masters = live.shared.client.masters();
    let mut command = exec::command(Role::Check, &config)?;
    let saved = live.shared.saved.as_fd().try_clone_to_owned()?;
    command.stdin(saved).stdout(Stdio::piped()).stderr(Stdio::piped());
    // The binary or its libraries could be on this very mount, so the runtime must not wait for them.
    let spawn = move || std::io::Result::Ok((program.metadata()?, command.spawn()?));
    let (metadata, mut check) = tokio::task::spawn_blocking(spawn).await?.with_context(cannot_run)?;
    let (pid, deadline) = (check.id(), Instant::now() + CHECK_LIMIT);
    while check.try_wait()?.is_none() {
        if Instant::now() >= deadline {
            tokio::task::spawn_blocking(move || check.kill().and_then(|()| check.wait()));
            bail!("{} did not finish its check within {} s", program.display(), CHECK_LIMIT.as_secs());
        }
        sleep(BETWEEN_ROUNDS).await;
    }
    let output = check.wait_with_output()?;
    if output.status.success() && output.stdout.trim_ascii() == CHECK_PASSED.as_bytes() {
        return Ok((pid, metadata));
    }
    let said = String::from_utf8_lossy(&output.stderr);
    let why = match said.lines().next().map(|line| line.split_once(": ").map_or(line, |(_, why)| why)) {
        Some(why) => why.to_owned(),
        None => format!("its check ended with {} and no result", output.status),
    };
    bail!("{} cannot take over: {why}", program.display())
}

/// Stops the client and calls `leave`, which returns only if it fails. `check` runs while the kernel caches no metadata.
///
/// With `passes_waits`, blocked lock requests are left to the successor, which fails them if the kernel cannot resend them.
pub(super) async fn hand_over<T>(
    live: &Live,
    passes_waits: bool,
    check: impl Future<Output = anyhow::Result<T>>,
    leave: impl Fn(&T) -> anyhow::Error,
) -> anyhow::Error {
    let shared = &live.shared;
    let prepare = async {
        let relays_end = timeout(RELAY_WAIT, until(|| !shared.is_relaying()));
        let (suspended, _) =
            tokio::join!(timeout(PREPARE_LIMIT, shared.callbacks.suspend_caching()), relays_end);
        suspended.map_err(|_| anyhow!("the kernel's caches could not be invalidated"))?;
        let checked = check.await?;
        // The handover has the twins of the pages that are read from here on.
        shared.pages.invalidator.evict_twins().await;
        let unflushed = |_| anyhow!(shared.client.handover_obstacle().unwrap_or("the flush did not finish"));
        timeout(PREPARE_LIMIT, shared.client.flush_all()).await.map_err(unflushed)?;
        if let Some(cache) = &shared.disk_cache {
            cache.flush().await;
        }
        anyhow::Ok(checked)
    };
    let error = match prepare.await {
        Ok(checked) => stop_in_rounds(live, passes_waits, || leave(&checked)).await,
        Err(error) => error,
    };
    shared.callbacks.resume_caching();
    error
}

async fn stop_in_rounds(live: &Live, passes_waits: bool, leave: impl Fn() -> anyhow::Error) -> anyhow::Error {
    let shared = &live.shared;
    let (deadline, mut round) = (Instant::now() + QUIESCE_LIMIT, FIRST_ROUND);
    // Applications must not wait for a lock's holder, which would itself be waiting for this restart.
    let mut obstacle = shared.blocked_lock(passes_waits).map(str::to_owned);
    while Instant::now() < deadline {
        if shared.blocked_lock(passes_waits).is_none() {
            let gate = shared.gate.close();
            let end = deadline.min(Instant::now() + round);
            obstacle = Some(match timeout_at(end, quiesce(live, &gate)).await {
                Ok(()) => match leave_now(live, passes_waits, &leave) {
                    Ok(error) => return error,
                    Err(obstacle) => obstacle.to_owned(),
                },
                Err(_) => {
                    round *= 2;
                    find_obstacle(live, &gate)
                }
            });
        }
        sleep(BETWEEN_ROUNDS).await;
    }
    let obstacle = shared.blocked_lock(passes_waits).map(str::to_owned).or(obstacle).unwrap_or_default();
    anyhow!("after {} s, {obstacle}", QUIESCE_LIMIT.as_secs())
}

/// Waits until nothing is in progress but lock waits.
async fn quiesce(live: &Live, gate: &Closed<'_>) {
    let shared = &live.shared;
    shared.client.hurry_limited_calls();
    for _ in 0..gate.running_readers() {
        let mount = Arc::clone(&live.mount);
        // A probe that stays in the kernel's queue does not keep this process from ending.
        tokio::task::spawn_blocking(move || watch::responds(&mount));
    }
    until(|| gate.running_readers() == 0 && shared.busy_request().is_none()).await;
    shared.client.quiesce().await;
    until(|| stop_notifications().is_some()).await;
}

/// Returns the error of a failure that is final, or the obstacle that another round may not meet.
fn leave_now(
    live: &Live,
    passes_waits: bool,
    leave: impl Fn() -> anyhow::Error,
) -> Result<anyhow::Error, &'static str> {
    let shared = &live.shared;
    shared.blocked_lock(passes_waits).map_or(Ok(()), Err)?;
    let _stopped = stop_notifications().ok_or(INVALIDATING)?;
    let error = match shared.saved.write_handover(&shared.hand_over()?) {
        Ok(()) => leave(),
        Err(error) => anyhow!(error).context("cannot write the handover"),
    };
    shared.saved.discard_handover();
    shared.client.reconnect();
    Ok(error)
}

const INVALIDATING: &str = "the kernel is still invalidating pages that another client has written";

fn find_obstacle(live: &Live, gate: &Closed<'_>) -> String {
    let other = match live.shared.client.handover_obstacle() {
        _ if gate.running_readers() > 0 => "the mount cannot be reached at its path",
        obstacle => obstacle.unwrap_or(INVALIDATING),
    };
    live.shared.busy_request().unwrap_or_else(|| other.to_owned())
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(RECHECK).await;
    }
}
