//! Drives the master's batched copy from a snapshot, for `dfs clone` and `dfs snapshot restore`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{bail, ensure};
use dfs_manage::progress::Progress;
use dfs_proto::protect::{CopyProgress, CopyTree};
use dfs_proto::status::Status;
use dfs_proto::words::path_in_words;

use crate::clock::Deadline;
use crate::connect::{Connection, status_of};
use crate::output::{counted, from_root, json_or, say};

/// How long a copy waits while the master defers it, for example behind other copies.
const QUEUE_MAX: Duration = Duration::from_secs(600);
const QUEUE_PAUSE: Duration = Duration::from_millis(250);

fn is_deferred(error: &anyhow::Error) -> bool {
    matches!(status_of(error), Some(Status::Overloaded | Status::Recovering))
}

/// Runs batches until the copy is complete or `interrupted` is set. Adds their counts to `total`.
pub(crate) fn run(
    conn: &Connection,
    request: &mut CopyTree,
    total: &mut CopyProgress,
    interrupted: &AtomicBool,
) -> anyhow::Result<()> {
    let (progress, mut deadline) = (Progress::show("copying"), Deadline::after(QUEUE_MAX));
    while !total.done {
        ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
        let batch = match conn.call_protect(request) {
            Err(error) if is_deferred(&error) && !deadline.passed() => {
                progress.say("waiting for the master");
                std::thread::sleep(QUEUE_PAUSE);
                continue;
            }
            result => result?,
        };
        (request.exclusive, deadline) = (false, Deadline::after(QUEUE_MAX));
        total.done = batch.done;
        total.created += batch.created;
        total.removed += batch.removed;
        total.skipped += batch.skipped;
        total.first_skipped = total.first_skipped.take().or(batch.first_skipped);
        progress.say(format!("{} created", counted(total.created, "entry", "entries")));
    }
    Ok(())
}

/// Prints the result, and fails if entries were skipped.
pub(crate) fn report(total: &CopyProgress, json: bool, summary: &str) -> anyhow::Result<()> {
    let CopyProgress { created, removed, skipped, first_skipped, .. } = total;
    let first = first_skipped.as_ref().map(|path| path_in_words(path));
    let value = serde_json::json!({ "created": created, "removed": removed, "skipped": skipped, "first_skipped": first });
    json_or(json, &value, || say!("{summary}"))?;
    if *skipped > 0 {
        let first = first_skipped.as_ref().map(|path| format!(" (first: {})", from_root(path)));
        let (skipped, first) = (counted(*skipped, "entry", "entries"), first.unwrap_or_default());
        bail!(
            "skipped {skipped}{first}: you may not read or replace them, they are immutable, or they are directories \
             with snapshots of their own"
        );
    }
    Ok(())
}
